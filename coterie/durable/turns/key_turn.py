"""The turn of a key: the messages that have come with one grant. Pure code."""

from __future__ import annotations

import math
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

from coterie.actors.errors import InvalidRequest, describe
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import Abandoned, Answers
from coterie.durable.turns.batching import Effects, TurnPhase
from coterie.durable.turns.commits import BATCH_TIME, TIMEOUT, Batch
from coterie.durable.turns.row_changes import count_of, freed_by, merge, size_of_changes
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.turn import CallPhase, Turn
from coterie.state.durable.commands import Ending, KeyCommit
from coterie.state.durable.journal_values import Got
from coterie.state.durable.messages import UNTIL_RETRY, Message, Output, label_in
from coterie.state.durable.replies import GrantedKey
from coterie.state.durable.row_queries import QUERY, RowPage, RowQuery, RowRange, decode_row_page
from coterie.state.durable.row_values import RowChanges
from coterie.state.messages import StateRead
from coterie.state.tables import pack

READ_AFTER_CALL: Final = "the call that began this read of rows has ended; await it in the call"
READ_PAUSE: Final = 1000  # If a call's rows could not be read, its message runs again after this many milliseconds.
_ASKS: Final = attrgetter("asks")

RowRead = LightFuture[RowPage | BaseException]  # A read of rows yields a page, or an error that the call must raise.


class Obstacle(NamedTuple):
    """Ends a turn through no fault of its message, which uses no attempt."""

    ending: Ending
    error: str
    # With the ending "wait", the call runs again once one of these waits has its outcome, or else after the pause in milliseconds, if any.
    waiting: Got | None = None
    pause: int = 0


class TurnOwner(Protocol):
    """The part of a `KeyWorker` that its turns use."""

    @property
    def is_crowded(self) -> bool: ...
    def collect(self, turn: KeyTurn) -> None: ...
    def follow(self, turn: KeyTurn) -> None: ...
    def has_room_for(self, message: Message) -> bool: ...
    def may_linger(self, turn: KeyTurn, size: int) -> bool: ...


class KeyTurn(Turn):
    """It ends soon after its first message, so that other keys get its slot.

    Attributes:
        grant: The number of its grant.
        state: The stored state, unless it has none or its instance is still here.
        message_bytes: The size of the messages that came with the grant, without those that `trim` has dropped.
        version: That of the state, with the effects so far.
        is_last_resort: Whether all other workers have declined the first message.
        ending: How its last batch ends the grant. "": calls may still follow.
        shelves: Its rows when the turn began.
        row_changes: Those of all its calls so far, since its node may lag behind a confirmed batch.
        confirmed: Whether the cluster has stored that batch.
    """

    # CPython's fast layout of an object holds 29 attributes, and `Turn` uses most of them. So further attributes are slots.
    __slots__ = (
        "_batches",
        "_obstacle",
        "_owner",
        "_reads",
        "_yield_at",
        "confirmed",
        "ending",
        "grant",
        "is_last_resort",
        "message_bytes",
        "row_changes",
        "shelves",
        "state",
        "version",
        "waits_in",
    )

    def __init__(self, around: Surroundings, answers: Answers, granted: GrantedKey, owner: TurnOwner) -> None:
        super().__init__(around, answers, granted.key, granted.token, granted)
        self.grant = granted.grant
        self.state = granted.state
        self.message_bytes = sum([len(message.data or b"") for message in granted.messages])
        self.version = granted.version
        self.shelves = granted.shelves or {}
        self.row_changes: dict[str, RowChanges] = {}
        self._reads: set[RowRead] = set()  # The reads of rows for which the current call waits.
        self._obstacle: Obstacle | None = None
        self.is_last_resort = granted.last
        self.is_suspect = self._suspicion is not None
        self.ending: Ending = ""
        self.confirmed = False
        self.waits_in = ""  # The method under which the worker counts this turn as waiting.
        self.attempt = granted.failures + 1
        self._owner = owner
        self._batches = 0  # The number of batches that this turn has begun to store.
        self._yield_at = math.inf
        self._take_page(granted.messages[:1] if self.is_suspect else granted.messages)
        if not self._messages:
            self.give_back()

    @property
    def has_ask(self) -> bool:
        """Whether a caller waits for one of its messages."""
        return any(map(_ASKS, self._messages))

    @property
    def first_method(self) -> str:
        return label_in(self._messages[0].headers)

    @property
    def loaded_bytes(self) -> int:
        """The size of its state and its messages."""
        return self._state_bytes + self.message_bytes

    @property
    def has_further_messages(self) -> bool:
        return len(self._messages) > 1

    def trim(self) -> None:
        """Leave the further messages to the next grant if it is too late for them."""
        if self.current is not None and self._ports.now() >= self._yield_at:
            while self.has_further_messages:
                self.message_bytes -= len(self._messages.pop().data or b"")

    def unload(self) -> None:
        """Drop the data of a turn that has ended before its state was read."""
        self.shed()
        self._state_bytes = self.message_bytes = 0

    def begin(self) -> None:
        super().begin()
        self._yield_at = min(self._yield_at, self._ports.now() + BATCH_TIME)

    def started(self, effects: Effects) -> None:
        """End `on_start`, which runs after `take`. The call of the message follows.

        Only some attempts at a message begin with one, so its asks must not count among those of the message.
        """
        if self.call is not CallPhase.ABANDONED:
            self._add(effects)
        self._end_waits()

    def give_back(self, ending: Ending = "done", error: str = "") -> None:
        """End the grant. A call that has begun has no effect, and its message stays."""
        if self.call is not CallPhase.IDLE:
            self.drop_call()
        if self._obstacle is not None:
            ending, error = self._obstacle[:2]
        self.ending = self.ending or ending
        self.close()
        batch = self.batch()
        batch.error = error or batch.error
        if self._obstacle is not None and self.ending == "wait":
            batch.notes().waiting = self._obstacle.waiting

    def cut_off(self) -> None:
        # The grant ends while the call may still run. The call stays ABANDONED, so it adds no effect, unlike after `give_back`.
        self.ending = self.ending or "done"
        super().cut_off()
        self.batch()

    def shed(self) -> int:
        """Drop the data of an ended turn, and return the bytes of the state.

        The idle instance keeps its turn.
        """
        if self.call is not CallPhase.IDLE:  # The report of an abandoned call needs its message.
            self.drop_call()
        self.state = None
        self._messages.clear()
        self._timers.clear()
        self.row_changes = {}
        return self._state_bytes

    def _add(self, effects: Effects) -> None:
        super()._add(effects)
        if effects.deletes:
            self.batch().growth -= self._state_bytes + sum(shelf.size for shelf in self.shelves.values())
            self.ending = "delete"
        elif effects.state is not None or effects.rows:
            self.version = self.token
        if effects.rows:
            batch = self.batch()
            merge(self.row_changes, effects.rows)
            merge(batch.rows, effects.rows)
            batch.row_count += count_of(effects.rows)
            batch.size += size_of_changes(effects.rows)
            batch.growth -= sum(freed_by(each, self.shelves) for each in effects.rows)

    def _move_past(self, reply: Output | None = None) -> Message:
        self.is_last_resort = False  # No other worker has declined the next message yet.
        return super()._move_past(reply)

    def _end_call(self) -> None:
        if self._retry is not None:  # A retry ends the turn. The cluster keeps the time of the pause, so the key needs no slot meanwhile.
            self.ending = "retry"
        if not self.ending:
            super()._end_call()
        if self.ending or not self._messages or not self._continues():
            self.give_back()

    def _continues(self) -> bool:
        return self.accepts and self.has_message and self._ports.now() < self._yield_at and self._owner.has_room_for(self._messages[0])

    def _waits_changed(self) -> None:
        # The journal has shown that the last message needs no call, so the turn has nothing left to do.
        if self.call is CallPhase.IDLE and not self._messages and self.phase is TurnPhase.OPEN:
            self.give_back()
        elif self.call is CallPhase.IDLE and self._retry is not None and self.phase is TurnPhase.OPEN:
            self.give_back("retry")  # The journal has shown that the message must wait for an upgrade.
        self._owner.follow(self)

    def _opened(self) -> None:
        self._owner.collect(self)

    # -- a call that only waits -------------------------------------------------------------------------------------------------

    @property
    def may_leave(self) -> bool:
        return True

    @property
    def has_left(self) -> bool:
        return self._obstacle is not None and self._obstacle.ending == "wait"

    @property
    def is_crowded(self) -> bool:
        return self._owner.is_crowded

    @property
    def is_at_rest(self) -> bool:
        return super().is_at_rest and not self._reads

    def may_linger(self, size: int) -> bool:
        return self._owner.may_linger(self, size + self.loaded_bytes)

    def leave(self, waiting: Got, seconds: float) -> None:
        pause = 0 if seconds == math.inf else min(math.floor(seconds * 1000) + 1, UNTIL_RETRY // 4)
        self._obstacle = Obstacle("wait", "", waiting, pause)
        self.version = -1  # The call may catch `Abandoned`, and go on changing its instance. See `obstruct`.
        self.close()
        self._abandon()

    # -- rows -------------------------------------------------------------------------------------------------------------------

    def read_rows(self, wanted: RowRange, read: RowRead) -> None:
        """Read rows for the current call. The page may lack `row_changes`."""
        self._reads.add(read)
        if self.lost or self.call is CallPhase.ABANDONED:
            self._abandon()
            return
        query = pack(RowQuery(self._around.actor, self.key, wanted, self.token))
        self._ports.when_done(self._ports.ask(StateRead(QUERY, query, TIMEOUT, "local")), partial(self._take_rows, read))

    def _take_rows(self, read: RowRead, answer: LightFuture) -> None:
        if read not in self._reads:
            return
        page = decode_row_page(answer.get()) if answer.error is None else RowPage(refusal=describe(answer.error))
        if page.refusal:
            self.obstruct(Obstacle("retry", f"its rows could not be read, so its message will run again: {page.refusal}"), read)
        else:
            self._reads.remove(read)
            read.set(page)

    def obstruct(self, obstacle: Obstacle, read: RowRead) -> None:
        """Abandon the call at this read. It could catch an error, and assume no row."""
        self._obstacle = self._obstacle or obstacle
        self._reads.add(read)
        # The call may catch even `Abandoned`, and go on changing its instance. No stored state has the version -1, so no later turn reuses
        # this instance.
        self.version = -1
        self.close()
        # A running step would run twice if it were cut off, so `flush` abandons the call after that step.
        if (waits := self.message_waits) is not None and waits.running:
            waits.withhold_steps()
        else:
            self._abandon()

    @property
    def _why_closing(self) -> str:
        if self.has_left:
            return "the call only waits, so it leaves its process"
        return "its rows can't be read" if self._obstacle is not None else super()._why_closing

    def _abandon(self) -> Abandoned:
        error = super()._abandon()
        self._end_reads(error)
        return error

    def drop_call(self) -> None:
        super().drop_call()
        if self._reads:
            self._end_reads(InvalidRequest(READ_AFTER_CALL))

    def _end_reads(self, error: BaseException) -> None:
        while self._reads:
            self._reads.pop().set(error)

    # -- storing ----------------------------------------------------------------------------------------------------------------

    @property
    def _pause_after(self) -> int:
        if self._retry is not None:
            return self._retry.pause
        if self._obstacle is not None and self.ending == "wait":
            return self._obstacle.pause
        return READ_PAUSE if self.ending == "retry" else 0

    def next_commit(self) -> tuple[KeyCommit, Batch]:
        """Begin to store the batch. Returns its part of a command too."""
        batch = self._begin_storing()
        self._batches += 1
        commit = KeyCommit(
            key=self.key,
            grant=self.grant,
            number=self._batches,
            handled=batch.handled,
            state=batch.state,
            replies=batch.replies,
            outputs=batch.outputs,
            timers=tuple(batch.timers.values()),
            ending=self.ending,
            error=batch.error,
            failures=self.attempt - 1,
            pause=self._pause_after,
            attempt=None if self._suspicion is None else self._suspicion.announced,
            withdrawn=tuple(batch.withdrawn),
            asks=batch.seal(),
            notes=batch.noted,
            rows=tuple(batch.rows.values()),
            runs=() if self._runs is None else self._take_runs(),
        )
        return commit, batch

    def stored(self, commit: KeyCommit) -> None:
        if not self.lost:
            self.confirmed = bool(commit.ending)
            self._end_storing()

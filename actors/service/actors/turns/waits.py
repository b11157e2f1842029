"""How one call waits for the outcomes of its asks and steps. Pure code.

A wait is *open* until it has an outcome whose place in the order has come. That outcome is then *held* until the call may continue, which
can need a slot or an admission. A step waits twice: until its beginning is stored, and until its result is.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.service.actors.encoding.failures import unstorable
from coterie.actors.service.actors.turns.asks import RUN, Abandoned, Asked
from coterie.actors.service.actors.turns.commits import BATCH_BYTES, Batch
from coterie.actors.service.actors.turns.replay import Replay
from coterie.actors.state.actors.commands import CHANGED, MAX_ASKS, Got, Identity, Output, size_of

if TYPE_CHECKING:
    import asyncio

MAX_WAITING_BYTES: Final = 12 << 20  # of the asks for which one call waits. They must fit into one request
MAX_RESULT_BYTES: Final = 64 << 20  # of the steps of one message
ORDER_WAIT: Final = 2.0  # seconds for which a coroutine that runs again may take to make its next stored ask
# But an outcome waits no longer than it took the first time, or a timeout of the call could fire that didn't then.
LEAST_ORDER_WAIT: Final = 0.25  # seconds that it may wait anyway
SKIPPING_WAIT: Final = 0.01  # the same, once the call has skipped an outcome. It may skip a whole loop


class Waiter(Protocol):
    """The part of a `Turn` that the waits of its call use."""

    def batch(self) -> Batch: ...
    def read_outcome(self, asked: Asked) -> None: ...
    def follow_waits(self) -> None: ...


class Waits:
    """The asks and steps of one call. Call `flush` at `wake_at`.

    Args:
        message: None if the call has no stored one.
        blocks: False if the call is a coroutine, whose other tasks run while one waits.

    Attributes:
        asking: The number of the open waits that are asks.
        running: The ids of the steps that have begun, and have neither failed nor a stored result.
        is_void: Whether a stop has held a step back, which the call could take for a timeout. Then nothing further begins, and the
            turn abandons the call once its running steps have ended.
        has_given_up: Whether a held outcome is the call's own timeout or cancellation.
        since: When the call last began to wait.
        held_since, released_at: When the oldest held outcome has arrived, and when the call last got some.
    """

    def __init__(self, turn: Waiter, now: Callable[[], float], message: Identity | None, replay: Replay, blocks: bool) -> None:
        self._turn = turn
        self._now = now
        self._message = message
        self._replay = replay
        self.blocks = blocks
        self.open: dict[Asked, None] = {}
        self.held: dict[Asked, Output | BaseException] = {}
        self.asking = 0
        self.has_given_up = False
        self.since = self.held_since = self.released_at = math.inf
        self._sharing: Counter[bytes] = Counter()  # the open waits with each id. Asks with the same `message_id` share one
        self._number = len(replay.stored)  # of the message's asks and steps
        self._size = 0  # of the open asks
        self._freed = 0  # bytes that leave the disks with the message

        self._unmatched: dict[Asked, None] = {}  # open asks without an id. The other tasks may yet use the stored asks of their method
        self._early: dict[bytes, dict[Asked, Output]] = {}  # by id, the outcomes of open waits whose place has not come
        self._limits: list[tuple[float, bytes]] = []  # a heap of the times until which they wait. It may have other ids too
        self._began: dict[bytes, float] = {}  # by id, when the call has asked
        self._least_wait = LEAST_ORDER_WAIT
        self._moved_at = 0.0  # when the call last asked, or an outcome last came
        self._got_at = 0.0  # when it last got an outcome. Its next stored ask may be about to follow
        self._latest: asyncio.Future[None] | None = None  # wakes the task that has got the latest outcome
        self._got: list[bytes] = []  # the ids of the outcomes since the latest new ask or step
        self._errors: deque[bytes] = deque()  # likewise, of the errors that a task has seen. Any thread appends
        self._final = {each.id for each in replay.stored.values() if each.is_final}
        self._failed: set[bytes] = set()  # the ids of all errors that the call has got

        self.running: set[bytes] = set()
        self.is_void = False
        self.steps: dict[str, Asked] = {}  # by name, the beginnings of those that run or have a result
        self._results: deque[tuple[Asked, Output]] = deque()  # for which the batch has no room yet
        self._result_bytes = sum(each.size for each in replay.stored.values() if not each.callee)

    # -- beginning --------------------------------------------------------------------------------------------------------------

    def add(self, asked: Asked, is_closing: bool, is_limited: bool) -> None:
        """Begin an ask or a step, or read its stored outcome.

        Raises:
            InvalidRequest, PayloadTooLarge: The call has exceeded a limit, or has used a name or an id twice.
        """
        if self._message is not None:
            asked.ask = asked.ask._replace(topic=self._message.topic, seq=self._message.seq)
        if asked.step in self.steps:
            raise InvalidRequest(f"this call already has a step {asked.step!r}; give each step its own name, as in f'charge {{customer}}'")
        if is_limited and self._size + size_of(asked.ask.mail) > MAX_WAITING_BYTES:
            raise PayloadTooLarge(f"the asks for which one call waits exceed {MAX_WAITING_BYTES:,} bytes; make fewer at once")
        is_identified = self._replay.identify(asked)
        if (is_limited or asked.step) and asked.ask.id not in self._replay.stored:
            self._count(asked)
        self._open(asked)
        if is_identified:
            self._begin(asked, is_closing)
        else:
            self._unmatched[asked] = None
        self._advance()

    def _count(self, asked: Asked) -> None:
        if self._number >= MAX_ASKS:
            raise InvalidRequest(
                f"one call has {MAX_ASKS:,} asks and steps, which is the limit; divide the work among messages, or use tell"
            )
        if asked.step and self._result_bytes >= MAX_RESULT_BYTES:
            text = f"the steps of this call have returned {self._result_bytes:,} bytes, and the limit is {MAX_RESULT_BYTES:,}"
            raise unstorable(PayloadTooLarge(f"{text}; return less, or divide the work among messages"))
        self._number += 1

    def _open(self, asked: Asked) -> None:
        self._moved_at = self._now()
        if not self.open and not self.held:
            self.since = self._moved_at
        self.open[asked] = None
        self.asking += not asked.step
        self._size += size_of(asked.ask.mail)
        self._sharing[asked.ask.id] += 1
        asked.answered = partial(self._answered, asked)

    def _begin(self, asked: Asked, is_closing: bool = False) -> None:
        self._began[asked.ask.id] = self._now()
        if asked.step:
            self.steps[asked.step] = asked
        if (stored := self._replay.stored.get(asked.ask.id)) is not None and stored.size:
            self._turn.read_outcome(asked)
            return
        self.is_void |= bool(asked.step) and is_closing  # the end of the grace period could cut it off, and it would run twice
        if self.is_void:
            return
        if asked.step:
            self.running.add(asked.ask.id)
        self.note_order(is_final=True)
        batch = self._turn.batch()
        batch.asks.append(asked)
        batch.size += size_of(asked.ask.mail) + len(asked.step)

    def note_order(self, is_final: bool) -> None:
        """Store the order of the latest outcomes. `is_final`: an ask or a step follows."""
        errors = [self._errors.popleft() for _ in range(len(self._errors))] if is_final else []
        self._final.update(errors)
        if (self._got or errors) and (message := self._message) is not None:
            notes = [Got(message.topic, message.seq, self._got, False), Got(message.topic, message.seq, errors, True)]
            self._turn.batch().notes().got += [each for each in notes if each.ids]
        self._got = []

    # -- the end of a step ------------------------------------------------------------------------------------------------------

    def end_step(self, asked: Asked, result: Output | None) -> None:
        """Store the result of a step, for which `asked` waits. None: it has failed."""
        if result is None:
            self.running.discard(asked.ask.id)
            del self.steps[asked.step]
            return
        self._open(asked)
        self._result_bytes += size_of(result)
        self._results.append((asked, result))
        self._store_results()

    def _store_results(self) -> None:
        while self._results:
            batch = self._turn.batch()
            results = batch.notes().results
            if results and batch.size >= BATCH_BYTES:  # the rest follows once these are stored
                return
            asked, result = self._results.popleft()
            results.append((asked.as_step(), result))
            batch.size += size_of(result)
            batch.waiters.append(partial(self._result_stored, asked, result))

    def _result_stored(self, asked: Asked, result: Output, stored: bool) -> None:
        if stored:  # otherwise the turn is lost, and has ended this wait
            self.running.discard(asked.ask.id)
            self._store_results()
            self._answered(asked, result)

    # -- outcomes ---------------------------------------------------------------------------------------------------------------

    def _answered(self, asked: Asked, outcome: Output) -> None:
        stored = self._replay.stored.get(asked.ask.id)
        is_overdue = stored is not None and stored.size and asked.ask.id not in self._replay.order
        self._moved_at = self._now()
        if asked in self.open and (self.blocks or outcome is RUN or is_overdue):
            self._hold(asked, outcome)
        elif asked in self.open:
            self._early.setdefault(asked.ask.id, {})[asked] = outcome
            limit = self._began[asked.ask.id] + max(stored.took if stored else 0.0, self._least_wait)
            heapq.heappush(self._limits, (limit, asked.ask.id))
        self._advance()
        self._turn.follow_waits()

    @property
    def has_final_error(self) -> bool:
        """Whether the call has got an error that a requeue would get again."""
        return not self._failed.isdisjoint(self._final)

    def give_up(self, asked: Asked, error: BaseException) -> None:
        """End a wait with the caller's own error, unless its outcome has come."""
        if asked.ask.id in self._early:
            self._hold_early(asked.ask.id)
        if asked in self.open:
            self._hold(asked, error)
            if asked.ask.id and not asked.step and not self._sharing[asked.ask.id]:
                self._turn.batch().withdrawn.append(asked.ask.id)  # otherwise the cluster could see a circle where nobody waits
                self._errors.append(asked.ask.id)  # the call may make up for it, as it does after the callee's error
        self.has_given_up |= asked in self.held
        self._advance()

    def _advance(self) -> None:
        """Hold the outcomes whose place has come. New ones follow all stored ones."""
        order = self._replay.order
        while self._early:
            first = next(iter(order or self._early))
            if first in self._early:
                self._hold_early(first)
            elif first in self._replay.unused or self._sharing[first]:
                break
            order.pop(first, None)
        while self._unmatched and self._replay.identify(asked := next(iter(self._unmatched))):
            self._match(asked)
        if self._unmatched and self.blocks:  # it has no other tasks
            self._refuse_unmatched()

    def _match(self, asked: Asked) -> None:
        del self._unmatched[asked]
        self._sharing[asked.ask.id] += 1
        self._begin(asked)

    def _refuse_unmatched(self) -> None:
        for asked in tuple(self._unmatched):
            if self._replay.identify(asked):
                self._match(asked)
            else:
                self._hold(asked, Output("error", CHANGED, b""))

    def _hold_early(self, ask_id: bytes) -> None:
        for asked, outcome in self._early.pop(ask_id).items():
            self._hold(asked, outcome)

    def _hold(self, asked: Asked, outcome: Output | BaseException) -> None:
        self._close(asked)
        if not self.held:
            self.held_since = self._now()
        self.held[asked] = outcome

    @property
    def wake_at(self) -> float:
        while self._limits and self._limits[0][1] not in self._early:
            heapq.heappop(self._limits)
        if self._limits:
            return max(self._got_at + self._least_wait, min(self._limits[0][0], self._moved_at + ORDER_WAIT))
        return self._moved_at + ORDER_WAIT if self._unmatched else math.inf

    def flush(self) -> None:
        """Stop waiting for stored asks that the call doesn't make."""
        is_waking = self._latest is not None and not self._latest.done()
        order = self._replay.order
        if self.held or is_waking or (order and self._sharing[next(iter(order))]):
            pass  # the delay is ours: the call lacks an admission, or the event loop or the node is slow
        elif self._early:
            self._least_wait = SKIPPING_WAIT
            while order and not self._sharing[next(iter(order))]:
                order.popitem(last=False)
        else:
            self._refuse_unmatched()
        self._moved_at = self._got_at = self._now()
        self._advance()
        self._turn.follow_waits()

    def release(self) -> None:
        """Let the call continue with the held outcomes."""
        held = self.held
        self.held = {}
        self.has_given_up = False
        self.released_at = self._moved_at = self._now()
        for asked, outcome in held.items():
            if isinstance(outcome, Output) and outcome is not RUN and asked.ask.id:
                self._freed += size_of(asked.ask.mail) + (size_of(outcome) + len(asked.step) if asked.step else 0)
                self._got.append(asked.ask.id)
                self._got_at = self.released_at
                if self.blocks:
                    self._seen(asked, outcome)
                else:
                    self._latest = asked.woken
                    asked.seen = partial(self._seen, asked, outcome)
            asked.resolve(outcome)

    def _seen(self, asked: Asked, outcome: Output) -> None:
        """Note that a task has woken. The ask of an earlier one doesn't follow its error."""
        self._moved_at = self._got_at = self._now()
        if outcome.kind == "error":
            self._failed.add(asked.ask.id)
            self._errors.append(asked.ask.id)

    def end(self, error: BaseException) -> None:
        """Fail the open waits. The cluster keeps the asks for the next attempt."""
        self._early.clear()
        self._results.clear()
        for asked in tuple(self.open):
            self._close(asked)
            asked.resolve(error)
        if isinstance(error, Abandoned):  # the call must not continue, not even with an answer
            self.held = dict.fromkeys(self.held, error)
        self.release()
        self._turn.batch().growth -= self._freed

    def _close(self, asked: Asked) -> None:
        del self.open[asked]
        self.asking -= not asked.step
        if asked in self._unmatched:  # the call goes on without the stored ask, which must close no circle
            del self._unmatched[asked]
            self._turn.batch().withdrawn += self._replay.take_unanswered()
        self._sharing[asked.ask.id] -= 1
        self._size -= size_of(asked.ask.mail)
        asked.answered = None
        if self._message is None:  # the call never runs again, so the cluster can drop the answer
            self._turn.batch().withdrawn.append(asked.ask.id)

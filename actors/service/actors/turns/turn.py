"""One turn of an actor: its next message, and the effects that wait.

Pure code. The cluster stores effects only with the token of the turn. One batch is under way at a time, and the actor continues meanwhile.
If one is refused, the turn is over, and the next holder continues from the last stored one. `named_turn` and `key_turn` say how.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import attrs

from coterie.actors.errors import Deadlock, InvalidRequest, RejectRecord, describe, meaning
from coterie.actors.handler_messages import FOR_HANDLER, REQUEUED
from coterie.actors.service.actors.encoding.failures import is_answer, reply_for
from coterie.actors.service.actors.turns.asks import Abandoned, Answers, Asked, Waits
from coterie.actors.service.actors.turns.changed_timers import ChangedTimers, Revision
from coterie.actors.service.actors.turns.suspects import Admission, Suspicion
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import (
    MAILBOX,
    Attempt,
    Condition,
    Message,
    Output,
    TimerChange,
    size_of,
)
from coterie.actors.state.messages import DeliveryRules
from coterie.proto.dead_letter import PREFIX, letter_headers
from coterie.proto.record_batch import KEY_HEADER, NUMBER_HEADER, ORDER_HEADER, TIMER_HEADER

BATCH_TIME: Final = 0.05  # seconds for which effects wait for those of further messages
BATCH_BYTES: Final = 1 << 20  # of outputs and replies. With so many unsent, the actor pauses
RETRY_PAUSE: Final = 0.2  # seconds before the next attempt after the cluster could not answer
TIMEOUT: Final = 10.0  # seconds for one request
DEATHS: Final = 5  # turns that must end at one message before it fails. Fewer could be bad luck
LONGEST_RETRY: Final = 600.0  # seconds up to which the pause between attempts doubles
OVERDRAFT: Final = 64 << 10  # bytes that a turn may add to a full disk beyond those that it frees, so that it can begin
LEAVING_WAIT: Final = 2.0  # seconds for which a call still waits for other actors once its turn is closing. They may be stopping too
HOLD_TIME: Final = 2.0  # seconds for which a suspect's outcomes wait for those of its other asks, and for which it then runs with them
_NOT_IN_LETTERS: Final = (PREFIX, ORDER_HEADER, TIMER_HEADER, NUMBER_HEADER)


class Effects(NamedTuple):
    """The effects of one call of the actor."""

    state: bytes | None = None  # None: unchanged
    outputs: Sequence[Output] = ()
    reply: Output | None = None
    timers: Sequence[TimerChange] = ()
    deletes: bool = False  # its key


class Start(NamedTuple):
    """The stored facts at the beginning of a turn. See `ActorRecord`."""

    name: str
    key: str
    token: int
    state_bytes: int
    fruitless: int
    attempt: Attempt | None
    since: int = 0


@attrs.define
class Batch:
    """The effects for one checkpoint."""

    since: float
    state: bytes | None = None
    handled: int = 0  # messages of the mailbox
    timers: dict[str, TimerChange] = attrs.field(factory=dict)
    revision: Revision = attrs.field(factory=Revision)
    positions: dict[str, int] = attrs.field(factory=dict)
    replies: dict[int, Output] = attrs.field(factory=dict)
    outputs: list[Output] = attrs.field(factory=list)
    withdrawn: list[bytes] = attrs.field(factory=list)
    asks: dict[Asked, None] = attrs.field(factory=dict)  # only those for which the current call waits
    size: int = 0
    growth: int = 0  # of the state, less the messages that leave the mailbox
    frees: bool = False  # the disks have refused it, and it may use all of their reserve
    error: str = ""
    missed: int = 0
    gap: str = ""
    waiters: list[Callable[[bool], object]] = attrs.field(factory=list)


class Turn:
    """Call `flush` after other calls, and after each callback.

    Each call of the actor begins with `take` or `begin`, and ends with `succeeded` or `failed`. The first one is `on_start`.

    Args:
        node: The name of this host, for dead letters.
        admit: Lets a message run that may have ended so many turns. See `suspects`.

    Attributes:
        lost: Why the cluster stores nothing further of this turn, or "".
        attempt: The number of the attempt at the next message, from 1.
    """

    def __init__(
        self, start: Start, node: str, rules: DeliveryRules, ports: HolderPorts, admit: Callable[[int], Admission], answers: Answers
    ) -> None:
        self._name = start.name
        self.key = start.key
        self._token = start.token
        self._since = start.since
        self._node = node
        self._rules = rules
        self._ports = ports
        self.lost = ""
        self.attempt = 1
        self._closed_at = math.inf

        self._messages: deque[Message] = deque()  # the first one stays until it is handled
        self._retry_at = -math.inf  # of the first message
        self._called_at: float | None = None  # None between calls
        self._current: Message | None = None  # None also during a call without a stored message
        self._alone: list[Output] = []  # sent outside the current call, and after it

        self._suspicion = Suspicion(start.fruitless, start.attempt, ports, admit, self._when_stored, self._allowed)

        self._answers = answers
        self._waits: Waits | None = None  # of the current call, once it has asked
        self._calls = 0  # that have asked
        self._held: dict[Asked, Output | BaseException] = {}  # the outcomes with which that call continues
        self._held_since = math.inf
        self._resumed_at = math.inf
        self._waits_since = math.inf
        self._blocks = True  # False: that call is a coroutine, whose other tasks run while one waits
        self._abandoned = False  # the current call has no effect, even if it catches `Abandoned`

        self._batch: Batch | None = None
        self._storing: Batch | None = None
        self._state_bytes = start.state_bytes
        self._timers = ChangedTimers()

    # -- calls of the actor -----------------------------------------------------------------------------------------------------

    @property
    def accepts(self) -> bool:
        """Whether a call may begin."""
        full = self._batch is not None and self._batch.size >= BATCH_BYTES
        return not (self.lost or self._closing or full) and self._called_at is None

    @property
    def has_message(self) -> bool:
        return bool(self._messages) and self._retry_at == -math.inf and self._suspicion.may_run

    def begin(self) -> None:
        """Begin a call without a stored message."""
        self._called_at = self._ports.now()

    def take(self) -> Message:
        """Begin the call for the next message. It needs `accepts` and `has_message`."""
        self.begin()
        self._current = self._messages[0]
        return self._current

    def succeeded(self, effects: Effects, stored: Callable[[bool], object] | None = None) -> None:
        """End a call. `stored` gets True after the commit, or False if that is unknown."""
        if self._abandoned and stored is None:
            self.abandon_call()
            return
        self.add(effects)
        if stored is not None:
            self._when_stored(stored)
        if self._current is not None:
            self._pass(effects.reply)
        self._end_call()

    def add(self, effects: Effects) -> None:
        """Take the effects of a call, apart from its reply."""
        if self._abandoned:
            return
        if effects.state is not None:
            self._open().state = effects.state
            self._open().growth += len(effects.state) - self._state_bytes
            self._state_bytes = len(effects.state)
        if effects.outputs:
            self._send(effects.outputs)
        for change in effects.timers:
            batch = self._open()
            before = batch.timers.get(change.name)
            batch.timers[change.name] = change._replace(anew=True) if before and (before.anew or before.every != change.every) else change
            batch.size += len(change.data or b"") - (len(before.data or b"") if before else -len(change.name))
            self._timers.note(change, batch.revision)

    def failed(self, error: BaseException) -> None:
        """End a call that has had no effect."""
        if self._abandoned:
            self.abandon_call()
            return
        message = self._current
        if not (message is not None and message.asks and is_answer(error)):
            self.note(describe(error))
        if message is not None and message.asks:
            self._pass(reply_for(error))
        # A retry would get the same `Deadlock`, while the rest of the circle waits.
        elif message is not None and (isinstance(meaning(error), (RejectRecord, Deadlock)) or 0 < self._rules.attempts <= self.attempt):
            self._give_up(message, describe(error))
        elif message is not None:
            self._retry()
        self._end_call()

    def abandon_call(self) -> None:
        """End a call, if there is one, that has neither succeeded nor failed."""
        if self._current is not None:  # its process has survived it
            self._suspicion.withdraw()
        self._called_at = self._current = None
        self._end_asks()
        self.send_alone([])

    def started(self, effects: Effects) -> None:
        """End the `on_start` of a key, which runs after `take`.

        Only some attempts at a message begin with one, so its asks must not count among those of the message.
        """
        self.add(effects)
        self._end_asks()

    def _end_asks(self) -> None:
        if self._waits is not None:
            self._end_waits(
                InvalidRequest("the call that made this ask has ended, and the ask may or may not take effect; await it in the call")
            )
            self._open().growth -= self._waits.freed
            self._waits = None

    def send_alone(self, outputs: list[Output]) -> None:
        """Store outputs that belong to no call. They don't overtake the current one."""
        self._alone += outputs
        if self._alone and self._called_at is None:
            self._send(self._alone)
            self._alone = []

    def _retry(self) -> None:
        rules = self._rules
        pause = min(rules.retry * 2 ** min(self.attempt - 1, 64), max(rules.retry, LONGEST_RETRY)) if rules.doubles else rules.retry
        self.attempt += 1
        self._suspicion.withdraw()
        self._pause(pause)

    def _pause(self, seconds: float) -> None:
        self._retry_at = self._ports.now() + seconds

    def _give_up(self, message: Message, reason: str) -> None:
        if message.asks:
            self._pass(Output("error", "", reason.encode()))
            return
        if message.topic != self._rules.letters:  # otherwise each dead letter would cause another one
            self._send([self._letter(message, reason)])
        self._pass()

    def note(self, error: str) -> str:
        """Store the actor's last error, and return it."""
        self._open().error = error
        return error

    def _end_call(self) -> None:
        self.abandon_call()
        self._report("retrying" if self.attempt > 1 else "running")
        self._skip()

    def _ask_admission(self) -> None:
        """Ask to run the first message, if it is a suspect."""
        is_next = self._suspicion.is_active and self._messages and self._retry_at == -math.inf
        if is_next and not self._closing and (not self._waits or self._ports.now() >= self._held_since + HOLD_TIME):
            self._suspicion.announce(self._messages[0])

    def _allowed(self) -> None:
        if self._held:
            self._waits_changed()

    def _blame(self, message: Message) -> None:
        """Report that the previous turn has ended at this message."""
        deaths = self._suspicion.deaths
        place = f"{message.topic or MAILBOX + self._name!r} seq {message.seq}"
        detail = f"{deaths} in a row" if deaths else "while it waited for another actor"
        reason = self.note(f"the process ended or lost its turn at {place} ({detail})")
        if self._rules.attempts and deaths >= DEATHS:
            self.attempt = deaths
            self._give_up(message, reason)
        else:
            self._report("retrying")

    def _send(self, outputs: Sequence[Output]) -> None:
        batch = self._open()
        batch.outputs += outputs
        batch.size += sum(map(size_of, outputs))

    def _pass(self, reply: Output | None = None) -> None:
        """Move past the first message."""
        message = self._messages.popleft()
        batch = self._open()
        self.attempt = 1
        self._suspicion.clear(more_follow=bool(self._messages))
        if message.topic:
            batch.positions[message.topic] = message.seq + 1
        else:
            batch.handled += 1
            self._handled(message)
            batch.growth -= size_of(message)
        if reply is not None:
            batch.replies[message.seq] = reply
            batch.size += size_of(reply)

    def _handled(self, message: Message) -> None:
        """Note that a message of the mailbox has ended."""

    def _take_page(self, messages: Iterable[Message]) -> None:
        self._messages.extend(messages)
        if self._messages and self._suspicion.inherit(self._messages[0]):
            self._blame(self._messages[0])
        self._skip()

    def _skip(self) -> None:
        """Move past gaps, lost messages, replaced timers, and records for other actors."""
        while self._messages:
            message = self._messages[0]
            if not message.topic and message.data is not None:
                if not self._timers.has_replaced(message):
                    return
                self._pass()
                continue
            headers = message.headers or {}
            for_another = REQUEUED in headers and headers.get(FOR_HANDLER) != self._name
            is_old = 0 < message.entry < self._since
            if message.data is not None and not for_another and not is_old:
                return
            if message.missed and not is_old:
                self._open().missed += message.missed
                self._open().gap = f"records {message.seq - message.missed + 1} to {message.seq} of {message.topic!r}"
            self._pass()

    def _letter(self, message: Message, reason: str) -> Output:
        topic = message.topic or MAILBOX + self._name
        own = {name: value for name, value in (message.headers or {}).items() if not name.startswith(_NOT_IN_LETTERS)}
        own |= {KEY_HEADER: self.key} if self.key else {}
        failure = letter_headers(topic, seq_of(message), message.entry, message.time, self._node, self.attempt, reason)
        return Output("publish", self._rules.letters, message.data or b"", own | failure | {FOR_HANDLER: self._name})

    def _report(self, condition: Condition) -> None:
        """Let the status show the condition of the actor."""

    def _open(self) -> Batch:
        if self._batch is None:
            self._batch = Batch(self._ports.now())
        return self._batch

    def _when_stored(self, waiter: Callable[[bool], object]) -> None:
        if self.lost:
            waiter(False)
        else:
            self._open().waiters.append(waiter)

    # -- asks of the current call -----------------------------------------------------------------------------------------------

    @property
    def waits(self) -> bool:
        """Whether the call waits for another actor, or may not yet go on with its answer."""
        return bool(self._waits or self._held)

    @property
    def may_resume(self) -> bool:
        """Whether to call `resume`. A suspect must first announce its attempt again."""
        return bool(self._held) and (self._suspicion.may_run or self._current is None)

    @property
    def announce_at(self) -> float:
        """When to call `flush`, so that a suspect announces or withdraws its attempt."""
        suspicion = self._suspicion
        if not suspicion.is_active or self.ending:
            return math.inf
        if self._current is None:
            return math.inf if suspicion.paused_until is None or self._waits else suspicion.paused_until
        return self._withdraw_at if suspicion.has_asked else self._held_since + HOLD_TIME

    @property
    def _withdraw_at(self) -> float:
        """When a suspect that has continued with some outcomes may have to make way."""
        has_continued = self._waits and not self._held and self._current is not None and self._suspicion.has_asked
        return self._resumed_at + HOLD_TIME if has_continued else math.inf

    def _make_way(self) -> None:
        """Let a waiting suspect's callee run, which may need an admission itself."""
        if self._suspicion.has_asked:
            self._suspicion.withdraw(None if self._blocks else self._current)

    @property
    def has_given_up(self) -> bool:
        """Whether the call continues because of its own timeout or cancellation."""
        return any(isinstance(outcome, BaseException) for outcome in self._held.values())

    def ask(self, asked: Asked, has_message: bool) -> None:
        """Store an ask soon, with all earlier effects. Raises as `Waits.add` does."""
        if self.lost or self._abandoned:
            self._abandoned = True
            asked.resolve(Abandoned(self.lost or "its process is stopping"))
            return
        if self._waits is None:
            self._waits = Waits()
            self._calls += 1
        if has_message and (message := self._current) is not None:
            asked.ask = asked.ask._replace(topic=message.topic, seq=message.seq)
            self._waits.add(asked, (self.key, "message", message.topic, str(message.seq)))
        else:
            self._waits.add(asked, (self.key, "call", str(self._token), str(self._calls)))
        asked.answered = partial(self.stop_waiting, asked)
        self._open().asks[asked] = None
        self._open().size += size_of(asked.ask.mail)
        self._waits_since = min(self._waits_since, self._ports.now())
        self._blocks = asked.blocks
        self._make_way()
        if self.may_resume:
            self.resume()
        self._waits_changed()

    def stop_waiting(self, asked: Asked, outcome: Output | BaseException) -> None:
        """End a wait with the cluster's answer, or with the caller's own error."""
        if self._waits is not None and asked in self._waits:
            self._drop(self._waits, asked)
            self._waits.freed += size_of(asked.ask.mail) if isinstance(outcome, Output) else 0
            twins = (each for each in self._waits if each.ask.id == asked.ask.id)  # they have the same `message_id`
            if isinstance(outcome, BaseException) and not (asked.ask.mail.ticket and any(twins)):
                self._open().withdrawn.append(asked.ask.id)
            self._held[asked] = outcome
            self._held_since = min(self._held_since, self._ports.now())
            self._ask_admission()
            if self._waits and self.may_resume:  # only the last outcome needs a free call
                self.resume()
            self._waits_changed()
        elif asked in self._held and self.may_resume:
            self.resume()

    def resume(self) -> None:
        """Let the call continue with its latest outcomes."""
        held, self._held = self._held, {}
        self._held_since = math.inf
        self._resumed_at = self._ports.now()
        for asked, outcome in held.items():
            asked.resolve(outcome)
        if not self._waits:
            self._waits_since = math.inf
        self._waits_changed()

    def _waits_changed(self) -> None:
        """Call `resume`, now or later, if `may_resume` is true."""
        if self.may_resume:
            self.resume()

    def _drop(self, waits: Waits, asked: Asked) -> None:
        waits.remove(asked)
        if self._batch is not None:  # stored after the end of its message, it would be sent a second time
            self._batch.asks.pop(asked, None)
        if not asked.ask.seq:
            self._open().withdrawn.append(asked.ask.id)

    def _end_waits(self, error: BaseException) -> None:
        """Their edges stay until the message ends, because it may run again."""
        waits = self._waits or Waits()
        for asked in tuple(waits):
            self._drop(waits, asked)
            asked.resolve(error)
        if isinstance(error, Abandoned):
            self._held = dict.fromkeys(self._held, error)
        self.resume()

    @property
    def abandon_at(self) -> float:
        """When to call `abandon_waits`. A call without a stored message would be lost."""
        return math.inf if self._current is None else max(self._closed_at, self._waits_since) + LEAVING_WAIT

    def abandon_waits(self) -> None:
        """End a call that waits. The next turn continues it, and repeats no ask."""
        if self.waits:
            self._abandoned = True
            self._end_waits(Abandoned(self.lost or "its process is stopping"))

    # -- the end ----------------------------------------------------------------------------------------------------------------

    def close(self, condition: Condition | None = None) -> None:
        """Begin no further call. The effects so far are still stored."""
        self._closed_at = min(self._closed_at, self._ports.now())
        if self._current is None and self._suspicion.has_asked:
            self._suspicion.withdraw()  # an attempt that has not begun
        if condition is not None:
            self._report(condition)

    def lose(self, why: str) -> None:
        """Store nothing further."""
        if not self.lost:
            self.lost = why
            for batch in (self._storing, self._batch):
                for waiter in batch.waiters if batch else ():
                    waiter(False)
            self._suspicion.withdraw()
            self.abandon_waits()

    @property
    def _closing(self) -> bool:
        return self._closed_at < math.inf

    @property
    def ending(self) -> bool:
        return self._closing or bool(self.lost)

    @property
    def settled(self) -> bool:
        """Whether nothing is left to store."""
        return bool(self.lost) or (self._batch is None and self._storing is None)

    # -- storing ----------------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Do what has become possible."""
        if self._suspicion.is_active and not self.lost:
            if self._ports.now() >= self._withdraw_at:
                self._resumed_at = self._ports.now()
                if self._suspicion.delays_others:  # otherwise a death should count, since the call may need no further answer
                    self._make_way()
            self._ask_admission()

    @property
    def store_at(self) -> float:
        """When the next batch must leave."""
        if self._batch is None or self._storing is not None or self.lost:
            return math.inf
        more_follow = self._called_at is not None or (self.accepts and self.has_message)
        is_urgent = self._batch.asks or self._batch.withdrawn or self._held
        return self._batch.since + BATCH_TIME if more_follow and not is_urgent else -math.inf

    def _begin_storing(self) -> Batch:
        batch = self._storing = self._open()
        self._batch = None
        return batch

    def _end_storing(self) -> None:
        batch, self._storing = self._storing, None
        for asked in batch.asks if batch else ():
            self._answers.expect(self.key, asked)
        for waiter in batch.waiters if batch else ():
            waiter(True)


def seq_of(message: Message) -> int:
    """Return the number by which the application knows a message."""
    number = message.headers.get(NUMBER_HEADER, "") if message.headers and not message.topic else ""
    return int(number) if number.isdecimal() else message.seq

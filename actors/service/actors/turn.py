"""One turn of an actor: which message is next, and what is stored when.

Pure code. Effects leave it only in a `Checkpoint`, which the cluster accepts only with the token of the turn. One checkpoint is under way
at a time, and the actor continues meanwhile. If one is refused, the turn is over, and the next holder continues from the last stored one.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import attrs

from coterie.actors.errors import DiskFull, RejectRecord, describe, meaning
from coterie.actors.handler_messages import FOR_HANDLER, REQUEUED
from coterie.actors.messages import Request
from coterie.actors.runtime import LightFuture
from coterie.actors.service.actors.failures import is_answer, reply_for
from coterie.actors.service.actors.suspects import Admission, at_once
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import MAILBOX, ActorRecord, Attempt, Checkpoint, Condition, Message, Output, decode_page, size_of
from coterie.actors.state.commands import Done, Refused, decode_result
from coterie.actors.state.messages import DeliveryRules, FetchMessages, StateRead, outcomes_of, request
from coterie.proto.dead_letter import PREFIX, letter_headers
from coterie.proto.packing import pack
from coterie.proto.record_batch import ORDER_HEADER

BATCH_TIME: Final = 0.05  # seconds for which effects wait for those of further messages
BATCH_BYTES: Final = 1 << 20  # of outputs and replies. With so many unsent, the actor pauses
RETRY_PAUSE: Final = 0.2  # seconds before the next attempt after the cluster could not answer
MAIL_WAIT: Final = 5.0  # seconds that a fetch waits in the node
TIMEOUT: Final = 10.0  # seconds for one request
SUSPICIOUS: Final = 2  # turns without progress, after which a message may be what ends them
DEATHS: Final = 5  # turns that must end at one message before it fails. Fewer could be bad luck
LONGEST_RETRY: Final = 600.0  # seconds up to which the pause between attempts doubles
HUNG: Final = 10.0  # seconds after which the status reports a call
OVERDRAFT: Final = 64 << 10  # bytes that a turn may add to a full disk beyond those that it frees, so that it can begin


class Effects(NamedTuple):
    """The effects of one call of the actor."""

    state: bytes | None = None  # None: unchanged
    outputs: Sequence[Output] = ()
    reply: Output | None = None


@attrs.define
class _Batch:
    """The effects for one checkpoint."""

    since: float
    state: bytes | None = None
    positions: dict[str, int] = attrs.field(factory=dict)
    replies: dict[int, Output] = attrs.field(factory=dict)
    outputs: list[Output] = attrs.field(factory=list)
    size: int = 0
    growth: int = 0  # of the state, less the messages that leave the mailbox
    frees: bool = False  # the disks have refused it, and it may use all of their reserve
    error: str = ""
    missed: int = 0
    gap: str = ""
    waiters: list[Callable[[bool], object]] = attrs.field(factory=list)


class Turn:
    """Call `flush` after other calls, after each callback, and at `wake_at`.

    Each call of the actor begins with `take` or `begin`, and ends with `succeeded` or `failed`. The first one is `on_start`.

    Args:
        record: The actor, as read after this process got the token.
        topics: The pattern of its topics, or "".
        node: The name of this host, for dead letters.
        admit: Lets a message run that may have ended so many turns. See `suspects`.

    Attributes:
        lost: Why the cluster stores nothing further of this turn, or "".
        attempt: The number of the attempt at the next message, from 1.
        obstacle: Why the latest checkpoint has failed, until one succeeds.
    """

    def __init__(
        self,
        record: ActorRecord,
        token: int,
        topics: str,
        node: str,
        rules: DeliveryRules,
        ports: HolderPorts,
        admit: Callable[[int], Admission] = at_once,
    ) -> None:
        self._name = record.name
        self._since = record.since
        self._token = token
        self._topics = topics
        self._node = node
        self._rules = rules
        self._ports = ports
        self._admit = admit
        self.lost = ""
        self.attempt = 1
        self.obstacle = ""
        self._closing = False
        self._condition: Condition | None = None  # None until the first call has ended or hangs

        self._messages: deque[Message] = deque()  # the first one stays until it is handled
        self._handled = record.handled
        self._fetching = False
        self._fetch_at = -math.inf
        self._retry_at = -math.inf  # of the first message
        self._called_at: float | None = None  # None between calls
        self._current: Message | None = None  # None also during a call without a stored message
        self._alone: list[Output] = []  # sent outside the current call, and after it

        # For the first page after such turns, each attempt is stored before it begins. So it counts even if the process dies.
        self._careful = record.fruitless >= SUSPICIOUS or record.attempt is not None
        self._announced = record.attempt  # what the checkpoints say
        self._deaths = 0  # of the first message
        self._admission: Admission | None = None  # for the next attempt at it
        self._allowed = False  # whether that attempt is stored

        self._revision = record.revision  # of the last stored checkpoint
        self._moved = 0  # the revision of the last one that changed the map of positions. The first one does, with its token
        self._batch: _Batch | None = None
        self._storing: tuple[Checkpoint, _Batch] | None = None
        self._resend_at = math.inf
        self._state_bytes = record.state_bytes or 0
        self._overdraft = 0  # bytes that checkpoints have added since the disks began to refuse them

    # -- calls of the actor -----------------------------------------------------------------------------------------------------

    @property
    def accepts(self) -> bool:
        """Whether a call may begin."""
        full = self._batch is not None and self._batch.size >= BATCH_BYTES
        return not (self.lost or self._closing or full) and self._called_at is None

    @property
    def has_message(self) -> bool:
        return bool(self._messages) and self._retry_at == -math.inf and (self._allowed or not self._careful)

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
        if effects.state is not None:
            self._open().state = effects.state
            self._open().growth += len(effects.state) - self._state_bytes
            self._state_bytes = len(effects.state)
        if effects.outputs:
            self._send(effects.outputs)
        if stored is not None and self.lost:
            stored(False)
        elif stored is not None:
            self._open().waiters.append(stored)
        if self._current is not None:
            self._pass(effects.reply)
        self._end_call()

    def failed(self, error: BaseException) -> None:
        """End a call that has had no effect."""
        message = self._current
        if not (message is not None and message.asks and is_answer(error)):
            self.note(describe(error))
        if message is not None and message.asks:
            self._pass(reply_for(error))
        elif message is not None and (isinstance(meaning(error), RejectRecord) or 0 < self._rules.attempts <= self.attempt):
            self._give_up(message, describe(error))
        elif message is not None:
            self._retry()
        self._end_call()

    def abandon_call(self) -> None:
        """End a call, if there is one, that has neither succeeded nor failed."""
        self._called_at = self._current = None
        self.send_alone([])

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
        self._retry_at = self._ports.now() + pause
        self._withdraw()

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
        if self._careful and self._messages and self._admission is None and self._retry_at == -math.inf and not self._closing:
            self._admission = self._admit(self._deaths)
            self._ports.when_done(self._admission.granted, partial(self._admitted, self._admission))

    def _admitted(self, admission: Admission, _: LightFuture) -> None:
        if admission is self._admission:
            self._announced = Attempt(self._messages[0].topic, self._messages[0].seq, self._deaths + 1)
            self._open().waiters.append(partial(self._allow, admission))

    def _allow(self, admission: Admission, stored: bool) -> None:
        self._allowed |= stored and admission is self._admission

    def _withdraw(self) -> None:
        """End the announced attempt. Until that is stored, another death would blame it."""
        admission, self._admission = self._admission, None
        self._allowed = False
        if self._announced is not None:
            self._announced = None
            self._open()
        if admission is not None and self.lost:
            admission.leave()
        elif admission is not None:
            self._open().waiters.append(lambda stored: admission.leave())

    def _blame(self, message: Message, earlier: Attempt) -> None:
        """Count the attempt during which the previous turn has ended."""
        if (earlier.topic, earlier.seq) == (message.topic, message.seq):
            self._deaths = earlier.number
            place = f"{message.topic or MAILBOX + self._name!r} seq {message.seq}"
            reason = self.note(f"the process ended or lost its turn at {place} ({self._deaths} in a row)")
            if self._rules.attempts and self._deaths >= DEATHS:
                self.attempt = self._deaths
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
        self._withdraw()
        self._deaths = 0
        self._careful &= bool(self._messages)
        if message.topic:
            batch.positions[message.topic] = message.seq + 1
        else:
            self._handled = message.seq
            batch.growth -= size_of(message)
        if reply is not None:
            batch.replies[message.seq] = reply
            batch.size += size_of(reply)

    def _skip(self) -> None:
        """Move past gaps, lost messages, and records that are not for this actor."""
        while self._messages and ((message := self._messages[0]).topic or message.data is None):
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
        own = {name: value for name, value in (message.headers or {}).items() if not name.startswith((PREFIX, ORDER_HEADER))}
        failure = letter_headers(topic, message.seq, message.entry, message.time, self._node, self.attempt, reason)
        return Output("publish", self._rules.letters, message.data or b"", own | failure | {FOR_HANDLER: self._name})

    def _report(self, condition: Condition) -> None:
        if condition != self._condition:
            self._condition = condition
            self._open()

    def _open(self) -> _Batch:
        if self._batch is None:
            self._batch = _Batch(self._ports.now())
        return self._batch

    # -- the end ----------------------------------------------------------------------------------------------------------------

    def close(self, condition: Condition | None = None) -> None:
        """Begin no further call. The effects so far are still stored."""
        self._closing = True
        if self._current is None and self._admission is not None:
            self._withdraw()  # an attempt that has not begun
        if condition is not None:
            self._report(condition)

    def lose(self, why: str) -> None:
        """Store nothing further."""
        if not self.lost:
            self.lost = why
            for batch in (self._storing and self._storing[1], self._batch):
                for waiter in batch.waiters if batch else ():
                    waiter(False)
            self._withdraw()

    @property
    def ending(self) -> bool:
        return self._closing or bool(self.lost)

    @property
    def settled(self) -> bool:
        """Whether nothing is left to store."""
        return bool(self.lost) or (self._batch is None and self._storing is None)

    # -- requests ---------------------------------------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float:
        if self.lost:
            return math.inf
        retry_at = math.inf if self._retry_at == -math.inf else self._retry_at
        return min(retry_at, self._hung_at, self._resend_at, self._store_at, self._fetch_at if self._needs_messages else math.inf)

    @property
    def _hung_at(self) -> float:
        return math.inf if self._called_at is None or self._condition == "hung" else self._called_at + HUNG

    @property
    def _store_at(self) -> float:
        if self._batch is None or self._storing is not None:
            return math.inf
        more_follow = self._called_at is not None or (self.accepts and self.has_message)
        return self._batch.since + BATCH_TIME if more_follow else -math.inf

    @property
    def _needs_messages(self) -> bool:
        if self._messages or self._fetching or self._closing or not self._moved:
            return False
        # The node continues after the stored positions.
        return not any(batch and batch.positions for batch in (self._batch, self._storing and self._storing[1]))

    def flush(self) -> None:
        if self.lost:
            return
        now = self._ports.now()
        if now >= self._retry_at:
            self._retry_at = -math.inf
        self._ask_admission()
        if now >= self._hung_at:
            self._report("hung")
        if self._batch is not None and now >= self._store_at:
            self._storing = self._checkpoint(self._batch), self._batch
            self._batch = None
            self._resend_at = now
        if self._storing is not None and now >= self._resend_at:
            self._resend_at = math.inf
            message = request(self._storing[0], TIMEOUT)
            message.continues = True
            message.frees = self._storing[1].frees
            self._ports.when_done(self._ports.ask(message), self._stored)
        if self._needs_messages and now >= self._fetch_at:
            self._fetching = True
            self._ports.when_done(self._ports.ask(self._fetch()), self._fetched)

    def _checkpoint(self, batch: _Batch) -> Checkpoint:
        return Checkpoint(
            actor=self._name,
            token=self._token,
            follows=self._revision,
            state=batch.state,
            handled=self._handled,
            positions=batch.positions,
            replies=batch.replies,
            outputs=batch.outputs,
            letters=self._rules.letters,
            topics=self._topics,
            condition=self._condition or "running",
            error=batch.error,
            missed=batch.missed,
            gap=batch.gap,
            attempt=self._announced,
        )

    def _stored(self, answer: LightFuture) -> None:
        if self.lost or self._storing is None:
            return
        (outcome,) = outcomes_of(answer, 1)
        batch = self._storing[1]
        overdraft = self._overdraft + batch.size + batch.growth
        if isinstance(outcome, DiskFull) and not batch.frees and overdraft <= OVERDRAFT:
            batch.frees = True
            self._resend_at = self._ports.now()
            return
        if not isinstance(outcome, bytes):
            self.obstacle = describe(outcome)
            self._resend_at = self._ports.now() + RETRY_PAUSE  # the cluster recognizes a repeat for as long as the turn lasts
            return
        if not isinstance(result := decode_result(outcome), Done):
            self.lose(result.text if isinstance(result, Refused) else "another process has the turn, or an operator has replaced the state")
            return
        self._overdraft = overdraft if batch.frees else 0
        self._storing = None
        self.obstacle = ""
        self._revision = result.revision
        if batch.positions or not self._moved:
            self._moved = result.revision
        for waiter in batch.waiters:
            waiter(True)

    def _fetch(self) -> Request[bytes]:
        if self._topics:
            return FetchMessages(self._name, self._topics, self._handled, self._moved, TIMEOUT)
        return StateRead("mail", pack((self._name, self._handled, MAIL_WAIT)), TIMEOUT, "local")

    def _fetched(self, answer: LightFuture) -> None:
        self._fetching = False
        if answer.error is not None:
            self._fetch_at = self._ports.now() + RETRY_PAUSE
        elif not self.ending:
            self._messages.extend(decode_page(answer.get()).messages)
            if self._messages and self._announced is not None and self._admission is None:
                self._blame(self._messages[0], self._announced)
            self._skip()

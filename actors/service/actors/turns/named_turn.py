"""The turn of a named actor, with its fetches and checkpoints. Pure code."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from coterie.actors.errors import DiskFull, describe
from coterie.actors.messages import Consistency, Request
from coterie.actors.runtime import LightFuture
from coterie.actors.service.actors.turns.asks import Answers, Asked
from coterie.actors.service.actors.turns.suspects import Admission, at_once
from coterie.actors.service.actors.turns.turn import OVERDRAFT, RETRY_PAUSE, TIMEOUT, Batch, Start, Turn
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import ActorRecord, Checkpoint, Condition, Message, Tick, decode_actor, decode_page
from coterie.actors.state.commands import Done, Refused, decode_result
from coterie.actors.state.messages import DeliveryRules, FetchMessages, StateRead, outcomes_of, request
from coterie.proto.packing import pack

MAIL_WAIT: Final = 5.0  # seconds that a fetch waits in the node
HUNG: Final = 10.0  # seconds after which the status reports a call
MANY_TIMERS: Final = 1024  # changed ones, from which on the turn finds out which it may forget


class NamedTurn(Turn):
    """Call `flush` at `wake_at` too.

    Args:
        record: The actor, as read after this process got the token.
        topics: The pattern of its topics, or "".

    Attributes:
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
        start = Start(record.name, "", token, record.state_bytes or 0, record.fruitless, record.attempt, record.since)
        super().__init__(start, node, rules, ports, admit, Answers(record.name, ports))
        self._topics = topics
        self.obstacle = ""
        self._starting = True  # until the first call has ended
        self._condition: Condition | None = None  # None until the first call has ended or hangs
        self._last = record.handled  # the latest handled message of the mailbox
        self._fetching = False
        self._fetch_at = -math.inf
        self._began = record.revision  # earlier turns have set the timers up to this generation
        self._revision = record.revision  # of the last stored checkpoint
        self._moved = 0  # the revision of the last one that changed the map of positions. The first one does, with its token
        self._sent: Checkpoint | None = None  # that of `_storing`
        self._resend_at = math.inf
        self._overdraft = 0  # bytes that checkpoints have added since the disks began to refuse them
        # Once the first message is handled, none is left of the timers that were changed up to the second, a revision.
        self._outdated: tuple[float, int] | None = None

    def _handled(self, message: Message) -> None:
        self._last = message.seq

    def _end_call(self) -> None:
        self._starting = False
        super()._end_call()

    def _report(self, condition: Condition) -> None:
        if condition != self._condition:
            self._condition = condition
            self._open()

    @property
    def wake_at(self) -> float:
        if self.lost:
            return math.inf
        retry_at = math.inf if self._retry_at == -math.inf else self._retry_at
        fetch_at = self._fetch_at if self._needs_messages else math.inf
        asks_at = min(self._answers.wake_at, self.abandon_at, self.announce_at)
        return min(retry_at, self._hung_at, self._resend_at, self.store_at, fetch_at, asks_at)

    def ask(self, asked: Asked, has_message: bool) -> None:
        asked.ask = asked.ask._replace(starts=self._starting)
        super().ask(asked, has_message)

    def resume(self) -> None:
        if self._called_at is not None:  # waiting for another actor is no hang
            self._called_at = self._ports.now()
        if self._condition == "hung":
            self._report("running")
        super().resume()

    @property
    def _hung_at(self) -> float:
        return math.inf if self._called_at is None or self._condition == "hung" or self.waits else self._called_at + HUNG

    @property
    def _needs_messages(self) -> bool:
        if self._starting:  # the first message would be blamed if `on_start` killed the process
            return False
        if self._messages or self._fetching or self._closing or not self._moved:
            return False
        # The node continues after the stored positions.
        return not any(batch and batch.positions for batch in (self._batch, self._storing))

    def flush(self) -> None:
        if self.lost:
            return
        now = self._ports.now()
        if now >= self._retry_at:
            self._retry_at = -math.inf
        super().flush()
        if now >= self.abandon_at:
            self.abandon_waits()
        self._answers.flush()
        if now >= self._hung_at:
            self._report("hung")
        if now >= self.store_at:
            batch = self._begin_storing()
            batch.revision.number = self._revision + 1  # its timers may arrive before its answer does
            self._sent = self._checkpoint(batch)
            self._resend_at = now
        if self._storing is not None and self._sent is not None and now >= self._resend_at:
            self._resend_at = math.inf
            message = request(self._sent, TIMEOUT)
            message.continues = True
            message.frees = self._storing.frees
            self._ports.when_done(self._ports.ask(message), self._stored)
        if self._needs_messages and now >= self._fetch_at:
            self._fetch("local")

    def _checkpoint(self, batch: Batch) -> Checkpoint:
        return Checkpoint(
            actor=self._name,
            token=self._token,
            follows=self._revision,
            state=batch.state,
            handled=self._last,
            positions=batch.positions,
            replies=batch.replies,
            outputs=batch.outputs,
            letters=self._rules.letters,
            topics=self._topics,
            condition=self._condition or "running",
            error=batch.error,
            missed=batch.missed,
            gap=batch.gap,
            attempt=self._suspicion.announced,
            timers=tuple(batch.timers.values()),
            withdrawn=tuple(batch.withdrawn),
            asks=tuple(each.ask for each in batch.asks),
        )

    def _stored(self, answer: LightFuture) -> None:
        if self.lost or (batch := self._storing) is None:
            return
        (outcome,) = outcomes_of(answer, 1)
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
        self._sent = None
        self.obstacle = ""
        self._revision = batch.revision.number = result.revision
        if batch.positions or not self._moved:
            self._moved = result.revision
        self._end_storing()
        self._forget_timers()

    def _forget_timers(self) -> None:
        if self._outdated is None and len(self._timers) > MANY_TIMERS:
            self._outdated = math.inf, self._revision
            self._ports.when_done(self._ports.ask(StateRead("actor", pack([self._name]), TIMEOUT)), partial(self._counted, self._revision))
        elif self._outdated is not None and self._last >= self._outdated[0]:
            self._timers.forget(self._outdated[1])
            self._outdated = None

    def _counted(self, revision: int, answer: LightFuture) -> None:
        record = decode_actor(answer.get())[0] if answer.error is None else None
        self._outdated = None if record is None else (record.received, revision)

    def _fetch(self, consistency: Consistency) -> None:
        message: Request[bytes]
        if self._topics:  # the node waits until it has this turn's first checkpoint
            message = FetchMessages(self._name, self._topics, self._last, self._moved, TIMEOUT)
        else:
            message = StateRead("mail", pack((self._name, self._last, MAIL_WAIT)), TIMEOUT, consistency)
        self._fetching = True
        self._ports.when_done(self._ports.ask(message), partial(self._fetched, consistency == "local" and not self._topics))

    def _is_inherited(self, message: Message) -> bool:
        tick = Tick.of(message.headers)
        return tick is not None and message.data is not None and tick.generation <= self._began

    def _fetched(self, may_be_stale: bool, answer: LightFuture) -> None:
        self._fetching = False
        if answer.error is not None:
            self._fetch_at = self._ports.now() + RETRY_PAUSE
        elif not self.ending:
            messages = decode_page(answer.get()).messages
            if may_be_stale and any(map(self._is_inherited, messages)):
                self._fetch("linearizable")  # a node that has restarted may not know yet that an earlier turn cancelled the timer
            else:
                self._take_page(messages)

"""Runs an instance for one turn, in a thread of its own.

That thread replaces pykka's loop, because it takes stored messages besides those of the inbox. The `Turn` is shared under a lock, which
no call of the application holds. So earlier effects are stored while a call hangs.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import pykka
from opentelemetry.trace import SpanKind
from pykka.messages import _ActorStop

from coterie.actors.errors import HandlerFailed, Indeterminate, InvalidRequest, PayloadTooLarge, describe
from coterie.actors.handler import Record
from coterie.actors.messages import DeadLetter
from coterie.actors.runtime import LightFuture, clock, forks
from coterie.actors.runtime.databases import FreshConnections
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.actors.actor import ActorNode, Sent
from coterie.actors.service.actors.definition import ActorClass
from coterie.actors.service.actors.instance import Instance
from coterie.actors.service.actors.outputs import letters_of, outputs_of
from coterie.actors.service.actors.turn import RETRY_PAUSE, Effects, Turn
from coterie.actors.service.holder import HolderPorts
from coterie.actors.service.link import Link
from coterie.actors.service.shared.keeper import Confirm, TaskLock
from coterie.actors.service.topics.function import SCOPES
from coterie.actors.state.actors.commands import MAILBOX, ActorRecord, Condition, Message, Output
from coterie.actors.state.messages import DeliveryRules
from coterie.actors.told import Outcome, TellCollector
from coterie.actors.tracing import TRACING, attributes_of, context_of
from coterie.proto.record_batch import visible
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

LOG: Final = Log("coterie.actors")


class Grant(NamedTuple):
    """The turn, and what the cluster had when this process got it."""

    item: TaskLock
    record: ActorRecord
    state: bytes | None
    rules: DeliveryRules
    grace: float  # seconds for the instance to stop


class _Envelope(NamedTuple):
    """Has the fields of pykka's envelopes."""

    message: object
    reply_to: pykka.Future[Any] | None = None


class _FromThread(NamedTuple):
    """Another thread of the actor has sent these. They commit like a timer's."""

    outputs: list[Output]


_WAKE: Final = _Envelope(None)


class Runner:
    """One turn of an actor in this process.

    Attributes:
        ended: Resolved when the instance has stopped.
        gave_up: Whether the instance has stopped itself, or could not start.
    """

    def __init__(self, definition: ActorClass, topics: str, link: Link, grant: Grant) -> None:
        self._definition = definition
        self._link = link
        self._grant = grant
        self._name = grant.record.name
        self._repeats = Repeats(FAILURES_EVERY)
        self._instance: Instance | None = None
        self._own_thread = 0
        self._told = TellCollector()  # what the instance publishes through the supervisor itself
        self._local: deque[_Envelope] = deque()  # from the inbox
        self.ended: LightFuture[None] = LightFuture()
        self.gave_up = False

        self._lock = threading.Condition()  # guards the fields below, and wakes `run`
        ports = HolderPorts(clock.now, lambda message: link.ask(message, block=False), self._when_done)
        self._turn = Turn(grant.record, grant.item.token, topics, link.node, grant.rules, ports)
        self._idle = False  # whether the instance's thread waits for its inbox
        self._asleep_until = math.inf  # of `run`
        self._deadline = math.inf  # the end of the grace period

    # -- the thread of the host -------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Start the instance, and return when the turn can pass on."""
        item = self._grant.item
        turn = self._turn
        item.gone.on_done(lambda: self._change(turn.lose, item.why))
        with self._lock:
            turn.begin()
            forks.own_thread(f"actor-{self._name}", self._live).start()
            while not (turn.lost or (self.ended.done and turn.settled)):
                if clock.now() >= self._deadline:
                    turn.lose("its grace period has ended")
                    break
                self._flush()
                self._asleep_until = min(turn.wake_at, self._deadline)
                self._lock.wait(None if self._asleep_until == math.inf else max(0.0, self._asleep_until - clock.now()))
            self._flush()
        if turn.lost:
            LOG.warning("the actor %r has lost its turn, and this instance stores nothing further: %s", self._name, turn.lost)

    # -- any thread -------------------------------------------------------------------------------------------------------------

    def leave(self) -> None:
        """Stop the instance after its current call."""
        with self._lock:
            self._deadline = min(self._deadline, clock.now() + self._grant.grace)
            self._change(self._turn.close)

    def _when_done(self, future: LightFuture, then: Callable[[LightFuture], object]) -> None:
        future.on_done(partial(self._change, then, future))

    def _change(self, method: Callable[..., object], *args: object) -> None:
        with self._lock:
            method(*args)
            self._flush()

    def _flush(self) -> None:
        turn = self._turn
        turn.flush()
        if turn.obstacle:
            self._warn("store", f"can't store its work, and keeps trying: {turn.obstacle}")
        if turn.ending or turn.wake_at < self._asleep_until:
            self._lock.notify()
        if self._idle and self._instance is not None and (turn.ending or (turn.accepts and (turn.has_message or self._local))):
            self._idle = False
            self._instance.actor.actor_inbox.put(_WAKE)

    def _warn(self, kind: object, text: str, error: BaseException | None = None) -> None:
        if (held := self._repeats.held_back(kind)) is not None:
            LOG.warning("the actor %r %s%s", self._name, text, not_logged(held), exc_info=error)

    def _send(self, sent: Sent) -> None:
        instance = self._instance
        assert instance is not None
        if instance.actor.actor_stopped.is_set():
            self._warn("late", "has sent something in or after on_stop, which is dropped; send it from on_receive")
            return
        try:
            outputs = outputs_of(sent, self._grant.rules)
        except (InvalidRequest, PayloadTooLarge) as error:
            outputs = letters_of(sent, error, self._name, self._link.node, self._grant.rules)
            self._warn("unsendable", f"has sent something that becomes a dead letter: {describe(error)}")
            self._change(self._turn.note, describe(error))
        if threading.get_ident() == self._own_thread:
            instance.send(outputs)
        else:
            instance.actor.actor_inbox.put(_Envelope(_FromThread(outputs)))

    # -- the thread of the instance ---------------------------------------------------------------------------------------------

    def _live(self) -> None:
        self._own_thread = threading.get_ident()
        grant = self._grant
        try:
            with FreshConnections():
                instance = self._instance = Instance(
                    self._definition, grant.state, grant.item.token, ActorNode(lambda: self._link, self._send)
                )
                _, effects = instance.call(instance.actor.on_start)
        except BaseException as error:  # noqa: BLE001 - application code
            self._give_up("failed", "can't start", error)
        else:
            self._change(self._turn.succeeded, effects)
            self._serve(instance)
        finally:
            self._stop()

    def _serve(self, instance: Instance) -> None:
        """Take stored messages and those of the inbox in turn, so that neither starve."""
        inbox = instance.actor.actor_inbox
        turn = self._turn
        work: Message | _Envelope | None = _WAKE
        while True:
            while work is None or (not self._local and not inbox.empty()):
                if (envelope := inbox.get()) is not _WAKE:
                    self._local.append(envelope)
                work = work or _WAKE
            if not self._holds():
                return
            with self._lock:
                if turn.ending:
                    return
                if turn.accepts and self._local and (isinstance(work, Message) or not turn.has_message or self._stops_next):
                    turn.begin()
                    work = self._local.popleft()
                else:
                    work = turn.take() if turn.accepts and turn.has_message else None
                self._idle = work is None
                self._flush()
            if isinstance(work, Message):
                self._handle_stored(instance, work)
            elif work is not None:
                self._handle_local(instance, work)

    @property
    def _stops_next(self) -> bool:
        return isinstance(self._local[0].message, _ActorStop)

    def _holds(self) -> bool:
        item = self._grant.item
        with contextlib.suppress(pykka.ActorDeadError):
            if item.valid or (not item.lost.is_set() and item.keeper.ask(Confirm(item))):
                return True
        self._change(self._turn.lose, item.why or "its lease has ended")
        return False

    def _handle_stored(self, instance: Instance, message: Message) -> None:
        topic = message.topic or MAILBOX + self._name
        record = Record(topic, message.seq, message.entry, message.time, self._turn.attempt, visible(message.headers))
        try:
            with contextlib.ExitStack() as stack:
                stack.callback(self._await_told)
                stack.enter_context(self._told)
                stack.enter_context(FreshConnections())
                if TRACING.on:
                    stack.enter_context(self._span(record))
                for scope in SCOPES:
                    stack.enter_context(scope(self._name, record))
                effects = self._receive(instance, message, record)
        except BaseException as error:  # noqa: BLE001 - application code
            self._warn(type(error), f"failed on {topic!r} seq {message.seq}: {describe(error)}", error)
            self._change(self._turn.failed, error)
        else:
            self._change(self._turn.succeeded, effects)

    def _await_told(self) -> None:
        while (outcome := self._told.wait(RETRY_PAUSE)) is Outcome.WAITING and not self._turn.lost:
            pass
        if outcome is Outcome.LOST:
            self._change(self._turn.lose, "its node has stopped before a quorum had its publishes")

    def _receive(self, instance: Instance, message: Message, record: Record) -> Effects:
        if message.topic == self._grant.rules.letters:
            with IMPORTING:
                from coterie.actors.delivery.dead_letters import read_letter
            if (letter := read_letter(message.seq, message.time, [message.data, None, message.headers])) is not None:
                return instance.receive(letter, record, False) if self._definition.messages.lists(DeadLetter) else Effects()
        return instance.receive(instance.decode(message.data or b"", message.headers, bool(message.topic)), record, message.asks)

    def _span(self, record: Record) -> contextlib.AbstractContextManager[object]:
        parent = context_of(record.headers)
        place = {"coterie.actor": self._name, "coterie.seq": record.seq, "coterie.index": record.index, "coterie.attempt": record.attempt}
        attributes = attributes_of(self._link.node, "receive", record.topic, "process", place)
        return TRACING.current(TRACING.start(f"actor {self._name}", SpanKind.CONSUMER, [parent] if parent else [], attributes))

    def _handle_local(self, instance: Instance, envelope: _Envelope) -> None:
        message = envelope.message
        reply = envelope.reply_to
        if isinstance(message, _ActorStop):
            self._local.appendleft(envelope)  # `_stop` answers it
            self._give_up("stopped", "has stopped", HandlerFailed("the actor has stopped itself"))
            return
        call = (
            partial(instance.send, message.outputs)
            if isinstance(message, _FromThread)
            else partial(instance.actor._handle_receive, message)
        )
        try:
            with FreshConnections():
                result, effects = instance.call(call)
        except BaseException as error:  # noqa: BLE001 - application code
            self._failed_locally(instance, error, reply)
        else:
            self._change(self._turn.succeeded, effects, None if reply is None else partial(self._answer, reply, result))

    def _answer(self, reply: pykka.Future[Any], result: object, stored: bool) -> None:
        if stored:
            reply.set(result)
        else:
            _fail(reply, Indeterminate(f"the actor {self._name!r} has lost its turn: the message may or may not take effect"))

    def _failed_locally(self, instance: Instance, error: BaseException, reply: pykka.Future[Any] | None) -> None:
        if reply is None and self._definition.state is None:  # as in pykka, since nothing can restore its attributes
            self._give_up("stopped", "has failed", error)
            instance.actor.actor_stopped.set()
            self._call_hook(partial(instance.actor.on_failure, type(error), error, error.__traceback__))
            return
        self._change(self._turn.failed, error)
        if reply is None:
            self._warn(type(error), f"failed on a message to its actor_ref: {describe(error)}", error)
        else:
            _fail(reply, error)

    def _give_up(self, condition: Condition, what: str, error: BaseException) -> None:
        self.gave_up = True
        self._warn(condition, f"{what}, and passes its turn on: {describe(error)}", error if error.__traceback__ else None)
        with self._lock:
            self._turn.failed(error)
            self._turn.close(condition)
            self.leave()

    def _stop(self) -> None:
        """Call `on_stop`, even after a failed `on_start`, whose timers must end too."""
        if self._instance is not None:
            actor = self._instance.actor
            if not actor.actor_stopped.is_set():
                actor.actor_stopped.set()
                self._call_hook(actor.on_stop)
            while not actor.actor_inbox.empty():
                self._local.append(actor.actor_inbox.get())
        for envelope in self._local:
            if envelope.reply_to is not None and isinstance(envelope.message, _ActorStop):
                envelope.reply_to.set(None)
            elif envelope.reply_to is not None:
                _fail(envelope.reply_to, pykka.ActorDeadError(f"the actor {self._name!r} stopped before handling the message"))
        self.ended.set(None)
        self._change(self._turn.close)

    def _call_hook(self, hook: Callable[[], object]) -> None:
        try:
            with FreshConnections(last=True):
                hook()
        except BaseException as error:  # noqa: BLE001 - application code
            self._warn("hook", f"failed while it stopped: {describe(error)}", error)


def _fail(reply: pykka.Future[Any], error: BaseException) -> None:
    reply.set_exception((type(error), error, error.__traceback__))

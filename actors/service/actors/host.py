"""Offers a class to the cluster, and runs it whenever this process has the turn."""

from __future__ import annotations

import contextlib
import threading
from typing import Any, Final

import pykka

from coterie.actors.errors import AccessDenied, CoterieError, InvalidRequest, VersionMismatch, describe
from coterie.actors.handler import HandlerActor
from coterie.actors.handler_messages import GetTurn
from coterie.actors.messages import RegisterHandler
from coterie.actors.runtime import LightFuture, clock, forks
from coterie.actors.service.actors.calls import registering
from coterie.actors.service.actors.definition import ActorClass, check_actor_name
from coterie.actors.service.actors.runner import LOG, Grant, Runner
from coterie.actors.service.link import Link
from coterie.actors.service.shared.keeper import LeaveLock, Locks, Take, TaskLock
from coterie.actors.service.topics.cluster_wide import RETRY_PAUSE, TTL, await_beginning
from coterie.actors.state.actors.commands import ActorRecord, RegisterActor, decode_actor
from coterie.actors.state.commands import Refused, decode_result
from coterie.actors.state.messages import GetDeliveryRules, StateRead, request
from coterie.actors.state.positions import PREFIX
from coterie.proto.packing import pack

PATIENCE: Final = 5.0  # seconds that the caller waits for the cluster. The registration then continues in the background
PAUSE: Final = 1.0  # seconds before an instance follows one that has given up. They double, up to `LONGEST_PAUSE`
LONGEST_PAUSE: Final = 8.0
STEADY: Final = 60.0  # seconds after which an instance's end counts as its first
RELEASE_PATIENCE: Final = 2.0  # seconds
MAX_PATTERN: Final = 1024  # characters


class _Leaving(Exception):
    """Ends a wait, because this process no longer offers the class."""


class ClassHost(HandlerActor):
    """A registered class in one process. Raises InvalidRequest.

    To the node, it is a handler with `each="cluster"` that never has the turn. So the node keeps the records, and the `Turn` fetches them.

    Attributes:
        registered: The answer to the `RegisterHandler`.
    """

    takes_turns = True

    def __init__(self, message: RegisterHandler, node: Link, locks: Locks) -> None:
        self.handler_name = check_actor_name(message.name)
        self._definition = ActorClass(message.ref, message.args or (), message.kwargs, message.type)
        _check_options(message, self._definition)
        assert message.grace is not None  # `Registration` has set it
        self.grace = message.grace
        self.handler_topics = message.topics or ""
        self.handler_function = message.ref.__qualname__
        self.each = "cluster"  # type: ignore[assignment]
        self.start_at = message.start_at or "now"
        super().__init__()
        self.registered: LightFuture[bool] = LightFuture()
        self._node = node
        self._locks = locks
        self._changed = threading.Condition()  # guards `_leaving` and `_runner`, and wakes `_wait`
        self._leaving = False
        self._runner: Runner | None = None
        self._ended = threading.Event()

    def on_start(self) -> None:
        forks.own_thread("turns", self._live).start()

    def on_receive(self, message: Any) -> object:
        return 0 if isinstance(message, GetTurn) else None

    def on_stop(self) -> None:
        self.drain()

    def leave(self) -> None:
        """Take no further message or turn, and begin the grace period."""
        with self._changed:
            self._leaving = True
            self._changed.notify_all()
        if (runner := self._runner) is not None:
            runner.leave()

    def drain(self) -> None:
        """Leave, and wait until the turn has passed on."""
        self.leave()
        self._ended.wait(self.grace + RELEASE_PATIENCE)

    # -- a thread of its own ----------------------------------------------------------------------------------------------------

    def _live(self) -> None:
        try:
            with registering(self._node, self.handler_name):
                self._register()
            self._take_turns()
        except (_Leaving, pykka.ActorDeadError):
            self._answer(pykka.ActorDeadError(f"the registration of the actor {self.handler_name!r} has ended"))
        except CoterieError as error:
            if self.registered.done:
                LOG.error("this process can't run the actor %r: %s", self.handler_name, describe(error))
            self._answer(error)
        finally:
            self._ended.set()
            self.actor_ref.stop(block=False)

    def _answer(self, error: BaseException | None = None) -> None:
        if not self.registered.done:
            self.registered.set(True) if error is None else self.registered.fail(error)

    def _wait(self, future: LightFuture) -> Any:
        """Return the result of a future. Raises its error, or `_Leaving`."""
        future.on_done(self._notify)
        with self._changed:
            self._changed.wait_for(lambda: future.done or self._leaving)
            if self._leaving:
                raise _Leaving
        return future.get()

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _pause(self, seconds: float) -> None:
        with self._changed:
            if self._changed.wait_for(lambda: self._leaving, max(0.0, seconds)):
                raise _Leaving

    def _register(self) -> None:
        if self.handler_topics:
            self._wait(self._node.ask(RegisterHandler(self.actor_ref), block=False))
        self._create()
        if self.handler_topics and not self.registered.done:
            await_beginning(self._node, [self.handler_name], PATIENCE)

    def _create(self) -> None:
        """Create the mailbox, however long that takes. Raises a permanent refusal."""
        warned = False
        while True:
            command = RegisterActor(self.handler_name, self.start_at == "oldest")
            try:
                result = decode_result(self._wait(self._node.ask(request(command, PATIENCE), block=False)).result)
            except AccessDenied:
                raise
            except CoterieError as error:
                if not warned:
                    why = "all nodes run version 0.6.0" if isinstance(error, VersionMismatch) else "the cluster answers"
                    LOG.warning("the actor %r waits until %s: %s", self.handler_name, why, describe(error))
                warned = True
                self._answer()  # a rolling upgrade may wait for this process to be ready
                self._pause(PAUSE)
                continue
            if isinstance(result, Refused):
                raise InvalidRequest(result.text)
            return

    def _take_turns(self) -> None:
        item, granted = self._queue()
        self._answer()
        pause = 0.0
        start_at = 0.0
        try:
            while True:
                runner = None
                with contextlib.suppress(CoterieError):  # the node logs and shows why the cluster refuses
                    self._wait(granted)
                    self._pause(start_at - clock.now())
                    began = clock.now()
                    runner = self._run(item)
                if runner is None:
                    self._pause(RETRY_PAUSE)
                elif runner.gave_up:
                    pause = PAUSE if clock.now() > began + STEADY else min(max(PAUSE, 2 * pause), LONGEST_PAUSE)
                    start_at = clock.now() + pause
                if runner is not None and not runner.ended.done:  # it hangs, and one process has at most one instance
                    _release(item)
                    self._wait(runner.ended)
                self._pause(0)
                before = item
                item, granted = self._queue()  # first, so that the cluster knows throughout that a process has the actor
                _release(before)
        finally:
            with contextlib.suppress(pykka.Timeout, pykka.ActorDeadError):
                _release(item).get(timeout=RELEASE_PATIENCE)

    def _queue(self) -> tuple[TaskLock, LightFuture]:
        item = self._locks.request(PREFIX + self.handler_name, None, TTL, object())
        item.awaits_repair = False  # so that an unfit node's grant is released
        return item, item.keeper.ask(Take(item), block=False)

    def _run(self, item: TaskLock) -> Runner | None:
        """Run an instance until the end of the turn. Returns None if none began."""
        rules = self._wait(self._node.ask(GetDeliveryRules(), block=False))
        record, state = self._stored()
        if record is None:  # it was deleted while this process was cut off, or a restored backup lacks it
            self._create()
        while record is not None and record.lost and item.valid:  # keep the turn, so that the wait writes nothing
            self._pause(PAUSE)
            record, state = self._stored()
        if record is None or not item.valid:
            return None
        with self._changed:
            self._pause(0)
            runner = self._runner = Runner(self._definition, self.handler_topics, self._node, Grant(item, record, state, rules, self.grace))
        runner.run()
        return runner

    def _stored(self) -> tuple[ActorRecord | None, bytes | None]:
        return decode_actor(self._wait(self._node.ask(StateRead("actor", pack([self.handler_name])), block=False)))


def _release(item: TaskLock) -> LightFuture:
    item.over = True
    released: LightFuture = item.keeper.ask(LeaveLock(item), block=False)
    return released


def _check_options(message: RegisterHandler, definition: ActorClass) -> None:
    topics = message.topics
    if message.each not in (None, "cluster"):
        raise InvalidRequest(
            f"each={message.each!r:.80}: the cluster runs one instance of a class; omit `each`, or register a running actor"
        )
    if message.start_at not in (None, "now", "oldest"):
        raise InvalidRequest(f"start_at={message.start_at!r:.80}: use 'now' or 'oldest'")
    if topics is not None and not (isinstance(topics, str) and topics.isprintable() and 0 < len(topics) <= MAX_PATTERN):
        raise InvalidRequest(f"topics={topics!r:.80}: give one topic, or a pattern such as 'orders.*'")
    if topics and not definition.receives:
        raise InvalidRequest(f"{definition.cls.__name__} would drop its records; define on_receive")

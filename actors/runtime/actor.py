"""The base class of all actors, and references to them.

It builds on pykka. Our actors are faster than pykka's, handle messages in batches, have a timer, and restart after errors (see `Actor`).
`pykka.ActorRegistry` belongs to the application: its `stop_all` stops our actors, and its broadcasts don't reach them.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, TypeVar

import pykka
from pykka import messages as pykka_messages

from coterie.actors.errors import CoterieError, StorageError
from coterie.actors.host_process import forks, green
from coterie.actors.host_process.patches import patching, replace
from coterie.actors.runtime.alias import Alias
from coterie.actors.runtime.futures import LightFuture
from coterie.actors.runtime.registry import InternalEntry
from coterie.transport.logs import Log

Message = TypeVar("Message", contravariant=True)  # This type stands for the messages that an actor accepts.

LATER: Final = object()  # `on_receive` returns this value if the actor resolves `reply_to` later.
MAX_RESTARTS: Final = 5
RESTART_WINDOW: Final = 10.0  # Restarts count towards MAX_RESTARTS for this many seconds.
# A timer may be this many seconds late, since `clock.for_timer` gives slightly different results for the same time.
TIMER_SLACK: Final = 0.0002

_STOP: Final = pykka_messages._ActorStop
_WAKE: Final = (None, None)  # This item in the inbox only makes the actor check its timer.


def _after_fork() -> None:
    registry = pykka.ActorRegistry
    with patching("pykka.ActorRegistry", "a forked child may hang when it starts an actor"):
        replace(registry, "_actor_refs_lock", threading.RLock())  # Another thread of the parent may have held the lock to start an actor.
        # Our actors stay in the parent, so their references would make the child's `broadcast` and `stop_all` fail.
        registry._actor_refs[:] = [ref for ref in registry._actor_refs if not issubclass(ref.actor_class, Actor)]


forks.reset_after_fork(_after_fork)


class StopEvent(threading.Event):
    """An event with the attribute `happened`, which is faster than `is_set()`.

    Every message checks it.
    """

    happened = False

    def set(self) -> None:
        self.happened = True
        super().set()


class Ref(pykka.ActorRef[Any], Generic[Message]):
    """A reference to an actor that accepts messages of the type `Message`."""

    actor_stopped: StopEvent

    def __init__(self, actor: Actor[Any]) -> None:
        super().__init__(actor)
        self._message_numbers = actor._actor_message_numbers
        forks.notice()
        self._forks = forks.count  # Threads do not survive a fork, so the reference is valid only in this process.

    @property
    def actor(self) -> Any:
        """The actor object, or None if it no longer exists.

        Use it only for the few methods that any thread may call.
        """
        return self._actor_weakref()

    @property
    def started_before_fork(self) -> bool:
        """Whether this process is a child of the one in which the actor runs."""
        forks.notice()
        return self._forks != forks.count

    def tell(self, message: Message) -> None:
        """Send a message. Raises `pykka.ActorDeadError` if the actor has stopped."""
        if not self.send(message):
            raise pykka.ActorDeadError(f"{self} is stopped")

    def send(self, message: Message) -> bool:
        """Send a message. Returns False if the actor has stopped."""
        if self._forks != forks.count:
            raise self._fork_error()
        if self.actor_stopped.happened:
            return False
        next(self._message_numbers)
        self.actor_inbox.put((message, None))  # type: ignore[arg-type]
        if self.actor_stopped.happened:  # The actor may have stopped in the meantime, and may not read its inbox again.
            # This line is reachable, because another thread sets `happened`.
            _drain(self.actor_inbox, str(self))  # type: ignore[unreachable]
        return True

    def run(self, message: Message, *, may_block: bool = True) -> bool:
        """Like `send`, but if the actor is idle, this thread handles the message.

        That saves a thread switch. Returns False if the actor has stopped.
        `Actor` has the rule for `may_block`.
        """
        actor = self.actor
        return (actor is not None and actor.run_if_idle(message, may_block=may_block)) or self.send(message)

    def run_for(self, message: Message, reply: LightFuture, *, may_block: bool = True) -> None:
        """Like `ask_for`, but if the actor is idle, this thread handles the message."""
        actor = self.actor
        if actor is None or not actor.run_if_idle(message, reply, may_block):
            self.ask_for(message, reply)

    def ask(self, message: Message, *, block: bool = True, timeout: float | None = None) -> Any:
        """Send a message, and return the reply, or a `LightFuture` if block=False.

        Raises the error of the actor, or `pykka.Timeout`.
        """
        forks.notice()
        future = LightFuture()
        self.ask_for(message, future)
        return future.get(timeout=timeout) if block else future

    def ask_for(self, message: Message, reply: LightFuture) -> None:
        """Send a message, and resolve `reply` with the actor's reply."""
        if self._forks != forks.count:
            raise self._fork_error()
        if self.actor_stopped.happened:
            reply.fail(pykka.ActorDeadError(f"{self} is stopped"))
        else:
            next(self._message_numbers)
            self.actor_inbox.put((message, reply))  # type: ignore[arg-type]
            if self.actor_stopped.happened:  # The actor may have stopped in the meantime, and may not read its inbox again.
                # This line is reachable, because another thread sets `happened`.
                _drain(self.actor_inbox, str(self))  # type: ignore[unreachable]

    def _fork_error(self) -> RuntimeError:
        return RuntimeError(f"{self} was started before this process forked; start the cluster after the fork, in the worker process")


class Actor(pykka.ThreadingActor, Generic[Message]):
    """The base class of every actor of a node.

    `Message` is the union of the messages that the actor accepts. Subclasses implement `on_receive`, and `on_start`, `flush`, `on_wake` and
    `on_stop` if they need them.

    Other modules rely on these differences from `pykka.ThreadingActor`:

    - An actor handles all messages that are in its inbox, and then calls `flush` once. So one transaction or one network send can serve
      many messages.
    - If handling a message raises an error, the caller of `ask` gets it. If no caller waits, the actor restarts with the same inbox and
      reference, and the supervisor gets a `Crash`. If it can't restart, it calls `on_stop` and then `on_failure`.
    - An `ask` always gets a reply, even if the actor stops at the same moment.
    - `Ref.run` lets an idle actor handle a message in the sender's thread, which saves a thread switch.

    The rule for borrowed threads: a sender that keeps deadlines lends its thread with `may_block=False`, since a disk can hang. While
    `may_block` is False, the actor touches no disk and fires no timer. It calls `finish_later`, and its own thread does such work. The
    same holds for every actor to which it lends the thread in turn. The tests fail on a violation (tests/support/borrowed.py).
    """

    use_daemon_thread: ClassVar[bool] = True
    concern: ClassVar[str] = "actor"

    # The application's handlers inherit from this class, and may use these names for something else.
    # So the runtime relies only on pykka's names, the `on_…` hooks, and names that begin with `_actor_`.
    ref: Alias[Ref[Message]] = Alias("_actor_ref")
    node: Alias[str] = Alias("_actor_node")
    log: Alias[Log] = Alias("_actor_log")
    reply_to: Alias[LightFuture | None] = Alias("_actor_reply_to")
    may_block: Alias[bool] = Alias("_actor_may_block")
    in_own_thread: Alias[bool] = Alias("_actor_in_own_thread")
    _thread: Alias[threading.Thread] = Alias("_actor_thread")

    def __init__(self, node: str = "", on_crash: Callable[[Crash], None] | None = None) -> None:
        super().__init__()
        self.actor_stopped: StopEvent = StopEvent()
        self._actor_message_numbers = count(1)  # This counter numbers the messages in the order in which they were sent.
        self._actor_ref: Ref[Message] = Ref(self)
        self._actor_node = node
        self._actor_log = Log(
            f"coterie.{node}.{self._actor_concern}" if node else f"coterie.{self._actor_concern}", node, self._actor_concern
        )
        self._actor_reply_to: LightFuture | None = None
        self._actor_started = False
        self._actor_on_crash = on_crash
        self._actor_wake_time: float | None = None
        self._actor_turn = threading.Lock()  # The thread that handles messages holds this lock. It is usually the actor's own thread.
        self._actor_may_block = True
        self._actor_unfinished = False  # If this is true, the actor's own thread must call `flush` before it handles other messages.
        self._actor_handled = 0
        self._actor_asleep_until: float | None = None  # None means that the actor sleeps until the next message.
        self._actor_restarts: list[float] = []

    @classmethod
    def start(cls, *args: Any, **kwargs: Any) -> Ref[Message]:
        """Start the actor and return its reference."""
        actor = cls(*args, **kwargs)
        if not hasattr(actor, "_actor_ref"):
            raise AttributeError(f"{cls.__name__} has no actor_ref; call super().__init__() in its __init__")
        if (entry := actor._actor_registry_entry()) is not None:
            pykka.ActorRegistry.register(entry)
        logging.getLogger("pykka").debug("Starting %s", actor._actor_ref)
        actor._start_actor_loop()
        return actor._actor_ref

    def _actor_registry_entry(self) -> pykka.ActorRef[Any] | None:
        """Return the reference for pykka's registry, if the actor belongs there."""
        # A supervisor stops its actors in the right order. It would take their end in `stop_all` for a failure.
        return InternalEntry(self) if self._actor_on_crash is None else None

    # -- for subclasses -------------------------------------------------------------------------------------------------------

    @property
    def _actor_concern(self) -> str:
        return self.concern

    @property
    def _actor_in_own_thread(self) -> bool:
        """Whether the current thread is the actor's own."""
        return threading.get_ident() == self._actor_thread.ident

    if TYPE_CHECKING:  # This declaration makes mypy compare the messages of each override with those of the reference.

        def on_receive(self, message: Message) -> Any: ...

    def flush(self) -> None:
        """Finish pending work. Called after each batch of messages and `on_wake`."""

    def on_wake(self, now: float) -> None:
        """Do timed work. Called at the time that was set with `wake_at`.

        The actor first handles all messages that had arrived by then. So after a pause of the process, the Raft actor handles the
        heartbeats in its inbox before its election timer fires.
        """

    def on_restart(self) -> None:
        """Restart the actor after an error. The default calls `on_stop`, `on_start`."""
        self.on_stop()
        self.on_start()

    def wake_at(self, when: float | None) -> None:
        """Set or replace the monotonic time of the next `on_wake`. None cancels it."""
        self._actor_wake_time = when

    def finish_later(self) -> None:
        """Let the actor's own thread call `flush` again, before any other message."""
        self._actor_unfinished = True

    def refuse_waiting(self) -> None:
        """Fail the requests in the inbox now. Call this first in a slow `on_stop`."""
        _drain(self.actor_inbox, str(self._actor_ref))

    def when_done(self, future: LightFuture, then: Callable[[LightFuture], object], *, at_once: bool = False) -> None:
        """Call `then(future)` as part of this actor when `future` is resolved.

        Nothing happens if the actor has stopped by then.

        Args:
            at_once: If the actor is idle, the thread that resolves the future makes the call, which saves a thread switch.
        """
        tell: Callable[[Any], bool] = self._actor_ref.run if at_once else self._actor_ref.send
        future.on_done(lambda: tell(_Done(future, then)))

    # -- the loop -------------------------------------------------------------------------------------------------------------

    @staticmethod
    def _create_actor_inbox() -> Any:
        return green.new_queue()

    @staticmethod
    def _create_future() -> LightFuture:
        return LightFuture()

    def _actor_receiver(self) -> Callable[[Message], object]:
        """Return the method that handles messages."""
        return self.on_receive

    def _actor_flush(self) -> None:
        self.flush()

    def _start_actor_loop(self) -> None:
        name = f"{self._actor_node}/{self._actor_concern}" if self._actor_node else self._actor_concern
        self._actor_thread = forks.own_thread(name, self._actor_loop, self.use_daemon_thread)
        self._actor_thread.start()

    def _actor_loop(self) -> None:
        inbox: queue.SimpleQueue[tuple[Any, LightFuture | None]] = self.actor_inbox  # type: ignore[assignment]
        ref = self._actor_ref
        try:
            with self._actor_turn:
                self._actor_started = self._actor_guarded(self.on_start, fatal=True)
                when = self._actor_asleep_until = self._actor_wake_time
            # A green thread survives a fork, so the loop must end in the child.
            while not self.actor_stopped.happened and ref._forks == forks.count:
                item = None
                try:
                    if when is None:
                        item = inbox.get()
                    else:
                        wait = when - time.monotonic()
                        item = inbox.get(timeout=wait) if wait > 0 else inbox.get_nowait()
                except queue.Empty:
                    pass
                with self._actor_turn:
                    if self._actor_unfinished and not self.actor_stopped.happened:
                        self._actor_unfinished = False
                        self._actor_guarded(self._actor_flush)
                    if self.actor_stopped.happened:  # The actor has crashed, perhaps while another thread handled a message.
                        inbox.put(item or _WAKE)  # type: ignore[unreachable]
                    elif item is not _WAKE:
                        self._actor_guarded(self._actor_burst, item, inbox.qsize())
                    when = self._actor_asleep_until = self._actor_wake_time
        finally:  # This runs even if reporting a crash has failed, so that an actor without a thread never seems to be running.
            if ref._forks == forks.count:
                self.actor_stopped.set()
                _drain(self.actor_inbox, str(self))

    def _actor_burst(self, item: tuple[Any, LightFuture | None] | None, waiting: int) -> None:
        """Handle `item` and `waiting` more messages, then a due timer, then flush."""
        started, stopped, following = time.monotonic(), self.actor_stopped, self.actor_inbox.get_nowait  # type: ignore[attr-defined]
        while item is not None:
            self._actor_handle(item)
            if stopped.happened:
                return
            item = following() if waiting > 0 else None
            waiting -= 1
        # Under load, the inbox is never empty. All messages from before `started` are handled, so the timer may fire if it was due by then.
        if self._actor_wake_time is not None and self._actor_wake_time <= started and self._actor_may_block:
            self._actor_wake_time = None
            self.on_wake(time.monotonic())
        self._actor_flush()

    def run_if_idle(self, message: Message, reply: LightFuture | None = None, may_block: bool = True) -> bool:
        """Handle a message in the calling thread, if the actor is idle.

        Returns False if the actor is busy, has stopped, or has other messages. An empty inbox is not enough: the actor's own thread may
        have taken a message without handling it yet. The message numbers show that.
        """
        if not self._actor_started or not self._actor_turn.acquire(blocking=False):
            return False
        try:
            if self._actor_unfinished:
                return False
            if self._actor_handled + 1 != next(self._actor_message_numbers) or self.actor_stopped.happened:
                self._actor_handled += 1  # The number that `next()` has taken counts as a handled message.
                return False
            self._actor_may_block = may_block
            self._actor_guarded(self._actor_burst, (message, reply), 0)
            wake = self._actor_unfinished or self.actor_stopped.happened
        finally:
            self._actor_may_block = True
            self._actor_turn.release()
        when, asleep_until = self._actor_wake_time, self._actor_asleep_until
        if wake or (when is not None and (asleep_until is None or when < asleep_until - TIMER_SLACK)):
            self.actor_inbox.put(_WAKE)  # type: ignore[arg-type]
        return True

    def _actor_handle(self, item: tuple[Any, LightFuture | None]) -> None:
        message, reply = item
        receive: Callable[[Any], Any] = self._actor_receiver()
        if message.__class__ in _INTERNAL:
            if item is _WAKE:
                return
            receive = self._actor_handle_internal
        self._actor_handled += 1
        self._actor_reply_to = reply
        if reply is None:
            receive(message)
            return
        try:
            answer = receive(message)
            if answer is not LATER and not reply.done:
                reply.set(answer)
        except StorageError as error:
            reply.fail(error)
            raise
        except Exception as error:  # noqa: BLE001
            # The caller gets every error.
            if not isinstance(error, CoterieError):
                self._actor_log.warning("%s failed, and the caller gets the error", type(message).__name__, exc_info=True)
            if not reply.done:
                reply.fail(error.with_traceback(None))  # The frames in the traceback would keep the message in memory.
        except BaseException as error:
            if not reply.done:
                reply.fail(
                    CoterieError(f"{self._actor_concern} ended with {type(error).__name__} while it handled a {type(message).__name__}")
                )
            raise

    def _actor_handle_internal(self, message: Any) -> Any:
        if message.__class__ is _STOP:
            return self._stop()
        if message.__class__ is _Done:
            return message.then(message.future)
        return self._handle_receive(message)

    # -- failure --------------------------------------------------------------------------------------------------------------

    def _actor_guarded(self, step: Callable[..., None], *args: Any, fatal: bool = False) -> bool:
        try:
            step(*args)
        except BaseException as error:  # noqa: BLE001
            # A SystemExit in one actor must not stop the others.
            self._actor_crashed(error, fatal or isinstance(error, StorageError))
            return False
        return True

    def _actor_crashed(self, error: BaseException, fatal: bool) -> None:
        if self._actor_ref.started_before_fork:  # The actor continues in the parent, and only its green thread ends here.
            raise error
        now = time.monotonic()
        self._actor_restarts = [t for t in self._actor_restarts if now - t < RESTART_WINDOW] + [now]
        fatal = fatal or len(self._actor_restarts) > MAX_RESTARTS
        if self._actor_started or not isinstance(
            error, CoterieError
        ):  # A CoterieError from `on_start` is not logged, since the code that started the actor reports it.
            self._actor_log.error(
                "%s crashed and %s: %r",
                self._actor_concern,
                "has stopped" if fatal else "restarts",
                error,
                exc_info=(type(error), error, error.__traceback__),
                extra={"fatal": fatal},
            )
        if not fatal:
            time.sleep(0.01 * 2 ** len(self._actor_restarts))
            try:
                self.on_restart()
            except BaseException as second:  # noqa: BLE001
                # Any error of the restart is logged, and stops the actor.
                self._actor_log.error("%s could not restart: %r", self._actor_concern, second, exc_info=True)
                error, fatal = second, True
        if fatal:
            pykka.ActorRegistry.unregister(self.actor_ref)
            self.actor_stopped.set()
        # Report the crash before `on_stop`, which can take long on a failing disk. In the meantime, other actors may fail because this
        # actor has stopped.
        if self._actor_on_crash is not None:
            self._actor_on_crash(Crash(self._actor_concern, error, fatal))
        if fatal:
            try:
                self.on_stop()
            except Exception:  # noqa: BLE001
                # Any error is logged, so that the clean-up continues.
                self._actor_log.exception("%s could not release its resources", self._actor_concern)
            _drain(self.actor_inbox, str(self._actor_ref))  # The inbox is drained first, since `on_failure` may wait for a sender.
            try:
                self.on_failure(type(error), error, error.__traceback__)
            except Exception:  # noqa: BLE001
                # Any error of the hook is only logged.
                self._actor_log.exception("on_failure of %s failed", self._actor_concern)

    def _handle_failure(self, exception_type: Any, exception_value: Any, traceback: Any) -> None:
        """Log an error that `on_stop` has raised. pykka calls this method."""
        self._actor_log.error("%s failed while stopping", self._actor_concern, exc_info=(exception_type, exception_value, traceback))


class Crash:
    """Reports that an actor has failed with `error`.

    Attributes:
        fatal: Whether the actor has stopped. Otherwise it has restarted.
    """

    __slots__ = ("concern", "error", "fatal")

    def __init__(self, concern: str, error: BaseException, fatal: bool) -> None:
        self.concern, self.error, self.fatal = concern, error, fatal


class _Done:
    """Asks an actor to call `then(future)`. Sent by `Actor.when_done`."""

    __slots__ = ("future", "then")

    def __init__(self, future: LightFuture, then: Callable[[LightFuture], object]) -> None:
        self.future, self.then = future, then


_INTERNAL: Final = frozenset({type(None), _Done, _STOP, pykka_messages.ProxyCall, pykka_messages.ProxyGetAttr, pykka_messages.ProxySetAttr})


def _drain(inbox: Any, name: str) -> None:
    """Answer the messages in the inbox of a stopped actor. Thread-safe."""
    while True:
        try:
            message, reply = inbox.get_nowait()
        except queue.Empty:
            return
        if reply is not None and not reply.done:
            if message.__class__ is _STOP:
                reply.set(None)
            else:
                reply.fail(pykka.ActorDeadError(f"{name} stopped before handling the message"))

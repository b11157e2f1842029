"""`ClusterSupervisor`, the actor that stands for a node in the application.

It owns a `Link`, wherever the node runs. Its reference passes requests to that link in the sender's thread. Only the application's own
messages and hooks run in the actor's thread, so they can't delay the node.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Never, Self, TypeVar, cast, overload

import attrs
import pykka
from pykka.messages import _ActorStop

import coterie
from coterie.actors import pending_publishes as told
from coterie.actors.config import Config
from coterie.actors.errors import CoterieError, DeadlineExceeded, DiskFull, InvalidRequest, describe
from coterie.actors.host_process import forks, green
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Publish, PublishMany, RegisterHandler, Request, Subscribe
from coterie.actors.runtime import LightFuture, Ref, gather, run_in_thread
from coterie.actors.runtime.futures import refused
from coterie.actors.runtime.outage import Outage
from coterie.actors.sender import current_sender
from coterie.durable.caller.naming import Naming
from coterie.proto.record_batch import DIGEST_HEADER
from coterie.sdk import INTERNAL_PACKAGES
from coterie.sdk.actor_call import CURRENT_CALL, refuse_bypass
from coterie.sdk.link import Link, R
from coterie.sdk.link.start import open_link
from coterie.service.functions import Functions
from coterie.service.records import encode_many, encode_publish, is_doubtful, numbers_of_record, numbers_of_records
from coterie.service.registration import REGISTER_PATIENCE, is_actor_class
from coterie.state import work_origin
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.actors.event_bus import EventStream

S = TypeVar("S", bound="ClusterSupervisor", default=Any)

LOG: Final = Log("coterie.supervisor")
USAGE: Final = "ClusterSupervisor.start takes one argument, a Config; a subclass passes it to super().__init__"


class _Told(NamedTuple):
    """A message of the application whose sender reads no reply."""

    message: object


class _ToldRegistration(NamedTuple):
    """A registration for whose answer the sender's publishes wait, `until` at most."""

    thread: int
    until: float
    answer: LightFuture[bool]


class _LinkEnded:
    """`Link.ended` has a value."""


class _EndThread:
    """The actor's thread ends, and its reference continues as in a forked child."""


class ClusterSupervisor(pykka.ThreadingActor):
    """The actor of a whole node.

    A subclass may have its own constructor, methods for a proxy, and pykka's hooks. `on_start` and `on_stop` can send requests to
    `self.actor_ref`. `on_receive` gets every message that is not a request. `on_failure` runs after the node was released.
    """

    use_daemon_thread = True

    def __init__(self, config: Config | None = None) -> None:
        super().__init__()
        # Names with two underscores can't collide with those of subclasses.
        self.__config = config
        self.__told = False  # whether the current message came with `tell`
        self._actor_ref = SupervisorRef(self)

    @classmethod
    def start(cls, *args: Any, **kwargs: Any) -> SupervisorRef[Self]:
        """Start a node, or connect to the one that serves the data directory.

        A client (`Config.is_client`) connects to one of `hosts` instead.

        Takes a `Config`, or the arguments of a subclass's constructor. Returns the reference that accepts all requests.

        Raises:
            ConfigError, StorageError, BindFailed: The node can't start.
            Unreachable, NoQuorum, Overloaded, AccessDenied, VersionMismatch: A client has found no node.
        """
        given = (*args, *kwargs.values())
        if cls.__init__ is ClusterSupervisor.__init__ and (len(given) != 1 or kwargs.keys() - {"config"}):
            raise TypeError(USAGE)
        actor = cls(*args, **kwargs)
        if not hasattr(actor, "actor_urn"):
            ClusterSupervisor.__init__(actor)
        config = next((each for each in (actor.__config, *given) if isinstance(each, Config)), None)
        if config is None:
            raise TypeError(USAGE)
        ref = actor.actor_ref
        ref._request_timeout = config.request_timeout
        ref._max_payload = config.max_payload
        ref.functions.receivers.config = config
        ref.link = open_link(config)
        ref.node = ref.link.node
        pykka.ActorRegistry.register(ref)  # after the handlers of `config`, so that `stop_all` stops the node before them
        try:
            forks.own_thread(f"{cls.__name__}-{ref.node}", actor._actor_loop, actor.use_daemon_thread).start()
        except BaseException:
            ref._close()
            raise
        ref.ended.on_done(ref._link_ended)
        return ref

    @property
    def actor_ref(self) -> SupervisorRef[Self]:
        """The reference that `start` returns."""
        return cast("SupervisorRef[Self]", self._actor_ref)

    def on_receive(self, message: Any) -> Any:
        """Refuse a message that is not a request. After `tell`, only log that."""
        error = InvalidRequest(
            f"the supervisor does not accept {type(message).__name__}; send a request such as Publish, Write, Read, Join or Status"
        )
        if not self.__told:
            raise error
        self.actor_ref._log_failure(message, error)

    @staticmethod
    def _create_actor_inbox() -> Any:
        return green.new_queue()

    @staticmethod
    def _create_future() -> LightFuture:
        return LightFuture()

    def _handle_receive(self, message: Any) -> Any:
        if isinstance(message, _LinkEnded):
            return self.__follow_link()
        if isinstance(message, _EndThread):
            return self.actor_stopped.set()
        self.__told = isinstance(message, _Told)
        return super()._handle_receive(message.message if self.__told else message)

    def __follow_link(self) -> None:
        """End with the link. A failed node that nobody replaces stays to report why."""
        link = self.actor_ref.link
        error = link.ended.get()
        if error is None:
            self._stop()
        elif not link.is_alive() or type(self).on_failure is not pykka.Actor.on_failure:
            raise error  # pykka calls `_handle_failure` and `on_failure`

    def _stop(self) -> None:
        try:
            self.__end_functions()
            super()._stop()
        finally:
            self.actor_ref._close()

    def __end_functions(self) -> None:
        """Wait for the current records, and answer the actors that handle them."""
        ref = self.actor_ref
        ended = None
        if ref.functions.receivers.has_actors:
            with contextlib.suppress(RuntimeError):  # no thread can start in an exit handler
                ended = run_in_thread("end-functions", ref._end_functions)
        if ended is None:
            ref._end_functions()
            return
        inbox: Any = self.actor_inbox
        ended.on_done(lambda: inbox.put(None))
        unhandled = []
        while (envelope := inbox.get()) is not None:
            if envelope.reply_to is None or isinstance(envelope.message, _ActorStop):
                unhandled.append(envelope)
                continue
            try:
                envelope.reply_to.set(self._handle_receive(envelope.message))
            except BaseException:  # noqa: BLE001 - the caller gets it
                envelope.reply_to.set_exception()
        for envelope in unhandled:  # pykka answers a second stop at the end
            inbox.put(envelope)
        ended.get()

    def _handle_failure(
        self, exception_type: type[BaseException] | None, exception_value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        super()._handle_failure(exception_type, exception_value, traceback)
        self.actor_ref._end_functions()
        self.actor_ref._close()


class SupervisorRef(Naming, pykka.ActorRef[S]):
    """The `pykka.ActorRef` of a `ClusterSupervisor`. Any thread may use it.

    The type of a request gives the type of its reply.
    """

    link: Link
    node: str
    _request_timeout: float
    _max_payload: int

    def __init__(self, actor: S) -> None:
        super().__init__(actor)
        self.functions = Functions()  # runs the registered actors; a cluster object replaces it with its own
        self._ending: Functions | None = None  # `functions`, between their end and that of the link
        self._registering: list[_ToldRegistration] = []
        self._failures = Repeats(FAILURES_EVERY)
        forks.notice()
        self._forks = forks.count

    @overload  # type: ignore[override]
    def ask(self, message: Subscribe, *, block: Literal[True] = True, timeout: float | None = None) -> EventStream: ...
    @overload
    def ask(self, message: Request[R], *, block: Literal[True] = True, timeout: float | None = None) -> R: ...
    @overload
    def ask(self, message: Request[R] | Subscribe, *, block: Literal[False], timeout: float | None = None) -> LightFuture[R]: ...
    @overload
    def ask(self, message: object, *, block: bool = True, timeout: float | None = None) -> Any: ...

    def ask(self, message: Any, *, block: Any = True, timeout: float | None = None) -> Any:
        """Return the reply, or raise a `CoterieError`.

        A publish first waits for told registrations, as with `tell`, but not beyond `timeout`.

        Args:
            block: If False, return a future.
            timeout: Seconds to wait. None: the request's own timeout.
        """
        if CURRENT_CALL.get() is not None:
            _refuse_publish(message)
        if self._registering:
            self._keep_order(message, timeout)
        if message.__class__ in (Publish, PublishMany) and _runs_accepted_work():
            message.accepted = True
            if block:
                return self._publish_accepted(message, timeout)
        if message.__class__ is Publish and message.data.__class__ is bytes and (message.message_id is None or _has_digest(message)):
            return self.link.ask(message, block=block, timeout=timeout)
        if not _is_for_node(message):
            if self._forked():
                raise RuntimeError(f"{self} was started before this process forked, so it takes only requests; start it after the fork")
            return super().ask(message, block=block, timeout=timeout)
        try:
            if not _names_plain_actor(message):
                return self.link.ask(self._prepare(message), block=block, timeout=timeout)
        except InvalidRequest as error:
            if block:
                raise
            return refused(error)
        answer = self._register(message)
        try:
            return answer.get(timeout=timeout) if block else answer
        except pykka.Timeout:
            raise DeadlineExceeded("RegisterHandler: no answer in time; the request may still take effect") from None

    def _publish_accepted(self, message: Publish | PublishMany, timeout: float | None) -> object:
        """Publish for stored work, which may use half of the disks' reserve."""
        message = self._prepare(message)
        try:
            return self.link.ask(message, timeout=timeout)
        except DiskFull as error:
            if not told.may_use_reserve(error):
                raise
        return self.link.ask(attrs.evolve(message, uses_reserve=True), timeout=timeout)

    def tell(self, message: Any) -> None:
        """Send a message, and ignore its reply. The log and the status show a failure.

        If a handler publishes this way, its current record counts as handled only when a quorum has the publish.
        If that publish can never succeed, the record fails with its error.
        A publish first waits up to 5 s for the registrations that the same thread has told.

        Raises:
            pykka.ActorDeadError: The supervisor has stopped.
        """
        if CURRENT_CALL.get() is not None:
            _refuse_publish(message)
        if self._registering:
            self._keep_order(message)
        if message.__class__ in (Publish, PublishMany):
            message.accepted = True  # Its sender would not learn of a refusal.
        if (collector := told.current.get()) is not None and message.__class__ in (Publish, PublishMany):
            self._tell_for_handler(message, collector)
        elif message.__class__ is Publish and message.data.__class__ is bytes and (message.message_id is None or _has_digest(message)):
            self.link.tell(message)
        elif not _is_for_node(message):
            if not self._forked():  # otherwise no thread reads the inbox
                super().tell(_Told(message))
        elif _names_plain_actor(message):
            answer = self._register(message)
            if isinstance(answer.error, pykka.ActorDeadError):
                raise answer.error
            self._follow_tell(message, answer)
        elif (
            isinstance(message, Request)
            and message.__class__ not in (Publish, PublishMany)
            and _is_public(message)
            and self.link.is_alive()
        ):
            self._follow_tell(message, self.ask(message, block=False))  # the link itself counts only failed publishes
        else:
            try:
                self.link.tell(self._prepare(message))
            except InvalidRequest as error:
                self._log_failure(message, error)

    def _follow_tell(self, message: object, answer: LightFuture) -> None:
        answer.on_done(lambda: self._log_failure(message, answer.error))
        if isinstance(message, RegisterHandler) and (message.topics or not is_actor_class(message.ref)):
            pending = _ToldRegistration(threading.get_ident(), time.monotonic() + REGISTER_PATIENCE, answer)
            self._registering.append(pending)
            answer.on_done(lambda: self._registering.remove(pending))

    def _keep_order(self, message: object, timeout: float | None = None) -> None:
        """Keep a publish behind its sender's registrations, which take a longer way."""
        if message.__class__ not in (Publish, PublishMany):
            return
        until = time.monotonic() + (REGISTER_PATIENCE if timeout is None else timeout)
        for pending in tuple(self._registering):
            if pending.thread == threading.get_ident():
                with contextlib.suppress(pykka.Timeout):
                    gather([pending.answer]).get(timeout=max(0.0, min(until, pending.until) - time.monotonic()))

    def _route_to_actors(self) -> tuple[Callable[[], Link], float]:
        return lambda: self, self._request_timeout

    def _tell_for_handler(self, message: Publish | PublishMany, collector: told.TellCollector) -> None:
        try:
            message = self._prepare(message)
        except InvalidRequest as error:
            collector.refuse(error)
            self._log_failure(message, error)
            return
        doubtful = is_doubtful(message, self._max_payload)
        if not (self.link.is_alive() and collector.publish(self.link, message, self._log_failure, is_doubtful=doubtful)):
            self.link.tell(message)

    def stop(self, *, block: bool = True, timeout: float | None = None) -> Any:
        """Stop the actor, and the node unless other processes use it."""
        if not self._forked():
            if block:
                self.functions.receivers.exempt_caller()
            return super().stop(block=block, timeout=timeout)
        pykka.ActorRegistry.unregister(self)
        self._end_functions()
        stopped = self.link.stop(block=block, timeout=timeout)
        self._close_functions()
        return stopped

    def is_alive(self) -> bool:
        """Return whether the supervisor runs."""
        return self.link.is_alive() if self._forked() else super().is_alive()

    def addresses(self) -> dict[str, str]:
        """Return the node's addresses as host:port: raft, gossip, mgmt, http and grpc."""
        return self.link.addresses()

    def failure(self) -> CoterieError | None:
        """Return the error with which the node has failed, or None while it serves."""
        return self.link.failure()

    if TYPE_CHECKING:  # the rest of `Link`
        process: str
        outage: Outage
        ended: LightFuture[BaseException | None]

        def reconnect(self) -> None: ...
        def restarts_until(self) -> float: ...
        def handlers(self) -> list[Ref[Never]]: ...
        def set_handlers_for_children(self, handlers: list[object]) -> None: ...
        def release(self) -> bool: ...
        def count_failed_tell(self, error: BaseException) -> None: ...
    else:

        def __getattr__(self, name: str) -> Any:
            if name == "link":
                raise AttributeError("the node has not started yet; send requests in on_start, not in the constructor")
            return getattr(self.link, name)

    def _pause(self, close_others: Callable[[], object]) -> None:
        """End all threads. The next request connects again, as in a forked child.

        Does nothing if no child could continue the work: that of a node in a thread, or of the application's own actors.

        Args:
            close_others: Stops the other users of the link.
        """
        with IMPORTING:
            from coterie.sdk.link.reference import SharedRef

        link = self.link
        if not (isinstance(link, SharedRef) and self.is_alive() and self.functions.receivers.owns(link.registered())):
            return
        self.functions.drain()
        close_others()
        if not self._forked():
            self._forks = -1
            super().ask(_EndThread())
        link.pause()
        self.functions.pause()

    def _forked(self) -> bool:
        """Return whether the actor's thread has stayed behind in a parent process."""
        forks.notice()
        return self._forks != forks.count

    def _prepare(self, message: Any) -> Any:
        """Return a request in the form that the link takes. Raises InvalidRequest."""
        if message.__class__ is Publish:
            encoded = encode_publish(message, self.functions)
            numbers_of_record(message.topic, message.data).check_briefly(lambda: self.link, is_sender=True)
            return encoded
        if message.__class__ is PublishMany:
            many = encode_many(message, self.functions)
            numbers_of_records(message.topic, message.data).check_briefly(lambda: self.link, is_sender=True)
            return many
        if isinstance(message, RegisterHandler) and isinstance(ref := _without_proxy(message.ref), Ref):
            self.functions.receivers.add_handler(message, ref)
            return attrs.evolve(message, ref=ref)
        return message

    def _register(self, message: RegisterHandler) -> LightFuture[bool]:
        if not self.is_alive():
            return refused(pykka.ActorDeadError(f"the node {self.node} is stopped"))
        try:
            self.functions.adopt_supervisor(self)
            return self.functions.receivers.add_actor(message, self)
        except (InvalidRequest, pykka.ActorDeadError) as error:
            return refused(error)

    def _log_failure(self, message: object, error: BaseException | None) -> None:
        if error is None:
            return
        self.link.count_failed_tell(error)
        if (held := self._failures.held_back((type(message), type(error)))) is not None:
            LOG.warning("a %s sent with tell failed: %s%s", type(message).__name__, describe(error), not_logged(held))

    def _link_ended(self) -> None:
        with contextlib.suppress(pykka.ActorDeadError):  # the actor has stopped the link itself
            if not self._forked():
                super().tell(_LinkEnded())

    def _end_functions(self) -> None:
        if self.functions.uses(self):  # otherwise their cluster object stops them, or has started another node
            self._ending = self.functions
            self.functions.end(gracefully=not self.ended.done)

    def _close_functions(self) -> None:
        ending, self._ending = self._ending, None
        if ending is not None and ending.uses(None):
            ending.close()

    def _close(self) -> None:
        pykka.ActorRegistry.unregister(self)
        self.actor_stopped.set()
        if self._ending is not None and self._ending.uses(None):
            self._ending.receivers.close_locks()  # while the link can still release them
        self.link.stop()
        self._close_functions()


_INTERNAL_MODULES: Final = tuple(f"coterie.{name}." for name in INTERNAL_PACKAGES)


def _runs_accepted_work() -> bool:
    """Return whether the caller is the code of a stored message, task or record."""
    return told.current.get() is not None or work_origin.of_caller() != work_origin.NEW or bool(current_sender())


def _refuse_publish(message: object) -> None:
    if isinstance(message, PublishMany) or (isinstance(message, Publish) and message.message_id is None):
        refuse_bypass("the cluster's own publish", "self.node.tell(Publish(…))")


def _has_digest(message: Publish) -> bool:
    return type(message.headers) is dict and DIGEST_HEADER in message.headers


def _is_for_node(message: object) -> bool:
    """Return whether a message is a request, or one of the node's internal messages."""
    if isinstance(message, Request | Subscribe):
        return True
    return type(message).__module__.startswith(_INTERNAL_MODULES) and not _is_public(message)


def _is_public(message: object) -> bool:
    return getattr(coterie, type(message).__name__, None) is type(message)


def _names_plain_actor(message: object) -> bool:
    """Return whether a message registers an actor that gets records as messages."""
    if not isinstance(message, RegisterHandler):
        return False
    ref = _without_proxy(message.ref)
    return message.type is not None or is_actor_class(ref) or (isinstance(ref, pykka.ActorRef) and not isinstance(ref, Ref))


def _without_proxy(given: object) -> object:
    return given.actor_ref if isinstance(given, pykka.ActorProxy) else given

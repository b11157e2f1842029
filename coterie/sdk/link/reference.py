"""`SharedRef`, the link to a node in another process, on any host.

It accepts the same messages as the reference of a supervisor in this process, and gives the same replies, errors and events.
A `Session` does the work. After a fork, the child gets its own.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Never

import attrs
import pykka

from coterie.actors.config import Config
from coterie.actors.errors import (
    CoterieError,
    DeadlineExceeded,
)
from coterie.actors.event_bus import Callbacks
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import (
    GetFailure,
    Request,
)
from coterie.actors.runtime import LightFuture, Ref, gather, run_in_thread
from coterie.actors.runtime.futures import refused, succeeded
from coterie.actors.runtime.outage import Outage
from coterie.node.ipc.launch import with_absolute_paths
from coterie.sdk.link import Link, innermost
from coterie.sdk.link.local import LocalRoute
from coterie.sdk.link.requests import GRACE, Send, no_answer, timeout_of
from coterie.sdk.link.session import Registration, Route, Session, SessionMessage
from coterie.sdk.link.users import is_other_user

NAME: Final = "client"  # Threads and loggers use this name, unless the configuration has a `node_id`.


class SharedRef(pykka.ActorRef[Session]):
    """A `Link` to a node in another process. See `LocalRoute` for `guest`.

    With `client`, it uses the port for clients even if it has a `data_dir`. See `RemoteRoute` for `site`.
    The constructor raises the errors of the node's start, or of a client's `Dialler.find`.
    """

    def __init__(self, config: Config, guest: bool = False, client: bool = False, site: str = "") -> None:
        self._route: Callable[[Session], Route] = partial(LocalRoute, guest=guest)
        self._is_client = client or config.is_client
        if self._is_client:
            config, self._route = attrs.evolve(config, node_id=config.node_id or NAME), partial(_remote_route, site=site)
        self._config = with_absolute_paths(config)
        self.node = config.node_id
        self._lock = forks.ProcessLock()
        self._parent: Session | None = None  # A forked child keeps its parent's session here until it has its own.
        self._open(Session.start(self._config, self._route))
        try:
            self._node.actor.started.get()
        except BaseException:
            self._node.stop()
            raise
        _refs.add(self)

    def _open(self, node: Ref[SessionMessage]) -> None:
        self._node, self._forked = node, False
        self.ended: LightFuture[BaseException | None] = node.actor.ended
        super().__init__(node.actor)

    def _open_in_child(self) -> None:
        parent, self._parent = self._parent, None
        route, inherited = (parent.route.for_child, parent.handlers.positions()) if parent is not None else (self._route, None)
        if is_other_user(self._config):  # The user can change with a fork: a server's master may run as root, while its workers don't.
            route = self._route = _remote_route
            self._is_client = True
        self._open(Session.start(self._config, route, forked=True, inherited=inherited))

    def _current(self) -> Session:
        """Return the session of this process."""
        forks.notice()
        if self._forked:
            # An inherited thread ends here, because ending halfway through the opening would lose the positions of the handlers.
            forks.end_if_inherited()
            with self._lock():
                if self._forked:
                    self._open_in_child()
        actor: Session | None = self._node.actor
        if actor is None or self._node.actor_stopped.happened:
            raise pykka.ActorDeadError(f"the node {self._config.node_id} is stopped")
        return actor

    def tell(self, message: object) -> None:
        """Send a message without an answer. Raises `pykka.ActorDeadError`."""
        actor = self._current()
        if isinstance(message, Registration):
            self._node.tell(message)
        else:
            actor.requests.tell(message)

    def ask(self, message: object, *, block: bool = True, timeout: float | None = None) -> Any:
        """Return the reply, or raise a typed error.

        Arguments and errors are those of `ClusterRef.ask`.
        """
        future = LightFuture()
        if timeout is None:
            timeout = timeout_of(message, self._config.request_timeout) + GRACE
        left = timeout
        try:
            actor = self._current()
        except pykka.ActorDeadError as error:
            future.fail(error)
        else:
            if isinstance(message, Registration):
                future = self._node.ask(message, block=False)
            elif block:
                left = actor.requests.ask(message, future, timeout)
            else:
                actor.requests.request(message, future)
        if not block:
            return future
        try:
            return future.get(timeout=left)
        except DeadlineExceeded:
            raise
        except pykka.Timeout:
            raise no_answer(message, timeout) from None
        finally:
            del future  # The traceback of the future's error refers to this frame. That cycle would keep the message in memory.

    def ask_promptly(self, message: object) -> LightFuture:
        """Begin a request from this thread. See `prompt_asker`."""
        future = LightFuture()
        try:
            actor = self._current()
        except pykka.ActorDeadError as error:
            future.fail(error)
        else:
            actor.requests.request(message, future, at_once=True)
        return future

    def attempt(self, message: object, timeout: float, send: Send | None = None) -> LightFuture:
        """Like a blocking `ask`, but return the outcome as a resolved future.

        So any error that this method raises is an interruption, such as that of a signal handler. See `Requests.ask` for `send`.
        """
        future = LightFuture()
        try:
            actor = self._current()
        except pykka.ActorDeadError as error:
            return refused(error)
        left = actor.requests.ask(message, future, timeout, send)
        if not future.done:
            with contextlib.suppress(pykka.Timeout):
                gather([future]).get(timeout=left)
        return future if future.done else refused(no_answer(message, timeout))

    def read_mirror(self, cache: str, keys: list[bytes]) -> list[bytes | None] | None:
        """Return the values of all keys from the node's memory, or None."""
        session: Session | None = None if self._forked else self._node.actor
        mirror = session.mirror if session is not None else None
        return mirror.get(cache, keys) if mirror is not None else None

    def count_failed_tell(self, error: BaseException) -> None:
        """Show the failure of a `tell` in the node's status and metrics."""
        with contextlib.suppress(pykka.ActorDeadError):
            self._current().requests.count_failed_tell(error)

    def release(self) -> bool:
        """Give up a client's locks and runs. Returns False if that is not confirmed.

        No node takes the end of the connection for the end of a client.
        """
        forks.notice()
        actor: Session | None = None if self._forked or not self._node.is_alive() else self._node.actor
        return actor is None or actor.route.release()

    def stop(self, *, block: bool = True, timeout: float | None = None) -> Any:
        """Stop using the node. If no other process uses a local one, it stops first."""
        if self._is_client and not block:
            return run_in_thread(f"{self.node}/stop", self.stop)
        self.release()
        if not self._forked:
            return self._node.stop(block=block, timeout=timeout)
        return False if block else succeeded(False)  # This process has not used the node.

    def pause(self) -> None:
        """End the session and its threads. The next use continues as in a forked child."""
        if not self._forked:
            session = self._node.actor
            self.stop()
            self._parent = session
            self._forked = True

    def registered(self) -> list[pykka.ActorRef[pykka.Actor]]:
        """Return all handlers that get records in this process."""
        session: Session | None = None if self._forked else self._node.actor
        return session.handlers.actors() if session is not None else []

    def is_alive(self) -> bool:
        forks.notice()
        return self._forked or self._node.is_alive()

    def addresses(self) -> dict[str, str]:
        """Return the addresses that other nodes dial.

        The keys are raft, gossip, mgmt, http and grpc, the values have the form host:port.
        """
        return dict(self._current().addresses)

    @property
    def outage(self) -> Outage:
        """The waits of this process in the current outage."""
        try:
            return self._current().outage
        except pykka.ActorDeadError:  # The caller's request reports that the session has stopped.
            return Outage()

    def reconnect(self) -> None:
        """Look for a missing node now, without the pause between two attempts."""
        with contextlib.suppress(pykka.ActorDeadError):
            self._current().reconnect()

    def restarts_until(self) -> float:
        """Return the time of `clock` by which a node should be back from a clean stop."""
        session = self._node.actor
        return session.restarts_until if session is not None else 0.0

    def handlers(self) -> list[Ref[Never]]:
        """Return the handlers that were started with this reference."""
        forks.notice()
        actor = None if self._forked else self._node.actor
        return list(actor.own_actors) if actor is not None else []

    def set_handlers_for_children(self, handlers: list[object]) -> None:
        """Replace the `Config.app_handlers` that start in a forked child."""
        self._config = attrs.evolve(self._config, app_handlers=handlers)

    @property
    def process(self) -> str:
        """The name of this process as an owner of locks and runs."""
        return self._current().process

    def failure(self) -> CoterieError | None:
        """Return the error with which the node has failed, None while it serves."""
        error: CoterieError | None = self.ask(GetFailure())
        return error


def prompt_asker(link: Link) -> Callable[[Request[object]], LightFuture]:
    """Return what begins the requests of a sender that batches its own work.

    The connection's writer could add nothing to them, so they skip its thread. They must be commands or reads of the shared state.
    """
    inner = innermost(link)
    return inner.ask_promptly if isinstance(inner, SharedRef) else lambda message: link.ask(message, block=False)


def _remote_route(session: Session, site: str = "") -> Route:
    with IMPORTING:
        from coterie.sdk.link.remote import RemoteRoute
    return RemoteRoute(session, site)


_refs: Final[weakref.WeakSet[SharedRef]] = weakref.WeakSet()


def _after_fork() -> None:
    for ref in tuple(_refs):
        if not ref._node.actor_stopped.happened:
            ref._forked, ref._parent = True, ref._parent or ref._node.actor


def _start_in_child() -> None:
    """Give each reference its own actor, if it has a handler or callbacks to serve.

    The others get one at their first request.
    """
    for ref in tuple(_refs):
        if ref._forked and (ref._config.app_handlers is not None or Callbacks.wanted(ref._config)):
            ref._current()


forks.reset_after_fork(_after_fork)
forks.start_after_fork(_start_in_child)

"""The route to the node of this host, through the socket in its data directory."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pykka

from coterie import __version__
from coterie.actors.config import project
from coterie.actors.config.protections import refuse_weaker
from coterie.actors.errors import (
    CoterieError,
    StorageError,
    Unreachable,
    VersionMismatch,
)
from coterie.actors.host_process import green
from coterie.actors.runtime import LightFuture, presence, run_in_thread
from coterie.node.ipc.attendance import own_unit
from coterie.node.ipc.connection import Connection, DirectConnection
from coterie.node.ipc.launch import OUTPUT, RETRY_PAUSE, Launcher, connect, lock_directory, node_settings, unlock
from coterie.node.ipc.messages import (
    Detach,
    Hello,
    Leaving,
    Restart,
    Welcome,
)
from coterie.node.ipc.mirror_access import MirrorAccess
from coterie.proto.versions import is_unsupported, unsupported
from coterie.sdk.link import child_role, ending, masters
from coterie.sdk.link.asking import STOP_TIMEOUT, ask_node
from coterie.sdk.link.requests import ANSWER_PATIENCE
from coterie.sdk.link.session import Session

GREET_TIMEOUT: Final = 60.0  # A running node has this many seconds to accept this process, or to end.
GREETINGS: Final = 600  # This process tries this many times to find a node that accepts it before that node ends.
FIRST_PAUSE: Final = 0.1  # The pause between attempts to reach the node starts at this many seconds, and doubles up to `LAST_PAUSE`.
LAST_PAUSE: Final = 2.0
STABLE: Final = 10.0  # Once a node has run for this many seconds, the next pause is short again.

_Greeted = tuple[Connection, Welcome, DirectConnection | None]


class LocalRoute:
    """A `Route` to the node of `Config.data_dir`, which a `Launcher` may start.

    Args:
        guest: This process is not part of the service, so it never starts the node, and has no settings for it.
    """

    concern, moves, next_tick = "shared-node", False, math.inf

    def __init__(self, session: Session, guest: bool = False, may_start: bool = True) -> None:
        self._session, self._config, self._guest = session, session.config, guest
        self._project = project.in_production(self._config)
        self._launcher = Launcher(self._config, may_start and not guest)
        self._pause, self._connected_at, node = FIRST_PAUSE, 0.0, self._config.node_id
        self.ended, self.absent = f"the process of node {node} ended", f"the node {node} is not running"
        self.unreached = f"the node {node} can't be reached: "
        if not child_role.is_child():
            ending.watch(self._config)

    def for_child(self, session: Session) -> LocalRoute:
        return LocalRoute(session, may_start=self._launcher.may_start)

    def connect(self) -> LightFuture:
        return run_in_thread(f"{self._config.node_id}/connect", self._greet)

    def _greet(self) -> _Greeted:
        """Find a node that accepts this process.

        A node that is ending accepts none, and closes the connection at its end.
        """
        problem: BaseException | None = None
        patience = GREET_TIMEOUT if self._session.started.done else self._session.first_greeting or GREET_TIMEOUT
        for _ in range(GREETINGS):
            ending.hold_back()
            sock, failure = self._launcher.connect()
            connection = Connection(sock, f"{self._config.node_id}/node", self._respond, self._session.closed)
            connection.start()
            welcome = LightFuture()
            connection.ask(self._hello(failure), welcome)
            try:
                if is_unsupported(version := welcome.get(timeout=patience).version):
                    raise VersionMismatch(unsupported(f"the node {self._config.node_id}", version, __version__))
                refuse_weaker(self._config, self._config.node_id, welcome.get().lacks)
                return connection, welcome.get(), self._connect_directly()
            except (Unreachable, pykka.ActorDeadError) as error:
                connection.close()
                problem = error
                time.sleep(RETRY_PAUSE)
            except pykka.Timeout:
                connection.close()
                raise Unreachable(f"the node {self._config.node_id} runs, but did not answer within {patience:g} s; restart it") from None
            except BaseException:
                connection.close()
                raise
        raise Unreachable(f"cannot connect to the node {self._config.node_id}: {problem}; see {OUTPUT} in its data_dir")

    def _hello(self, failure: str) -> Hello:
        config = self._config
        return Hello(
            version=__version__,
            pid=os.getpid(),
            settings={"node_id": config.node_id} if self._guest else node_settings(config),
            log_level=logging.getLogger("coterie").getEffectiveLevel(),
            process=self._session.process,
            failure=failure,
            guest=self._guest or not config.worker,
            reloader=masters.reloader(config.development),
            unit=own_unit(),
            child=child_role.is_child(),
            project=os.fsencode(self._project),
        )

    def _connect_directly(self) -> DirectConnection | None:
        """Open a second connection to the node.

        Returns None if that fails, because the connection is optional.
        """
        if green.patcher():  # Greenlets don't compete for the GIL, and their sockets ignore the kernel's timeouts.
            return None
        try:
            # The session must not wait here, because no request could time out meanwhile.
            sock = connect(Path(self._config.data_dir), patience=0.0)
        except OSError, StorageError, Unreachable:
            return None
        if sock is None:
            return None
        return DirectConnection(sock, self._session.closed)

    def connected(self, attempt: LightFuture[_Greeted]) -> Connection:
        connection, welcome, direct = attempt.get()
        session, launcher, node = self._session, self._launcher, self._config.node_id
        session.addresses, launcher.may_start = welcome.addresses, not (welcome.persistent or self._guest)
        remedy = (
            "restart it" if welcome.persistent else f"run `coterie restart --data {self._config.data_dir}`, or stop the older processes"
        )
        if welcome.version != __version__:
            session.log.warning("the node %s runs version %s, and this process %s; %s", node, welcome.version, __version__, remedy)
        launcher.working, launcher.requested, self._connected_at = welcome.settings, False, time.monotonic()
        if welcome.problem:
            session.log.error(
                "the node %s keeps its settings, because it can't start with those of this process: %s", node, welcome.problem
            )
        elif welcome.differing and not self._config.worker:
            session.log.warning("the node %s keeps its %s, because this process has worker=False", node, ", ".join(welcome.differing))
        elif welcome.differing:
            names = ", ".join(welcome.differing)
            session.log.warning("the node %s runs with another configuration than this process: %s; %s", node, names, remedy)
        presence.announce(Path(self._config.data_dir), session.process)
        if session.requests.direct is not None:
            session.requests.direct.close()
        session.requests.direct = direct
        number = welcome.mirror_reader
        session.mirror = None if number is None else MirrorAccess(Path(self._config.data_dir), connection, number)
        return connection

    def abandon(self, attempt: LightFuture[_Greeted]) -> None:
        if attempt.error is None:
            connection, _, direct = attempt.get(timeout=0)
            connection.close()
            if direct is not None:
                direct.close()

    def pause(self, lost: bool) -> float:
        if lost and time.monotonic() > self._connected_at + STABLE:
            self._pause = FIRST_PAUSE
        pause, self._pause = self._pause, min(2 * self._pause, LAST_PAUSE)
        return pause

    def _respond(self, message: object, reply: LightFuture) -> object:
        if isinstance(message, Leaving):
            self._launcher.requested = message.requested
        return self._session.respond(message, reply)

    def tick(self) -> None:
        requests = self._session.requests
        if requests.direct is not None:
            requests.direct.expire()
        # The direct connection closes if a signal handler interrupts a request.
        if requests.flowing and (requests.direct is None or requests.direct.closed):
            requests.direct = self._connect_directly()

    def release(self) -> bool:
        return True  # The node releases this process's items when the connection ends.

    def detach(self, connection: Connection) -> None:
        """If this is the node's last process, wait until the node has stopped."""
        with contextlib.suppress(pykka.Timeout):
            self._session.requests.all_answered().get(timeout=ANSWER_PATIENCE)
        connection.ask(Detach(), LightFuture())
        connection.wait_closed(STOP_TIMEOUT)


# -- tools, which are not part of the service -------------------------------------------------------------------------------------


@contextlib.contextmanager
def replacing(directory: Path) -> Iterator[None]:
    """End the node that a service has started in a data directory.

    The service can't start another node during the `with` block. Afterwards, it uses whichever node is running.
    """
    with contextlib.ExitStack() as stack:
        # There may be no node, or something else may run it. The start reports any other problem.
        with contextlib.suppress(OSError, CoterieError):
            stack.callback(unlock, lock_directory(directory))
            ask_node(directory, Restart(), GREET_TIMEOUT)
        yield

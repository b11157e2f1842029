"""A client: a process that has no node, and uses one of `Config.hosts` at a time.

`RemoteNode` is a `SharedNode` with another transport. It treats a move to another node like the restart of a local one. It also leaves a node
that is silent or has no quorum, but only for one that has welcomed it.
"""

from __future__ import annotations

import contextlib
import math
import random
import re
import socket
import time
from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

import attrs
import pykka

from coterie.actors.config import Config, client_token, open_client_tls
from coterie.actors.errors import CoterieError, InvalidRequest, NoQuorum, Unreachable
from coterie.actors.handler import complete
from coterie.actors.messages import Apply, RegisterHandler
from coterie.actors.process.connection import Connection, DirectConnection, Unanswered
from coterie.actors.process.messages import Attach, Heartbeat, Leaving
from coterie.actors.process.remote_connection import HEARTBEAT, OVERDUE, SILENCE
from coterie.actors.runtime import LightFuture, clock, forks, run_in_thread
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.client import ANSWER_PATIENCE, SharedNode
from coterie.actors.service.dialling import Dialler, Found, close_unused
from coterie.actors.service.receivers import Positions
from coterie.actors.service.reference import SharedRef
from coterie.actors.state.messages import StateCommand, request
from coterie.actors.state.ownership import CLIENT_MARK, client_node
from coterie.transport.addresses import Address

if TYPE_CHECKING:
    from coterie.transport.tls import Tls

TICK: Final = HEARTBEAT / 4  # seconds between checks of a node that is in doubt
PAUSE: Final = 0.25  # mean seconds between two searches for a node, at first
LONGEST_PAUSE: Final = 2.0
RELEASE_TIMEOUT: Final = 3.0  # seconds to give up this client's items; otherwise they end with their leases
NAME: Final = "client"  # in the names of threads and loggers, unless the configuration has a `node_id`


class RemoteNode(SharedNode):
    """Keeps a connection to one node at a time. See `SharedNode` for the arguments."""

    concern = "connection"

    def __init__(self, config: Config, forked: bool = False, inherited: Positions | None = None, **_: Any) -> None:
        super().__init__(config, forked, may_start=False, inherited=inherited)
        self.process += CLIENT_MARK + re.sub(r"[^\w.-]", "", socket.gethostname(), flags=re.ASCII)[:64]
        self.handlers.moves = self._watches.moves = True
        open_tls: Callable[[], Tls | None] = partial(open_client_tls, config)  # reads certificate files again for each search
        if config.tls_from_secret:
            open_tls = cache(open_tls)  # it renews itself
        self._dialler = Dialler(config.hosts, self.process, open_tls, partial(client_token, config), self._respond, self._closed)
        self._alone_since = time.monotonic()  # when the search for a node began
        self._found: Found | None = None  # the latest node, also after its connection has ended
        self._history = "", ""  # the two parts of `ClientWelcome.history`
        self._better: Address | None = None  # a node that has welcomed this client while its own was of no use
        self._serving = True  # what the node's last heartbeat has said
        self._scouting: LightFuture | None = None  # the search for a better node
        self._beat_at = self._scout_at = -math.inf
        self._tick_at = math.inf

    @property
    def where(self) -> str:
        return f"the node {self._found.welcome.node}" if self._found is not None else "a node"

    def _track(self, command: Apply, answer: LightFuture) -> None:
        if isinstance(command, StateCommand):
            command.moves = True
        super()._track(command, answer)

    def _register(self, message: RegisterHandler, answer: LightFuture) -> None:
        _check_handler(complete(message))
        super()._register(message, answer)

    # -- finding a node ---------------------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        last = self._found.address if self._found is not None else None
        # The start waits for nodes that start at the same time. Later, requests have their own deadlines.
        patience = 0.0 if self.started.done or self._forked else self.config.request_timeout
        self._attempt = run_in_thread(f"{self.node}/connect", partial(self._find, self._better, last, time.monotonic() + patience))
        self._better = None
        self.when_done(self._attempt, self._connected)

    def _find(self, first: Address | None, last: Address | None, until: float) -> Found:
        while True:
            try:
                return self._dialler.find(first, last)
            except (Unreachable, NoQuorum):
                if time.monotonic() + PAUSE >= until or self.actor_stopped.happened:
                    raise
            time.sleep(max(0.0, min(search_pause(time.monotonic() - self._alone_since), until - time.monotonic())))

    def _connect_later(self) -> None:
        now = time.monotonic()
        at_once = self._failure is None and now > self._connected_at + HEARTBEAT
        if self._failure is None:
            self._alone_since = now
        self._connect_at = now if at_once else now + search_pause(now - self._alone_since)

    def _connect_directly(self) -> None:
        """A client has only one connection."""

    def _welcomed(self, greeted: Any) -> tuple[Connection, DirectConnection | None]:
        found: Found = greeted
        before, self._found, welcome = self._found, found, found.welcome
        cluster, _, restores = welcome.history.partition("/")
        known, self._history = self._history, (cluster or self._history[0], restores)  # a member outside the quorum knows no id
        if before is not None and (known[0] or self._history[0], known[1]) != self._history:
            self.log.warning("the cluster was restored or replaced; maps load again, and functions get all retained records again")
            self.handlers.forget_positions()
            self._watches.forget_revisions()
        self.log.info("this client %s the node %s at %s", "uses" if before is None else "continues with", welcome.node, found.address)
        self.addresses, self._last_command, self._serving = welcome.addresses, welcome.index, True
        self.handlers.clock_ahead, self._tick_at = found.ahead, clock.now() + HEARTBEAT
        found.connection.tell(Attach())
        return found.connection, None

    def _abandon(self, attempt: LightFuture) -> None:
        close_unused(attempt)

    def _lost(self, connection: Connection | DirectConnection, unanswered: Unanswered) -> None:
        if connection is self._latest:
            self._tick_at = math.inf
            self.log.info("the connection to %s has ended", self.where)
        super()._lost(connection, unanswered)

    def _warn_unreached(self, why: str) -> None:
        self.log.warning("%s", why)

    def _not_running(self) -> str:
        return "this client has no node"

    def _ended(self) -> str:
        return f"the connection to {self.where} ended"

    # -- heartbeats -------------------------------------------------------------------------------------------------------------

    def _respond(self, message: Any, reply: LightFuture) -> Any:
        if message.__class__ is Heartbeat:
            self._serving, self._last_command = message.serving, max(self._last_command, message.index)
            return None
        if message.__class__ is Leaving and (connection := self._latest) is not None:
            reply.on_done(lambda: self.when_done(reply, lambda _: connection.close()))  # the node may wait for other clients
        return super()._respond(message, reply)

    def _next_time(self) -> float:
        return min(super()._next_time(), clock.for_timer(self._tick_at) or math.inf)

    def on_wake(self, now: float) -> None:
        super().on_wake(now)
        now, found = clock.now(), self._found
        if now < self._tick_at or found is None:
            return
        late, silent = now - self._tick_at, now - found.connection.heard_at
        if now >= self._beat_at:
            self._beat_at = now + HEARTBEAT - TICK / 2
            found.connection.send_encoded(b"")
        self._tick_at = now + (TICK if self._in_doubt(OVERDUE - HEARTBEAT) else HEARTBEAT - TICK / 2)
        if late > OVERDUE:  # this process was paused, and has not read its socket yet
            return
        if silent > SILENCE:
            found.connection.close()
        elif self._in_doubt(OVERDUE) and self._scouting is None and now >= self._scout_at:
            self._scouting = run_in_thread(f"{self.node}/connect", partial(self._dialler.find, skip=found.address))
            self._scouting.on_done(partial(close_unused, self._scouting))
            self.when_done(self._scouting, partial(self._scouted, found))

    def _in_doubt(self, silence: float) -> bool:
        return self._found is not None and (not self._serving or clock.now() > self._found.connection.heard_at + silence)

    def _scouted(self, current: Found, search: LightFuture) -> None:
        """Leave the node if another one is of use, and this one still isn't.

        The client greets the other node again afterwards. Only then does that node certainly have all that the client has seen.
        """
        self._scouting, self._scout_at = None, clock.now() + PAUSE
        if search.error is None and current.connection is self._latest and self._in_doubt(OVERDUE):
            self.log.warning("this client leaves %s, which %s", self.where, "is silent" if self._serving else "can't serve it")
            self._better = search.get().address
            current.connection.close()

    # -- the end ----------------------------------------------------------------------------------------------------------------

    def release(self) -> bool:
        """Give up all items of this client. Returns whether the cluster has confirmed it.

        The holders learn of their loss first. Any thread but the actor's may call this.
        """
        with contextlib.suppress(pykka.Timeout):
            self._all_answered().get(timeout=ANSWER_PATIENCE)
        if not (holders := self._watches.holders()):
            return True
        with IMPORTING:
            from coterie.actors.state.commands import EndProcess

        ended = LightFuture()
        try:
            for holder in holders:
                holder.stop(timeout=RELEASE_TIMEOUT)
            self.request(request(EndProcess(client_node(self.process), self.process, int(time.time() * 1000)), RELEASE_TIMEOUT), ended)
            ended.get(timeout=RELEASE_TIMEOUT)
        except (CoterieError, pykka.Timeout, pykka.ActorDeadError) as error:
            self.log.info("the locks and runs of this client end with their leases, because it could not give them up: %s", error)
            return False
        return True

    def _detach(self, connection: Connection) -> None:
        """Nothing to tell: the end of the connection says it all."""


class RemoteRef(SharedRef):
    """The reference of a client.

    The constructor waits up to `request_timeout` for a node, and raises the errors of `Dialler.find`.
    """

    _actor_type = RemoteNode

    def __init__(self, config: Config) -> None:
        super().__init__(attrs.evolve(config, node_id=config.node_id or NAME))

    def release(self) -> bool:
        """Give up this process's locks and runs. Returns False if that is not confirmed.

        No node takes the end of the connection for the end of a client.
        """
        forks.notice()
        actor = None if self._forked or not self._node.is_alive() else self._node.actor
        return actor is None or bool(actor.release())

    def stop(self, *, block: bool = True, timeout: float | None = None) -> Any:
        """Give up this process's locks and runs, and close the connection."""
        if block:
            self.release()
            return super().stop(timeout=timeout)
        return run_in_thread(f"{self.node}/stop", self.stop)


def search_pause(alone: float) -> float:
    """Return the seconds until the next search, after `alone` seconds without a node.

    The pause grows, or the handshakes of many clients would keep an overloaded node overloaded.
    """
    return min(max(PAUSE, alone / 10), LONGEST_PAUSE) * (0.5 + random.random())


def _check_handler(handler: RegisterHandler) -> None:
    if handler.each == "node":
        what = f"the function or handler {handler.name!r}" if handler.name else "the main handler"
        raise InvalidRequest(
            f'{what} has each="node", but this process is a client and has no node. '
            'Use each="process" or each="cluster", set COTERIE_DATA to run a node here, or set COTERIE_WORKER=false to run no functions'
        )

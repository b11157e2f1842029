"""The actor around `CacheCore`. It usually runs in the reader's thread."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from coterie.actors.errors import InvalidRequest
from coterie.actors.memory.cache import HANDOVER, REQUESTS, TICK, CacheCore, Stream, View
from coterie.actors.memory.cache_messages import MAX_REQUEST, CacheChange, CacheRead
from coterie.actors.memory.mesh import Mesh, Send
from coterie.actors.raft.messages import Leadership, ReadIndex, ReadPoint
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref, clock
from coterie.transport.direct_stream import DirectStream
from coterie.transport.raft_server import StreamSession


class GetCacheStatus(NamedTuple):
    """Return the `CacheStatus` of this node."""


class Offered(NamedTuple):
    """The leader has asked this node to campaign in `term`."""

    term: int


class AwaitHandover(NamedTuple):
    """Reply when no entries are arriving or leaving.

    Attributes:
        transferred: This node has just transferred the leadership. A node that stops gets no further topology.
    """

    transferred: bool = False


class _FromPeer(NamedTuple):
    """A message on a stream that another node has opened."""

    method: str
    message: bytes
    send: Send


class _HeirClosed(NamedTuple):
    """The next leader has ended its stream for the handover."""


class _Outgoing:
    """A stream that this node has opened."""

    stream: DirectStream | None = None

    def __init__(self, on_message: Callable[[bytes, float], None], on_closed: Callable[[bool, float], None]) -> None:
        self.on_message, self.on_closed = on_message, on_closed

    def send(self, message: bytes) -> bool:
        return self.stream is not None and self.stream.send(message)

    def close(self) -> None:
        if self.stream is not None:
            self.stream.close()
            self.stream = None  # so that the actor ignores what is still in its inbox


class _Answered(NamedTuple):
    outgoing: _Outgoing
    message: bytes


class _Closed(NamedTuple):
    outgoing: _Outgoing
    reached: bool


CacheMessage = CacheRead | CacheChange | Topology | GetCacheStatus | Offered | AwaitHandover | _FromPeer | _HeirClosed | _Answered | _Closed


class CacheActor(Actor[CacheMessage]):
    """Serves the cache. After a crash it continues empty."""

    concern = "cache"

    def __init__(self, node: str, size: int, mesh: Mesh, raft: Ref[ReadIndex], on_crash: Callable[[Crash], None] | None = None) -> None:
        super().__init__(node, on_crash)
        self._size, self._mesh, self._raft = size, mesh, raft
        self._view = View()
        self._leadership = Leadership(0)
        self._lease_until = 0.0  # by `clock`, which also runs while the machine is suspended
        self._stopping: list[LightFuture] = []
        self._core = CacheCore(node, size, self, random.SystemRandom())
        for method in (REQUESTS, HANDOVER):
            mesh.serve(method, partial(_accept, self.ref, method))

    def on_restart(self) -> None:
        self._core.close()
        self._core = CacheCore(self.node, self._size, self, random.SystemRandom())
        self._core.set_view(self._view, clock.now())

    def on_stop(self) -> None:
        self._core.close()

    def on_receive(self, message: CacheMessage) -> object:
        core, now = self._core, clock.now()
        if type(message) is CacheRead or type(message) is CacheChange:
            if self.reply_to is not None:
                if type(message.data) is not bytes or len(message.data) > MAX_REQUEST:
                    raise InvalidRequest(f"a request for the cache is at most {MAX_REQUEST} bytes; use `cluster.cache`")
                core.request(self.reply_to.set, type(message) is CacheChange, message.data, now, self._lease(now))
        elif type(message) is _FromPeer:
            core.serve(message.method, message.message, message.send, now, self._lease(now))
        elif type(message) is _Answered:
            if message.outgoing.stream is not None:
                message.outgoing.on_message(message.message, now)
        elif type(message) is _Closed:
            if message.outgoing.stream is not None:
                message.outgoing.on_closed(message.reached, now)
        else:
            return self._handle_rare(message, now)
        return LATER

    def _handle_rare(self, message: CacheMessage, now: float) -> object:
        keeper = self._core.keeper
        if type(message) is GetCacheStatus:
            return keeper.status()
        if type(message) is Topology:
            old = message.without_cache | (message.foreign & message.servers)  # a voter of go-cluster keeps no lease
            self._view = View(message.term, message.leader_id, message.leads, tuple(sorted(old)))
            self._core.set_view(self._view, now)
        elif type(message) is Offered:
            keeper.offered(message.term)
        elif type(message) is _HeirClosed:
            keeper.given()
        elif type(message) is AwaitHandover and self.reply_to is not None:
            if message.transferred:
                keeper.expect_heir(now)
            self._stopping.append(self.reply_to)
        return LATER

    def flush(self) -> None:
        if self._stopping and not self._core.keeper.hands_over(clock.now()):
            while self._stopping:
                self._stopping.pop().set()
        if self._wake_time is None and not self._core.idle:
            self.wake_at(time.monotonic() + TICK)

    def on_wake(self, now: float) -> None:
        pause = self._core.tick(clock.now())
        self.wake_at(None if self._core.idle else now + pause)

    def _lease(self, now: float) -> int:
        leadership = self._leadership
        return leadership.term if now < self._lease_until and time.monotonic() < leadership.until else 0

    # -- the ports of the core ------------------------------------------------------------------------------------------------

    def open(
        self, method: str, member: str, on_message: Callable[[bytes, float], None], on_closed: Callable[[bool, float], None]
    ) -> Stream | None:
        outgoing, ref = _Outgoing(on_message, on_closed), self.ref
        outgoing.stream = self._mesh.open(
            method,
            member,
            lambda message: ref.run(_Answered(outgoing, message)),
            lambda unsent: ref.send(_Closed(outgoing, unsent is None)),
        )
        return outgoing if outgoing.stream is not None else None

    def confirm(self) -> None:
        self.when_done(self._raft.ask(ReadIndex(lease=True), block=False), partial(self._confirmed, self._core))

    def _confirmed(self, core: CacheCore, asked: LightFuture[ReadPoint]) -> None:
        now, term = clock.now(), 0
        if asked.error is None:
            self._leadership = asked.get().leadership
            self._lease_until, term = now + self._leadership.until - time.monotonic(), self._leadership.term
        core.keeper.confirmed(term, now)


def _accept(actor: Ref[CacheMessage], method: str, caller: str, send: Send) -> StreamSession:
    return StreamSession(
        lambda message: actor.run(_FromPeer(method, message, send)), lambda: method == HANDOVER and actor.send(_HeirClosed())
    )

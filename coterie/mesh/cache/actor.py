"""The actor around `CacheCore`.

A request runs in the thread that has read it, under a lock. The actor's own thread has the timer and the rare messages.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.actors.raft.messages import Leadership, ReadIndex, ReadPoint
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref, clock
from coterie.mesh.cache.core import HANDOVER, REQUESTS, TICK, Answer, CacheCore, Keeper, Stream, View
from coterie.mesh.cache.messages import MAX_REQUEST, CacheChange, CacheRead
from coterie.mesh.cache.mirror import Mirror
from coterie.mesh.streams import Mesh, Send
from coterie.proto.formats import OLDEST_PEER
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


class AwaitTakeover(NamedTuple):
    """Reply when this node has all entries that it will get from the previous leader."""


class _StartTimer(NamedTuple):
    """The core is no longer idle."""


class _Outgoing:
    """A stream that this node has opened. After `close`, it calls nobody back."""

    stream: DirectStream | None = None

    def __init__(self, post: Callable[[Answer, bytes], None]) -> None:
        self._post = post

    def send(self, message: bytes) -> None:
        if self.stream is not None:
            self._post(self.stream.send, message)

    def close(self) -> None:
        if self.stream is not None:
            self.stream.close()
            self.stream = None


CacheMessage = CacheRead | CacheChange | Topology | GetCacheStatus | Offered | AwaitHandover | AwaitTakeover | _StartTimer


class CacheActor(Actor[CacheMessage]):
    """Serves the cache. After an error it continues empty.

    Args:
        load: Fills the keeper before it serves.
    """

    concern = "cache"

    def __init__(
        self,
        node: str,
        size: int,
        mesh: Mesh,
        raft: Ref[ReadIndex],
        on_crash: Callable[[Crash], None] | None = None,
        load: Callable[[Keeper], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._size, self._mesh, self._raft = size, mesh, raft
        self.mirror_off = ""  # The server of the processes sets this. See `CacheStatus`.
        self._lock = threading.Lock()  # guards the fields below
        self._view = View()
        self._leadership = Leadership(0)
        self._lease_until = 0.0  # by `clock`, which also runs while the machine is suspended
        self._stopping: list[LightFuture] = []  # the replies to `AwaitHandover`
        self._transferring: list[LightFuture] = []  # those to `AwaitTakeover`
        self._outbox: list[tuple[Answer, bytes]] = []
        self._ticks = False
        self._core = CacheCore(node, size, self, random.SystemRandom())
        if load is not None:
            load(self._core.keeper)
        for method in (REQUESTS, HANDOVER):
            mesh.serve(method, partial(self._accept, method))

    def detach(self) -> Keeper:
        """Stop serving, and return the keeper, which no other thread uses afterwards."""
        with self._lock:
            keeper = self._core.keeper
            self._begin_empty()
            self._view = View()
        return keeper

    def use_mirror(self, mirror: Mirror) -> None:
        """Copy the entries that are read from now on. Any thread may call this."""
        with self._lock:
            self._core.keeper.store.mirror = mirror

    def _begin_empty(self) -> None:
        before = self._core.keeper.store
        self._core = CacheCore(self.node, self._size, self, random.SystemRandom())
        if before.mirror is not None:
            before.mirror.clear()
            self._core.keeper.store.mirror = before.mirror
            before.mirror = None

    def request(self, message: CacheRead | CacheChange, reply: LightFuture) -> None:
        """Answer a process of this node. Any thread may call this. Raises InvalidRequest."""
        data, answer = message.data, partial(self._post, reply.set)
        if type(data) is not bytes or len(data) > MAX_REQUEST:
            raise InvalidRequest(f"a request for the cache is at most {MAX_REQUEST} bytes; use `cluster.cache`")
        self._step(lambda now: self._core.request(answer, type(message) is CacheChange, data, now, self._lease(now)))

    def _accept(self, method: str, caller: str, send: Send) -> StreamSession:
        answer = partial(self._post, send)
        return StreamSession(
            lambda message: self._step(lambda now: self._core.serve(method, message, answer, now, self._lease(now))),
            lambda: self._step(lambda _: self._core.keeper.given() if method == HANDOVER else None),
        )

    def _step(self, step: Callable[[float], object]) -> None:
        """Call `step` with the time under the lock, and then send what it has posted."""
        with self._lock:
            now = clock.now()
            try:
                step(now)
            except Exception:
                self.log.exception("the cache has failed, and continues empty")
                self._core.close()
                self._begin_empty()
                self._core.set_view(self._view, now)
            if (mirror := self._core.keeper.store.mirror) is not None:
                self._share_lease(mirror, now)
            while self._stopping and not self._core.keeper.hands_over(now):
                self._post(self._stopping.pop().set, b"")
            while self._transferring and not self._core.keeper.takes_over(now):
                self._post(self._transferring.pop(0).set, b"")
            if not self._ticks and not self._core.idle:
                self._ticks = self.ref.send(_StartTimer())
            outbox, self._outbox = self._outbox, []
        # The system often runs the receiver before a send returns. Its next message must not find the lock taken.
        for send, message in outbox:
            send(message)

    def _post(self, send: Answer, message: bytes) -> None:
        self._outbox.append((send, message))

    def _lease(self, now: float) -> int:
        leadership = self._leadership
        return leadership.term if now < self._lease_until and time.monotonic() < leadership.until else 0

    def _share_lease(self, mirror: Mirror, now: float) -> None:
        """Let the mirror count only while this node would answer without a new proof."""
        leadership = self._leadership
        if not self._core.keeper.serves_in(leadership.term):
            mirror.revoke()
        elif mirror.is_wanted:
            leadership.on_shortened = mirror.revoke  # before we read the lease, which Raft may end at any moment
            mirror.renew(now, lambda: min(self._lease_until, now + leadership.until - time.monotonic()))

    # -- the actor's own thread -----------------------------------------------------------------------------------------------

    def on_receive(self, message: CacheMessage) -> object:
        if isinstance(message, (CacheRead, CacheChange)):
            self.request(message, self.reply_to or LightFuture())
        elif isinstance(message, _StartTimer):
            self.wake_at(time.monotonic() + TICK)
        elif isinstance(message, GetCacheStatus):
            with self._lock:
                return attrs.evolve(self._core.keeper.status(), mirror_off=self.mirror_off)
        else:
            self._step(partial(self._leadership_changes, message))
        return LATER

    def _leadership_changes(self, message: Topology | Offered | AwaitHandover | AwaitTakeover, now: float) -> None:
        if isinstance(message, Topology):
            old = message.lacking(OLDEST_PEER) | (message.foreign & message.servers)  # a voter of go-cluster keeps no lease
            self._view = View(message.term, message.leader_id, message.leads, tuple(sorted(old)), message.full_disks)
            self._core.set_view(self._view, now)
        elif isinstance(message, Offered):
            self._core.keeper.offered(message.term, now)
        elif isinstance(message, AwaitTakeover):
            self._transferring.append(self.reply_to or LightFuture())
        else:
            self._stopping.append(self.reply_to or LightFuture())
            if message.transferred:
                self._core.keeper.expect_heir(now)

    def on_wake(self, now: float) -> None:
        self._step(self._tick)

    def _tick(self, now: float) -> None:
        self._ticks = False
        pause = self._core.tick(now)
        if not self._core.idle:
            self._ticks = True
            self.wake_at(time.monotonic() + pause)

    def on_restart(self) -> None:
        """Continue as before, since `_step` has handled the errors of the core."""

    def on_stop(self) -> None:
        self._step(self._close)

    def _close(self, now: float) -> None:
        self._view = View()  # so that requests that still come are refused
        self._core.set_view(self._view, now)
        self._core.close()

    # -- the ports of the core ------------------------------------------------------------------------------------------------

    def open(
        self, method: str, member: str, on_message: Callable[[bytes, float], None], on_closed: Callable[[bool, float], None]
    ) -> Stream | None:
        outgoing = _Outgoing(self._post)
        outgoing.stream = self._mesh.open(
            method,
            member,
            lambda message: self._step(lambda now: on_message(message, now) if outgoing.stream else None),
            lambda unsent: self._step(lambda now: on_closed(unsent is None, now) if outgoing.stream else None),
        )
        return outgoing if outgoing.stream is not None else None

    def confirm(self) -> None:
        core = self._core
        self.when_done(self._raft.ask(ReadIndex(lease=True), block=False), lambda asked: self._step(partial(self._confirmed, core, asked)))

    def _confirmed(self, core: CacheCore, asked: LightFuture[ReadPoint], now: float) -> None:
        term = 0
        if asked.error is None:
            self._leadership = asked.get().leadership
            self._lease_until, term = now + self._leadership.until - time.monotonic(), self._leadership.term
        core.keeper.confirmed(term, now)

"""The actor that connects the `Router` to processes, streams and the clock."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, Unreachable
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture
from coterie.mesh.broadcasts.messages import (
    MAX_DATA,
    Broadcast,
    DiscardKept,
    Listen,
    LiveDropped,
    LiveMessage,
    LiveRequest,
    SendToOne,
    StopListening,
)
from coterie.mesh.broadcasts.routing import LISTENER, TICK, Outlet, Router, Source, Stream
from coterie.mesh.streams import Mesh, Send
from coterie.proto.live_frames import METHOD, Frame, decode
from coterie.transport.raft_server import StreamSession


class _FromOutlet(NamedTuple):
    outlet: Outlet
    attempt: int
    frame: Frame | None


class _FromSource(NamedTuple):
    source: Source
    frame: Frame | None
    size: int


class GetBroadcasts:
    """Returns `ClusterStatus.broadcasts`."""


LiveActorMessage = LiveRequest | GetBroadcasts | Topology | _FromOutlet | _FromSource


class LiveActor(Actor[LiveActorMessage]):
    """Routes broadcasts, usually in the thread that has read them. It never blocks.

    Attributes:
        router: Other threads may read its counters.
    """

    concern = "broadcasts"

    def __init__(self, node: str, mesh: Mesh, on_crash: Callable[[Crash], None] | None = None) -> None:
        super().__init__(node, on_crash)
        self._mesh = mesh
        self.router = Router(self._open)
        self._tick_at: float | None = None
        mesh.serve(METHOD, self._accept)

    def on_restart(self) -> None:
        """Continue with the same listeners and streams."""

    def on_stop(self) -> None:
        self.router.close(time.monotonic())
        for receiver in self.router.receivers:
            receiver.end(Unreachable(f"the node {self.node} has stopped, so no further message comes; start it, and listen again"))

    def on_receive(self, message: LiveActorMessage) -> object:
        router, now = self.router, time.monotonic()
        if isinstance(message, _FromSource):
            router.from_source(*message, now)
        elif isinstance(message, Broadcast):
            self._check(message.data)
            router.broadcast(LiveMessage(message.name, message.data, message.sender, message.number), self._answer(), now)
            return LATER
        elif isinstance(message, _FromOutlet):
            router.from_outlet(*message, now)
        elif isinstance(message, Topology):
            router.leader = message.leader_id
            others = {self.node} | message.foreign
            router.set_members(message.raft_addr.keys() - others, message.servers - others, now)
        elif isinstance(message, Listen):
            if message.receiver is None:
                raise InvalidRequest("Listen needs a receiver; use Cluster.listen")
            router.listen(message.receiver, message.names, self._answer(), now)
            return LATER
        elif isinstance(message, GetBroadcasts):
            return router.status(self.node)
        else:
            self._handle_rare(message, now)
        return None

    def _handle_rare(self, message: StopListening | SendToOne | DiscardKept | LiveDropped, now: float) -> None:
        if isinstance(message, SendToOne):
            self._check(message.data)
            self.router.send_to_one(message.name, message.data, message.capacity, message.ttl, now)
        elif isinstance(message, DiscardKept):
            self.router.discard(message.prefix, now)
        elif isinstance(message, LiveDropped):
            self.router.dropped[LISTENER] += message.count
        elif message.receiver is not None:
            self.router.stop(message.receiver, message.name)

    def _answer(self) -> Callable[..., None]:
        return (self.reply_to or LightFuture()).set

    def _check(self, data: bytes) -> None:
        if len(data) > MAX_DATA:
            raise PayloadTooLarge(f"the message has {len(data)} bytes, and the limit is {MAX_DATA}; send a key instead of the data")

    def flush(self) -> None:
        if self._tick_at is None and self.router.waits:
            self._tick_at = time.monotonic() + TICK
        self.wake_at(self._tick_at)

    def on_wake(self, now: float) -> None:
        self._tick_at = None
        self.router.tick(now)

    # -- the streams, whose callbacks run in their own threads ----------------------------------------------------------------

    def _open(self, outlet: Outlet) -> Stream | None:
        event = partial(_FromOutlet, outlet, outlet.attempt)
        return self._mesh.open(METHOD, outlet.member, lambda data: self.ref.run(event(decode(data))), lambda _: self.ref.send(event(None)))

    def _accept(self, caller: str, send: Send) -> StreamSession:
        source = Source(caller, send)

        def received(data: bytes) -> None:
            self.ref.run(_FromSource(source, decode(data), len(data)))  # the sender's window limits the inbox

        return StreamSession(received, partial(self.ref.send, _FromSource(source, None, 0)))

"""Direct streams between any two members, for messages that need no log.

Every member listens on its Raft port, also outside the quorum. The streams use that port, its TLS and its check of ids.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from coterie.actors.replication.messages import Topology
from coterie.proto.direct_stream import Greeting
from coterie.transport.direct_stream import DirectStream
from coterie.transport.grpc_client import JOIN_TIMEOUT
from coterie.transport.raft_server import AcceptStream, StreamSession
from coterie.transport.tls import Tls

Send = Callable[[bytes], bool]
Accept = Callable[[str, Send], StreamSession]  # takes the caller's id, and the function that sends to it


class Mesh:
    """Opens and accepts the streams of one node. Thread-safe.

    Args:
        otherwise: Accepts the streams of all methods that nobody serves here.

    Attributes:
        topology: The latest topology.
    """

    def __init__(self, node_id: str, tls: Tls | None, otherwise: AcceptStream, owner_only: bool = False) -> None:
        self.topology = Topology()
        self._node_id, self._tls, self._otherwise = node_id, tls, otherwise
        self._owner_only = owner_only
        self._methods: dict[str, Accept] = {}
        self._lock = threading.Lock()
        self._streams: list[DirectStream] = []
        self._closed = False

    def serve(self, method: str, accept: Accept) -> None:
        """Accept the streams of `method`. `accept` must not send before it returns."""
        self._methods[method] = accept

    def accept(self, greeting: Greeting, send: Send) -> StreamSession:
        """Begin a session with a node that has proved its id. Raises WireError."""
        accept = self._methods.get(greeting.method)
        if accept is None or greeting.callee != self._node_id:
            return self._otherwise(greeting, send)
        return accept(greeting.caller, send)

    def open(
        self, method: str, member: str, on_message: Callable[[bytes], object], on_closed: Callable[[list[bytes] | None], object]
    ) -> DirectStream | None:
        """Open a stream without blocking. See `DirectStream` for the callbacks.

        Returns None if gossip knows no address of `member`, or if this node is stopping.
        """
        address = self.topology.raft_addr.get(member)
        with self._lock:
            if address is None or self._closed:
                return None
            stream = DirectStream(address, Greeting(method, self._node_id, member), on_message, on_closed, self._tls, self._owner_only)
            self._streams = [stream, *(other for other in self._streams if other.running)]
        return stream

    def close(self) -> None:
        """End the streams that this node has opened, and wait for their threads."""
        with self._lock:
            self._closed = True
        for stream in self._streams:
            stream.close()
        for stream in self._streams:
            stream.join(JOIN_TIMEOUT)

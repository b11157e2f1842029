"""Sends requests to go-cluster nodes.

go-cluster reports errors only as text. The text "not leader" becomes NotLeader, and the write is retried. Any other error of a write
becomes HandlerFailed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from opentelemetry.trace import SpanContext

from coterie.actors.errors import CoterieError, HandlerFailed
from coterie.actors.management.client import NodeClient
from coterie.actors.management.failures import from_answer
from coterie.actors.runtime import LightFuture
from coterie.node.gocluster.json_client import JsonChannels, JsonStream
from coterie.proto.cluster_json import read_json, write_json
from coterie.proto.errors import WireError
from coterie.proto.generated import cluster_pb2 as cluster
from coterie.transport.grpc_client import CallResult, ChannelPool


class ForeignClient(NodeClient):
    """Sends requests to the management API of go-cluster nodes.

    Args:
        node_id: The name under which this node subscribes.
    """

    def __init__(self, channels: JsonChannels, node_id: str) -> None:
        # The cast is safe, because unary calls only use the method `call`.
        super().__init__(cast(ChannelPool, channels), node_id, forwarded=False, as_json=True)
        self._channels = channels

    def write(self, address: str, op: str, data: bytes, timeout: float, trace: SpanContext | None = None) -> LightFuture:
        """Send a write to the leader.

        Returns:
            A future with bytes. It may fail with NotLeader, HandlerFailed, Unreachable or Indeterminate.
        """
        asked, reply = super().write(address, op, data, timeout, trace), LightFuture()

        def answered() -> None:
            if type(asked.error) is CoterieError:
                reply.fail(HandlerFailed(f"{address} (go-cluster): {asked.error}"))
            else:
                asked.pass_to(reply)

        asked.on_done(answered)
        return reply

    def subscribe(
        self, address: str, on_record: Callable[[str, bytes, int], object], on_closed: Callable[[CoterieError | None], object]
    ) -> JsonStream | None:
        """Subscribe to the leader's records. Returns None if this node is stopping.

        Args:
            on_record: Called with (topic, data, seq) in the client's thread. The topic is "" for a message that can't be decoded.
            on_closed: Called once when the stream ends, unless this node closes it.
        """

        def message(body: bytes) -> None:
            try:
                record = read_json(cluster.SubscribeMessage, body)
            except WireError:
                on_record("", b"", 0)
                return
            on_record(record.topic, record.data, record.seq)

        def ended(answer: CallResult) -> None:
            on_closed(from_answer(answer, address, repeatable=True))

        request = write_json(cluster.SubscribeRequest(node_id=self._node_id))
        return self._channels.stream(address, "/cluster.v1.Replication/Subscribe", request, message, ended)

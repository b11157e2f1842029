"""The parts of grpclib that `json_client.py` uses.

grpclib is optional, so a node imports this module at its start only if grpclib is installed.
"""

from __future__ import annotations

from typing import Any

from grpclib.client import Channel, UnaryStreamMethod, UnaryUnaryMethod
from grpclib.config import Configuration
from grpclib.encoding.base import CodecBase
from grpclib.exceptions import GRPCError, StreamTerminatedError

from coterie.actors.host_process.patches import patching
from coterie.transport.addresses import Address
from coterie.transport.grpc_server import MAX_MESSAGE
from coterie.transport.tls import Tls

__all__ = ["BytesCodec", "GRPCError", "StreamTerminatedError", "TooLarge", "UnaryStreamMethod", "UnaryUnaryMethod", "dial", "limit"]


class TooLarge(Exception):
    """The peer announced a message above the size limit, which we don't read."""


class BytesCodec(CodecBase):
    """A codec that leaves bytes unchanged."""

    __content_subtype__ = "json"

    def encode(self, message: Any, message_type: Any) -> bytes:
        return bytes(message)

    def decode(self, data: bytes, message_type: Any) -> Any:
        return bytes(data)


def dial(where: Address, tls: Tls | None, node_id: str = "") -> Channel:
    """Return a channel that connects at its first call.

    Args:
        node_id: The id that the server's certificate must name, if certificates name ids.
    """
    if tls is None:
        return Channel(where.host, where.port, codec=BytesCodec())
    name = Configuration(ssl_target_name_override=(node_id if tls.verifies_ids else tls.settings.server_name) or None)
    return Channel(where.host, where.port, codec=BytesCodec(), ssl=tls.client_of_grpc(), config=name)


@patching("grpclib.Stream.recv_data", "a go-cluster node can send messages of up to 4 GiB")
def limit(stream: Any) -> None:
    """Refuse messages above `MAX_MESSAGE` on a stream whose request has been sent.

    grpclib has no such setting, and would read up to 4 GiB. It reads each message with one call of `recv_data`, which this function
    replaces.
    """
    read = stream._stream.recv_data

    async def recv_data(size: int) -> bytes:
        if size > MAX_MESSAGE:
            raise TooLarge(f"the peer sends a message of {size} bytes, but the limit is {MAX_MESSAGE}")
        data: bytes = await read(size)
        return data

    stream._stream.recv_data = recv_data

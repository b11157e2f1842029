"""Sends a snapshot (InstallSnapshot) to a Raft server.

It uses a separate connection, so that it delays neither heartbeats nor entries.
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable
from typing import IO, Final

from coterie.proto.errors import WireError
from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import Response, RpcError, SnapshotRequest
from coterie.proto.raft_stream import ResponseDecoder
from coterie.transport.addresses import parse_address
from coterie.transport.errors import DialError
from coterie.transport.stream import dial
from coterie.transport.tls import Tls
from coterie.transport.tls_stream import check_node

CHUNK: Final = 4 << 20  # large, since each call waits for the interpreter beside busy threads
READ_BYTES: Final = 64 << 10
STORED: Final = 4 << 20  # bytes per second that we expect even of the slowest disk


def send_snapshot(
    address: str,
    request: SnapshotRequest,
    content: IO[bytes],
    timeout: float = 10.0,
    tls: Tls | None = None,
    opened: Callable[[socket.socket], None] = lambda sock: None,
    node_id: str | None = None,
    owner_only: bool = False,
) -> Response | RpcError:
    """Send a snapshot, and return the server's answer.

    Blocks until the server has restored the state.

    Args:
        timeout: Seconds without progress after which the transfer fails. For the answer we add the time that sending took, and a second
            for each `STORED` bytes. Otherwise, a server with a slow disk would receive the snapshot again.
        opened: Called with the socket, so that another thread can close the connection.
        node_id: The node that must answer. This is checked if certificates contain node ids. None means any node.

    Raises:
        AddressError: `address` is not valid.
        DialError: The server did not accept the snapshot, or did not answer.
    """
    where = parse_address(address)
    sock = dial(where, timeout, opened, owner_only=owner_only)
    try:
        sock.settimeout(timeout)
        if tls is not None:  # one thread sends and then reads, so an `SSLSocket` is safe here
            secured = _secured(sock, tls, where.host)
            sock = secured
            opened(sock)
            check_node(secured.getpeercert(True) or b"", tls, node_id)
        began = time.monotonic()
        sock.sendall(encode_request(request))
        while chunk := memoryview(content.read(CHUNK)):
            while chunk:  # `sendall` would apply the timeout to the whole chunk
                chunk = chunk[sock.send(chunk) :]
        return _answer(sock, timeout + (time.monotonic() - began) + request.size / STORED)
    except TimeoutError as error:
        raise DialError(f"{where} accepted no data, or did not answer, for {timeout:g} s during a snapshot") from error
    except (OSError, WireError) as error:
        raise DialError(f"{where} ended the transfer of a snapshot: {error}") from error
    finally:
        sock.close()


def _secured(sock: socket.socket, tls: Tls, host: str) -> ssl.SSLSocket:
    if tls.verifies_ids and not tls.settings.skip_verify:
        return tls.client_of_nodes().wrap_socket(sock, server_hostname=host or None)
    return tls.client().wrap_socket(sock, server_hostname=tls.name_of(host))


def _answer(sock: socket.socket, patience: float) -> Response | RpcError:
    decoder = ResponseDecoder()
    decoder.expect(SnapshotRequest)
    deadline = time.monotonic() + patience
    while True:
        sock.settimeout(max(0.001, deadline - time.monotonic()))
        data = sock.recv(READ_BYTES)
        if not data:
            raise WireError("the server closed the connection without an answer")
        answers = decoder.feed(data)
        if answers:
            return answers[0]

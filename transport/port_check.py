"""Checks whether another node's ports accept new connections.

The kernel accepts a connection even for a busy or paused process. So only the network, a firewall or an ended process fails the check.
"""

from __future__ import annotations

import contextlib
import errno
import socket
from typing import Final

from coterie.transport.addresses import parse_address
from coterie.transport.errors import AddressError, DialError
from coterie.transport.stream import dial
from coterie.transport.tls import Tls
from coterie.transport.tls_stream import dial_node

TIMEOUT: Final = 1.5  # seconds; TCP repeats a lost first packet after one
MOST_READS: Final = 8  # for the server's greeting and its session tickets
# Other errors, such as a lack of file descriptors, say nothing about the peer.
_BLOCKED: Final = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EACCES, errno.ENOPROTOOPT, errno.ETIMEDOUT)


def closed_ports(node_id: str, raft_addr: str, grpc_addr: str, tls: Tls | None) -> tuple[str, ...]:
    """Return those of the two addresses that drop or reject connections. Blocks."""
    return tuple(address for address in (raft_addr, grpc_addr) if _is_closed(node_id, address, tls, grpc=address == grpc_addr))


def _is_closed(node_id: str, address: str, tls: Tls | None, grpc: bool) -> bool:
    try:
        where = parse_address(address)
        sock = dial(where, TIMEOUT)
    except DialError as error:
        cause = error.__cause__
        return isinstance(cause, TimeoutError) or (isinstance(cause, OSError) and cause.errno in _BLOCKED)
    except AddressError, OSError:
        return False
    # The port is open. End the connection in order, since the server counts and logs broken ones.
    with sock, contextlib.suppress(OSError):
        if tls is not None:
            dial_node(sock, tls, where.host, node_id, TIMEOUT, grpc)
        sock.settimeout(TIMEOUT)
        sock.shutdown(socket.SHUT_WR)
        for _ in range(MOST_READS):
            if not sock.recv(1 << 16):
                break
    return False

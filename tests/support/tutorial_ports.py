"""The fixed ports that the pages use."""

from __future__ import annotations

import errno
import socket

TCP = (9521, 9522, 9523, 7946, 8946, 9946, 17946, 17947, 18946, 18947, 19946, 19947)


def taken_port() -> int | None:
    """Return a port of the tutorial that is in use on this machine."""
    for kind, ports in ((socket.SOCK_STREAM, TCP), (socket.SOCK_DGRAM, (7946, 8946, 9946))):
        for port in ports:
            with socket.socket(socket.AF_INET, kind) as sock:
                if kind == socket.SOCK_STREAM:
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    sock.bind(("127.0.0.1", port))
                except OSError as error:
                    assert error.errno == errno.EADDRINUSE
                    return port
    return None

"""A malformed stream of HTTP chunks or of msgpack is not read any further."""

from __future__ import annotations

import contextlib
import re
import socket

import pytest
from starlette.responses import Response

from coterie.proto.errors import WireError
from coterie.proto.raft_stream import RequestDecoder
from coterie.transport.http_server import Bodies, BodyTooSlow, HttpServer

CHUNKED = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
SECOND = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 6\r\nConnection: close\r\n\r\nsecond"


def exchange(requests: bytes) -> tuple[list[bytes], bytes]:
    """Return the bodies that an application gets, and the server's answers."""
    bodies = []

    async def app(scope, receive, send):
        with contextlib.suppress(BodyTooSlow):
            async with Bodies(100).read(receive, None) as body:
                bodies.append(body)
            await Response()(scope, receive, send)

    with contextlib.closing(HttpServer("127.0.0.1:0", app)) as server, socket.create_connection(("127.0.0.1", server.port), 60) as client:
        client.sendall(requests)
        return bodies, b"".join(iter(lambda: client.recv(4096), b""))


def test_a_chunk_with_a_wrong_end_reaches_no_application_and_ends_the_connection():
    bodies, answers = exchange(CHUNKED + b"5\r\nfirstXX0\r\n\r\n" + SECOND)
    assert bodies == []
    assert re.findall(rb"HTTP/1.1 (\d)", answers) == [b"4"]


def test_valid_chunks_reach_the_application():
    bodies, _ = exchange(CHUNKED + b"5\r\nfirst\r\n0\r\n\r\n" + SECOND)
    assert bodies == [b"first", b"second"]
    assert exchange(SECOND)[0] == [b"second"]


@pytest.mark.parametrize("garbage", [b"\x92\x81\xa1k\xc1", b"\x91" * 2000], ids=["unknown type", "too deep"])
def test_a_stream_of_msgpack_is_not_decoded_after_an_error(garbage):
    decoder = RequestDecoder()
    with pytest.raises(WireError, match="not msgpack") as first:
        decoder.feed(b"\x00" + garbage)
    with pytest.raises(WireError) as second:
        decoder.feed(b"\x01" * 2000)
    assert str(second.value) == str(first.value)

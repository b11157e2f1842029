"""Outside input doesn't reach the known faults of old dependencies.

`make lowest` runs these tests with the versions that have the faults. SECURITY.md lists them.
"""

from __future__ import annotations

import contextlib
import re
import socket
from pathlib import Path

import h11
import pytest
from starlette.responses import Response

from coterie.proto.errors import WireError
from coterie.proto.raft_stream import RequestDecoder
from coterie.transport.http_server import Bodies, BodyTooSlow, HttpServer

ROOT = Path(__file__).parents[3]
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


def test_only_an_old_h11_refuses_valid_chunks():
    bodies, answers = exchange(CHUNKED + b"5\r\nfirst\r\n0\r\n\r\n" + SECOND)
    if h11.__version__.startswith(("0.14.", "0.15.")):
        assert bodies == []
        assert answers.startswith(b"HTTP/1.1 411 ") and b"send Content-Length, or install h11 0.16" in answers
    else:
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


def test_the_product_uses_no_vulnerable_part_of_a_dependency():
    parts = {
        "cryptography": r"pkcs7_decrypt|x509\.verification|PolicyBuilder|\.exchange\(ec\.",
        "protobuf": r"json_format",
        "starlette": r"\.form\(|request\.(base_)?url\b|FileResponse|StaticFiles|HTTPEndpoint",
        "h2": r"grpclib\.server",
    }
    vulnerable = re.compile("|".join(parts.values()))
    files = [path for folder in ("actors", "coterie", "proto", "transport") for path in (ROOT / folder).rglob("*.py")]
    assert [(path.name, found[0]) for path in files if (found := vulnerable.search(path.read_text()))] == []

"""Stopping the HTTP server."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
import threading
import time

import pytest

from coterie.transport.http_server import HttpServer


def test_request_interrupted_by_a_stop_leaves_no_traceback(caplog: pytest.LogCaptureFixture) -> None:
    handling = threading.Event()

    async def app(scope: object, receive: object, send: object) -> None:
        handling.set()
        await asyncio.Event().wait()

    server = HttpServer("127.0.0.1:0", app)
    with socket.create_connection(("127.0.0.1", server.address.port), 10) as client:
        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert handling.wait(10)
        server.close()
    assert "Traceback" not in caplog.text


def test_a_server_without_connections_stops_at_once() -> None:
    async def app(scope: object, receive: object, send: object) -> None:
        pass

    def seconds_to_stop() -> float:
        server = HttpServer("127.0.0.1:0", app)
        began = time.monotonic()
        server.close()
        return time.monotonic() - began

    assert any(seconds_to_stop() < 0.1 for _ in range(20))  # uvicorn itself always takes longer, a busy machine sometimes


def test_a_connection_that_arrives_during_the_stop_is_closed(recwarn: pytest.WarningsRecorder) -> None:
    async def app(scope: object, receive: object, send: object) -> None:
        pass

    for _ in range(30):
        server = HttpServer("127.0.0.1:0", app)
        closing = threading.Thread(target=server.close)
        closing.start()
        with contextlib.suppress(ConnectionError):
            socket.create_connection(("127.0.0.1", server.port), 10).close()
        closing.join()
    gc.collect()
    assert not [warning for warning in recwarn if warning.category is ResourceWarning]

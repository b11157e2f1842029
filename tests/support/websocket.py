"""A blocking WebSocket client that sends short texts. It costs a benchmark little processor time."""

from __future__ import annotations

import base64
import os
import socket
from typing import Self

TEXT, PING, PONG = 0x81, 0x89, 0x8A  # the first byte of an unfragmented frame
MAX_LENGTH = 125  # that fits in the second byte


class WebSocket:
    """A connection to a server on this machine. Raises ConnectionError if it is refused."""

    def __init__(self, port: int, path: str, timeout: float) -> None:
        self._sock = socket.create_connection(("127.0.0.1", port), timeout)
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream = self._sock.makefile("rb")
        self._sock.sendall(
            f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {base64.b64encode(os.urandom(16)).decode()}\r\n\r\n".encode()
        )
        status = self._stream.readline()
        while self._stream.readline().strip():
            pass
        if b" 101 " not in status:
            self.__exit__()
            raise ConnectionError(f"the server has refused {path}: {status!r}")

    def send(self, text: str) -> None:
        self._write(TEXT, text.encode())

    def _write(self, kind: int, data: bytes) -> None:
        assert len(data) <= MAX_LENGTH
        self._sock.sendall(bytes((kind, 0x80 | len(data), 0, 0, 0, 0)) + data)  # a mask of zeros leaves the data as it is

    def receive(self) -> str:
        while len(head := self._stream.read(2)) == 2 and head[0] in (TEXT, PING):
            length = head[1] if head[1] <= MAX_LENGTH else int.from_bytes(self._stream.read(2 if head[1] == MAX_LENGTH + 1 else 8))
            data = self._stream.read(length)
            if len(data) < max(length, head[1]):  # the frame is cut off
                break
            if head[0] == TEXT:
                return data.decode()
            self._write(PONG, data)
        raise ConnectionError("the server has closed the socket")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stream.close()
        self._sock.close()

"""Encodes and decodes a direct stream from a voter to its leader's Raft port.

    caller: the byte `c`, the greeting, messages…
    callee: an empty message that accepts the greeting, messages…

Each of them is a length (4, big-endian) and that many bytes. The greeting is msgpack `[method, caller's id, callee's id]`.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack
from coterie.proto.record_batch import is_name

BEGIN: Final = b"c"  # no request of Raft begins with this byte, and no TLS record
MAX_GREETING: Final = 1024  # bytes
MAX_MESSAGE: Final = 32 << 20  # as for gRPC

_LENGTH: Final = struct.Struct(">I")


class Greeting(NamedTuple):
    method: str
    caller: str
    callee: str


def encode_message(message: bytes) -> bytes:
    return _LENGTH.pack(len(message)) + message


def encode_greeting(greeting: Greeting) -> bytes:
    return BEGIN + encode_message(pack(list(greeting)))


def decode_greeting(message: bytes) -> Greeting:
    """Decode the first message after `BEGIN`. Raises WireError."""
    value = unpack(message, "greeting of a direct stream", len(Greeting._fields))
    if not (isinstance(value, list) and len(value) == len(Greeting._fields) and all(map(is_name, value))):
        raise WireError("greeting of a direct stream: must be a list of a method and two ids")
    return Greeting(*value)


class MessageDecoder:
    """Splits a stream into messages. The first has up to `MAX_GREETING` bytes."""

    def __init__(self) -> None:
        self._bytes = bytearray()
        self._limit = MAX_GREETING

    def __len__(self) -> int:
        """Return the number of bytes received of an incomplete message."""
        return len(self._bytes)

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that these received bytes complete. Raises WireError."""
        held, found = self._bytes, []
        if not held and 0 <= int.from_bytes(data[: _LENGTH.size]) == len(data) - _LENGTH.size <= self._limit:  # the usual case
            self._limit = MAX_MESSAGE
            return [data[_LENGTH.size :]]
        held += data
        while len(held) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(held)
            if length > self._limit:
                raise WireError(f"a message of a direct stream has {length} bytes, and the limit is {self._limit}")
            end = _LENGTH.size + length
            if len(held) < end:
                break
            found.append(bytes(held[_LENGTH.size : end]))
            del held[:end]
            self._limit = MAX_MESSAGE
        return found

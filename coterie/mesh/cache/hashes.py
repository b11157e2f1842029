"""Values of the cache that consist of fields.

A hash is one entry, so it expires, is evicted and is handed over as a whole.
It travels as marked bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgpack

from coterie.proto.packing import pack

MARK: Final = b"\xc1coterie hash\x00\x9d\x4e\xf2\x17\xb8\x63"  # the leader refuses other values that begin like this
RESERVED: Final = "the value begins with the bytes that mark a hash; encode it differently"
FIELD_BYTES: Final = 128  # memory that a field takes besides its name and value


class Hash:
    """Fields with values. As for bytes, `len` is the memory that it takes."""

    __slots__ = ("_bytes", "fields")

    def __init__(self) -> None:
        self.fields: dict[bytes, bytes] = {}
        self._bytes = 2 * FIELD_BYTES

    def __len__(self) -> int:
        return self._bytes

    @property
    def encoded_size(self) -> int:
        """An upper bound. msgpack adds up to 5 bytes to each name and value."""
        return self._bytes - (FIELD_BYTES - 10) * len(self.fields)

    def size_with(self, fields: Mapping[bytes, bytes]) -> int:
        """Return the `len` after `update`."""
        size = self._bytes
        for name, value in fields.items():
            old = self.fields.get(name)
            size += len(value) + (len(name) + FIELD_BYTES if old is None else -len(old))
        return size

    def update(self, fields: Mapping[bytes, bytes]) -> None:
        self._bytes = self.size_with(fields)
        self.fields.update(fields)

    def remove(self, name: bytes) -> bool:
        value = self.fields.pop(name, None)
        if value is not None:
            self._bytes -= len(name) + len(value) + FIELD_BYTES
        return value is not None


Value = bytes | Hash


def encode_value(value: Value) -> bytes:
    return MARK + pack(value.fields) if isinstance(value, Hash) else value


def decode_value(data: bytes) -> Value:
    if not data.startswith(MARK):
        return data
    try:
        fields = msgpack.unpackb(data[len(MARK) :])
    except ValueError:  # A plain value may begin with the mark too.
        return data
    if type(fields) is not dict or {*map(type, fields), *map(type, fields.values())} != {bytes}:
        return data
    value = Hash()
    value.update(fields)
    return value

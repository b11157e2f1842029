"""Encodes and checks the rows of the shared state, as blocks of msgpack.

    block = [3, command index, rows, bytes on disk]      first, once
          | [4, [key, …], [value, …]]                    the keys rise through all blocks

The kinds continue those of `command_state`. So a version without rows refuses a state that has them.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

HEAD, ROWS = 3, 4
BLOCK_BYTES: Final = 1 << 20
MAX_ROWS: Final = 4096  # in one block
MAX_KEY: Final = 511  # bytes

_STARTS: Final = (pack([HEAD, 0, 0, 0])[:2], pack([ROWS, [], []])[:2])


class Announced(NamedTuple):
    """The state as of `command` has so many rows, in `size` bytes at the sender."""

    command: int
    rows: int
    size: int


def encode_rows(head: Announced, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
    """Yield the blocks. Each ends with the value that reaches `BLOCK_BYTES`."""
    yield pack([HEAD, *head])
    keys: list[bytes] = []
    values: list[bytes] = []
    size = 0
    for key, value in rows:
        keys.append(key)
        values.append(value)
        size += len(value)
        if size >= BLOCK_BYTES or len(keys) == MAX_ROWS:
            yield pack([ROWS, keys, values])
            keys.clear()
            values.clear()
            size = 0
    if keys:
        yield pack([ROWS, keys, values])


def is_of_rows(block: bytes) -> bool:
    """Return whether a block belongs here, and not to `command_state`."""
    return block.startswith(_STARTS)


class RowsDecoder:
    """Decodes the blocks of one state, in order. Its methods raise WireError."""

    def __init__(self) -> None:
        self.head: Announced | None = None
        self._count = 0
        self._last = b""

    def take(self, block: bytes) -> Iterable[tuple[bytes, bytes]]:
        """Return the rows of the next block."""
        if not block.startswith(_STARTS[self.head is not None]):
            raise WireError("rows of the shared state: a block has an unknown kind, or is out of place")
        _, *fields = unpack(block, "rows of the shared state")
        if self.head is None:
            if set(map(type, fields)) != {int} or min(fields) < 0:
                raise WireError("rows of the shared state: their head is malformed")
            self.head = Announced(*fields)
            return ()
        keys, values = fields
        if set(map(type, fields)) != {list} or len(keys) != len(values) or set(map(type, keys + values)) != {bytes}:
            raise WireError("rows of the shared state: a block is malformed")
        if not all(map(operator.lt, [self._last, *keys], keys, strict=False)) or max(map(len, keys)) > MAX_KEY:
            raise WireError("rows of the shared state: a key is out of order, or too long")
        self._count += len(keys)
        self._last = keys[-1]
        return zip(keys, values, strict=True)

    def end(self, command: int | None) -> None:
        """Check that the rows, if any, are complete and of the state as of `command`."""
        if self.head is None:
            return
        if self.head.command != command:
            raise WireError(f"rows of the shared state: they are as of command {self.head.command}, but the state is as of {command}")
        if self.head.rows != self._count:
            raise WireError(f"rows of the shared state: got {self._count} of {self.head.rows}")

"""Encodes and decodes snapshots of a handler's state, as blocks of msgpack.

See docs/internals/formats.md, "Handler state".

    block = [1, [row...]]        the rows of the command sessions, sorted by index; these blocks come first
          | [2, [chunk...]]      the chunks that `handle_snapshot` returned, in order

    row   = [index, session, number, outcome, dropped]       outcome: [done, result], or nil if it has been dropped
                                                             dropped: always 0 in a snapshot

Chunks are never split, so `handle_restore` receives exactly the chunks that `handle_snapshot` returned.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final

from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

ROWS, CHUNKS = 1, 2
BLOCK_BYTES: Final = 1 << 20
MAX_CHUNK: Final = 16 << 20
MAX_ROWS: Final = 4096  # rows in one block

Row = list[Any]  # [int, str, int, [bool, bytes] | None, int]


def chunk_blocks(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Encode chunks as blocks of about `BLOCK_BYTES`.

    Raises ValueError for an invalid chunk.
    """
    waiting: list[bytes] = []
    size = 0
    for chunk in chunks:
        if not isinstance(chunk, (bytes, bytearray, memoryview)):
            raise ValueError(f"a chunk of the snapshot is of type {type(chunk).__name__}; return bytes")
        if len(chunk) > MAX_CHUNK:
            raise ValueError(f"a chunk of the snapshot has {len(chunk)} bytes; return pieces of at most {MAX_CHUNK} bytes")
        waiting.append(bytes(chunk))
        size += len(chunk) + 8
        if size >= BLOCK_BYTES:
            yield pack([CHUNKS, waiting])
            waiting, size = [], 0
    if waiting:
        yield pack([CHUNKS, waiting])


def row_blocks(rows: Iterable[Any], encode: Callable[[Any], bytes] = pack) -> Iterator[bytes]:
    """Encode rows as blocks. Yields at least one block, so that no snapshot is empty.

    Args:
        encode: The msgpack encoder, which must write each row as a `Row`.
    """
    rest = iter(rows)
    while True:
        block = list(islice(rest, MAX_ROWS))
        yield encode([ROWS, block])
        if len(block) < MAX_ROWS:
            return


def unpack_row(data: bytes) -> Row:
    """Decode a row. Raises WireError."""
    return _checked_row(unpack(data, "handler state"))


def decode_block(block: bytes) -> tuple[int, list[Any]]:
    """Decode a block.

    Returns ROWS and its rows, or CHUNKS and its chunks. Raises WireError.
    """
    value = unpack(block, "handler state")
    if value.__class__ is not list or len(value) != 2 or value[1].__class__ is not list:
        raise WireError("handler state: a block must be [kind, items]")
    kind, items = value
    if kind == ROWS:
        for row in items:
            _checked_row(row)
    elif kind != CHUNKS or any(chunk.__class__ is not bytes for chunk in items):
        raise WireError("handler state: a block has an unknown kind, or contains something other than chunks")
    return kind, items


def _checked_row(row: Any) -> Row:
    if row.__class__ is list and len(row) == 5 and [value.__class__ for value in (*row[:3], row[4])] == [int, str, int, int]:
        outcome = row[3]
        if outcome is None or (outcome.__class__ is list and [value.__class__ for value in outcome] == [bool, bytes]):
            return row
    raise WireError("handler state: a row must be [index, session, number, outcome, dropped]")

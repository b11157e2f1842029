"""Reads and writes files that consist of frames, which are backups and snapshots.

    file: magic bytes, then frames
    frame: length (4 bytes), CRC-32 of the body (4 bytes), body; big-endian
    body: msgpack [kind, value, …]

`backup` and `snapshot` define the kinds of frames. The last frame contains the number of frames before it, so that a reader notices an
incomplete file.
"""

from __future__ import annotations

import itertools
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, Protocol

import msgpack

from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

MAX_FRAME: Final = 64 << 20
AT_ONCE: Final = 64 << 10  # bytes of small frames that are encoded or decoded together

_START = struct.Struct(">II")


class Frame(NamedTuple):
    kind: int
    values: tuple[Any, ...]


class Source(Protocol):
    def read(self, size: int, /) -> bytes:
        """Return `size` bytes, or fewer at the end."""


class ReadAhead:
    """A source that can also read many small frames at once."""

    def __init__(self, stream: Source) -> None:
        self._stream = stream
        self._data, self._at = b"", 0  # `_data[_at:]` was taken from the stream, but not read yet
        self.skipped = 0  # frames

    def read(self, size: int, /) -> bytes:
        found = self._data[self._at : self._at + size]
        self._at += len(found)
        return found if len(found) == size else found + self._stream.read(size - len(found))

    def peek(self, prefix: bytes) -> list[bytes]:
        """Return the bodies of the next frames that begin with `prefix`.

        Returns at most `AT_ONCE` bytes, and nothing if a frame is damaged.
        """
        left = len(self._data) - self._at
        if left < AT_ONCE // 2:
            self._data, self._at = self._data[self._at :] + self._stream.read(AT_ONCE - left), 0
        data, at, size = self._data, self._at, len(self._data)
        bodies, crcs, start_of, begins = [], [], _START.unpack_from, self._data.startswith
        while begins(prefix, start := at + 8):
            length, crc = start_of(data, at)
            at = start + length
            if at > size:
                break
            bodies.append(data[start:at])
            crcs.append(crc)
        return bodies if list(map(zlib.crc32, bodies)) == crcs else []

    def skip(self, bodies: list[bytes]) -> None:
        """Continue after the frames that `peek` has returned."""
        self._at += sum(map(len, bodies)) + _START.size * len(bodies)
        self.skipped += len(bodies)


class FileFormat(NamedTuple):
    """The format of a kind of file.

    Attributes:
        name: What error messages call the file.
        first, last: The kinds of the first and the last frame. Each of them occurs only once.
        shapes: {kind of frame: types of its values}
    """

    name: str
    magic: bytes
    first: int
    last: int
    shapes: Mapping[int, tuple[type, ...]]

    def read(self, stream: Source, skipped: Callable[[], int] = lambda: 0) -> Iterator[Frame]:
        """Yield all frames. Raises WireError.

        An unknown kind of frame is an error. If we ignored it, this node's state would differ from the state of other nodes.

        Args:
            skipped: Returns how many frames the caller has read from `stream` itself so far.
        """
        if stream.read(len(self.magic)) != self.magic:
            raise WireError(f"this is not a {self.name} of coterie, or a newer version wrote it")
        for own in itertools.count():
            count = own + skipped()
            frame = self.read_frame(stream, count)
            if (frame.kind == self.first) != (count == 0):
                raise WireError(f"{self.name}: frame {count} has the kind {frame.kind}, which is not allowed at this position")
            if frame.kind == self.last and frame.values[0] != count:
                raise WireError(f"{self.name}: it contains only {count} of {frame.values[0]} frames")
            yield frame
            if frame.kind == self.last:
                if stream.read(1):
                    raise WireError(f"{self.name}: there is data after its end")
                return

    def read_frame(self, stream: Source, number: int) -> Frame:
        """Read the next frame. Raises WireError, which calls the frame `number`."""
        start = stream.read(_START.size)
        if len(start) < _START.size:
            raise WireError(f"{self.name}: cut off after {number} frames")
        length, crc = _START.unpack(start)
        if length > MAX_FRAME:
            raise WireError(f"{self.name}: frame {number} is damaged: it has {length} bytes, and the limit is {MAX_FRAME}")
        body = stream.read(length)
        if len(body) < length:
            raise WireError(f"{self.name}: cut off in frame {number}")
        if zlib.crc32(body) != crc:
            raise WireError(f"{self.name}: frame {number} is damaged: its checksum does not match")
        values = unpack(body, f"{self.name}: frame {number}")
        if not isinstance(values, list) or not values or values[0].__class__ is not int:
            raise WireError(f"{self.name}: frame {number} is malformed")
        kind, *values = values
        if kind not in self.shapes:
            raise WireError(f"{self.name}: frame {number} has the kind {kind}, which this version does not know")
        if tuple(value.__class__ for value in values) != self.shapes[kind]:
            raise WireError(f"{self.name}: frame {number} is malformed: it does not have the values of kind {kind}")
        if any(value.__class__ is int and not 0 <= value < 1 << 63 for value in values):
            raise WireError(f"{self.name}: frame {number} contains a number out of range")
        return Frame(kind, tuple(values))


def encode_frames(kind: int, rows: Iterable[tuple[object, ...]]) -> Iterator[tuple[bytes, int]]:
    """Encode a frame for each row. Yields pieces, and how many frames each has."""
    pack_row, start, crc32, head = msgpack.Packer().pack, _START.pack, zlib.crc32, (kind,)
    parts: list[bytes] = []
    size = 0
    for row in rows:
        body = pack_row(head + row)
        parts += start(len(body), crc32(body)), body
        size += len(body)
        if size >= AT_ONCE:
            yield b"".join(parts), len(parts) // 2
            parts, size = [], 0
    if parts:
        yield b"".join(parts), len(parts) // 2


def encode_frame(kind: int, *values: object) -> bytes:
    body = pack([kind, *values])
    return _START.pack(len(body), zlib.crc32(body)) + body

"""Reads and writes files that consist of frames, which are backups and snapshots.

    file: magic bytes, then frames
    frame: length (4 bytes), CRC-32 of the body (4 bytes), body; big-endian
    body: msgpack [kind, value, …]

`backup` and `snapshot` define the kinds of frames. The last frame contains the number of frames before it, so that a reader notices an
incomplete file.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator, Mapping
from typing import IO, Any, Final, NamedTuple

from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

MAX_FRAME: Final = 64 << 20

_START = struct.Struct(">II")


class Frame(NamedTuple):
    kind: int
    values: tuple[Any, ...]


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

    def read(self, stream: IO[bytes]) -> Iterator[Frame]:
        """Yield all frames. Raises WireError.

        An unknown kind of frame is an error. If we ignored it, this node's state would differ from the state of other nodes.
        """
        if stream.read(len(self.magic)) != self.magic:
            raise WireError(f"this is not a {self.name} of coterie, or a newer version wrote it")
        count = 0
        while True:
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
            count += 1

    def read_frame(self, stream: IO[bytes], number: int) -> Frame:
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


def encode_frame(kind: int, *values: object) -> bytes:
    body = pack([kind, *values])
    return _START.pack(len(body), zlib.crc32(body)) + body

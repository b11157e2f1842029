"""The content of the file in which a sole voter keeps its cache across a stop.

The file has a header, and then the parts of a handover. A handover may break off anywhere, so each intact beginning of the file is valid.
Nothing here touches a disk or a clock. See docs/internals/formats.md.
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from coterie.mesh.cache.core import Keeper
from coterie.proto.direct_stream import MAX_MESSAGE
from coterie.proto.packing import pack, unpack

MAGIC: Final = b"coterie cache 1\n"
_FRAME: Final = struct.Struct(">II")  # the length of a frame's body, and the CRC-32 of all bodies up to this one

Read = Callable[[int], bytes]


class Position(NamedTuple):
    """Where a Raft log ends. Each run of a sole voter changes it before it serves.

    Attributes:
        directory: The random id of the data directory.
    """

    directory: str
    term: int
    last_index: int


class Moment(NamedTuple):
    """A time that another process can compare with its own.

    Attributes:
        now: By the keeper's clock, which has a new zero after each boot.
        boot: Names that zero. "" if the system doesn't tell.
        wall: Seconds since the epoch.
    """

    now: float
    boot: str
    wall: float

    def since(self, earlier: Moment) -> float:
        """Return the seconds that have passed, and in doubt too many."""
        by_wall = self.wall - earlier.wall
        if self.boot and self.boot == earlier.boot and self.now >= earlier.now:
            # The wall clock may have been set back, and the other one stands still in a paused virtual machine.
            return max(by_wall, self.now - earlier.now)
        return by_wall if by_wall >= 0 else math.inf


def save(keeper: Keeper, position: Position, moment: Moment) -> Iterator[bytes]:
    """Empty the keeper, and yield the pieces of the file, if there is one."""
    if keeper.can_save(position.term):
        yield MAGIC
        yield from _framed([pack((position, moment))], keeper.save(moment.now))


def load(keeper: Keeper, read: Read, position: Position, moment: Moment) -> str:
    """Fill a new keeper from the file. Returns why keys are missing, or ""."""
    bodies = _bodies(read)
    if read(len(MAGIC)) != MAGIC or (header := next(bodies, None)) is None:
        return "the file is incomplete, damaged, or of another version"
    saved_position, saved_at = unpack(header, "header of the saved cache")
    if Position(*saved_position) != position:
        return "the Raft log has changed since it was saved"
    complete = keeper.load(position.term, bodies, moment.since(Moment(*saved_at)), moment.now)
    return "" if complete else "the end of the file is missing or damaged"


def _framed(*groups: Iterable[bytes]) -> Iterator[bytes]:
    checksum = 0
    for group in groups:
        for body in group:
            checksum = zlib.crc32(body, checksum)  # chained, since a power failure can leave blocks of an earlier file
            yield _FRAME.pack(len(body), checksum) + body


def _bodies(read: Read) -> Iterator[bytes]:
    """Yield the bodies of the frames before the first damage."""
    checksum = 0
    while len(head := read(_FRAME.size)) == _FRAME.size:
        length, expected = _FRAME.unpack(head)
        if not 0 < length <= MAX_MESSAGE:
            return
        body = read(length)
        checksum = zlib.crc32(body, checksum)
        if len(body) < length or checksum != expected:
            return
        yield body

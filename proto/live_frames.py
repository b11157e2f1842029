"""Encodes and decodes the frames that carry broadcasts between two nodes.

The node that has messages opens the stream. Each frame is a msgpack list that begins with its kind. See `docs/internals/formats.md`.
"""

from __future__ import annotations

from typing import Any, Final

from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

METHOD: Final = "Live"

HELLO, MESSAGE, TO_ONE, DISCARD, MISSED, KNOWN, COUNTS, BYE = range(8)  # from the node that has opened the stream
WANT, UNWANT, READY, TAKEN = range(8, 12)  # to that node

Frame = list[Any]

_FIELDS: Final[dict[int, tuple[type, ...]]] = {
    HELLO: (),
    MESSAGE: (str, bytes, str, int),  # name, data, sender, number
    TO_ONE: (str, bytes, float),  # name, data, seconds for which it may wait
    DISCARD: (str,),  # prefix
    MISSED: (str, int),  # name, count
    KNOWN: (int,),  # the version of a WANT
    COUNTS: (int, int, int, int),  # listeners, sent, delivered, dropped
    BYE: (),
    WANT: (int, list),  # version, names
    UNWANT: (int, list),
    READY: (),
    TAKEN: (int,),  # the cost of the frames since the last TAKEN
}


def encode(kind: int, *fields: object) -> bytes:
    return pack((kind, *fields))


def decode(data: bytes) -> Frame:
    """Decode a frame. Unknown kinds and further fields pass. Raises WireError."""
    frame = unpack(data, "frame of broadcasts")
    if frame.__class__ is not list or not frame or frame[0].__class__ is not int:
        raise WireError("frame of broadcasts: must be a list that begins with its kind")
    expected = _FIELDS.get(frame[0], ())
    if tuple(map(type, frame[1 : len(expected) + 1])) != expected or (list in expected and not {str}.issuperset(map(type, frame[2]))):
        raise WireError(f"frame of broadcasts: the fields don't fit the kind {frame[0]}")
    return frame

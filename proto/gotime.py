"""Encodes and decodes Go's `time.Time`, which is the `AppendedAt` of a log entry.

Go's `Time.MarshalBinary` writes 15 bytes, big-endian:

    version 1 (1) | signed seconds since 0001-01-01 (8) | nanoseconds (4) | offset of the time zone in minutes (2; -1 means UTC)

If the offset is not a whole number of minutes, the version is 2, and one more byte contains the seconds.
A sender with go-msgpack's new time format writes a msgpack timestamp of 4, 8 or 12 bytes instead. We convert it to the 15 bytes.
"""

from __future__ import annotations

import struct
from typing import Final

from coterie.proto.errors import WireError

# Seconds from 0001-01-01, the start of Go's `time.Time`, to 1970-01-01.
UNIX_EPOCH: Final = 62_135_596_800
_UTC: Final = -1
_BINARY: Final = struct.Struct(">BqIh")
_NANOSECONDS: Final = 1_000_000_000


def from_unix(nanoseconds: int) -> bytes:
    """Convert nanoseconds since 1970 to the 15 bytes of Go, in UTC.

    The argument is a value like that of `time.time_ns()`.
    """
    seconds, fraction = divmod(nanoseconds, _NANOSECONDS)
    return _BINARY.pack(1, seconds + UNIX_EPOCH, fraction, _UTC)


def to_unix(appended_at: bytes) -> int | None:
    """Return the nanoseconds since 1970, or None if the time was not set.

    Such a time is b"" or Go's zero time.
    """
    if not appended_at:
        return None
    _, seconds, fraction, _ = _BINARY.unpack_from(appended_at)
    return None if seconds == fraction == 0 else (seconds - UNIX_EPOCH) * _NANOSECONDS + fraction


def is_binary(data: bytes) -> bool:
    """Return whether `data` has the format of `Time.MarshalBinary`."""
    return (len(data) == 15 and data[0] == 1) or (len(data) == 16 and data[0] == 2)


def from_payload(data: bytes) -> bytes:
    """Convert a time to the 15 or 16 bytes of `Time.MarshalBinary`.

    Supports all formats that a Go decoder accepts.

    Raises WireError if the length, the version or the value is invalid.
    """
    if is_binary(data):
        return data
    if len(data) == 4:
        seconds, fraction = int.from_bytes(data, "big"), 0
    elif len(data) == 8:
        packed = int.from_bytes(data, "big")
        seconds, fraction = packed & ((1 << 34) - 1), packed >> 34
    elif len(data) == 12:
        fraction, seconds = struct.unpack(">Iq", data)
    else:
        raise WireError(f"AppendedAt: {len(data)} bytes with version {data[0] if data else 'none'} are not a time in any format of Go")
    if fraction >= _NANOSECONDS or seconds + UNIX_EPOCH >= 1 << 63:
        raise WireError(f"AppendedAt: {seconds} s and {fraction} ns are out of range for Go's time.Time")
    return _BINARY.pack(1, seconds + UNIX_EPOCH, fraction, _UTC)

"""Reads and writes msgpack like go-msgpack, for the Raft and gossip protocols.

A struct is a map with the field names as keys, sorted by their bytes. Strings and byte slices have the old raw format, never bin or str8.
`StructReader` accepts the same data as Go's decoder. `StructReader` and `Frames` create no objects for unknown data. Unpacking everything first would
let a peer use 60 times as much memory as it sends.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NoReturn

import msgpack

from coterie.proto.errors import WireError, brief

_NIL: Final = 0xC0
_STRINGS: Final = frozenset((*range(0xA0, 0xC0), 0xC4, 0xC5, 0xC6, 0xD9, 0xDA, 0xDB))
_ARRAYS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_CONTAINERS: Final = _ARRAYS | _MAPS

AT_ONCE: Final = 128 << 10  # bytes that may always be unpacked in one call
MAX_PARTS: Final = 1 << 18  # maximum number of parts of a larger value
SKIPPED_AT_ONCE: Final = 4 << 20  # bytes that may be skipped in one call; more than AT_ONCE, because skipping creates no objects
MAX_READ_PARTS: Final = 1 << 21  # maximum number of parts to skip in a larger message, twice as many as 65,536 log entries have
COPIED_AT_ONCE: Final = 1 << 20
MAX_STRING: Final = 32 << 20  # bytes; twice the size of the largest log entry
MAX_NAME: Final = 4096  # characters; limited because errors and logs contain names

MAX_UINT8: Final = (1 << 8) - 1
MAX_UINT16: Final = (1 << 16) - 1
MAX_UINT32: Final = (1 << 32) - 1
_INT64: Final = 1 << 63

# The exceptions that msgpack raises for invalid data.
MALFORMED: Final = (ValueError, TypeError, OverflowError, msgpack.exceptions.UnpackException)


Data = bytes | bytearray | memoryview


def pack(value: object) -> bytes:
    """Encode `value` like Go.

    The keys of a dict must be sorted by their bytes. Encodes `bytes` and `str` as raw strings.
    """
    packed: bytes = msgpack.packb(value, use_bin_type=False)
    return packed


def pack_fields(fields: Mapping[str, object]) -> bytes:
    """Encode up to 15 fields of a struct without the header of the map.

    `pack_map` adds the header.
    """
    return pack(fields)[1:]


def pack_signed(value: int) -> bytes:
    """Encode a signed integer like Go.

    Go always uses msgpack's signed codes, even if an unsigned code is shorter.
    """
    if -32 <= value <= 127:
        return struct.pack(">b", value)
    for code, form, limit in ((0xD0, ">Bb", 1 << 7), (0xD1, ">Bh", 1 << 15), (0xD2, ">Bi", 1 << 31)):
        if -limit <= value < limit:
            return struct.pack(form, code, value)
    return struct.pack(">Bq", 0xD3, value)


def pack_array_header(count: int) -> bytes:
    """Return the header of an array with `count` values."""
    if count < 16:
        return bytes((0x90 + count,))
    return struct.pack(">BH", 0xDC, count) if count <= MAX_UINT16 else struct.pack(">BI", 0xDD, count)


def pack_map(*pieces: bytes, fields: int) -> bytes:
    """Encode a struct from encoded pieces, in the order of the keys.

    Args:
        fields: The total number of fields, at most 15.
    """
    return b"".join((bytes((0x80 + fields,)), *pieces))


def skip(unpacker: Any, data: Data, most: int = MAX_PARTS) -> None:
    """Skip the next value of `unpacker`, part by part.

    For a large value, msgpack's own `skip` would block all threads for a long time.

    Raises ValueError if the value has more than `most` parts. A list or a map counts as four parts.
    """
    left = 1
    while left:
        at = unpacker.tell()
        code = data[at] if at < len(data) else _NIL
        if code in _ARRAYS:
            left += unpacker.read_array_header()
            most -= 3
        elif code in _MAPS:
            left += 2 * unpacker.read_map_header()
            most -= 3
        else:
            unpacker.skip()
        left -= 1
        most -= 1
        if most < 0:
            raise ValueError("it has more parts than any valid message")


def check_parts(data: bytes) -> None:
    """Raise ValueError if a value has too many parts.

    Unpacking such a value would block all threads for a long time. Also raises msgpack's errors.
    """
    if len(data) > AT_ONCE:
        unpacker = msgpack.Unpacker(max_buffer_size=len(data), read_size=len(data))
        feed(unpacker, data)
        skip(unpacker, data)


def feed(unpacker: Any, data: Data) -> None:
    """Copy data into an unpacker in pieces. Other threads can run between the pieces."""
    view = memoryview(data)
    for start in range(0, len(data), COPIED_AT_ONCE):
        unpacker.feed(view[start : start + COPIED_AT_ONCE])


class StructReader:
    """Reads a struct from `data`, which must contain all of it. Ignores later bytes.

    A schema maps each known key to the method that reads its value. All methods raise WireError, with `where` and the name of the field in
    its message.
    """

    __slots__ = ("_data", "_unpacker", "_where")

    def __init__(self, data: Data, where: str) -> None:
        self._data = data
        self._where = where
        size = max(len(data), 1)
        self._unpacker = msgpack.Unpacker(raw=True, max_buffer_size=size, read_size=size, max_str_len=MAX_STRING, max_bin_len=MAX_STRING)
        if len(data) <= COPIED_AT_ONCE:
            self._unpacker.feed(data)
        else:
            feed(self._unpacker, data)

    def struct(self, schema: Schema) -> dict[bytes, Any]:
        """Read a struct.

        Returns the fields that the schema contains. Fields that are not in the data are missing. Returns {} for nil.
        """
        try:
            return self._struct(schema)
        except MALFORMED as error:
            self._malformed(b"", error)

    def tell(self) -> int:
        """Return the number of bytes read."""
        return int(self._unpacker.tell())

    def uint(self, name: bytes) -> int:
        value = self._scalar(name)
        if value is None:
            return 0
        if type(value) is not int or value < 0:
            self._refuse(name, f"{brief(value, 40)} is not an unsigned integer")
        return int(value)

    def uint8(self, name: bytes) -> int:
        return self._at_most(name, MAX_UINT8)

    def uint16(self, name: bytes) -> int:
        return self._at_most(name, MAX_UINT16)

    def uint32(self, name: bytes) -> int:
        return self._at_most(name, MAX_UINT32)

    def signed(self, name: bytes) -> int:
        value = self._scalar(name)
        if value is None:
            return 0
        if type(value) is not int or value >= _INT64:
            self._refuse(name, f"{brief(value, 40)} is not an integer of 64 bits")
        return int(value)

    def boolean(self, name: bytes) -> bool:
        value = self._scalar(name)
        if value not in (None, False, True, 0, 1) or type(value) is float:
            self._refuse(name, f"{brief(value, 40)} is not a boolean")
        return bool(value)

    def blob(self, name: bytes) -> bytes | None:
        """Read a byte slice.

        Returns None for nil. Like Go, also accepts an array of small integers.
        """
        if self._first(name) in _ARRAYS:
            count = self.array(name)
            return bytes(self.uint8(name) for _ in range(count))
        value = self._scalar(name)
        if value is not None and type(value) is not bytes:
            self._refuse(name, f"{brief(value, 40)} is not a string")
        return value

    def text(self, name: bytes) -> str:
        """Read a name or an address.

        Unlike Go, refuses text that is not valid UTF-8, because logs and metric labels contain it.
        """
        value = self.blob(name)
        try:
            return value.decode() if value else ""
        except UnicodeDecodeError:
            self._refuse(name, f"{brief(value, 40)} is not UTF-8")

    def name(self, name: bytes) -> str:
        """Read the name or address of a server, with at most `MAX_NAME` characters.

        For log entries, use `text`, which has no limit.
        """
        value = self.text(name)
        if len(value) > MAX_NAME:
            self._refuse(name, f"the name has {len(value)} characters, and the limit is {MAX_NAME}")
        return value

    def segment(self, name: bytes) -> Data:
        """Return the encoded bytes of the next value, for another decoder.

        Does not copy large values.
        """
        start = self._unpacker.tell()
        try:
            self._skip()
        except MALFORMED as error:
            self._malformed(name, error)
        end = self._unpacker.tell()
        return self._data[start:end] if end - start <= COPIED_AT_ONCE else memoryview(self._data)[start:end]

    def array(self, name: bytes) -> int:
        """Read the header of an array and return its length.

        Raises WireError if the length is larger than the number of remaining bytes.
        """
        if self._first(name) not in _ARRAYS:
            self._refuse(name, "not an array")
        try:
            count = int(self._unpacker.read_array_header())
        except MALFORMED as error:
            self._malformed(name, error)
        if count > len(self._data) - self._unpacker.tell():
            self._refuse(name, f"cut off: an array of {count} values in {len(self._data)} bytes")
        return count

    def is_nil(self, name: bytes) -> bool:
        """Return whether the next value is nil. If so, also skip it."""
        if self._first(name) != _NIL:
            return False
        self._unpacker.skip()
        return True

    def time_form(self, name: bytes) -> int:
        """Return the msgpack code of the next value.

        Only AppendedAt needs this, because Go accepts only some string codes there.
        """
        return self._first(name)

    def extension(self, name: bytes) -> tuple[int, int]:
        """Read a msgpack timestamp. Returns seconds since 1970 and nanoseconds."""
        value = self._scalar(name)
        if type(value) is not msgpack.Timestamp:
            self._refuse(name, f"{brief(value, 40)} is not a time")
        return int(value.seconds), int(value.nanoseconds)

    def _struct(self, schema: Schema) -> dict[bytes, Any]:
        if self.is_nil(b""):
            return {}
        if self._first(b"") not in _MAPS:
            self._refuse(b"", f"not a map at byte {self._unpacker.tell()}")
        values: dict[bytes, Any] = {}
        for _ in range(self._unpacker.read_map_header()):
            if self._first(b"") not in _STRINGS:
                self._refuse(b"", f"a key is not a string at byte {self._unpacker.tell()}")
            key: bytes = self._unpacker.unpack()
            read = schema.get(key)
            if read is None:
                self._skip()
            else:
                values[key] = read(self, key)
        return values

    def _skip(self) -> None:
        if len(self._data) > SKIPPED_AT_ONCE:
            skip(self._unpacker, self._data, MAX_READ_PARTS)
        else:
            self._unpacker.skip()

    def _first(self, name: bytes) -> int:
        position = self.tell()
        if position >= len(self._data):
            self._refuse(name, f"cut off after {len(self._data)} bytes")
        return self._data[position]

    def _scalar(self, name: bytes) -> Any:
        if self._first(name) in _CONTAINERS:
            self._refuse(name, "an array or a map instead of a single value")
        try:
            return self._unpacker.unpack()
        except MALFORMED as error:
            self._malformed(name, error)

    def _at_most(self, name: bytes, limit: int) -> int:
        value = self.uint(name)
        if value > limit:
            self._refuse(name, f"{value} is above the limit {limit}")
        return value

    def _malformed(self, name: bytes, error: Exception) -> NoReturn:
        self._refuse(name, f"cut off or malformed near byte {self._unpacker.tell()} ({error or type(error).__name__})")

    def _refuse(self, name: bytes, what: str) -> NoReturn:
        field = name.decode("ascii", "replace")
        raise WireError(f"{self._where}{'.' if field else ''}{field}: {what}")


Schema = Mapping[bytes, Callable[[StructReader, bytes], Any]]


class Frames:
    """Splits a stream into msgpack values and raw bytes.

    Call `feed` with pieces of at most `PIECE` bytes, and read all complete values before you feed the next piece. An incomplete value has
    at most `limit` bytes.
    """

    PIECE: Final = 1 << 18

    def __init__(self, limit: int, where: str) -> None:
        self._limit = limit
        self._where = where
        self._held = bytearray()
        self._skipper = msgpack.Unpacker(raw=True, max_buffer_size=2 * (limit + self.PIECE), read_size=1 << 14)
        self._mark: int | None = None

    def __len__(self) -> int:
        """Return the number of bytes that were fed and have not been read yet."""
        return len(self._held)

    def feed(self, piece: bytes | memoryview) -> None:
        self._held += piece
        self._skipper.feed(piece)

    def raw(self, most: int) -> bytes:
        """Return up to `most` raw bytes. Must not be called while a value is incomplete."""
        taken = bytes(self._held[:most])
        self._skipper.read_bytes(len(taken))
        del self._held[: len(taken)]
        return taken

    @classmethod
    def pieces(cls, data: bytes) -> Iterator[memoryview]:
        """Split `data` into pieces for `feed`."""
        view = memoryview(data)
        return (view[start : start + cls.PIECE] for start in range(0, len(data), cls.PIECE))

    def value(self, most: int | None = None) -> bytes | bytearray | None:
        """Return the next encoded msgpack value, or None while it is incomplete.

        Returns a large value as a bytearray, which saves a copy.

        Raises WireError if the value is malformed, or has more than `most` bytes. By default, `most` is the `limit` of this object.
        """
        limit = self._limit if most is None else most
        if self._mark is None:
            self._mark = self._skipper.tell()
        try:
            self._skipper.skip()
        except msgpack.OutOfData:
            if len(self._held) > limit:
                raise WireError(f"{self._where}: the message has more than {limit} bytes") from None
            return None
        except MALFORMED as error:
            raise WireError(f"{self._where}: not msgpack ({error or type(error).__name__})") from error
        size = self._skipper.tell() - self._mark
        self._mark = None
        if size > limit:
            raise WireError(f"{self._where}: the message has {size} bytes, and the limit is {limit}")
        if size <= COPIED_AT_ONCE:
            with memoryview(self._held) as held:
                taken = bytes(held[:size])
            del self._held[:size]
            return taken
        rest = self._held[size:]
        del self._held[size:]
        whole, self._held = self._held, rest
        return whole


# -- time.Time --------------------------------------------------------------------------------------------------------------------------
#
# Go's `Time.MarshalBinary` writes 15 bytes, big-endian:
#
#     version 1 (1) | signed seconds since 0001-01-01 (8) | nanoseconds (4) | offset of the time zone in minutes (2; -1 means UTC)
#
# If the offset is not a whole number of minutes, the version is 2, and one more byte contains the seconds. A sender with go-msgpack's new
# time format writes a msgpack timestamp of 4, 8 or 12 bytes instead. We convert it to the 15 bytes.

# Seconds from 0001-01-01, the start of Go's `time.Time`, to 1970-01-01.
UNIX_EPOCH: Final = 62_135_596_800
_UTC: Final = -1
_BINARY: Final = struct.Struct(">BqIh")
_NANOSECONDS: Final = 1_000_000_000


def time_from_unix(nanoseconds: int) -> bytes:
    """Convert nanoseconds since 1970 to the 15 bytes of Go, in UTC.

    The argument is a value like that of `time.time_ns()`.
    """
    seconds, fraction = divmod(nanoseconds, _NANOSECONDS)
    return _BINARY.pack(1, seconds + UNIX_EPOCH, fraction, _UTC)


def unix_milliseconds(data: bytes) -> int:
    """Convert a time of Go to milliseconds since 1970.

    No time, or an earlier one, gives 0.
    """
    if not is_binary_time(data):
        return 0
    _, seconds, fraction, _ = _BINARY.unpack_from(data)
    return int(max(0, (seconds - UNIX_EPOCH) * 1000 + fraction // 1_000_000))


def is_binary_time(data: bytes) -> bool:
    """Return whether `data` has the format of `Time.MarshalBinary`."""
    return (len(data) == 15 and data[0] == 1) or (len(data) == 16 and data[0] == 2)


def time_from_payload(data: bytes) -> bytes:
    """Convert a time to the 15 or 16 bytes of `Time.MarshalBinary`.

    Supports all formats that a Go decoder accepts.

    Raises WireError if the length, the version or the value is invalid.
    """
    if is_binary_time(data):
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

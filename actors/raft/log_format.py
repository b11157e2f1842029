"""The records of the Raft log on disk (docs/internals/formats.md, "Raft log").

`pack_entries` and `unpack_records` run for every entry, so for speed they also handle the checksum of `lmdb_format.seal`. The other functions
pack and unpack only the body of a record. Numbers are big-endian, so that the keys sort in the order of the indexes.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Mapping
from typing import Final

from coterie.actors.raft.log import Doubt, HardState, SnapshotMark
from coterie.proto.errors import WireError
from coterie.proto.raft_codec import decode_configuration, encode_configuration
from coterie.proto.raft_messages import LogEntry

# The first byte of an entry's body has the record version in the low four bits, and the flags in the high four.
_VERSION: Final = 1
_NIL_DATA: Final = 0x10
_EXTENDED: Final = 0x20  # This flag means that the entry has extensions, which may be empty.

_INDEX = struct.Struct(">Q")
_CRC = struct.Struct(">I")
# An entry's head holds the version and flags, the kind, the lengths of appended_at and of the extensions, and the term.
_HEAD = struct.Struct(">BBBIQ")
_HARD_STATE = struct.Struct(">BQ")  # The hard state holds the version and the term, followed by voted_for.
# A snapshot's mark holds the version, index, term and the configuration's index, followed by the configuration.
_MARK = struct.Struct(">BQQQ")
_SEEN = struct.Struct(">QQH")  # A peer's position holds the term, the index and the length of its id, followed by the id.
_START = struct.Struct(">BQQ")  # The log's start holds the version, the first index, and the term of the entry before it.

KEY_HARD_STATE: Final = b"hard_state"
KEY_START: Final = b"start"
KEY_SNAPSHOT: Final = b"snapshot"
KEY_DOUBT: Final = b"doubt"
KEY_SEEN: Final = b"seen"

index_key = _INDEX.pack


class DamagedEntry(ValueError):
    """The record of entry `index` has a wrong checksum or an unknown format."""

    def __init__(self, index: int) -> None:
        super().__init__(f"entry {index}")
        self.index = index


def key_index(key: bytes) -> int:
    index: int = _INDEX.unpack(key)[0]
    return index


def _check_version(version: int) -> None:
    if version != _VERSION:
        raise ValueError(f"record version {version} is not known")


def pack_entries(entries: Iterable[LogEntry], first: int) -> list[tuple[bytes, bytes]]:
    """Return the records (key, value) of consecutive entries from index `first` on.

    Raises:
        ValueError: There is a gap, or a field is too long for the format.
    """
    crc32, pack_index, pack_head, pack_crc = zlib.crc32, _INDEX.pack, _HEAD.pack, _CRC.pack
    records = []
    expected = first
    like, prefix = (-1, -1, b""), b""  # Most entries of a batch begin with the same bytes, so the prefix is reused.
    try:
        for index, term, kind, data, extensions, appended_at in entries:
            if index != expected:
                raise ValueError(f"entry {index} must be {expected}: the entries of one append must be consecutive and continue the log")
            expected += 1
            if extensions is None and data is not None:
                if (term, kind, appended_at) != like:
                    like, prefix = (term, kind, appended_at), pack_head(_VERSION, kind, len(appended_at), 0, term) + appended_at
                body = prefix + data
            else:
                flags = _VERSION | (_NIL_DATA if data is None else 0) | (0 if extensions is None else _EXTENDED)
                extensions = extensions or b""
                body = b"".join((pack_head(flags, kind, len(appended_at), len(extensions), term), appended_at, extensions, data or b""))
            key = pack_index(index)
            records.append((key, pack_crc(crc32(body, crc32(key))) + body))
    except struct.error as error:
        raise ValueError(f"entry {expected - 1}: {error}") from error
    return records


def unpack_entry(index: int, body: bytes) -> LogEntry:
    """Return the entry in the body of a record.

    Raises:
        ValueError, struct.error: The format is unknown.
    """
    flags, kind, appended_length, extensions_length, term = _HEAD.unpack_from(body)
    _check_version(flags & 0x0F)
    start = _HEAD.size + appended_length
    appended_at = body[_HEAD.size : start]
    if not flags & _EXTENDED:
        return LogEntry(index, term, kind, None if flags & _NIL_DATA else body[start:], None, appended_at)
    end = start + extensions_length
    return LogEntry(index, term, kind, None if flags & _NIL_DATA else body[end:], body[start:end], appended_at)


def unpack_records(records: Iterable[tuple[bytes, bytes]], first: int, last: int, max_bytes: int) -> list[LogEntry]:
    """Return the entries of consecutive records, beginning at index `first`.

    The result ends with `last`, with the entry that reaches `max_bytes` of data, or before a missing record.

    Raises:
        DamagedEntry: A record has a wrong checksum or an unknown format.
    """
    crc32, pack_index, pack_crc, unpack_head, size_of_head = zlib.crc32, _INDEX.pack, _CRC.pack, _HEAD.unpack_from, _HEAD.size
    entries: list[LogEntry] = []
    index, size = first, 0
    for key, value in records:
        if key != pack_index(index):
            break
        body = value[4:]
        if value[:4] != pack_crc(crc32(body, crc32(key))):
            raise DamagedEntry(index)
        try:
            flags, kind, appended_length, _, term = unpack_head(body)
            if flags == _VERSION:
                start = size_of_head + appended_length
                entry = LogEntry(index, term, kind, body[start:], None, body[size_of_head:start])
            else:
                entry = unpack_entry(index, body)
        except (ValueError, struct.error) as error:
            raise DamagedEntry(index) from error
        entries.append(entry)
        size += len(entry[3] or b"")
        if index == last or size >= max_bytes:
            break
        index += 1
    return entries


def pack_hard_state(hard_state: HardState) -> bytes:
    return _HARD_STATE.pack(_VERSION, hard_state.term) + hard_state.voted_for.encode()


def unpack_hard_state(body: bytes) -> HardState:
    version, term = _HARD_STATE.unpack_from(body)
    _check_version(version)
    return HardState(term, body[_HARD_STATE.size :].decode())


def pack_snapshot(index: int, term: int) -> bytes:
    """Pack index and term of the last compacted entry."""
    return _START.pack(_VERSION, index, term)


def pack_mark(mark: SnapshotMark) -> bytes:
    """Pack the end of a snapshot, for the state machine to store on installation."""
    return _MARK.pack(_VERSION, mark.index, mark.term, mark.configuration_index) + encode_configuration(mark.configuration)


def unpack_mark(body: bytes) -> SnapshotMark:
    """Return the end of a snapshot that `pack_mark` has packed. Raises ValueError."""
    try:
        version, index, term, configuration_index = _MARK.unpack_from(body)
        configuration = decode_configuration(body[_MARK.size :])
    except (struct.error, WireError) as error:
        raise ValueError(f"the mark of a snapshot: {error}") from error
    _check_version(version)
    return SnapshotMark(index, term, configuration_index, configuration)


def pack_doubt(doubt: Doubt) -> bytes:
    return _START.pack(_VERSION, doubt.last, doubt.term)


def unpack_doubt(body: bytes) -> Doubt:
    return Doubt(*unpack_start(body))


def pack_seen(seen: Mapping[str, tuple[int, int]]) -> bytes:
    """Pack the positions (term, index) at which other servers were seen, by id."""
    records = [_SEEN.pack(term, index, len(server.encode())) + server.encode() for server, (term, index) in sorted(seen.items())]
    return bytes((_VERSION,)) + b"".join(records)


def unpack_seen(body: bytes) -> dict[str, tuple[int, int]]:
    _check_version(int.from_bytes(body[:1]))
    seen, place = {}, 1
    while place < len(body):
        term, index, length = _SEEN.unpack_from(body, place)
        place += _SEEN.size + length
        seen[body[place - length : place].decode()] = (term, index)
    return seen


def pack_start(first_index: int, previous_term: int) -> bytes:
    return _START.pack(_VERSION, first_index, previous_term)


def unpack_start(body: bytes) -> tuple[int, int]:
    """Return the first index of the log, and the term of the entry before it."""
    version, first_index, previous_term = _START.unpack(body)
    _check_version(version)
    return first_index, previous_term

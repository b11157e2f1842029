"""The file format of backups (docs/internals/formats.md, "Backup").

A backup contains a snapshot, and the later entries of the Raft log.

    1 header    [1, {…}]                    first, once: the attributes of `BackupHeader`
    2 snapshot  [2, bytes]                  a piece of the snapshot (`snapshot.py`), in order
    3 entries   [3, [entry, …]]             consecutive log entries, beginning after the snapshot
    9 end       [9, frames before it]       last, once; a file without this frame is incomplete

    entry: [index, term, kind, data | nil, extensions | nil, appended_at]

`scan` checks all frames before the caller uses any of them, and remembers where they are. It ignores unknown keys in the header.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import IO, Any, Final

import attrs

from coterie.proto.errors import WireError
from coterie.proto.frames import FileFormat, encode_frame
from coterie.proto.raft_messages import Configuration, LogEntry, Server

MAGIC: Final = b"coterie backup\x01\n"
HEADER, SNAPSHOT, ENTRIES, END = 1, 2, 3, 9
PIECE: Final = 1 << 20  # bytes of the snapshot in a frame, and about the size of a frame with entries

_FORMAT: Final = FileFormat(
    "backup", MAGIC, first=HEADER, last=END, shapes={HEADER: (dict,), SNAPSHOT: (bytes,), ENTRIES: (list,), END: (int,)}
)
_NEXT: Final = {HEADER: (SNAPSHOT,), SNAPSHOT: (SNAPSHOT, ENTRIES, END), ENTRIES: (ENTRIES, END)}


@attrs.define(frozen=True)
class BackupHeader:
    """The origin and extent of a backup.

    Attributes:
        node_id: The node that was backed up.
        created: When the backup was taken, as ISO 8601 in UTC.
        version: The version of coterie that wrote the backup.
        online: Whether the node was running when the backup was taken.
        term: The node's Raft term.
        applied: Index and term of the last entry in the snapshot.
        last: Index and term of the last entry in the backup.
        configuration_index: Index of the log entry with `configuration`.
        configuration: The Raft configuration that is valid at the end of the backup.
        cursors: The position of the node's handler, {topic: next sequence number}.
        handlers: The attributes of `backup_header.BackupPositions`, which checks them. Backups of earlier versions have none.
        as_of: The time of the data, like `created`. In a stale backup, that of the newest write. "" if unknown.
        stale: Why the running node may have lacked acknowledged writes, or "".
    """

    node_id: str
    created: str
    version: str
    online: bool
    term: int
    applied: tuple[int, int]
    last: tuple[int, int]
    configuration_index: int
    configuration: Configuration
    cursors: dict[str, int] = attrs.field(factory=dict)
    handlers: dict[str, Any] = attrs.field(factory=dict)
    as_of: str = ""
    stale: str = ""


# -- writing ----------------------------------------------------------------------------------------------------------------------


def frames(header: BackupHeader, snapshot: IO[bytes], entries: Iterable[LogEntry] = ()) -> Iterator[bytes]:
    """Yield the bytes of the backup file in pieces.

    Reads `snapshot` from its current position.
    """
    yield MAGIC
    yield encode_frame(HEADER, _document(header))
    count = 1
    while piece := snapshot.read(PIECE):
        yield encode_frame(SNAPSHOT, piece)
        count += 1
    for some in _portions(entries):
        yield encode_frame(ENTRIES, some)
        count += 1
    yield encode_frame(END, count)


def _document(header: BackupHeader) -> dict[str, Any]:
    document = attrs.asdict(header, recurse=False)
    document["configuration"] = [list(server) for server in header.configuration.servers]
    return document


def _portions(entries: Iterable[LogEntry]) -> Iterator[list[list[Any]]]:
    some: list[list[Any]] = []
    size = 0
    for entry in entries:
        some.append(list(entry))
        size += len(entry.data or b"") + 64
        if size >= PIECE:
            yield some
            some, size = [], 0
    if some:
        yield some


# -- reading ----------------------------------------------------------------------------------------------------------------------


class Backup:
    """A backup whose frames have been checked.

    The caller must keep the file `stream` open.
    """

    def __init__(self, stream: IO[bytes], header: BackupHeader, snapshot: list[int], entries: list[int]) -> None:
        """`snapshot` and `entries` are the file positions of the frames of each kind."""
        self.header = header
        self._stream, self._snapshot, self._entries = stream, snapshot, entries

    def snapshot(self) -> IO[bytes]:
        """Return the snapshot as a file.

        It can be read several times, always from the start.
        """
        return io.BufferedReader(_Pieces(self._stream, self._snapshot))

    def extend(self, entries: Iterable[LogEntry]) -> None:
        """Add later entries.

        They are stored behind the end of the file, which is then no valid backup.
        """
        for some in _portions(entries):
            self._entries.append(self._stream.seek(0, io.SEEK_END))
            self._stream.write(encode_frame(ENTRIES, some))
            self.header = attrs.evolve(self.header, last=(some[-1][0], some[-1][1]))

    def entries(self) -> Iterator[LogEntry]:
        """Yield the log entries after the snapshot. Raises WireError."""
        for position in self._entries:
            for values in _value(self._stream, position):
                yield _entry(values)


def scan(stream: IO[bytes]) -> Backup:
    """Check all frames of a backup. Raises WireError and OSError."""
    positions: dict[int, list[int]] = {HEADER: [], SNAPSHOT: [], ENTRIES: [], END: []}
    before, position = 0, stream.tell() + len(MAGIC)
    for number, frame in enumerate(_FORMAT.read(stream)):
        if before and frame.kind not in _NEXT[before]:
            raise WireError(f"backup: frame {number} has the kind {frame.kind}, which is not allowed at this position")
        if frame.kind == HEADER:
            header = _header(frame.values[0])
        positions[frame.kind].append(position)
        before, position = frame.kind, stream.tell()
    return Backup(stream, header, positions[SNAPSHOT], positions[ENTRIES])


def _value(stream: IO[bytes], position: int) -> Any:
    """Return the value in the frame at `position`, which comes from `scan`."""
    stream.seek(position)
    return _FORMAT.read_frame(stream, -1).values[0]


def _header(document: dict[str, Any]) -> BackupHeader:
    fields = {field.name: document.get(field.name) for field in attrs.fields(BackupHeader)}
    plain = {"node_id": str, "created": str, "version": str, "online": bool, "term": int, "configuration_index": int, "cursors": dict}
    for name in ("as_of", "stale"):  # earlier versions wrote neither
        fields[name] = document.get(name, "")
        plain[name] = str
    for name, kind in plain.items():
        if fields[name].__class__ is not kind:
            raise WireError(f"backup: {name}={fields[name]!r} in the header is not of type {kind.__name__}")
    for name in ("applied", "last"):
        if [value.__class__ for value in fields[name] or ()] != [int, int]:
            raise WireError(f"backup: {name}={fields[name]!r} in the header is not an index and a term")
        fields[name] = tuple(fields[name] or ())
    servers = fields["configuration"]
    if not isinstance(servers, list) or any([value.__class__ for value in server] != [str, str, int] for server in servers):
        raise WireError("backup: the configuration in the header is malformed")
    fields["configuration"] = Configuration(tuple(Server(*server) for server in servers))
    if any(topic.__class__ is not str or seq.__class__ is not int for topic, seq in document["cursors"].items()):
        raise WireError("backup: the cursors in the header are malformed")
    fields["handlers"] = document.get("handlers", {})
    return BackupHeader(**fields)  # type: ignore[arg-type]


def _entry(values: Any) -> LogEntry:
    if isinstance(values, list) and len(values) == 6:
        index, term, kind, data, extensions, appended_at = values
        numbers = all(value.__class__ is int and 0 <= value < 1 << 63 for value in (index, term, kind))
        optional = all(value is None or value.__class__ is bytes for value in (data, extensions))
        if numbers and optional and appended_at.__class__ is bytes:
            return LogEntry(index, term, kind, data, extensions, appended_at)
    raise WireError("backup: an entry is malformed")


class _Pieces(io.RawIOBase):
    """A file with the contents of all snapshot frames."""

    def __init__(self, stream: IO[bytes], positions: list[int]) -> None:
        self._stream, self._positions = stream, positions
        self._next, self._left = 0, memoryview(b"")

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        if (offset, whence) != (0, io.SEEK_SET):
            raise io.UnsupportedOperation("this file can only seek to its start")
        self._next, self._left = 0, memoryview(b"")
        return 0

    def readinto(self, buffer: Any) -> int:
        if not self._left and self._next < len(self._positions):
            self._left = memoryview(_value(self._stream, self._positions[self._next]))
            self._next += 1
        some = self._left[: len(buffer)]
        buffer[: len(some)] = some
        self._left = self._left[len(some) :]
        return len(some)

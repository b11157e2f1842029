"""Uploads a base part by part, also over several runs of a node.

If the data disk has room, the base waits in a file, from which the next run continues. Otherwise it comes straight from its snapshot.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Final, NamedTuple, cast

from coterie.actors.buffer.snapshot_check import SnapshotCheck
from coterie.actors.errors import NotLeader
from coterie.actors.management.messages import TakenBackup
from coterie.actors.reserve import require_spare
from coterie.node.archive.history import Position
from coterie.node.archive.lineage import PART, BaseName, Lineage, Manifest
from coterie.node.archive.pace import Pace
from coterie.node.archive.stores import Unreadable
from coterie.proto import backup, snapshot
from coterie.proto.errors import WireError
from coterie.proto.frames import FileFormat, encode_frame

# A snapshot without a file holds a transaction open, which has a time limit. So we read this many bytes of it at once.
READ_AHEAD: Final = 64 << 20

_DRAFT: Final = 1
_FORMAT: Final = FileFormat("base", b"", _DRAFT, _DRAFT, {_DRAFT: (str, int, list, int, int)})


class Draft(NamedTuple):
    """A base that has no manifest yet. See `BaseName` and `Manifest`."""

    lineage: str
    time: int
    end: Position
    began: int
    segment: int

    @property
    def base(self) -> BaseName:
        return BaseName(self.end.entry, self.time, "")


class BaseUpload:
    """The upload of one base. Only one thread at a time may use it.

    Args:
        content: The backup's bytes after those of `parts`.
        source: The file from which `content` reads. `close` closes it.
        parts: The parts that the archive has already, each with the offset of its end.

    Attributes:
        has_failed: Whether the last step has failed.
        has_file: Whether it takes room on the data disk, with its own file or with that of its snapshot.
    """

    def __init__(self, lineage: Lineage, draft: Draft, content: Iterator[bytes], source: IO[bytes], parts: dict[str, int]) -> None:
        self._lineage, self.draft = lineage, draft
        self._content, self._source, self._parts = content, source, parts
        self._unsent = bytearray()
        self._pace = Pace(PART)
        self.has_file = source.seekable()
        self.has_failed = False

    def step(self) -> bool:
        """Upload the next part, and return whether the base is complete.

        Raises:
            ArchiveError: The step may be repeated. After `Unreadable` or any other error, the upload is useless.
        """
        lineage, draft = self._lineage, self.draft
        self.has_failed = True
        while len(self._unsent) <= self._pace.size and (piece := next(self._content, b"")):
            self._unsent += piece
        offset = next(reversed(self._parts.values()), 0)
        if part := bytes(self._unsent[: self._pace.size]):
            with self._pace.uploading(len(part)):
                name = lineage.put_part(draft.base, offset, part)
            offset = self._parts[name] = offset + len(part)
            del self._unsent[: len(part)]
        if not self._unsent:
            stored = set(lineage.store.names(lineage.parts_folder(draft.base)))
            if missing := self._parts.keys() - stored:  # Another leader has taken them for the remains of an abandoned base.
                raise Unreadable(f"the object {min(missing)} is missing")
            lineage.put_manifest(draft.base, Manifest(draft.end, draft.began, draft.segment, offset, list(self._parts)))
        self.has_failed = False
        return not self._unsent

    def close(self) -> None:
        self._source.close()


def begin(lineage: Lineage, draft: Draft, taken: TakenBackup, path: Path, is_wanted: Callable[[], bool]) -> BaseUpload:
    """Begin the upload of a backup, and keep it in the file `path` if there is room.

    Raises NotLeader once `is_wanted` returns False, and the errors of the snapshot.
    """
    with contextlib.ExitStack() as undo:
        undo.callback(taken.content.close)
        if taken.content.seekable():
            with contextlib.suppress(OSError):
                file = _save(draft, taken, path, is_wanted)
                return BaseUpload(lineage, draft, _pieces(file), file, {})
            taken.content.seek(0)
        content = _frames(taken)
        undo.pop_all()
    return BaseUpload(lineage, draft, content, taken.content, {})


def resume(lineage: Lineage, path: Path) -> BaseUpload | None:
    """Continue the upload of the file `path`, if it has a whole base of this lineage."""
    with contextlib.suppress(OSError, WireError), contextlib.ExitStack() as undo:
        file = undo.enter_context(path.open("rb"))
        name, time, end, began, segment = _FORMAT.read_frame(file, 0).values
        if name == lineage.name:
            draft = Draft(name, time, Position(*end), began, segment)
            start = file.tell()
            backup.scan(file)
            parts = lineage.leading_parts(draft.base)
            file.seek(start + max(parts.values(), default=0))
            undo.pop_all()
            return BaseUpload(lineage, draft, _pieces(file), file, parts)
    return None


def discard(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _pieces(file: IO[bytes]) -> Iterator[bytes]:
    return iter(partial(file.read, backup.PIECE), b"")


def _save(draft: Draft, taken: TakenBackup, path: Path, is_wanted: Callable[[], bool]) -> IO[bytes]:
    """Write the draft and the backup, and return the file at the backup's start.

    The file needs no sync, because `resume` checks all its frames.
    """
    if not is_wanted():
        raise NotLeader
    discard(path)
    with contextlib.ExitStack() as undo:
        undo.callback(discard, path)
        file = undo.enter_context(os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "w+b"))
        start = file.write(encode_frame(_DRAFT, *draft))
        for frame in _frames(taken):
            if not is_wanted():
                raise NotLeader
            require_spare(path.parent, file.tell(), len(frame))
            file.write(frame)
        file.flush()
        file.seek(start)
        undo.pop_all()
    return file


def _frames(taken: TakenBackup) -> Iterator[bytes]:
    """Yield a backup. An invalid snapshot raises WireError before the end."""
    return backup.frames(taken.header, cast(IO[bytes], _CheckedSnapshot(taken)))


class _CheckedSnapshot:
    """Checks a snapshot while it is read, since a stream can be read only once."""

    def __init__(self, taken: TakenBackup) -> None:
        self._source = _Recorder(taken.content)
        self._checking = self._check(taken)
        self._ahead = 0 if taken.content.seekable() else READ_AHEAD

    def _check(self, taken: TakenBackup) -> Iterator[bool]:
        check = SnapshotCheck(None)
        for kind, values in snapshot.read_runs(self._source):
            check.take(kind, values)
            yield True
        if (applied := check.end().applied) != taken.header.applied:
            raise WireError(f"backup: its snapshot ends at {applied}, but its header says {taken.header.applied}")
        if self._ahead:
            taken.content.close()

    def read(self, size: int, /) -> bytes:
        recorded = self._source.recorded
        while len(recorded) < size + self._ahead and next(self._checking, False):
            pass
        piece = bytes(recorded[:size])
        del recorded[:size]
        return piece


class _Recorder:
    """Keeps a copy of all that is read from a file."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.recorded = bytearray()

    def read(self, size: int, /) -> bytes:
        data = self._file.read(size)
        self.recorded += data
        return data

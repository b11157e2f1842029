"""Opens a node's Raft log and buffer, and repairs damage that needs no operator.

If the node finds damage while it runs, it stops. `note_damage` records the damage, so that the node reads the whole store at its next
start. The node moves a damaged store to another directory. `raft/recovery.py` describes which part of the log it keeps. The buffer's
records are restored from the log or from a leader's snapshot.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.format import unpack_topic
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DAMAGE_FILE, DataDir, write_durably
from coterie.actors.disk.lmdb_env import Damaged, sync_directory
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.errors import StorageError
from coterie.actors.raft import recovery
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import LogReader
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import kind_of
from coterie.transport.logs import Log

_CHUNK: Final = 1 << 20  # bytes of the log that are read at a time


class Stores(NamedTuple):
    log: LmdbLog
    buffer: LmdbBuffer


def read_entries(log: LogReader, first: int, last: int) -> Iterator[LogEntry]:
    """Yield the entries from index `first` to `last`. Raises StorageError."""
    while first <= last:
        for entry in log.entries(first, last, _CHUNK):
            yield entry
            first = entry.index + 1


def note_damage(directory: Path, error: Damaged) -> None:
    """Make the next start read the whole store at `error.path`. Raises OSError."""
    write_durably(directory / DAMAGE_FILE, json.dumps(sorted({*_noted(directory), str(error.path)})).encode())


def _noted(directory: Path) -> list[str]:
    try:
        noted = json.loads((directory / DAMAGE_FILE).read_bytes())
    except (OSError, ValueError):
        return []
    return [path for path in noted if isinstance(path, str)] if isinstance(noted, list) else []


def open_stores(directory: DataDir, buffer_path: Path, opened: Callable[[LmdbLog | LmdbBuffer], object], notes: Log) -> Stores:
    """Open both stores and repair them.

    Args:
        opened: Called with each opened store. The caller must close these stores, even if this function fails.

    Raises:
        StorageError: A repair needs an operator. Nothing was changed.
    """
    noted = _noted(directory.path)
    recovery.finish_salvage(directory.raft_path)
    buffer, is_new = _open_buffer(directory, buffer_path, str(buffer_path) in noted, notes)
    opened(buffer)
    log = _open_log(directory, buffer.applied, str(directory.raft_path) in noted, notes)
    if is_new and log.first_index > 1:
        log.close()
        text = recovery.salvage(directory.raft_path, directory.identity, (0, 0), empty=True)
        notes.error("the state machine is lost, and the log lacks its first entries: this node needs a snapshot from the leader; %s", text)
        log = LmdbLog.open(directory.raft_path, directory.identity)
    opened(log)
    if noted:
        with contextlib.suppress(FileNotFoundError):
            (directory.path / DAMAGE_FILE).unlink()
        sync_directory(directory.path)
    return Stores(log, buffer)


def leave_second_cluster(directory: DataDir, buffer_path: Path, other: str) -> Path:
    """Move away the log and buffer of a cluster that this node formed alone.

    The node then starts empty.

    Args:
        other: Describes the cluster to which the node belongs.

    Returns:
        The new path of the log.

    Raises:
        StorageError: The log contains published records that no other node has.
    """
    with contextlib.closing(LmdbLog.open(directory.raft_path, directory.identity)) as log:
        check_return(directory.path, log, other)
    if buffer_path.exists():
        recovery.move_aside(buffer_path, "second-cluster")
    return recovery.move_aside(directory.raft_path, "second-cluster")


def check_return(directory: Path, log: LmdbLog, other: str) -> None:
    """Raise StorageError if the return to the cluster `other` would lose records."""
    commands = (entry for entry in read_entries(log, log.first_index, log.last_index) if entry.kind == COMMAND)
    if log.first_index > 1 or any(kind_of(entry.data or b"") != "roster" for entry in commands):
        raise StorageError(
            f"data_dir={str(directory)!r}: contains records that were published to a cluster which this node formed alone, but the node is a voter in "
            f"{other}. To return there, move the directory away and start the node with the other nodes as seeds. To keep these records instead, stop the "
            'other cluster, set "returns_to" in quorum.json to "", and run coterie recover'
        )


def _open_buffer(directory: DataDir, path: Path, noted: bool, notes: Log) -> tuple[LmdbBuffer, bool]:
    """Open the buffer. Returns it, and whether it replaces a damaged one."""
    try:
        buffer = LmdbBuffer.open(path, directory.identity)
        if not noted:
            return buffer, False
        with contextlib.closing(buffer), buffer.frozen() as frozen:
            _read_all(chain(frozen.batches, *frozen.blocks.values(), frozen.rows.rows if frozen.rows is not None else ()))
        return LmdbBuffer.open(path, directory.identity), False
    except Damaged as error:
        cursors = _read_cursors(path)
        aside = recovery.move_aside(path)
        notes.error(
            "the replication buffer is damaged and was moved to %s; its records are restored from the log, and %d cursors were kept: %s",
            aside,
            len(cursors),
            error,
        )
        buffer = LmdbBuffer.open(path, directory.identity)
        buffer.write(BufferWrite(cursors=cursors))
        buffer.sync()
        return buffer, True


def _read_cursors(path: Path) -> dict[str, int]:
    """Return {topic: cursor} for the intact cursors of a damaged buffer.

    They are stored nowhere else on this node.
    """
    cursors: dict[str, int] = {}
    with contextlib.suppress(StorageError), contextlib.closing(LmdbView.open(path, LmdbBuffer.layout)) as view:
        for name, topic in view.records("topics", lambda _, body: unpack_topic(body)[1]):
            if not isinstance(topic, ValueError) and topic.cursor:
                cursors[name.decode()] = topic.cursor
    return cursors


def _open_log(directory: DataDir, applied: tuple[int, int], noted: bool, notes: Log) -> LmdbLog:
    path = directory.raft_path
    try:
        log = LmdbLog.open(path, directory.identity)
        if not noted:
            return log
        with contextlib.closing(log):
            _read_all(read_entries(log, log.first_index, log.last_index))
        return LmdbLog.open(path, directory.identity)
    except Damaged as error:
        try:
            text = recovery.salvage(path, directory.identity, applied)
        except StorageError as refusal:
            raise StorageError(f"{error}; the node can't repair this by itself: {refusal}") from refusal
        notes.error("the Raft log is damaged: %s; %s", error, text)
        return LmdbLog.open(path, directory.identity)


def _read_all(stored: Iterator[object]) -> None:
    """Read everything, to find damage. Raises Damaged if a checksum is wrong."""
    for _ in stored:
        pass

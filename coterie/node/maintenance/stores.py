"""A node's two stores, and the note that makes its next start check them.

`repair.py` opens the stores. A node that has formed a second cluster moves them aside here.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DAMAGE_FILE, DataDir, write_durably
from coterie.actors.disk.flush import sync_directory
from coterie.actors.errors import StorageError
from coterie.actors.raft import recovery
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import LogReader
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import kind_of

STOPPED: Final = "stopped"  # This word stands in the note, beside the paths of stores.
CRASHED: Final = "crashed"  # This word in the note says that the process has crashed since the damage was noted.
BACKLOG: Final = "backlog"  # This word in the note says that handlers need records that the other nodes may have dropped.
REPLACE: Final = "replace"  # This word in the note says that an operator has asked for a copy from the other nodes.
_CHUNK: Final = 1 << 20  # The log is read in chunks of this many bytes.


class Stores(NamedTuple):
    log: LmdbLog
    buffer: LmdbBuffer


def read_entries(log: LogReader, first: int, last: int) -> Iterator[LogEntry]:
    """Yield the entries from index `first` to `last`. Raises StorageError."""
    while first <= last:
        for entry in log.entries(first, last, _CHUNK):
            yield entry
            first = entry.index + 1


def note_damage(directory: Path, store: Path, stopped: bool = False) -> None:
    """Make the next start check the stores. Raises OSError.

    Args:
        stopped: Whether the node can't run with this damage.
    """
    noted = {*noted_damage(directory), str(store), *([STOPPED] if stopped else [])}
    write_durably(directory / DAMAGE_FILE, json.dumps(sorted(noted)).encode())


def set_mark(directory: Path, mark: str, present: bool) -> None:
    """Add a mark to the note, or remove it. Raises OSError."""
    noted = set(noted_damage(directory))
    if (mark in noted) != present:
        write_durably(directory / DAMAGE_FILE, json.dumps(sorted(noted ^ {mark})).encode())


def note_crash(directory: Path, store: Path) -> None:
    """Make the next start check the stores after a crash. Raises OSError.

    A node that was serving around known damage gets one more try, since the crash may have another cause.
    """
    noted = noted_damage(directory)
    note_damage(directory, store, stopped=not noted or CRASHED in noted)
    set_mark(directory, CRASHED, True)


def noted_damage(directory: Path) -> list[str]:
    try:
        noted = json.loads((directory / DAMAGE_FILE).read_bytes())
    except OSError, ValueError:
        return []
    return [path for path in noted if isinstance(path, str)] if isinstance(noted, list) else []


def forget_damage(directory: Path) -> None:
    with contextlib.suppress(OSError):  # Either there is no note, or it stays and the next start checks again.
        (directory / DAMAGE_FILE).unlink()
        sync_directory(directory)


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

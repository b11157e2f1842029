"""Opens a stopped node's log and buffer read-only for backup, recovery and check.

Damaged pages can crash LMDB, so run `check_directory` first.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import attrs

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import locked_for_reading, read_node
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.recovery import check_start, unfinished_installation
from coterie.proto.raft_messages import Configuration


@attrs.define(frozen=True)
class StoppedNode:
    """The state of a stopped node, as the next start will find it.

    Attributes:
        applied: Index and term of the last entry that the buffer contains.
        installing: Whether the next start must finish the installation of a snapshot. The log then continues after the snapshot.
        first: Index of the first entry in the log.
        last: Index and term of the last entry in the log.
        configuration_index: Index of the entry with the configuration in force.
    """

    directory: Path
    identity: Identity
    log: LmdbLog
    buffer: LmdbBuffer
    applied: tuple[int, int]
    installing: bool
    first: int
    last: tuple[int, int]
    configuration_index: int
    configuration: Configuration


@contextlib.contextmanager
def stopped_node(directory: Path, buffer_path: Path | None) -> Iterator[StoppedNode]:
    """Open a data directory for reading, and keep nodes from starting there.

    Args:
        buffer_path: The path of the replication buffer, if it is outside of the data directory.

    Raises:
        StorageError: A node is running there, or no node could start there.
    """
    with contextlib.ExitStack() as stack:
        stack.enter_context(locked_for_reading(directory))
        try:
            identity, _ = read_node(directory)
        except OSError as error:
            raise StorageError(f"{directory}: {error.strerror or error}; name the data directory of a node") from None
        log = stack.enter_context(contextlib.closing(LmdbLog.open_read_only(directory / "raft", identity)))
        buffer = stack.enter_context(contextlib.closing(LmdbBuffer.open_read_only(buffer_path or directory / "buffer", identity)))
        applied = buffer.load().applied
        snapshot = unfinished_installation(log, buffer.mark())
        if snapshot is not None:
            end = snapshot.index, snapshot.term
            found = end[0] + 1, end, snapshot.configuration_index, snapshot.configuration
        else:
            check_start(log, applied)
            last = log.last_index
            found = log.first_index, (last, log.term(last) if last else 0), *log.configuration()
        yield StoppedNode(directory, identity, log, buffer, applied, snapshot is not None, *found)

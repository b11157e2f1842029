"""Sets a new configuration on a stopped node after a permanent loss of quorum.

We copy the data directory first, then append the new configuration to the log. The module `configuration` explains why that is safe.
"""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import attrs

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.delivery.positions import KeptPositions
from coterie.actors.disk.data_dir import CACHE_FILE, HANDLERS_FILE, POSITIONS_FILE, RESERVE, DataDir
from coterie.actors.disk.flush import flush
from coterie.actors.disk.lmdb_format import DATA_FILE
from coterie.actors.disk.platform_files import paths_below
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import Doubt, HardState
from coterie.actors.raft.recovery import finish_installation
from coterie.node.maintenance.configuration import check_among, forced_entries, forced_state
from coterie.node.maintenance.findings import Tell
from coterie.node.maintenance.stopped import stopped_node
from coterie.node.maintenance.stores import read_entries
from coterie.proto.command import STATE_TOPIC
from coterie.proto.raft_messages import Configuration, LogEntry
from coterie.proto.record_batch import is_shared


@attrs.define(frozen=True)
class Plan:
    """The changes that a recovery makes.

    Attributes:
        configuration_index: Index of the entry with the configuration `before`.
        first: Index of the first entry in the log.
        last: Index and term of the last entry in the log.
        applied: Index of the last entry in the buffer. All later entries will count as committed.
        entries: The new entries at the end of the log.
        hard_state: The term and the vote, before and after the recovery.
        doubt: Which entries the log has lost, or None.
    """

    node_id: str
    configuration_index: int
    before: Configuration
    after: Configuration
    first: int
    last: tuple[int, int]
    applied: int
    entries: list[LogEntry]
    hard_state: tuple[HardState, HardState]
    doubt: Doubt | None

    @property
    def entry(self) -> LogEntry:
        """The new last entry, which contains the configuration `after`."""
        return self.entries[-1]

    @property
    def taken_as_committed(self) -> int:
        return self.last[0] - self.applied


def plan(directory: Path, buffer_path: Path | None, configuration: Configuration) -> Plan:
    """Return what `recover` would change.

    Raises:
        StorageError: The node can't be opened (see `stopped_node`), or its log is empty.
        InvalidRequest: The node is not in the configuration.
    """
    with stopped_node(directory, buffer_path) as node:
        me = node.identity.node_id
        check_among(me, configuration)
        if not node.last[0]:
            raise StorageError(
                f"{directory}: the Raft log is empty, so there is nothing to recover; "
                "recover a node that has data, and restore a backup only if none has"
            )
        before = node.log.hard_state()
        unapplied = () if node.installing else read_entries(node.log, max(node.applied[0] + 1, node.first), node.last[0])
        shared = STATE_TOPIC in node.buffer.load().topics or any(is_shared(entry.data or b"") for entry in unapplied)
        return Plan(
            me,
            node.configuration_index,
            node.configuration,
            configuration,
            node.first,
            node.last,
            node.applied[0],
            forced_entries(*node.last, configuration, shared),
            (before, forced_state(before, node.last[1], me, configuration)),
            node.log.doubt(),
        )


def recover(directory: Path, buffer_path: Path | None, configuration: Configuration, copy_to: Path | None, tell: Tell) -> Plan:
    """Copy the directory, then append the configuration to the log.

    Raises the same errors as `plan`.

    Args:
        copy_to: The new directory for the copy. If the buffer is outside of the data directory, it is copied there as `buffer-elsewhere`.
            None: the caller has made the copy.
    """
    planned = plan(directory, buffer_path, configuration)
    with closing(DataDir.open(directory, planned.node_id)) as held:
        if copy_to is not None:
            copy_directory(directory, buffer_path, copy_to, tell)
        with closing(LmdbLog.open(held.raft_path, held.identity)) as log:
            with closing(LmdbBuffer.open(held.buffer_path(buffer_path or ""), held.identity)) as buffer:
                finish_installation(log, buffer.mark())  # Otherwise the next start would finish the installation, and drop the new entry.
                ends = {topic: stored.next_seq for topic, stored in buffer.load().topics.items()}
                for name in (POSITIONS_FILE, HANDLERS_FILE):
                    KeptPositions(directory / name).cut(ends)
            if (log.last_index, log.hard_state()) != (planned.last[0], planned.hard_state[0]):
                raise StorageError(f"{directory}: the log has changed since it was read; no new configuration was set; try again")
            log.append(planned.entries, planned.hard_state[1])
            if planned.doubt is not None:
                log.settle()  # Without `settle`, this server would never vote, because no other server can send it the lost entries.
    return planned


def copy_directory(directory: Path, buffer_path: Path | None, target: Path, tell: Tell, without: Path | None = None) -> None:
    """Copy a data directory and sync the copy. Raises StorageError."""
    remedy = "nothing was changed; name another place with --copy-to"
    files = _files_to_copy(directory, buffer_path, target)
    if without is not None:
        files = [(file, to) for file, to in files if without.resolve() not in file.resolve().parents]
    total, done = sum(file.stat().st_size for file, _ in files), 0
    try:
        free = shutil.disk_usage(target.parent).free
        if free < total + RESERVE:
            raise StorageError(f"{target}: the copy needs {total} bytes, but only {free} are free; {remedy}")
        target.mkdir(mode=0o700)
        for file, to in files:
            to.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with file.open("rb") as read, to.open("xb") as write:
                while piece := read.read(1 << 20):
                    write.write(piece)
                    done += len(piece)
                    tell("copy", done, total)
                write.flush()
                flush(write.fileno())
            shutil.copystat(file, to)
    except FileExistsError:
        raise StorageError(
            f"{target}: the copy failed, because that path exists. If an earlier run has made it, keep it, since it may have the "
            "only original. Name another place with --copy-to"
        ) from None
    except OSError as error:
        raise StorageError(f"{target}: the copy failed ({error.strerror}); {remedy}") from None


def _files_to_copy(directory: Path, buffer_path: Path | None, target: Path) -> list[tuple[Path, Path]]:
    """Return each file with the path of its copy."""
    parts = [(directory, target)]
    if buffer_path is not None and buffer_path.exists():
        parts.append((buffer_path, target / "buffer-elsewhere"))
    files: dict[Path, Path] = {}
    for part, to in parts:
        # Only the databases are read through links, since a recovery changes them wherever they are.
        databases = [part / store / DATA_FILE for store in ("raft", "buffer", ".")]
        others = [file for file in paths_below(part) if not file.is_symlink()]
        files |= {to / file.relative_to(part): file for file in (*databases, *others) if file.is_file()}
    files.pop(target / CACHE_FILE, None)  # The cache is left out, because it holds sessions, and the copy may be kept for a long time.
    return [(file, to) for to, file in files.items()]

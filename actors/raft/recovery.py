"""Repairs the Raft log at the start, after damage or an interrupted installation.

`salvage` keeps the intact entries that continue the state machine without a gap. It moves the damaged file aside and never changes it. If
entries are lost that the state machine lacks, this server may have acknowledged them, so the new log has a `Doubt`. If the hard state is
damaged, or if the only voter has lost entries, an operator must decide.
"""

from __future__ import annotations

import contextlib
import shutil
import struct
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, TypeVar

import attrs

from coterie.actors.disk.flush import sync_directory
from coterie.actors.disk.lmdb_format import KEY_INCARNATION, KEY_NODE, META, Damaged, Identity, unpack_sealed
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.disk.remedies import REPLACE
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LAYOUT, LmdbLog
from coterie.actors.raft.log import Doubt, HardState, RaftLog, SnapshotMark
from coterie.actors.raft.log_format import (
    KEY_DOUBT,
    KEY_HARD_STATE,
    KEY_START,
    key_index,
    unpack_doubt,
    unpack_entry,
    unpack_hard_state,
    unpack_mark,
    unpack_start,
)
from coterie.proto.errors import WireError
from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import Configuration, LogEntry

T = TypeVar("T")

NEW: Final = ".new"
BY_HAND: Final = f"Run `coterie check` to see what is damaged. {REPLACE}"

# -- the log and the state machine -------------------------------------------------------------------------------------------------------


def finish_installation(log: RaftLog, mark: bytes | None) -> bool:
    """Reset the log if the node stopped halfway through installing a snapshot.

    In that case the state machine has the snapshot, but the log does not begin after it yet.

    Args:
        mark: The end of the last installed snapshot, as stored with the state machine.

    Returns:
        Whether the log was reset.

    Raises:
        StorageError: The log was removed or replaced, or `mark` is damaged.
    """
    unfinished = unfinished_installation(log, mark)
    if unfinished is not None:
        log.reset(unfinished)
    return unfinished is not None


def unfinished_installation(log: RaftLog, mark: bytes | None) -> SnapshotMark | None:
    """Return the end of the snapshot to which the log must be reset, or None.

    Raises:
        StorageError: The log was removed or replaced, or `mark` is damaged.
    """
    if mark is None:
        return None
    try:
        end = unpack_mark(mark)
    except ValueError as error:
        raise StorageError(f"the replication buffer is damaged: {error}. {REPLACE}") from error
    if log.hard_state().term < end.term:
        raise StorageError(
            f"the replication buffer has a snapshot of term {end.term}, but the Raft log knows no term after {log.hard_state().term}: it was removed or "
            f"replaced, and a server that forgot its votes must not vote. {REPLACE}"
        )
    if end.index < log.first_index - 1 or (end.index <= log.last_index and log.term(end.index) == end.term):
        return None
    return end


def check_start(log: RaftLog, applied: tuple[int, int]) -> None:
    """Check that the log can bring the state machine up to date.

    Args:
        applied: Index and term of the last entry that the state machine has applied.

    Raises:
        StorageError: Entries between the state machine and the log are missing, or the two have different histories.
    """
    index, term = applied
    if index < log.first_index - 1:
        problem = (
            f"the Raft log begins at entry {log.first_index}, but the replication buffer ends at {index}: the entries between are missing"
        )
    elif index > log.last_index:
        problem = f"the replication buffer has applied entry {index}, but the Raft log ends at {log.last_index}: entries are lost"
    elif log.term(index) != term:
        problem = (
            f"the replication buffer has applied entry {index} of term {term}, but in the Raft log that entry is of term {log.term(index)}"
        )
    else:
        return
    raise StorageError(f"{problem}. One of them was removed, or replaced by an older copy. {REPLACE}")


# -- a damaged log -----------------------------------------------------------------------------------------------------------------------


@attrs.define
class _Found:
    """The readable content of a damaged log.

    Attributes:
        start: The first index, and the term of the entry before it.
        last: The highest index found, even if that entry is damaged.
        complete: False if the log may have had more entries.
    """

    hard: HardState
    start: tuple[int, int]
    doubt: Doubt | None
    entries: dict[int, LogEntry]
    configurations: dict[int, Configuration]
    last: int
    complete: bool


@attrs.define
class _Kept:
    """The content of the new log.

    Attributes:
        mark: Describes what comes before the first entry. None if the log begins at entry 1.
    """

    mark: SnapshotMark | None
    entries: list[LogEntry]
    doubt: Doubt | None


def salvage(path: Path, identity: Identity, applied: tuple[int, int], empty: bool = False) -> str:
    """Replace the damaged log in `path` with a new one that has the intact entries.

    Args:
        applied: Index and term of the last entry that the state machine has applied.
        empty: Keep only the hard state, because the state machine is lost too.

    Returns:
        A text for the log that says what was kept.

    Raises:
        StorageError: An operator must decide. Nothing was changed.
    """
    found = _read(path, identity)
    kept = _keep_nothing(found) if empty else _keep(found, applied)
    if kept.doubt is not None:
        _check_others_exist(path, identity.node_id, found)
    # The order matters after a crash: `finish_salvage` completes a `salvage` that was interrupted between the two renames.
    new = path.with_name(path.name + NEW)
    shutil.rmtree(new, ignore_errors=True)  # An interrupted attempt may have left this directory.
    with contextlib.closing(LmdbLog.open(new, identity)) as log:
        if kept.mark is not None:
            log.reset(kept.mark)
        log.append(kept.entries, found.hard, doubt=kept.doubt)
    aside = move_aside(path)
    new.rename(path)
    sync_directory(path.parent)
    result = f"kept its entries {kept.entries[0].index}..{kept.entries[-1].index}" if kept.entries else "kept none of its entries"
    return f"{result}; the damaged log is in {aside}"


def finish_salvage(path: Path) -> None:
    """Finish a `salvage` that was interrupted between its two renames."""
    new = path.with_name(path.name + NEW)
    if not path.exists() and (new / "data.mdb").exists() and any(path.parent.glob(f"{path.name}.damaged-*")):
        new.rename(path)
        sync_directory(path.parent)


def move_aside(path: Path, why: str = "damaged") -> Path:
    """Rename a directory to a name that says why. Returns the new path."""
    aside = path.with_name(f"{path.name}.{why}-{datetime.now(UTC):%Y%m%dT%H%M%S.%f}")
    path.rename(aside)
    sync_directory(path.parent)
    return aside


def _read(path: Path, identity: Identity) -> _Found:
    with contextlib.closing(LmdbView.open(path, LAYOUT)) as view:

        def meta(key: bytes, unpack: Callable[[bytes], T]) -> T | None:
            value = view.get(META, key)
            try:
                return None if value is None else unpack_sealed(key, value, unpack)
            except ValueError as error:
                raise Damaged(
                    path,
                    f"the Raft log in {path}: {key.decode()} is damaged ({error}), so this server may have forgotten a vote. {BY_HAND}",
                ) from error

        for key, wanted in ((KEY_NODE, identity.node_id), (KEY_INCARNATION, identity.incarnation_id)):
            if meta(key, bytes.decode) != wanted:
                raise StorageError(
                    f"the Raft log in {path}: this log does not belong to {identity.node_id!r} and this data directory. {BY_HAND}"
                )
        hard, start = meta(KEY_HARD_STATE, unpack_hard_state), meta(KEY_START, unpack_start)
        if start is None or (hard is None and view.count("log")):
            raise Damaged(path, f"the Raft log in {path}: its hard state or its start is missing. {BY_HAND}")
        entries, last, complete = _entries(view, "log")
        configurations: dict[int, Configuration] = {}
        stored, _, whole = _entries(view, "configurations")
        for index, entry in stored.items() if whole else ():
            with contextlib.suppress(WireError):
                configurations[index] = decode_configuration(entry.data or b"")
        return _Found(hard or HardState(), start, meta(KEY_DOUBT, unpack_doubt), entries, configurations, last, complete)


def stored_entries(view: LmdbView, table: str) -> Iterator[tuple[bytes, LogEntry | ValueError]]:
    """Yield each key of a table with its entry, or with the reason for its damage."""
    return view.records(table, _unpack_whole)


def _unpack_whole(key: bytes, body: bytes) -> LogEntry:
    entry = unpack_entry(key_index(key), body)
    _, _, appended, extensions = struct.unpack_from(">BBBI", body)
    if len(entry.appended_at) != appended or len(entry.extensions or b"") != extensions:
        raise ValueError("the record is shorter than its header says")
    return entry


def _entries(view: LmdbView, table: str) -> tuple[dict[int, LogEntry], int, bool]:
    """Return (intact entries, highest index, whether all rows were readable)."""
    found: dict[int, LogEntry] = {}
    last = count = 0
    try:
        for key, entry in stored_entries(view, table):
            count, last = count + 1, max(last, key_index(key))
            if isinstance(entry, LogEntry):
                found[entry.index] = entry
        return found, last, count == view.count(table)
    except StorageError, struct.error:
        return found, last, False


def _keep_nothing(found: _Found) -> _Kept:
    lost = bool(found.entries) or found.last > 0 or found.start[0] > 1
    return _Kept(None, [], Doubt(found.last if found.complete else 0, found.hard.term) if lost else None)


def _keep(found: _Found, applied: tuple[int, int]) -> _Kept:
    first, previous_term = found.start
    if applied[0] < first - 1:  # A repair that has replaced only the buffer leaves such a gap.
        raise StorageError(f"the Raft log begins at entry {first}, but the replication buffer ends at {applied[0]}")
    end = max(found.last, first - 1)
    # If an applied entry is damaged, the new log begins after the state machine.
    damaged = any(index not in found.entries for index in range(first, min(applied[0], end) + 1))
    before, term = applied if damaged or end < applied[0] else (first - 1, previous_term)
    entries: list[LogEntry] = []
    while before + 1 + len(entries) in found.entries:
        entries.append(found.entries[before + 1 + len(entries)])
    doubt, complete = found.doubt, found.complete and end >= applied[0]
    if before + len(entries) < end or not complete:
        known = complete and (doubt is None or doubt.last > 0)
        doubt = Doubt(max(end, doubt.last if doubt is not None else 0) if known else 0, found.hard.term)
    if not before:
        return _Kept(None, entries, doubt)
    in_force = max((index for index in found.configurations if index <= before), default=None)
    if in_force is None:
        raise StorageError(f"the Raft log: the configuration that was in force at entry {before} is damaged. {BY_HAND}")
    return _Kept(SnapshotMark(before, term, in_force, found.configurations[in_force]), entries, doubt)


def _check_others_exist(path: Path, me: str, found: _Found) -> None:
    """Raise StorageError if this is the only voter: nobody else has the lost entries."""
    if found.configurations and [server.id for server in found.configurations[max(found.configurations)].voters()] == [me]:
        raise StorageError(
            f"the Raft log in {path}: entries are lost that the state machine lacks, and no other server has them, since this is the only voter of its "
            f"cluster; nothing was changed. {BY_HAND}"
        )

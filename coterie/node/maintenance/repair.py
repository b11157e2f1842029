"""Opens a node's Raft log and buffer, and replaces them if they are damaged.

After damage or a crash was noted, a child process checks the files first. A file that only other nodes can replace moves aside only
when they have confirmed that they can. The note stays until the end, so the next start continues an interrupted repair.
"""

from __future__ import annotations

import contextlib
import glob
import os
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.delivery.positions import KeptPositions
from coterie.actors.disk.data_dir import HANDLERS_FILE, RESERVE, DataDir, write_durably
from coterie.actors.disk.flush import sync_directory
from coterie.actors.disk.lmdb_format import DATA_FILE, Damaged
from coterie.actors.disk.lmdb_opening import CORRUPT
from coterie.actors.disk.os_errors import storage_errors
from coterie.actors.disk.rewriting import refuse_unfinished
from coterie.actors.errors import StorageError
from coterie.actors.raft import recovery
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.reserve import SHARE
from coterie.node.maintenance import rescue
from coterie.node.maintenance.live_steps import BUFFER, LOG
from coterie.node.maintenance.own_files import REPLACED_FILE, STANDING_FILE, UNHANDLED_FILE
from coterie.node.maintenance.stores import BACKLOG, REPLACE, STOPPED, Stores, forget_damage, note_damage, noted_damage, set_mark
from coterie.proto.command import CHANNELS

NO_PEERS: Final = "it knows no other node; on a single host, keep its files, and use `coterie restore` with a backup and a new directory"
# A requested replacement uses this text in place of a description of the buffer's damage.
REQUESTED: Final = "an operator has asked to replace its files"

# The function takes the voters, or None if the log can't name them, and whether the node needs a repair to run. It returns why the others
# can't give this node a good copy, or "" if they can.
AskPeers = Callable[[list[str] | None, bool], str]


class Opened(NamedTuple):
    """The stores, and what the start has found.

    Attributes:
        damage: {LOG or BUFFER: text} for the damage that they still have.
        repair: Describes the repair, if there was one.
        failure: The error of a repair that changed nothing.
        found_intact: Whether a check ran, and found no damage.
    """

    stores: Stores
    damage: dict[str, str]
    repair: str = ""
    failure: str = ""
    found_intact: bool = False


def open_stores(
    directory: DataDir, buffer_path: Path, opened: Callable[[LmdbLog | LmdbBuffer], object], ask_peers: AskPeers, reserve: int = 0
) -> Opened:
    """Open both stores, and repair them if that is necessary and safe.

    Args:
        opened: Called with each opened store. The caller must close these stores.
        reserve: `Config.disk_reserve`.

    Raises:
        StorageError: The node can neither run with its files nor replace them.
    """
    for path in (directory.raft_path, buffer_path):
        recovery.finish_salvage(_behind_link(path))
        refuse_unfinished(path)
    noted = noted_damage(directory.path)
    if noted:
        with storage_errors(directory.path):
            _replace_moved_log(_behind_link(directory.raft_path))
    stores, damage = (None, {}) if noted else _try_open(directory, buffer_path)
    result = Opened(stores, {}) if stores else _check_and_open(directory, buffer_path, damage, ask_peers, reserve)
    opened(result.stores.buffer)
    opened(result.stores.log)
    return result


def _check_and_open(directory: DataDir, buffer_path: Path, damage: dict[str, str], ask_peers: AskPeers, reserve: int) -> Opened:
    noted = noted_damage(directory.path)
    needed = STOPPED in noted or bool(damage)
    try:
        damage = _find_damage(directory, buffer_path) | damage
    except StorageError as error:
        if needed:
            raise StorageError(f"{describe_damage(damage) or 'the files may be damaged'}, and the check failed: {error}") from error
        paths = {BUFFER: buffer_path, LOG: directory.raft_path}
        damage = {where: "an earlier run found that" for where, path in paths.items() if str(path) in noted}
        return Opened(_open(directory, buffer_path), damage, failure=str(error))
    if REPLACE in noted:
        damage.setdefault(BUFFER, REQUESTED)
    if not damage:
        stores, damage = _try_open(directory, buffer_path)
        if stores is not None:
            forget_damage(directory.path)
            return Opened(stores, {}, found_intact=True)
        needed = True
    attempt = _Repair(directory, buffer_path, damage, ask_peers, reserve)
    with storage_errors(directory.path):
        repair = attempt.run(needed)
        if not repair:
            stores, _ = _try_open(directory, buffer_path)
            if stores is not None:
                return Opened(stores, damage, failure=attempt.failure)
            repair = attempt.run(needed=True)
    stores = _open(directory, buffer_path)
    forget_damage(directory.path)
    return Opened(stores, {}, repair)


def _find_damage(directory: DataDir, buffer_path: Path) -> dict[str, str]:
    paths = {BUFFER: buffer_path, LOG: directory.raft_path}
    return {where: what for where, path in paths.items() if (what := rescue.first_damage(where, path, directory.identity))}


def describe_damage(damage: dict[str, str]) -> str:
    return "; ".join(what if what == REQUESTED else f"the {where} is damaged: {what}" for where, what in damage.items())


def _behind_link(store: Path) -> Path:
    """Return the directory that a repair renames, so that a link keeps its disk."""
    return store.resolve() if store.is_symlink() else store


def _new(store: Path) -> Path:
    """Return where the replacement of a store is built."""
    return store.with_name(store.name + recovery.NEW)


def _replace_moved_log(path: Path) -> None:
    """Create the directory of a log that has moved aside. A link may point to it.

    Without an old copy beside it, the log's disk may only be unmounted.
    """
    if not path.exists() and _old_copies(path):
        path.mkdir(mode=0o700)
        sync_directory(path.parent)


def cannot_replace(buffer_path: Path) -> str:
    """Return why no other directory can take the place of this buffer, or ""."""
    buffer_path = _behind_link(buffer_path)
    if os.path.ismount(buffer_path):
        return f"{buffer_path} is a mount point, which can't be renamed; move its files into a subdirectory, and set repl_buffer_dir"
    if not os.access(buffer_path.parent, os.W_OK):
        return f"a second copy of {buffer_path} can't be created; let this user write to {buffer_path.parent}"
    return ""


def lacks_room(stores: Sequence[Path], reserve: int | None) -> str:
    """Return why new files don't fit beside those of these stores, or "".

    Args:
        reserve: `Config.disk_reserve`, which a snapshot from the leader never uses. None: the new files may fill the disk.
    """
    disks: dict[int, dict[Path, int]] = {}  # This dict maps a device to the size in bytes of each store on it.
    for store in stores:
        with contextlib.suppress(OSError):  # A missing file needs no room.
            file = (store / DATA_FILE).stat()
            disks.setdefault(store.stat().st_dev, {})[store] = file.st_blocks * 512
    for sizes in disks.values():
        with contextlib.suppress(OSError):  # The directory may be gone, which the supervisor reports.
            usage = shutil.disk_usage(next(iter(sizes)))
            kept_free = 0 if reserve is None else min(max(reserve, RESERVE), usage.total // SHARE)
            missing = sum(sizes.values()) + kept_free - usage.free
            if missing > 0:
                copies = " and ".join(map(str, sizes)) + (" beside disk_reserve" if kept_free else "")
                return f"the disk has no room for a second copy of {copies}; free {(missing >> 20) + 1} MiB"
    return ""


def drop_old_copies(*stores: Path) -> None:
    """Delete earlier copies without unhandled records. The node must have caught up."""
    for path in stores:
        for copy in _old_copies(path)[:-1]:
            if not (copy / UNHANDLED_FILE).exists():
                shutil.rmtree(copy, ignore_errors=True)


def _old_copies(*stores: Path) -> list[Path]:
    return sorted(copy for path in map(_behind_link, stores) for copy in path.parent.glob(f"{glob.escape(path.name)}.damaged-*"))


def _is_empty(store: Path) -> bool:
    """Return whether a store's file has no bytes, so that LMDB would take it as new."""
    with contextlib.suppress(OSError):
        return not (store / DATA_FILE).stat().st_size
    return False


def _open(directory: DataDir, buffer_path: Path) -> Stores:
    with contextlib.ExitStack() as undo:
        path = buffer_path
        try:
            buffer = undo.enter_context(contextlib.closing(LmdbBuffer.open(path, directory.identity)))
            path = directory.raft_path
            if buffer.applied[0] and _is_empty(path):
                raise Damaged(path, f"{path / DATA_FILE} is empty")
            log = LmdbLog.open(path, directory.identity)
        except StorageError as error:
            if isinstance(error.__cause__, CORRUPT):
                raise Damaged(path, str(error)) from error
            raise
        undo.pop_all()
    return Stores(log, buffer)


def _try_open(directory: DataDir, buffer_path: Path) -> tuple[Stores | None, dict[str, str]]:
    """Return the stores, or else the damage that prevents opening them."""
    # An empty buffer beside a log is damage, because a first start creates the buffer before the log.
    if _is_empty(buffer_path) and (directory.raft_path / DATA_FILE).exists():
        return None, {BUFFER: f"{buffer_path / DATA_FILE} is empty"}
    try:
        return _open(directory, buffer_path), {}
    except Damaged as error:
        return None, {BUFFER if error.path == buffer_path else LOG: str(error)}


class _Unsafe(StorageError):
    """The node needs a repair, but must keep its files."""


class _Repair:
    """One attempt to replace the damaged stores, which are closed."""

    def __init__(self, directory: DataDir, buffer_path: Path, damage: dict[str, str], ask_peers: AskPeers, reserve: int) -> None:
        self._directory = directory
        self._buffer_path = _behind_link(buffer_path)
        self._log_path = _behind_link(directory.raft_path)
        self._damage = damage
        self._ask_peers = ask_peers
        self._reserve = reserve
        self._text = describe_damage(damage)
        self._has_backlog = BACKLOG in noted_damage(directory.path)
        self._is_requested = REPLACE in noted_damage(directory.path)
        self.failure = ""

    def run(self, needed: bool) -> str:
        """Return what was done, or "" if the node must continue with its files.

        Raises:
            StorageError: The repair is `needed`, but is not safe or fails. Or it fails after a file has moved.
        """
        if self._has_backlog and not needed:
            return ""
        copies = _old_copies(self._buffer_path, self._log_path)
        try:
            with storage_errors(self._directory.path):
                done = self._repair_log(needed) if LOG in self._damage else self._repair_buffer(needed)
        except _Unsafe as refusal:
            raise StorageError(str(refusal)) from None
        except StorageError as error:
            if needed or copies != _old_copies(self._buffer_path, self._log_path):
                raise StorageError(f"{self._text}. The repair failed: {error}") from error
            self._drop_new_files()
            set_mark(self._directory.path, STOPPED, False)
            self.failure = str(error)
            return ""
        return done and f"{done}. The cause: {self._text}"

    def _repair_buffer(self, needed: bool) -> str:
        path, identity = self._log_path, self._directory.identity
        with contextlib.closing(LmdbLog.open(path, identity)) as log:
            configuration = log.configuration()[1]
            # An operator asks for the state of the others, which a replay of this log may not give.
            drops_log = log.first_index > 1 or self._is_requested
            has_all = not drops_log and log.doubt() is None and configuration.get(identity.node_id) is not None
        voters = [server.id for server in configuration.voters()]
        if has_all:  # A replay of the node's own log may use the disk reserve, if the node can't run otherwise.
            obstacle = cannot_replace(self._buffer_path) or lacks_room([self._buffer_path], None if needed else self._reserve)
        else:
            obstacle = self._ask_peers(voters, needed) or self._cannot_take_snapshot()
        if not self._may_proceed(obstacle, needed):
            return ""
        lost = self._prepare_buffer()
        # The log is dropped before the buffer moves, since only the buffer's damage makes the next start continue the repair.
        if drops_log:
            recovery.salvage(path, identity, (0, 0), empty=True)
        return f"it restores its buffer from {'its log' if has_all else 'the leader'}, and the old one is in {self._swap_buffer()}{lost}"

    def _repair_log(self, needed: bool) -> str:
        path, identity = self._log_path, self._directory.identity
        # An optional repair needs the other nodes, because this node could not vote with fewer entries.
        if not needed and self._ask_peers(None, needed) not in ("", NO_PEERS):
            return ""
        if BUFFER not in self._damage:
            if not needed and lacks_room([path], self._reserve):
                return ""
            with contextlib.closing(LmdbBuffer.open(self._buffer_path, identity)) as buffer:
                applied = buffer.applied
            try:
                return f"it has a new Raft log, and {rescue.salvage_log(path, identity, applied)}"
            except rescue.Unsalvageable as refusal:
                if str(refusal) not in self._text:
                    self._text += f"; {refusal}"
                self._drop_new_files()
        obstacle = self._ask_peers(rescue.read_voters(path, identity), needed)
        if not obstacle:  # A running node expects a new log to be enough, so without this check it would restart again and again.
            obstacle = self.failure = self._cannot_take_snapshot()
        if not self._may_proceed(obstacle, needed):
            return ""
        # As after the loss of its disk, a server without a log doesn't vote until a leader has brought it up to date.
        lost = self._prepare_buffer()
        old_buffer = self._swap_buffer()
        old_log = recovery.move_aside(path)
        _replace_moved_log(path)
        return f"it gets all data from the leader, and the old files are in {old_buffer} and {old_log}{lost}"

    def _may_proceed(self, obstacle: str, needed: bool) -> bool:
        if obstacle and needed:
            raise _Unsafe(f"data_dir={str(self._directory.path)!r}: {self._text}. The files stay in place, because {obstacle}")
        return not obstacle

    def _cannot_take_snapshot(self) -> str:
        """Return why the leader's snapshot would not fit, or ""."""
        return cannot_replace(self._buffer_path) or lacks_room([self._buffer_path, self._log_path], self._reserve)

    def _drop_new_files(self) -> None:
        """Delete the files of an earlier attempt, so that no start installs them."""
        for store in (self._buffer_path, self._log_path):
            shutil.rmtree(_new(store), ignore_errors=True)

    def _prepare_buffer(self) -> str:
        """Create the next buffer with the cursors. Returns a remark on what may be lost."""
        cursors = rescue.read_cursors(self._buffer_path, self._directory.identity)
        self._drop_new_files()
        with contextlib.closing(LmdbBuffer.open(_new(self._buffer_path), self._directory.identity)) as buffer:
            buffer.write(BufferWrite(cursors=cursors.intact))
            buffer.sync()
        # Only a cluster whose replicas compare their states is sure to have a stored one.
        if self._is_requested and any((self._buffer_path / name).exists() for name in (STANDING_FILE, REPLACED_FILE)):
            write_durably(_new(self._buffer_path) / REPLACED_FILE, b"")
        remark = self._note_unhandled(cursors)
        note_damage(self._directory.path, self._buffer_path, stopped=True)  # From here on, the old files don't fit together.
        return remark if cursors.complete else f"{remark}; positions in topics are lost, so its handler may get retained records again"

    def _note_unhandled(self, cursors: rescue.Cursors) -> str:
        """List in the old buffer what handlers may still need. Returns a remark."""
        handlers = [cursors.intact, *KeptPositions(self._directory.path / HANDLERS_FILE).everything().values()]
        unhandled = [] if cursors.complete else ["those of unreadable topics"]
        has_positions = any(name not in CHANNELS for each in handlers for name in each)
        for name, retained in cursors.retained.items() if has_positions else ():
            first = max(retained.start, min((each[name] for each in handlers if name in each), default=0))
            if name not in CHANNELS and first in retained:
                unhandled.append(f"{name!r} {first}..{retained[-1]}")
        if self._has_backlog and not unhandled:
            unhandled.append("those of a handler without a position")
        if not unhandled:
            return ""
        write_durably(self._buffer_path / UNHANDLED_FILE, "\n".join(unhandled).encode())
        return (
            f"; its handlers miss any unhandled records that the other nodes have dropped ({', '.join(unhandled[:3])}), "
            f"so the old buffer stays until you delete it, with the whole list in {UNHANDLED_FILE}"
        )

    def _swap_buffer(self) -> Path:
        aside = recovery.move_aside(self._buffer_path)
        recovery.finish_salvage(self._buffer_path)
        return aside

"""Gives the free pages of a stopped node back to the file system.

Each LMDB file is copied without them, synced, and renamed over the old one. So a crash leaves one of two files with the same content.
If only a scratch directory has room for the copy, the copy overwrites the old file (`disk/rewriting.py`). That needs no free block.
Run `check_directory` first, since the copy of a damaged file may lack data that the original still has.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk import rewriting
from coterie.actors.disk.data_dir import DataDir, least_free, read_node
from coterie.actors.disk.flush import flush, sync_directory
from coterie.actors.disk.lmdb_format import COPY_FILE, DATA_FILE, Identity
from coterie.actors.disk.lmdb_store import LmdbStore
from coterie.actors.disk.os_errors import storage_errors
from coterie.actors.disk.remedies import REPLACE
from coterie.actors.errors import DiskFull, StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.node.maintenance.stopped import stopped_node


class Compacted(NamedTuple):
    """A file, and its bytes before and after."""

    path: str
    before: int
    after: int


class _NoRoom(StorageError):
    """The copy of a file doesn't fit on its disk."""


def compact(directory: Path, buffer_path: Path | None, scratch: Path | None = None) -> list[Compacted]:
    """Shrink the Raft log and the buffer.

    Args:
        scratch: A directory for a copy that doesn't fit beside its original.

    Raises:
        StorageError: The node can't be opened (see `stopped_node`), or there is no room for the copy of a file. The other file is
            compacted even then.
    """
    with stopped_node(directory, buffer_path) as node:
        node_id = node.identity.node_id
    with closing(DataDir.open(directory, node_id)) as held, closing(LmdbLog.open(held.raft_path, held.identity)) as log:
        of_log = None
        with suppress(_NoRoom):
            of_log = _replace(log, scratch)  # The log comes first, since its copy is small, and may make room for the buffer's.
        of_buffer = _compact_buffer(held.buffer_path(buffer_path or ""), held.identity, scratch)
        return [of_log or _replace(log, scratch), of_buffer]


def finish_interrupted(directory: Path, buffer_path: Path | None, scratch: Path) -> None:
    """Bring back the data that an interrupted `compact` has left in `scratch`.

    Raises:
        StorageError: The copy is missing or has changed, or the directory can't be written.
    """
    stores = directory / "raft", buffer_path or directory / "buffer"
    if not any(map(rewriting.unfinished, stores)):
        return
    with storage_errors(directory), closing(DataDir.open(directory, read_node(directory)[0].node_id)):
        for file in filter(None, map(rewriting.unfinished, stores)):
            copy = scratch / rewriting.copy_name(file)
            if (file.parent / DATA_FILE).exists():
                raise StorageError(f"{file.parent}: has both {DATA_FILE} and the unfinished {file.name}; move one of them away")
            try:
                intact = copy.stem.endswith(_digest(copy))
            except OSError as error:
                raise StorageError(
                    f"{copy}: {error.strerror}. Give the --scratch-dir of the interrupted command. "
                    f"Without that file, this node lacks data. {REPLACE}"
                ) from None
            if not intact:
                raise StorageError(f"{copy}: has changed since it was written, and was not used. {REPLACE}")
            _overwrite(file, copy)


def _compact_buffer(path: Path, identity: Identity, scratch: Path | None) -> Compacted:
    rounds: list[Compacted] = []
    while True:  # Even deleting needs room, which each round makes for the next one.
        with closing(LmdbBuffer.open(path, identity)) as buffer:
            deleted_all = _delete_unused_rows(buffer)
            latest = _replace(buffer, scratch)
        stuck = bool(rounds) and latest.after >= rounds[-1].after
        rounds.append(latest)
        if deleted_all or stuck:
            return latest._replace(before=rounds[0].before)


def _delete_unused_rows(buffer: LmdbBuffer) -> bool:
    """Return False if the disk was too full to delete them all."""
    buffer.survive_full_disk()
    try:
        buffer.delete_unused_rows()
    except DiskFull:
        return False
    return True


def _replace(store: LmdbStore, scratch: Path | None) -> Compacted:
    file = store.path / DATA_FILE
    try:
        before = file.stat().st_size
        size = before - store.reusable()
        if not (lack := _lack_of_room(store.path, size)):
            _replace_beside(store)
        elif scratch is None:
            raise _NoRoom(f"{file}: {lack}; free space on that disk, or give a directory on another disk with --scratch-dir")
        elif lack := _lack_of_room(scratch, size):
            raise _NoRoom(f"{file}: {lack} in {scratch}; give a --scratch-dir with more room")
        else:
            _replace_through(store, scratch)
        return Compacted(str(file), before, file.stat().st_size)
    except OSError as error:
        raise StorageError(f"{file}: could not be compacted ({error}); its data is unchanged") from None


def _lack_of_room(directory: Path, size: int) -> str:
    """Return why a copy doesn't fit into a directory, or "" if it does."""
    needed = size + least_free(directory)
    free = shutil.disk_usage(directory).free
    return f"its copy needs {needed / 2**20:.1f} MiB, but only {free / 2**20:.1f} MiB are free" if free < needed else ""


def _replace_beside(store: LmdbStore) -> None:
    file = store.path / DATA_FILE
    copy = store.path / COPY_FILE
    try:
        _write_copy(store, copy, file.stat().st_mode)
        copy.replace(file)
        sync_directory(store.path)
    finally:
        copy.unlink(missing_ok=True)


def _replace_through(store: LmdbStore, scratch: Path) -> None:
    file = store.path / DATA_FILE
    if file.is_symlink():
        raise StorageError(f"{file}: is a link, which --scratch-dir doesn't overwrite; free space on its disk instead")
    # The name identifies the node and the file, because several nodes may share a scratch directory.
    name = f"coterie-{store.identity.incarnation_id[:8]}-{file.stat().st_ino}"
    part = scratch / f"{name}.part"
    try:
        part.unlink(missing_ok=True)  # A crash may have left a partial copy.
        _write_copy(store, part, 0o600)
        copy = part.replace(scratch / f"{name}-{_digest(part)}.mdb")
    finally:
        part.unlink(missing_ok=True)
    sync_directory(scratch)
    _overwrite(file.replace(store.path / f"{rewriting.PREFIX}{copy.name}"), copy)


def _write_copy(store: LmdbStore, copy: Path, mode: int) -> None:
    """Write a durable copy that has the owner of the original, and close the store."""
    original = (store.path / DATA_FILE).stat()
    with os.fdopen(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as out:
        store.copy_to(out.fileno())
        with suppress(PermissionError):  # Some volumes have fixed modes and owners.
            os.fchmod(out.fileno(), mode)
            os.fchown(out.fileno(), original.st_uid, original.st_gid)
        flush(out.fileno())
    store.close()


def _overwrite(file: Path, copy: Path) -> None:
    """Fill a renamed database from its copy, and give it its name back."""
    try:
        sync_directory(file.parent)  # The rename must be durable first, because a half-written file must never have the old name.
        with copy.open("rb") as source, os.fdopen(os.open(file, os.O_WRONLY | os.O_NOFOLLOW), "wb") as out:
            # The file is not cut to zero, because another program could then take the blocks that the data needs.
            out.truncate(copy.stat().st_size)
            flush(out.fileno())  # A copy-on-write file system needs the freed blocks for the writes below.
            shutil.copyfileobj(source, out)
            out.flush()
            flush(out.fileno())
        file.replace(file.with_name(DATA_FILE))
        sync_directory(file.parent)
    except OSError as error:
        raise StorageError(
            f"{file.parent}: could not be written ({error.strerror}). Keep {copy}, which has the data, "
            "and run coterie compact again with the same --scratch-dir"
        ) from None
    copy.unlink()


def _digest(file: Path) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()[:32]

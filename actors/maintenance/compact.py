"""Gives the free pages of a stopped node back to the file system.

Each LMDB file is copied without them, synced, and renamed over the old one. So a crash leaves one of two files with the same content.
"""

from __future__ import annotations

import os
import shutil
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir, keep_owner, least_free
from coterie.actors.disk.flush import flush
from coterie.actors.disk.lmdb_env import COPY_FILE, DATA_FILE, LmdbStore, sync_directory
from coterie.actors.errors import StorageError
from coterie.actors.maintenance.stopped import stopped_node
from coterie.actors.raft.lmdb_log import LmdbLog


class Compacted(NamedTuple):
    """A file, and its bytes before and after."""

    path: str
    before: int
    after: int


class _NoRoom(StorageError):
    """The copy of a file doesn't fit on its disk."""


def compact(directory: Path, buffer_path: Path | None) -> list[Compacted]:
    """Shrink the Raft log and the buffer.

    Raises:
        StorageError: The node can't be opened (see `stopped_node`), or the disk has no room for the copy of a file. The other file is
            compacted even then.
    """
    with stopped_node(directory, buffer_path) as node:
        node_id = node.identity.node_id
    with closing(DataDir.open(directory, node_id)) as held, closing(LmdbLog.open(held.raft_path, held.identity)) as log:
        of_log = None
        with suppress(_NoRoom):
            of_log = _replace(log)  # first, since its copy is small, and may make room for the other one
        with closing(LmdbBuffer.open(held.buffer_path(buffer_path or ""), held.identity)) as buffer:
            buffer.delete_unused_rows()
            of_buffer = _replace(buffer)
        return [of_log or _replace(log), of_buffer]


def _replace(store: LmdbStore) -> Compacted:
    file = store.path / DATA_FILE
    copy = store.path / COPY_FILE
    try:
        before = file.stat().st_size
        needed = before - store.reusable() + least_free(store.path)
        free = shutil.disk_usage(store.path).free
        if free < needed:
            raise _NoRoom(f"{file}: its copy needs {needed >> 20} MiB, but only {free >> 20} MiB are free; free space on that disk")
        with os.fdopen(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as out:
            store.copy_to(out.fileno())
            shutil.copymode(file, copy)
            keep_owner(store.path)
            flush(out.fileno())
        store.close()
        copy.replace(file)
        sync_directory(store.path)
        return Compacted(str(file), before, file.stat().st_size)
    except OSError as error:
        raise StorageError(f"{file}: could not be compacted ({error.strerror}); its data is unchanged") from None
    finally:
        copy.unlink(missing_ok=True)

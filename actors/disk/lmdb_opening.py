"""Opens the files of an LMDB environment, and describes the failures of LMDB."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path
from typing import Any, Final

import lmdb

from coterie.actors.disk import address_space, lmdb_meta
from coterie.actors.disk.lmdb_format import (
    COPY_FILE,
    DATA_FILE,
    Damaged,
    Layout,
)
from coterie.actors.disk.os_errors import Inaccessible
from coterie.actors.disk.platform_files import names_in
from coterie.actors.disk.rewriting import refuse_unfinished
from coterie.actors.errors import StorageError

MOST_UNWRITTEN: Final = 4 << 30  # An intact file ends at most this many bytes before its last page.
HARMLESS: Final = frozenset({"lock.mdb"})  # A new environment may find these names in its directory.

READ_ONLY: Final = {"readonly": True, "lock": False, "create": False}  # These arguments make `lmdb.open` read-only.

CORRUPT: Final = (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.VersionMismatchError, lmdb.PanicError)


def prepare_directory(path: Path, layout: Layout) -> bool:
    """Create the directory, and return whether the environment is new.

    Raises:
        StorageError: The directory can't be used, or contains other files.
    """
    refuse_unfinished(path)
    try:
        path.mkdir(mode=0o700, exist_ok=True)
        (path / COPY_FILE).unlink(missing_ok=True)  # A crash during `coterie compact` may have left this file.
        present = names_in(path)
    except OSError as error:
        raise StorageError(f"{layout.kind} in {path}: {error.strerror}. Name a directory that this user can create and write") from error
    if DATA_FILE in present:
        return False
    if present - HARMLESS:
        raise StorageError(
            f"{layout.kind} in {path}: the directory contains other files ({min(present - HARMLESS)}). Name an empty directory"
        )
    return True


def open_engine(path: Path, layout: Layout, map_bytes: int, **more: Any) -> lmdb.Environment:
    """Open LMDB with our file format.

    Args:
        more: More arguments for `lmdb.open`.

    Raises:
        Damaged: The latest transaction may be missing, and the layout does not allow that.
        Inaccessible: The file doesn't fit into the address space, or `coterie compact` has not finished.
        lmdb.Error, OSError.
    """
    refuse_unfinished(path)
    data = path.resolve() / DATA_FILE
    size = data.stat().st_size if data.exists() else 0
    if layout.metasync and size:
        problem = lmdb_meta.damage(data)
        if problem:
            raise Damaged(
                path, f"{layout.kind} in {data}: {problem}, so its last transaction may be missing. To repair it, {layout.remedy}"
            )
    modest = (size // address_space.STEP + 2) * address_space.STEP
    if address_space.limit() is None:
        with contextlib.suppress(lmdb.MemoryError):  # A `map_bytes` of 0 means the size of the last writer's map, which may be huge.
            return _open_mapped(data, layout, map_bytes, **more)
    try:
        return _open_mapped(data, layout, min(map_bytes or modest, modest), **more)
    except lmdb.MemoryError as error:
        if size and (claimed := lmdb_meta.claimed_bytes(data)) > size + MOST_UNWRITTEN:
            text = f"{layout.kind} in {data}: has {size} bytes, but its meta page says {claimed}. To repair it, {layout.remedy}"
            raise Damaged(path, text) from error
        raise Inaccessible(f"{layout.kind} in {path}: cannot be mapped into memory. {address_space.remedy()}") from error


def _open_mapped(data: Path, layout: Layout, map_bytes: int, **more: Any) -> lmdb.Environment:
    # LMDB writes to its lock file even when it only reads. If the disk hangs, that stops the whole process, since py-lmdb holds the
    # interpreter lock. So we create the lock file in memory, beside a link to the data. The name of the lock file is deleted at once.
    # `DataDir` allows only one process to open the environment.
    memory = "/dev/shm"
    with tempfile.TemporaryDirectory(prefix="coterie-", dir=memory if os.access(memory, os.W_OK | os.X_OK) else None) as directory:
        (Path(directory) / DATA_FILE).symlink_to(data)
        return lmdb.open(
            directory,
            map_size=map_bytes,
            max_dbs=len(layout.all_databases),
            mode=0o600,
            sync=True,
            metasync=layout.metasync,
            # Without read-ahead, a follower with a cold cache reads a backlog page by page, falls behind the others, and can lose its
            # leases.
            readahead=True,
            # py-lmdb has two engines, and an environment variable can select the newer one. Our files have the format of LMDB 0.9.
            lib_version=0,
            **more,
        )


def missing_bytes(file: Path, engine: lmdb.Environment) -> int:
    """Return how many bytes the file is shorter than its header says."""
    return max(0, (engine.info()["last_pgno"] + 1) * engine.stat()["psize"] - file.stat().st_size)


def describe_failure(path: Path, layout: Layout, what: str, error: Exception) -> str:
    text = str(error)
    if isinstance(error, lmdb.DiskError) or "No space left" in text:
        remedy = "Free space on that file system, then start the node again"
    elif isinstance(error, lmdb.MemoryError):
        remedy = address_space.remedy()
    elif isinstance(error, CORRUPT):
        remedy = f"To repair it, {layout.remedy}"
    elif isinstance(error, (PermissionError, lmdb.ReadonlyError)) or "Permission denied" in text:
        remedy = "Name a directory that this user can create and write"
    else:
        remedy = "Check the disk and the kernel's log, then start the node again"
    return f"{layout.kind} in {path}: {what}: {text}. {remedy}"

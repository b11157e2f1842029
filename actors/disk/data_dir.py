"""A node's data directory, its identity and its lock (docs/internals/formats.md).

A new node writes `node.json` first. So if a directory has other files but no `node.json`, it does not belong to a node. The LMDB
environments repeat the random `incarnation_id` of `node.json`. This shows whether a log or buffer is left over from an earlier directory of
the same node.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import secrets
import shutil
import tempfile
import weakref
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from coterie.actors.config.environment import DEVELOPMENT_ID
from coterie.actors.disk import address_space
from coterie.actors.disk.flush import flush, sync_directory
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.disk.node_id import HARMLESS
from coterie.actors.disk.os_errors import storage_errors
from coterie.actors.disk.owners import give_back, refuse_shared
from coterie.actors.disk.platform_files import names_in, paths_below
from coterie.actors.disk.remedies import REPLACE
from coterie.actors.errors import StorageError
from coterie.actors.host_process.forks import reset_after_fork
from coterie.actors.reserve import reserve_of

FORMAT: Final = 1
LOCK_FILE: Final = "LOCK"
NODE_FILE: Final = "node.json"
POSITIONS_FILE: Final = "positions.jsonl"
HANDLERS_FILE: Final = "handlers.jsonl"
DAMAGE_FILE: Final = "damaged.json"
CACHE_FILE: Final = "saved-cache"
RESERVE: Final = 64 << 20  # Temporary files leave this many bytes of the disk free, even with a smaller `disk_reserve`.

_open_directories: weakref.WeakSet[DataDir] = weakref.WeakSet()


class DataDir:
    """An open and locked data directory.

    Attributes:
        lost: Set when the node's files were deleted or replaced. See `refuse_lost`.
    """

    def __init__(self, path: Path, identity: Identity, created: str, lock: int) -> None:
        self.path, self.identity, self.created = path, identity, created
        self.lost = False
        self._lock: int | None = lock
        _open_directories.add(self)

    @classmethod
    def open(cls, path: str | os.PathLike[str], node_id: str) -> DataDir:
        """Open or create the directory of a node.

        Raises:
            StorageError: The directory can't be used, is in use, or belongs to another node or user.
        """
        address_space.warn_if_low()
        directory = Path(path)
        with storage_errors(directory), contextlib.ExitStack() as undo:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            refuse_shared(directory)
            _refuse_foreign(directory)
            lock = _take_lock(directory)
            undo.callback(os.close, lock)
            _refuse_foreign(directory)
            try:
                identity, created = read_node(directory)
            except FileNotFoundError:
                identity = Identity(node_id, secrets.token_hex(16))
                created = _write_node(directory, identity)
            if identity.node_id != node_id:
                remedy = f"Start the node as {identity.node_id!r}, or name another directory"
                if node_id == DEVELOPMENT_ID:
                    remedy += f". To use a backup for development, restore it with `--id {node_id} --raft-addr 127.0.0.1:9520` instead"
                raise StorageError(f"node_id={node_id!r}: data_dir {str(directory)!r} belongs to node {identity.node_id!r}. {remedy}")
            undo.pop_all()
            return cls(directory, identity, created, lock)

    @property
    def raft_path(self) -> Path:
        return self.path / "raft"

    @property
    def members_path(self) -> Path:
        return self.path / "members.json"

    def buffer_path(self, repl_buffer_dir: str | os.PathLike[str] = "") -> Path:
        """Return where the buffer is. An empty directory never replaces an existing one."""
        inside = self.path / "buffer"
        if not os.fspath(repl_buffer_dir):
            return inside
        given = Path(repl_buffer_dir)
        with contextlib.suppress(OSError):  # After an error, either no buffer is inside, or opening the given buffer reports the error.
            if names_in(inside) and not (given.exists() and names_in(given)):
                return inside
        return given

    def close(self) -> None:
        """Release the lock. May be called twice."""
        if self._lock is not None:
            if not self.lost:
                give_back(self.path)
            fcntl.flock(self._lock, fcntl.LOCK_UN)
            self._close_lock()

    def _close_lock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def refuse_lost(directory: Path) -> None:
    """Raise OSError if `directory` no longer belongs to the node that has opened it.

    A file of that node would damage a restored directory, and keep a new node from starting in an empty one.
    """
    opened = [each for each in tuple(_open_directories) if each.path == directory and each._lock is not None]
    if opened and all(each.lost for each in opened):
        raise OSError(errno.ENOENT, "the data directory was deleted or replaced")


def _close_locks_in_child() -> None:
    """Close the lock files in a forked child, so that the locks end with the node."""
    for directory in list(_open_directories):
        directory._close_lock()


reset_after_fork(_close_locks_in_child)


# -- identity -------------------------------------------------------------------------------------------------------------------------


def _refuse_foreign(directory: Path) -> None:
    present = names_in(directory)
    if NODE_FILE not in present and present - HARMLESS:
        raise StorageError(
            f"data_dir={str(directory)!r}: contains other files ({min(present - HARMLESS)}) but no {NODE_FILE}, so it is not a node's directory; nothing was "
            "changed. Name an empty or a new directory"
        )


def read_node(directory: Path) -> tuple[Identity, str]:
    """Return the identity and the creation time from `node.json`.

    Raises:
        StorageError: `node.json` is damaged, or its format is newer.
        OSError: `node.json` can't be read, for example because it is missing.
    """
    text = (directory / NODE_FILE).read_bytes()
    try:
        node = json.loads(text)
        version = node["format"]
        if isinstance(version, int) and version > FORMAT:
            raise StorageError(
                f"data_dir={str(directory)!r}: format {version} is newer than the latest format that this version supports ({FORMAT}). "
                "Run the newer version of coterie that wrote it"
            )
        found, incarnation_id, created = node["node_id"], node["incarnation_id"], node["created"]
        if version != FORMAT or not all(isinstance(field, str) and field for field in (found, incarnation_id, created)):
            raise ValueError(f"a field of {node} is not valid in format {FORMAT}")
    except (ValueError, KeyError, TypeError) as error:
        raise StorageError(
            f"data_dir={str(directory)!r}: {NODE_FILE} is damaged: {error!r}. "
            f"Restore {NODE_FILE} from a backup of this directory, if you have one. {REPLACE}"
        ) from error
    return Identity(found, incarnation_id), created


def _write_node(directory: Path, identity: Identity) -> str:
    """Write `node.json`. Returns the time of creation, which the file contains."""
    created = datetime.now(UTC).isoformat(timespec="seconds")
    node = {"format": FORMAT, "node_id": identity.node_id, "incarnation_id": identity.incarnation_id, "created": created}
    write_durably(directory / NODE_FILE, json.dumps(node, ensure_ascii=False, indent=1).encode() + b"\n")
    sync_directory(directory.parent)
    return created


# -- the lock -------------------------------------------------------------------------------------------------------------------------


def _take_lock(directory: Path) -> int:
    # We don't use fcntl locks, because a process loses them when it closes any descriptor of the file.
    lock = os.open(directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        _flock(directory, lock, fcntl.LOCK_EX, "Stop that process, or give each node its own directory")
        try:
            os.ftruncate(lock, 0)
            os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
        except OSError as error:
            if error.errno != errno.ENOSPC:  # A node must start on a full disk, and the pid is only for error messages.
                raise
    except BaseException:
        os.close(lock)
        raise
    return lock


def _flock(directory: Path, lock: int, mode: int, remedy: str) -> None:
    try:
        fcntl.flock(lock, mode | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            raise
        holder = os.pread(lock, 32, 0).decode("ascii", "replace").strip() or "unknown"
        raise StorageError(f"data_dir={str(directory)!r}: is in use by process {holder}. {remedy}") from None


@contextlib.contextmanager
def locked_for_reading(directory: Path) -> Iterator[None]:
    """Keep nodes from starting in the directory while the caller reads it.

    Raises:
        StorageError: A node is running there.
    """
    with contextlib.ExitStack() as stack:
        with storage_errors(directory), contextlib.suppress(FileNotFoundError):  # A copy of a directory may have no lock file.
            lock = os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
            stack.callback(os.close, lock)
            _flock(directory, lock, fcntl.LOCK_SH, "Stop that node first, or use a copy of the directory")
        yield


# -- a directory for a restored node --------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def new_node_directory(path: str | os.PathLike[str], node_id: str) -> Iterator[Identity]:
    """Create a data directory, whose files the `with` block writes.

    `node.json` is written last, so no node can start in an incomplete directory. If the block fails, the subdirectories that it created are
    deleted.

    Raises:
        StorageError: The directory is not empty, or can't be written.
    """
    directory = Path(path)
    with storage_errors(directory), contextlib.ExitStack() as stack:
        make_directory(directory)
        _refuse_full(directory)
        stack.callback(os.close, _take_lock(directory))
        _own_as(directory, directory / LOCK_FILE)  # The lock file stays even if the block fails.
        _refuse_full(directory)
        identity = Identity(node_id, secrets.token_hex(16))
        try:
            yield identity
            _write_node(directory, identity)
            keep_owner(directory)
        except BaseException:
            for left in names_in(directory, HARMLESS):
                shutil.rmtree(directory / left, ignore_errors=True)
            raise


def _refuse_full(directory: Path) -> None:
    present = names_in(directory, HARMLESS)
    if present:
        raise StorageError(
            f"data_dir={str(directory)!r}: is not empty ({min(present)}); nothing was changed. Name a new or an empty directory, or move its contents away"
        )


def make_directory(directory: Path) -> None:
    """Create a directory and its missing parents. Raises OSError.

    If this process runs as root, they get the owner of the nearest existing parent.
    """
    new = [each for each in (directory, *directory.parents) if not each.exists()]
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for each in reversed(new):
        _own_as(each.parent, each)


def keep_owner(directory: Path) -> None:
    """If running as root, give all files to the directory's owner. Raises OSError."""
    _own_as(directory, *paths_below(directory))


def _own_as(model: Path, *paths: Path) -> None:
    if os.geteuid() == 0:
        owner = model.stat()
        for path in paths:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


# -- files and free space -------------------------------------------------------------------------------------------------------------


def room_in(directory: Path | None) -> int:
    """Return how many bytes a temporary file there may have. Raises OSError.

    In a data directory the limit is half of the free space above the reserve, because the content of the file becomes part of the node's
    state. A full disk would stop the node.

    Args:
        directory: None means the system's temporary directory.
    """
    if directory is None:
        return shutil.disk_usage(tempfile.gettempdir()).free
    return max(0, (shutil.disk_usage(directory).free - max(RESERVE, reserve_of(directory))) // 2)


def least_free(directory: Path) -> int:
    """Return how many bytes a streamed snapshot must leave free. Raises OSError.

    A streamed snapshot is installed while it arrives, without a temporary copy.
    """
    return min(RESERVE, shutil.disk_usage(directory).total // 8) // 2


def write_durably(path: Path, content: bytes) -> None:
    """Replace a small file atomically, even across a crash. Raises OSError."""
    refuse_lost(path.parent)
    temporary = path.with_name(path.name + ".tmp")
    temporary.unlink(missing_ok=True)  # The file may be left over from a crash, or be a link that an attacker placed.
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        flush(file.fileno())
    temporary.replace(path)
    sync_directory(path.parent)

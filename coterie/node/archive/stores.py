"""Stores the archive's objects. This module has the interface, and `file://`.

A name is relative to the archive's root, and has slashes. An object appears whole or not at all. Any thread may use a store.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, Protocol

from coterie.actors.config.archive import parse_archive
from coterie.actors.disk.flush import flush, sync_directory
from coterie.node.archive.bucket import Bucket
from coterie.node.archive.errors import ArchiveError, Busy, Full, Unreadable

__all__ = ["ArchiveError", "Directory", "Patient", "Store", "Unreadable", "open_store"]

PATIENCE: Final = 180.0  # A command repeats a request to a busy bucket for this many seconds.
FIRST_PAUSE: Final = 0.25  # The pause between its tries doubles from here, in seconds.
LONGEST_PAUSE: Final = 5.0


class Store(Protocol):
    """All methods raise ArchiveError. A missing root or bucket never looks empty."""

    url: str

    def put(self, name: str, data: bytes) -> None:
        """Store an object durably."""

    def get(self, name: str) -> bytes:
        """Return an object. Raises Unreadable if it is missing."""

    def names(self, folder: str) -> list[str]:
        """Return the whole names of all objects in a folder and below it, sorted."""

    def folders(self, folder: str) -> list[str]:
        """Return the names of the folders directly in a folder, sorted.

        The root is "".
        """

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects. A missing one is no error."""

    def delete_folder(self, folder: str) -> None:
        """Delete a folder with all that it has, even if that is no object."""


def open_store(url: str) -> Store:
    """Return the store of a URL, without a request. Raises ArchiveError."""
    try:
        bucket, path = parse_archive(url)
    except ValueError as error:
        raise ArchiveError(f"the archive's URL {error}") from None
    if not bucket:
        return Directory(url, Path(path))
    return Bucket(url, bucket, path)


class Patient:
    """A `Store` for a command, which waits for a busy bucket.

    Only the thread that has created it waits. Other threads get `Busy` at once, because Ctrl-C would not end their wait.

    Args:
        note: Tells the user about the first wait.
    """

    def __init__(self, store: Store, note: Callable[[str], object]) -> None:
        self.url = store.url
        self._store = store
        self._note: Callable[[str], object] | None = note
        self._thread = threading.current_thread()

    def _repeat[A, T](self, request: Callable[[A], T], argument: A) -> T:
        until = time.monotonic() + PATIENCE
        pause = FIRST_PAUSE
        while True:
            try:
                return request(argument)
            except Busy as error:
                if threading.current_thread() is not self._thread or time.monotonic() >= until:
                    raise
                if self._note is not None:
                    self._note(f"{error}; trying again for up to {PATIENCE:.0f} s")
                    self._note = None
            time.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)

    def put(self, name: str, data: bytes) -> None:
        self._repeat(lambda name: self._store.put(name, data), name)

    def get(self, name: str) -> bytes:
        return self._repeat(self._store.get, name)

    def names(self, folder: str) -> list[str]:
        return self._repeat(self._store.names, folder)

    def folders(self, folder: str) -> list[str]:
        return self._repeat(self._store.folders, folder)

    def delete(self, names: Sequence[str]) -> None:
        self._repeat(self._store.delete, names)

    def delete_folder(self, folder: str) -> None:
        self._repeat(self._store.delete_folder, folder)


class Directory:
    """A `Store` in a directory.

    It never creates the root, which may be a missing mount.
    """

    def __init__(self, url: str, root: Path) -> None:
        self.url, self._root = url, root

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """Convert errors, and never take a missing root for an empty folder."""
        try:
            try:
                yield
            finally:
                os.close(os.open(self._root, os.O_RDONLY | os.O_DIRECTORY))
        except (FileNotFoundError, NotADirectoryError) as error:
            if self._root.is_dir():
                raise ArchiveError(f"{self.url}: {error.filename}: {error.strerror}; check what else changes that directory") from None
            raise ArchiveError(f"{self.url}: there is no such directory; mount its disk, or create it for the node's user") from None
        except OSError as error:
            kind = Full if error.errno in (errno.ENOSPC, errno.EDQUOT) else ArchiveError
            raise kind(f"{self.url}: {error.strerror}; check that file system, and this user's permissions") from None

    def put(self, name: str, data: bytes) -> None:
        with self._errors():
            try:
                self._write(name, data)
            except OSError:
                self._remove_empty_folders([name])  # An empty folder in the root would look like a lineage.
                raise

    def _write(self, name: str, data: bytes) -> None:
        path = self._root / name
        temporary = path.with_name(f".{secrets.token_hex(8)}.part")
        for folder in reversed(Path(name).parents[:-1]):
            with contextlib.suppress(FileExistsError):
                (self._root / folder).mkdir(mode=0o700)
                sync_directory(self._root / folder.parent)
        try:
            with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(data)
                file.flush()
                flush(file.fileno())
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)
        sync_directory(path.parent)

    def get(self, name: str) -> bytes:
        with self._errors():
            try:
                return (self._root / name).read_bytes()
            except FileNotFoundError:
                raise Unreadable(f"the object {name} is missing") from None

    def names(self, folder: str) -> list[str]:
        with self._errors():
            return sorted(self._below(folder))

    def _below(self, folder: str) -> Iterator[str]:
        for entry in self._entries(folder):
            name = f"{folder}/{entry.name}"
            yield from self._below(name) if entry.is_dir(follow_symlinks=False) else (name,)

    def folders(self, folder: str) -> list[str]:
        with self._errors():
            return sorted(entry.name for entry in self._entries(folder) if entry.is_dir())

    def _entries(self, folder: str) -> list[os.DirEntry[str]]:
        try:
            return list(os.scandir(self._root / folder))
        except FileNotFoundError:
            return []

    def delete(self, names: Sequence[str]) -> None:
        with self._errors():
            for name in names:
                (self._root / name).unlink(missing_ok=True)
            self._remove_empty_folders(names)

    def delete_folder(self, folder: str) -> None:
        with self._errors():
            if (self._root / folder).exists():
                shutil.rmtree(self._root / folder)

    def _remove_empty_folders(self, names: Sequence[str]) -> None:
        for folder in sorted({folder for name in names for folder in Path(name).parents[:-1]}, reverse=True):
            with contextlib.suppress(OSError):  # A folder that still has objects stays.
                (self._root / folder).rmdir()

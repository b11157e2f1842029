"""Explains the errors of a data directory.

It imports no LMDB, so the application's process may use it.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from pathlib import Path

from coterie.actors.errors import StorageError


class Inaccessible(StorageError):
    """A database can't be used now, for a reason that is no sign of damage."""


@contextlib.contextmanager
def storage_errors(directory: Path) -> Iterator[None]:
    """Convert OSErrors to StorageErrors that say what to do."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOTDIR, errno.EEXIST):
            text = "is not a directory. Name an existing or a new directory"
        elif error.errno in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOENT):
            text = f"is not writable ({error.strerror}). Run this as the user of the directory, or name one that this user can create and write"
        else:
            text = f"{error.strerror or error}. Check that file system, or name another directory"
        raise StorageError(f"data_dir={str(directory)!r}: {text}") from error

"""Notices that a node's files were deleted, and that its last run was killed.

LMDB keeps its files open. If they are deleted or replaced, writes still succeed, but the next start doesn't find them.
The file `running` exists while a node runs, so a node that finds it at its start knows that the last one did not stop.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Final

RUNNING_FILE: Final = "running"
FAILED_FILE: Final = "failed"
_GONE: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ESTALE})


class OpenFiles:
    """Remembers which files some paths name. Raises OSError.

    The files must stay open, so that no other file gets their inodes.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        # The paths are absolute, since the application may change its working directory.
        self._files = [(path.absolute(), path.resolve(), path.stat()) for path in paths]

    def loss(self) -> str:
        """Say which file is no longer at its path. Returns "" if all are."""
        for given, real, opened in self._files:
            # A deployment may remove a symbolic link that led to the file. That loses nothing, unless the link now leads to another file.
            for path in dict.fromkeys((real, given)):
                try:
                    if not os.path.samestat(path.stat(), opened):
                        return f"{path} was replaced"
                except OSError as error:
                    if path == real and error.errno in _GONE:
                        return f"{path} was deleted or moved"
        return ""


class RunningFile:
    """The file that says that a node runs in a data directory.

    No method raises, because a node must start and stop on a full disk.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory.absolute() / RUNNING_FILE

    def take_failure(self) -> bool:
        """Return whether the last node had failed, and forget that."""
        try:
            self._path.with_name(FAILED_FILE).unlink()
        except OSError:
            return False
        return True

    def create(self) -> str:
        """Mark the directory for this process.

        Returns:
            How the process of the last node ended, such as "process 12 was killed by SIGKILL". "" if that node has stopped.
        """
        ending = self._last_ending()
        with contextlib.suppress(OSError):
            self._path.unlink(missing_ok=True)
            self._write(os.O_CREAT | os.O_EXCL, f"{os.getpid()}\n")
        return ending

    def note_exit(self, pid: int, code: int) -> None:
        """Add the exit code of a node's process, which only its parent learns."""
        with contextlib.suppress(OSError):
            self._write(os.O_APPEND, f"{pid} {code}\n")

    def remove(self, failed: bool = False) -> None:
        """Note that the node stops."""
        with contextlib.suppress(OSError):
            if failed:
                self._path.replace(self._path.with_name(FAILED_FILE))  # A rename needs no free space.
            else:
                self._path.unlink()

    def _write(self, flags: int, line: str) -> None:
        with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_NOFOLLOW | flags, 0o600), "w") as file:
            file.write(line)

    def _last_ending(self) -> str:
        unknown = "ended without stopping: a signal such as SIGKILL killed it, or its machine went down"
        try:
            (pid, *_), *exits = (tuple(map(int, line.split())) for line in self._path.read_bytes().splitlines())
            code = next((code for ended, code in exits if ended == pid), None)
        except OSError:
            return ""
        except ValueError:  # A power failure or a full disk has cut off the content.
            return f"process {unknown}"
        return f"process {pid} {unknown if code is None else describe_exit(code)}"


def describe_exit(code: int) -> str:
    """Describe a `returncode` of `subprocess`, to continue "the process …"."""
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"

"""Lets the next start know that a node's process has crashed in C code.

Damaged pages end LMDB with SIGABRT, SIGSEGV or SIGBUS. Then `faulthandler` writes to this file. A kill leaves it empty.
No method raises, because a node must start and stop on a full disk.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
from pathlib import Path
from typing import Final

CRASH_FILE: Final = "crash.log"


class CrashFile:
    """The file for the tracebacks of a crash."""

    def __init__(self, directory: Path) -> None:
        self._path = directory.absolute() / CRASH_FILE
        self._descriptor: int | None = None

    def read(self) -> str:
        """Return the signal and the tracebacks of the last crash, "" if there was none."""
        try:
            return self._path.read_text(errors="replace")
        except OSError:
            return ""

    def watch(self) -> None:
        """Forget the last crash, and record the next one. Lock the directory first."""
        with contextlib.suppress(OSError):
            self._path.unlink(missing_ok=True)
            if not faulthandler.is_enabled():  # `faulthandler` has only one file, which the application may have chosen.
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                faulthandler.enable(self._descriptor)

    def close(self, disk_answers: bool = True) -> None:
        """Stop recording, and remove the empty file, unless that would hang."""
        if self._descriptor is None:
            return
        faulthandler.disable()
        with contextlib.suppress(OSError):
            # The directory may be another node's by now.
            if disk_answers and os.path.samestat(self._path.stat(), os.fstat(self._descriptor)):
                self._path.unlink()
        os.close(self._descriptor)
        self._descriptor = None

"""Tells a full disk from a broken one. LMDB may report either as an I/O error."""

from __future__ import annotations

import errno
import math
import os
import time
from pathlib import Path
from typing import Final

from coterie.actors.reserve import SHARE

FULL_BYTES: Final = 256 << 10  # If a write fails with fewer than this many bytes free, we treat the disk as full.
RECENTLY_FULL: Final = 60.0  # For this many seconds after the disk was full, one I/O error counts as a full disk too.
# A failed write of the node's other store, or a temporary file, can fill a disk for a moment. So while fewer than NEARLY_FULL bytes are
# free, DOUBTFUL_WRITES I/O errors in a row count as a full disk too.
NEARLY_FULL: Final = 256 << 20
DOUBTFUL_WRITES: Final = 3


class FullDiskDetector:
    """Judges the failed writes of the environment in directory `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen_full_at = -math.inf  # This is the time of the latest failed write, if the disk was full then.
        self._doubtful_writes = 0  # This counts the writes in a row that have failed although some space was left.

    def note_success(self) -> None:
        self._doubtful_writes = 0

    def lacked_space(self, error: Exception) -> bool:
        """Like `is_full`, but somebody may have freed a full disk since the write.

        A broken disk fails the next writes too.
        """
        now = time.monotonic()
        was_full = now - self._seen_full_at < RECENTLY_FULL
        is_full = self.is_full(error)
        self._seen_full_at = now if is_full else -math.inf
        self._doubtful_writes = 0 if is_full else self._doubtful_writes + 1
        may_have_been_full = self._doubtful_writes <= DOUBTFUL_WRITES and self.is_full(error, NEARLY_FULL)
        return is_full or may_have_been_full or (was_full and os.strerror(errno.EIO) in str(error))

    def is_full(self, error: Exception, least: int = FULL_BYTES) -> bool:
        if os.strerror(errno.ENOSPC) in str(error):
            return True
        if os.strerror(errno.EIO) not in str(error):  # LMDB reports an incomplete write as an "Input/output error".
            return False
        try:
            system = os.statvfs(self._path)
        except OSError:
            return False
        has_reserve = least > FULL_BYTES and system.f_bavail >= system.f_blocks // SHARE  # No reserve is larger than this share.
        return system.f_bavail * system.f_frsize < least and not has_reserve

"""Sizes the objects of an archive to the speed of its uplink.

A request has a time limit, and a stop cuts it off. So objects begin small, and grow only while they arrive quickly.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Final

SMALLEST: Final = 64 << 10
QUICK: Final = 4.0  # After an upload within this many seconds, the next object may be twice as large.


class Pace:
    """The uploads of one thread.

    Attributes:
        size: The bytes that the next object should have at most.
    """

    def __init__(self, largest: int) -> None:
        self._largest = largest
        self.size = SMALLEST

    @contextlib.contextmanager
    def uploading(self, size: int) -> Iterator[None]:
        """Time the upload of so many bytes. After a failure, begin small again."""
        before, self.size = self.size, SMALLEST
        began = time.monotonic()
        yield
        is_quick = time.monotonic() - began < QUICK
        self.size = min(max(before, 2 * size), self._largest) if is_quick else max(SMALLEST, min(before, size))

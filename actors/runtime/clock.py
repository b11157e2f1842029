"""The clock of leases and of the age of views."""

from __future__ import annotations

import math
import time
from typing import Final

# `time.monotonic` stops while the machine is suspended. These don't: CLOCK_BOOTTIME on Linux, and CLOCK_MONOTONIC on macOS.
_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def now() -> float:
    """Return seconds since some moment, including those in which the machine slept."""
    return time.clock_gettime(_CLOCK)


def for_timer(when: float) -> float | None:
    """Convert a time of this clock for `Actor.wake_at`. Infinity means never."""
    return None if when == math.inf else when - now() + time.monotonic()

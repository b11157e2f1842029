"""Parses and formats durations.

Users write seconds as a number, a `timedelta`, or Go's notation (`1500ms`, `1.5s`, `1m30s`).
"""

from __future__ import annotations

import math
import re
from datetime import timedelta
from typing import Final

LONGEST: Final = 1e9  # seconds (31 years); a longer timer would crash its actor

_UNITS: Final = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_PART: Final = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|μs|ms|s|m|h)")


def seconds(value: object) -> float:
    """Convert a duration to seconds. Raises ValueError, which says what is valid."""
    if isinstance(value, timedelta):
        number = value.total_seconds()
    elif isinstance(value, (int, float)) and not isinstance(value, bool):
        number = float(value)
    elif isinstance(value, str):
        number = _parse(value.strip())
    else:
        raise ValueError("give seconds as a number, a timedelta, or text such as '1500ms', '1.5s', '1m30s'")
    if not math.isfinite(number) or number < 0:
        raise ValueError("give a duration of zero or more")
    return number


def _parse(text: str) -> float:
    if text == "0":
        return 0.0
    total, position = 0.0, 0
    for match in _PART.finditer(text):
        if match.start() != position:
            break
        total += float(match[1]) * _UNITS[match[2]]
        position = match.end()
    if not text or position != len(text):
        raise ValueError("give a duration such as '1500ms', '1.5s', '1m30s' (units: ns us ms s m h)")
    return total


def brief_duration(seconds: float) -> str:
    """Return a duration in its largest unit, such as 12 s, 4 min, 3 h or 2 days."""
    for size, unit in ((86400, "days"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"

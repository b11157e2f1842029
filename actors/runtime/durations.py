"""Parses and formats durations.

Users write seconds as a number, a `timedelta`, or text: `30`, `1500ms`, `1m30s`, `90 s`, `2 days`, `PT5M` or `1:30:00`.
"""

from __future__ import annotations

import math
import re
from datetime import timedelta
from typing import Any, Final

from coterie.actors.runtime.arguments import MAX_TEXT, trimmed

Duration = float | str | timedelta

LONGEST: Final = 1e9  # A duration has at most this many seconds (31 years). A longer timer would crash its actor.

_UNITS: Final = {
    name: size
    for size, names in {
        1e-9: "ns nanosecond nanoseconds",
        1e-6: "us µs μs microsecond microseconds",
        1e-3: "ms msec millisecond milliseconds",
        1.0: "s sec secs second seconds",
        60.0: "m min mins minute minutes",
        3600.0: "h hr hrs hour hours",
        86400.0: "d day days",
        604800.0: "w wk week weeks",
    }.items()
    for name in names.split()
}
_NUMBER: Final = r"(\d+(?:_\d+)*(?:\.\d*)?|\.\d+)"
_SECONDS: Final = re.compile(rf"{_NUMBER}(?:[eE][+-]?\d+)?")
_PART: Final = re.compile(rf"{_NUMBER}\s*([^\W\d_]+)(?:,?\s+(?:and\s+)?)?")
_CLOCK: Final = re.compile(r"(\d+):([0-5]\d):([0-5]\d(?:\.\d+)?)")  # This pattern matches the end of `str(timedelta)`.
_ISO: Final = re.compile(rf"P(?=.*\d)(?:{_NUMBER}W)?(?:{_NUMBER}D)?(?:T(?:{_NUMBER}H)?(?:{_NUMBER}M)?(?:{_NUMBER}S)?)?", re.IGNORECASE)
_VALID: Final = "give a duration such as '1500ms', '90s', '1h30m' or '7d', or seconds (units: ns us ms s m h d w)"


class Seconds(float):
    """A number that is known to count seconds, and so needs no unit."""

    __slots__ = ()


def known_seconds(value: Any) -> Any:
    """Read a duration of a format that counts seconds. Other values stay as they are."""
    try:
        return Seconds(seconds(value))
    except ValueError:
        return value


def seconds(value: Any) -> float:
    """Convert a duration to seconds. Raises ValueError, which says what is valid."""
    if isinstance(value, timedelta):
        number = value.total_seconds()
    elif isinstance(value, str):
        number = _parse(trimmed(value))
    elif (kind := getattr(getattr(value, "dtype", None), "kind", "")) == "m":
        # The value is numpy's timedelta64, whose number is not in seconds.
        number = _float(value / type(value)(1, "s"))
    elif hasattr(value, "__float__") and not isinstance(value, bool) and kind != "b":
        number = _float(value)
    else:
        raise ValueError("give seconds as a number, a timedelta, or text such as '1500ms', '90s', '1h30m' or '7d'")
    if not math.isfinite(number) or number < 0:
        raise ValueError("give a duration of zero or more")
    return number


def is_bare(value: Any) -> bool:
    """Return whether a valid duration is a number other than 0 without a unit."""
    if isinstance(value, str):
        has_unit = not _SECONDS.fullmatch(trimmed(value))
    else:
        has_unit = isinstance(value, timedelta | Seconds) or getattr(getattr(value, "dtype", None), "kind", "") == "m"
    return not has_unit and seconds(value) != 0


def age_seconds(value: Any) -> Seconds:
    """Like `seconds`, for an age at which data is deleted. It needs a unit.

    Other tools count such an age in days, and nobody can undo a deletion.
    """
    number = seconds(value)
    if is_bare(value):
        raise ValueError(f"needs a unit, such as {number:.15g}d or {number:.15g}s, because older data is deleted")
    return Seconds(number)


def _float(value: Any) -> float:
    try:
        return float(value)
    except TypeError, OverflowError:
        raise ValueError(_VALID) from None


def _parse(text: str) -> float:
    if not 0 < len(text) <= MAX_TEXT:
        raise ValueError(_VALID)
    if _SECONDS.fullmatch(text):
        return float(text)
    if iso := _ISO.fullmatch(text):
        return _sum(iso, "wdhms")
    total, position = 0.0, 0
    while position < len(text):
        if clock := _CLOCK.fullmatch(text, position):
            return total + _sum(clock, "hms")
        part = _PART.match(text, position)
        if part is not None and part[2] == "M":
            raise ValueError("M may mean minutes or months; give m for minutes, or d for days")
        if part is None or part[2].lower() not in _UNITS:
            raise ValueError(_VALID)
        total += float(part[1]) * _UNITS[part[2].lower()]
        position = part.end()
    return total


def _sum(match: re.Match[str], units: str) -> float:
    return sum(float(number) * _UNITS[unit] for number, unit in zip(match.groups("0"), units, strict=True))


def brief_duration(seconds: float) -> str:
    """Return a duration in its largest unit, such as 12 s, 4 min, 3 h or 2 days."""
    for size, unit in ((86400, "days"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"

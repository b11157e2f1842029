"""Calculates the due times of jobs, in milliseconds since the epoch.

A schedule is a string: `every 1h`, `cron 0 3 * * * Europe/Berlin`, or `always` for a job without due times.
Every process calculates the same due times from it, no matter when the process started.
"""

from __future__ import annotations

from bisect import bisect_left
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from typing import Final, Protocol
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import durations

ALWAYS: Final = "always"
SECOND, MINUTE, DAY = 1000, 60_000, 86_400_000  # milliseconds
MONDAY: Final = 4 * DAY  # the first Monday after the epoch; intervals count from here, so that a week begins on Monday

_UNITS: Final = (("h", 60 * MINUTE), ("m", MINUTE), ("s", SECOND), ("ms", 1))


class Schedule(Protocol):
    """The due times of a job."""

    def after(self, time: int) -> int:
        """Return the first due time after `time`."""
        ...

    def latest(self, time: int, since: int) -> int | None:
        """Return the last due time after `since`, up to `time`. None if there is none."""
        ...


def every(interval: object) -> str:
    """Return the schedule for an interval such as `1h`. Raises InvalidRequest."""
    text, rest = "", _milliseconds(interval)
    for unit, size in _UNITS:
        if rest >= size:
            text += f"{rest // size}{unit}"
            rest %= size
    return f"every {text}"


def cron(expression: str, tz: str = "UTC") -> str:
    """Return the schedule for a cron expression in `tz`. Raises InvalidRequest."""
    text = f"cron {' '.join(expression.split())} {tz}"
    parse(text)
    return text


@lru_cache(4096)
def parse(text: str) -> Schedule:
    """Return the due times of a schedule. Raises InvalidRequest, also for `ALWAYS`."""
    kind, _, rest = text.partition(" ")
    if kind == "every":
        return _Every(_milliseconds(rest))
    if kind == "cron":
        expression, _, tz = rest.rpartition(" ")
        return _Cron(expression, _zone(tz))
    raise InvalidRequest(f"schedule {text!r}: this version of coterie does not know it; upgrade this node")


class _Every:
    def __init__(self, interval: int) -> None:
        self._interval = interval

    def after(self, time: int) -> int:
        return time - (time - MONDAY) % self._interval + self._interval

    def latest(self, time: int, since: int) -> int | None:
        due = time - (time - MONDAY) % self._interval
        return due if due > since else None


class _Cron:
    """The due times of a cron expression.

    cronsim follows the daylight saving rules of Debian's cron. Under them, `*/5 2 * * *` would not run on a day without 2 o'clock.
    So this class gives cronsim times without a zone, unless the job runs in every hour.
    """

    def __init__(self, expression: str, zone: tzinfo) -> None:
        fields = expression.split()
        if len(fields) != 5:
            raise InvalidRequest(f"cron={expression!r} has {len(fields)} fields; use minute, hour, day of month, month, day of week")
        try:
            first = CronSim(expression, datetime(2000, 1, 1))
            next(first)
        except CronSimError as error:
            raise InvalidRequest(f"cron={expression!r}: {error}; for example, '0 3 * * *' is every day at 3:00") from None
        except StopIteration:
            raise InvalidRequest(f"cron={expression!r} is never due; correct the day or the month") from None
        self._hourly = len(first.hours) == 24
        if self._hourly:
            fields[1] = "*"
        self._expression, self._zone = " ".join(fields), zone

    def after(self, time: int) -> int:
        start = datetime.fromtimestamp(time // SECOND, self._zone)
        for local in CronSim(self._expression, start if self._hourly else start.replace(tzinfo=None)):
            due = round(local.timestamp()) * SECOND if self._hourly else self._instant(local)
            if due > time:  # false in an hour that daylight saving repeats
                return due
        raise OverflowError(f"cron={self._expression!r} has no due time after {start}")

    def latest(self, time: int, since: int) -> int | None:
        span = MINUTE
        while (due := self.after(max(since, time - span))) > time:
            if time - span <= since:
                return None
            span *= 4
        end = time  # nothing is due from here on
        while (following := self.after(due)) <= time:  # bisect, since there may be thousands
            middle = (following + end) // 2
            if (later := self.after(middle)) <= time:
                due = later
            else:
                due, end = following, middle
        return due

    def _instant(self, local: datetime) -> int:
        """Convert a local time to milliseconds since the epoch.

        If the time occurs twice, return the first occurrence. If daylight saving skips it, return the end of the gap.
        """
        first, second = (round(local.replace(tzinfo=self._zone, fold=fold).timestamp()) for fold in (0, 1))
        if first > second:  # only in a gap
            before = self._offset(second)
            first = bisect_left(range(second, first), True, key=lambda moment: self._offset(moment) != before) + second
        return first * SECOND

    def _offset(self, moment: int) -> object:
        return datetime.fromtimestamp(moment, self._zone).utcoffset()


def _milliseconds(interval: object) -> int:
    try:
        milliseconds = round(durations.seconds(interval) * 1000)
    except ValueError as error:
        raise InvalidRequest(f"every={interval!r}: {error}") from None
    if milliseconds < SECOND:
        raise InvalidRequest(f"every={interval!r} must be at least 1 second; use a job without a schedule for something that always runs")
    return milliseconds


def _zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):  # some names are directories
        raise InvalidRequest(f"tz={name!r} is not a time zone; use a name such as 'Europe/Berlin'") from None

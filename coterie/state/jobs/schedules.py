"""Calculates the due times of jobs, in milliseconds since the epoch.

A schedule is a string: `every 1h`, `cron 0 3 * * * Europe/Berlin`, or `always` for a job without due times.
Every process calculates the same due times from it, no matter when the process started.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple, Protocol
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import durations
from coterie.actors.runtime.arguments import trimmed

ALWAYS: Final = "always"
SECOND, MINUTE, DAY = 1000, 60_000, 86_400_000  # milliseconds
MONDAY: Final = 4 * DAY  # the first Monday after the epoch; intervals count from here, so that a week begins on Monday

_UNITS: Final = (("h", 60 * MINUTE), ("m", MINUTE), ("s", SECOND), ("ms", 1))
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_DAYS: Final = ["SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY"]
_MONTHS: Final = ["JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST", "SEPTEMBER", "OCTOBER", "NOVEMBER", "DECEMBER"]
_RANGE: Final = re.compile(r"([0-9]{1,2}|[A-Za-z]{3})-([0-9]{1,2}|[A-Za-z]{3})(?:/([0-9]{1,4}))?")


class _Field(NamedTuple):
    """A field of a cron expression. `names` names its values, from `first` on."""

    unit: str
    first: int
    last: int
    names: Sequence[str] = ()


_FIELDS: Final = (
    _Field("minutes", 0, 59),
    _Field("hours", 0, 23),
    _Field("days", 1, 31),
    _Field("months", 1, 12, _MONTHS),
    _Field("weekdays", 0, 6, _DAYS),
)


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


def cron(expression: str, tz: str | tzinfo = "UTC", *, is_stored: bool = False) -> str:
    """Return the schedule for a cron expression in `tz`. Raises InvalidRequest.

    Schedules are stored in the log, so the result uses only spellings that every version of coterie reads alike.

    Args:
        is_stored: Whether the expression belongs to a timer that already exists, which may have a step beyond its field.
    """
    if not isinstance(expression, str):
        raise InvalidRequest(f"cron={expression!r:.80}: give text such as '0 3 * * *', or use every= for an interval")
    written = " ".join(trimmed(expression).split())
    fields = re.sub(r" ?, ?", ",", _without_alias(written)).split()
    if len(fields) == len(_FIELDS):
        if not is_stored:
            _check_steps(fields, written)
        fields = [_usual_field(text, field) for text, field in zip(fields, _FIELDS, strict=True)]
    text = f"cron {' '.join(fields)} {zone_name(tz)}"
    parse(text)
    return text


def _without_alias(written: str) -> str:
    word, _, rest = written.partition(" ")
    if word.upper().startswith(("CRON_TZ=", "TZ=")):
        raise InvalidRequest(f"cron={written!r}: give the time zone separately, as cron={rest!r}, tz={word.partition('=')[2]!r}")
    if word.lower() in ("@every", "every"):
        raise InvalidRequest(f"cron={written!r}: give an interval as every={rest!r}")
    if word.startswith("@") and written.lower() not in _ALIASES:
        raise InvalidRequest(f"cron={written!r}: use one of {', '.join(_ALIASES)}, or omit cron for a job that always runs")
    return _ALIASES.get(written.lower(), written)


def _check_steps(fields: list[str], written: str) -> None:
    for text, field in zip(fields, _FIELDS, strict=True):
        for step in re.findall(r"/([0-9]{1,9})", text):
            if int(step) > field.last - field.first + 1:
                raise InvalidRequest(
                    f"cron={written!r}: a step starts again in each round of the {field.unit}, so this would not run every {step} {field.unit}; "
                    "use every= for such an interval, or name the times without a step"
                )


def _usual_field(text: str, field: _Field) -> str:
    """Rewrite `?`, whole names, and ranges that pass the end of the field."""
    if text == "?" and field.unit in ("days", "weekdays"):
        return "*"
    for word in re.findall(r"[A-Za-z]{4,}", text):
        if any(name.startswith(word.upper()) for name in field.names):
            text = text.replace(word, word[:3], 1)
    return ",".join(_usual_range(term, field) for term in text.split(","))


def _usual_range(term: str, field: _Field) -> str:
    match = _RANGE.fullmatch(term)
    if match is None:
        return term
    numbers = {name[:3]: number for number, name in enumerate(field.names, field.first)}
    start, end = (int(part) if part.isdigit() else numbers.get(part.upper(), -1) for part in match.group(1, 2))
    step, count = int(match[3] or 1), field.last - field.first + 1
    if not step or not field.first <= end <= start <= (7 if field.unit == "weekdays" else field.last):
        return term
    if start == end:
        return match[1] if match[3] else term  # before version 2.9, cronsim reads `5-5/2` as `5/2`
    values = [(value - field.first) % count + field.first for value in range(start, end + count + 1)]
    return ",".join(map(str, values[::step]))


def zone_name(tz: object) -> str:
    """Return the name of a time zone in the IANA database. Raises InvalidRequest.

    Args:
        tz: A name, or a zone of `zoneinfo`, `datetime`, pytz or pendulum.
    """
    if isinstance(tz, tzinfo):
        offset = tz.utcoffset(None)
        if offset == timedelta(0):
            return "UTC"
        name = getattr(tz, "key", None) or getattr(tz, "zone", None)
        if name is None and isinstance(tz, timezone) and offset is not None and not offset % timedelta(hours=1):
            name = f"Etc/GMT{-offset // timedelta(hours=1):+}"  # these names have the opposite sign
        tz = name or tz
    if not isinstance(tz, str):
        raise InvalidRequest(f"tz={tz!r:.80} has no name that other nodes know; use a name such as 'Europe/Berlin', or a ZoneInfo")
    name = trimmed(tz)
    if name.upper() == "UTC":
        return "UTC"
    try:
        zone(name)
    except InvalidRequest:
        name = next((known for known in available_timezones() if known.lower() == name.lower().replace(" ", "_")), name)
        zone(name)
    return name


@lru_cache(4096)
def parse(text: str) -> Schedule:
    """Return the due times of a schedule. Raises InvalidRequest, also for `ALWAYS`."""
    kind, _, rest = text.partition(" ")
    if kind == "every":
        return _Every(_milliseconds(rest))
    if kind == "cron":
        expression, _, tz = rest.rpartition(" ")
        return _Cron(expression, zone(tz))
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


def zone(name: str) -> tzinfo:
    """Return the zone with a name that `zone_name` returned. Raises InvalidRequest."""
    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:  # some names are directories
        raise InvalidRequest(f"tz={name!r} is not a time zone; use a name such as 'Europe/Berlin'") from None

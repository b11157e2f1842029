"""Due times of jobs."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.errors import InvalidRequest
from coterie.state.jobs.schedules import ALWAYS, cron, every, parse
from tests.support.speed import at_most

HOUR, DAY = 3_600_000, 86_400_000
HELSINKI, PACIFIC = "Europe/Helsinki", "US/Pacific"


def ms(text: str, tz: str = "UTC") -> int:
    return round(datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(tz)).timestamp() * 1000)


def local(due: int, tz: str) -> str:
    return datetime.fromtimestamp(due / 1000, ZoneInfo(tz)).strftime("%Y-%m-%d %H:%M")


def dues(schedule: str, start: int, end: int) -> list[int]:
    found = []
    due = parse(schedule).after(start)
    while due < end:
        found.append(due)
        due = parse(schedule).after(due)
    return found


@pytest.mark.parametrize(
    ("interval", "text", "first"),
    [
        ("1h", "every 1h", "2026-05-06 08:00"),
        (3600, "every 1h", "2026-05-06 08:00"),
        ("90m", "every 1h30m", "2026-05-06 09:00"),
        ("24h", "every 24h", "2026-05-07 00:00"),
        (timedelta(weeks=1), "every 168h", "2026-05-11 00:00"),  # a Monday
        ("1m30.5s", "every 1m30s500ms", None),
    ],
)
def test_intervals_follow_the_clock(interval: object, text: str, first: str | None) -> None:
    assert every(interval) == text
    start = ms("2026-05-06 07:48:13")
    assert first is None or parse(text).after(start) == ms(first)
    due = parse(text).after(start)
    length = round(parse(text).after(due) - due)
    assert parse(text).latest(start, 0) == due - length
    assert parse(text).latest(due, 0) == due
    assert parse(text).latest(due - 1, due - length) is None


@pytest.mark.long
@pytest.mark.parametrize("tz", [HELSINKI, PACIFIC])
@pytest.mark.parametrize("expression", ["0 0 * * *", "30 2 * * *", "30 3 * * *", "59 1 * * *", "*/30 2 * * *", "15 3,14 * * *"])
def test_in_ten_years_due_times_always_advance_and_no_day_is_missing(expression: str, tz: str) -> None:
    start, end = ms("2026-01-01 00:00", tz) - 1, ms("2036-01-01 00:00", tz)
    found = dues(cron(expression, tz), start, end)
    assert all(earlier < later for earlier, later in pairwise(found))
    days = Counter(local(due, tz)[:10] for due in found)
    assert len(days) == 3652
    usual = max(days.values())
    odd = {day: count for day, count in days.items() if count != usual}
    assert len(odd) <= (10 if expression.startswith("*/30") else 0)  # on a day without 2 o'clock, the runs of that hour become one


@pytest.mark.parametrize(
    ("tz", "day", "expression", "expected"),
    [
        (HELSINKI, "2026-03-29", "30 3 * * *", ["04:00"]),  # no 3 o'clock: right after the gap
        (HELSINKI, "2026-03-29", "10,40 3,4 * * *", ["04:00", "04:10", "04:40"]),
        (HELSINKI, "2026-03-29", "30 */3 * * *", ["00:30", "04:00", "06:30", "09:30", "12:30", "15:30", "18:30", "21:30"]),
        (HELSINKI, "2026-10-25", "30 3 * * *", ["03:30"]),  # 3 o'clock occurs twice
        (PACIFIC, "2026-03-08", "30 2 * * *", ["03:00"]),
        (PACIFIC, "2026-11-01", "30 1 * * *", ["01:30"]),
        ("Australia/Lord_Howe", "2026-10-04", "15 2 * * *", ["02:30"]),  # half an hour is missing
        ("America/Havana", "2026-03-08", "0 0 * * *", ["01:00"]),  # midnight is missing
    ],
)
def test_daylight_saving(tz: str, day: str, expression: str, expected: list[str]) -> None:
    start = ms(f"{day} 12:00", tz)
    found = [local(due, tz) for due in dues(cron(expression, tz), start - DAY, start + DAY)]
    assert [text[11:] for text in found if text.startswith(day)] == expected


@pytest.mark.parametrize("expression", ["0 * * * *", "0 0-23 * * *", "0 */1 * * *"])
@pytest.mark.parametrize("tz", [HELSINKI, PACIFIC])
def test_an_hourly_job_runs_in_every_real_hour(expression: str, tz: str) -> None:
    found = dues(cron(expression, tz), ms("2026-01-01 00:00"), ms("2027-01-01 00:00"))
    assert {later - earlier for earlier, later in pairwise(found)} == {HOUR}


@given(
    st.sampled_from(["30 2 * * *", "30 1,3 * * *", "*/20 2-3 * * *", "0 * * * *", "17 */2 * * 0", "5 4 1 * *"]),
    st.sampled_from([HELSINKI, PACIFIC, "Australia/Lord_Howe", "America/Havana", "Asia/Kolkata", "UTC"]),
    st.sampled_from(["2026-03-08", "2026-03-29", "2026-10-04", "2026-10-25", "2026-11-01", "2026-07-01"]),
    st.integers(-30 * HOUR, 30 * HOUR),
)
def test_every_process_finds_the_same_due_times(expression: str, tz: str, day: str, offset: int) -> None:
    """A process that looks at any moment finds the due times that one which looked earlier has found."""
    schedule, middle = cron(expression, tz), ms(f"{day} 02:00", tz)
    now = middle + offset
    found = dues(schedule, middle - 2 * DAY, middle + 40 * DAY)
    assert parse(schedule).after(now) == min(due for due in found if due > now)
    assert parse(schedule).latest(now, middle - 2 * DAY) == max((due for due in found if due <= now), default=None)


def test_the_latest_due_time_of_a_rare_schedule() -> None:
    schedule = parse(cron("0 0 29 2 *"))
    assert schedule.latest(ms("2027-06-01"), ms("2020-01-01")) == ms("2024-02-29")
    assert schedule.latest(ms("2027-06-01"), ms("2025-01-01")) is None


def test_the_latest_of_many_due_times_is_found_fast() -> None:
    """Nodes look for it at each change of the job, and meanwhile answer nobody else."""
    schedule = parse(cron("* * * 1 *"))
    with at_most(0.5):
        assert schedule.latest(ms("2026-12-10"), 0) == ms("2026-01-31 23:59")


def test_text_of_a_schedule() -> None:
    assert cron(" 0  3 * * MON ") == "cron 0 3 * * MON UTC"
    assert parse("cron 0 3 * * MON UTC").after(ms("2026-05-06")) == ms("2026-05-11 03:00")


@pytest.mark.parametrize(
    ("expression", "tz", "text"),
    [
        ("0 3 * *", "UTC", "has 4 fields"),
        ("0 0 3 * * *", "UTC", "has 6 fields"),
        ("61 3 * * *", "UTC", "Bad minute"),
        ("0 0 30 2 *", "UTC", "day"),
        ("0 3 * * *", "Europe/Atlantis", "tz='Europe/Atlantis' is not a time zone"),
        ("0 3 * * *", "Europe", "tz='Europe' is not a time zone"),
        ("0 3 * * *", "../etc/passwd", "is not a time zone"),
    ],
)
def test_an_invalid_expression_is_refused(expression: str, tz: str, text: str) -> None:
    with pytest.raises(InvalidRequest, match=text):
        cron(expression, tz)


@pytest.mark.parametrize("interval", ["1 month", 0, 0.5, -1, None, "10ms"])
def test_an_invalid_interval_is_refused(interval: object) -> None:
    with pytest.raises(InvalidRequest, match="every="):
        every(interval)


@pytest.mark.parametrize("text", ["", ALWAYS, "lunar full-moon", "every", "every 0", "cron", "cron * * * * *"])
def test_an_unknown_schedule_is_refused(text: str) -> None:
    with pytest.raises(InvalidRequest):
        parse(text)


def test_due_times_in_utc_need_no_zone() -> None:
    assert parse(cron("0 3 * * *")).after(ms("2026-05-06")) == round(datetime(2026, 5, 6, 3, tzinfo=UTC).timestamp() * 1000)

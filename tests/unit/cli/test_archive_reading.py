"""The commands for an archive read a moment for certain, and wait for a busy bucket."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from coterie.cli.archive import parse_moment
from coterie.cli.output import CommandError
from coterie.node.archive import stores
from tests.support.fake_bucket import EMPTY, URL, answering, error


@pytest.mark.parametrize(
    "text",
    [
        *("2020-01-03T09:41Z", "2020-01-03 09:41:00 UTC", "2020-01-03T09:41:00.000Z", "20200103T094100Z"),
        *("2020-01-03T10:41+01:00", "2020-01-03 04:41:00 -0500", "2020-01-03 10:41:00+01"),
    ],
)
def test_a_clear_moment_is_read(text):
    assert parse_moment(text) == datetime(2020, 1, 3, 9, 41, tzinfo=UTC).timestamp() * 1000


@pytest.mark.parametrize(
    "text",
    [
        *("2020-01-03T09.41Z", "2020-01-03T09:41.30Z", "2020-01-03T09,41Z", "2020-01-03-09-15", "2020-01-03T09-10"),
        *("2020-01-03T09:41-10", "2020-01-03T09-10:00", "2020-01-03T09:41+01.30", "2020-01-03T09:41:30-20", "2020-01-03109:41Z"),
    ],
)
def test_a_doubtful_moment_is_refused(text):
    with pytest.raises(CommandError, match="a time with its zone"):
        parse_moment(text)


@pytest.fixture
def clock(monkeypatch):
    """Let the pauses of a command pass at once."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, sleep=lambda seconds: setattr(clock, "now", clock.now + seconds))
    monkeypatch.setattr(stores, "time", clock, raising=False)
    monkeypatch.setattr(stores, "FIRST_PAUSE", 40.0, raising=False)
    monkeypatch.setattr(stores, "LONGEST_PAUSE", 40.0, raising=False)
    return clock


@pytest.mark.parametrize("status", [503, 429])
def test_a_restore_outlasts_a_minute_of_slow_down(clusterctl, tmp_path, clock, status):
    def answer(path):
        if clock.now < 70:
            return status, error("SlowDown")
        return (200, EMPTY) if "list-type" in path else (404, error("NoSuchKey"))

    with answering(answer):
        ran = clusterctl("restore", URL, str(tmp_path / "data"))
    assert "has no archive" in ran.err
    assert ran.err.count("trying again") == 1


@pytest.mark.parametrize(
    ("status", "code", "waits"), [(503, "SlowDown", True), (501, "NotImplemented", False), (403, "AccessDenied", False)]
)
def test_a_restore_gives_up_at_once_unless_the_bucket_may_recover(clusterctl, tmp_path, clock, status, code, waits):
    with answering(lambda _: (status, error(code))):
        ran = clusterctl("restore", URL, str(tmp_path / "data"))
    assert (ran.code, code in ran.err, clock.now > 0) == (2, True, waits)

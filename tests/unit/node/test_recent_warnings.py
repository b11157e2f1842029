"""Warnings about past events end after a while."""

from __future__ import annotations

from coterie.node.warnings import RECENT, RecentWarnings
from coterie.proto.warning_kinds import LOGS_DROPPED


def test_warning_ends_some_time_after_the_latest_event() -> None:
    recent = RecentWarnings()
    recent.happened("events", "events crashed", 10.0)
    recent.happened("management", "management crashed", 20.0)
    recent.happened("events", "events crashed again", 30.0)
    assert recent.warnings(31.0) == ["events crashed again", "management crashed"]
    assert recent.warnings(21.0 + RECENT) == ["events crashed again"]
    assert recent.warnings(31.0 + RECENT) == []


def test_count_is_a_warning_only_after_it_has_grown() -> None:
    recent = RecentWarnings()
    recent.counted("records", 0, LOGS_DROPPED("records were dropped"), 0.0)
    assert recent.warnings(1.0) == []
    recent.counted("records", 5, LOGS_DROPPED("records were dropped"), 2.0)
    recent.counted("records", 5, LOGS_DROPPED("records were dropped"), 500.0)
    assert recent.warnings(501.0) == ["5 records were dropped"]
    assert recent.warnings(3.0 + RECENT) == [], "the count did not grow again"
    recent.counted("records", 6, LOGS_DROPPED("records were dropped"), 5000.0)
    assert recent.warnings(5001.0) == ["6 records were dropped"]

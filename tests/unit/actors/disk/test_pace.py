"""A disk counts as slow only if it stays slow, and never changes its class at once."""

import pytest

from coterie.actors.disk.pace import Commit, Pace, PaceMeter


def paces(*phases):
    """Run phases of (seconds, duration of a commit). Returns {time: the new pace}."""
    meter = PaceMeter()
    changes = {}
    now = 1000.0
    for length, seconds in phases:
        end = now + length
        while now < end:
            now += max(seconds, 0.25)
            before = meter.pace
            meter.look(Commit(now, seconds), now)
            if meter.pace is not before:
                changes[now - 1000] = meter.pace
    return changes


@pytest.mark.parametrize("stall", [(30, 30.0), (4, 1.0)])
def test_a_passing_stall_changes_nothing(stall):
    assert paces((20, 0.001), stall, (30, 0.001)) == {}


def test_a_disk_is_unclear_for_a_while_in_both_directions():
    changes = paces((20, 0.001), (60, 1.0), (60, 0.001))
    assert list(changes.values()) == [Pace.UNCLEAR, Pace.SLOW, Pace.UNCLEAR, Pace.FAST]
    unclear, slow, recovering, fast = changes
    assert slow - 20 <= 20
    assert min(slow - unclear, fast - recovering) >= 10


def test_a_mediocre_disk_is_neither_slow_nor_fast():
    assert list(paces((120, 0.1)).values()) == [Pace.UNCLEAR]


def test_a_stall_before_a_quiet_time_makes_no_disk_slow():
    meter = PaceMeter()
    for now in (1001.0, 1002.0, 1003.0):
        meter.look(last := Commit(now, 1.0), now)
    meter.look(last, 1100.0)
    assert meter.pace is not Pace.SLOW
    for now in (1200.0, 1300.0, 1400.0):
        meter.look(Commit(now, 0.001), now)
        assert meter.pace is not Pace.SLOW
    assert meter.pace is Pace.FAST

"""The rules of the payout notice each kind of violation."""

import math
from dataclasses import replace

import pytest

from tests.chaos.payout.bank import Call, check


def calls_of(count, interval, seconds):
    return [Call(f"c{n}", n, f"k{n}", "n1", n * interval + 3, n * interval, n * interval + seconds, True) for n in range(count)]


def checked(calls, kills=()):
    latest = {each.owner: [each.id] for each in calls}
    return check(calls, [latest[owner] for owner in sorted(latest)], kills)


def test_calls_within_the_limits_pass():
    figures = checked(calls_of(60, 1 / 25.5, 0.18))
    assert (figures["owners paid"], figures["most calls in a second"], figures["most calls at once"]) == (60, 26, 5)


@pytest.mark.parametrize(("interval", "seconds", "text"), [(1 / 26.5, 0.01, "27 calls in the second"), (0.1, 0.55, "6 calls at once")])
def test_calls_beyond_a_limit_fail(interval, seconds, text):
    with pytest.raises(AssertionError, match=text):
        checked(calls_of(60, interval, seconds))


def test_only_a_kill_excuses_a_repeat_after_a_success():
    (first,) = calls_of(1, 0.0, 0.1)
    again = replace(first, id="again", host="n2", deadline=23.0, began=20.0, ended=20.1)
    assert checked([first, again], [("n1", 0.2)])["repeats after a kill"] == 1
    with pytest.raises(AssertionError, match="after one that has succeeded"):
        checked([first, again], [("n2", 0.2), ("n1", 15.0)])


def test_a_repeat_with_another_idempotency_key_fails():
    (first,) = calls_of(1, 0.0, 0.1)
    with pytest.raises(AssertionError, match="not paid once"):
        checked([replace(first, ended=math.inf, is_answered=False), replace(first, id="again", key="other", began=20.0, ended=20.1)])

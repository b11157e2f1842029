"""The log tells bugs apart, and stays bounded."""

from coterie.transport.bugs import MAX_BUGS, BugLimiter, Line, bug_of
from coterie.transport.limits import FAILURES_EVERY


def raised(depth: int, cause: Exception | None = None) -> Exception:
    def descend(left: int) -> None:
        if left:
            descend(left - 1)
        raise KeyError(depth) from cause

    try:
        descend(depth)
    except KeyError as error:
        return error
    raise AssertionError


def test_lines_and_causes_tell_bugs_apart_but_texts_and_depths_do_not():
    assert bug_of(raised(1)) == bug_of(raised(5)) != bug_of(raised(0))
    assert bug_of(raised(1, raised(0))) != bug_of(raised(1, raised(1)))
    one, two, other = (bug_of(ExceptionGroup("", [*map(raised, depths)])) for depths in ([1], [1, 2], [0]))
    assert one == two != other


def test_the_next_period_reports_the_failures_without_a_line():
    now = 0.0
    limiter = BugLimiter(20, lambda: now)
    assert sum(limiter.admit("bug", str(key)) is not None for key in range(10_000)) == 20
    now += FAILURES_EVERY
    assert limiter.admit("bug", "ada") == Line(9980, is_first=True, is_last=False)


def test_countless_bugs_share_a_limit_until_their_period_ends():
    now = 0.0
    limiter = BugLimiter(20, lambda: now)
    assert sum(limiter.admit(bug, "") is not None for bug in range(1000)) == MAX_BUGS + 1
    now += FAILURES_EVERY
    assert limiter.admit("new", "") and limiter.admit("newer", "")

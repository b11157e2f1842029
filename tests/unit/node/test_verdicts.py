"""Which replica is odd, and when its files may be replaced."""

from __future__ import annotations

import pytest

from coterie.node.verdicts import KEPT_DIFFERENCES, Report, Standing, Votes, judged, kept, replace_obstacle, undecided
from coterie.state.digests import Span

VOTERS = ("a", "b", "c")
FIRST = Span(1, 5, 100.0, 0)
SECOND = Span(6, 9, 101.0, 0)


def reports_of(**votes: Votes) -> dict[str, Report]:
    return {name: Report(f"copy of {name}", votes=each) for name, each in votes.items()}


def after_rounds(
    digests: Votes, reports: dict[str, Report], standing: Standing | None = None, voters: tuple[str, ...] = VOTERS
) -> Standing:
    """Return the standing of the replica a, after it has asked twice."""
    standing = standing or Standing("copy of a")
    for _ in range(2):
        standing = judged("a", standing, standing.votes(digests), reports, voters)
    return standing


def test_equal_digests_change_nothing() -> None:
    assert after_rounds({FIRST: 1}, reports_of(b={FIRST: 1}, c={FIRST: 1})) == Standing("copy of a")


def test_a_replica_is_odd_against_the_majority() -> None:
    standing = after_rounds({FIRST: 1}, reports_of(b={FIRST: 2}, c={FIRST: 2}))
    assert standing.odd == "it wrote other data than b and c for the commands 1 to 5"


@pytest.mark.parametrize("first_is_known", [True, False])
def test_a_copy_that_was_taken_during_a_difference_convicts_nobody(first_is_known: bool) -> None:
    standing = after_rounds({FIRST: 1}, reports_of(c={FIRST: 2}))
    reports = reports_of(c={FIRST: 2, SECOND: 4} if first_is_known else {SECOND: 4})
    reports["b"] = Report("copy of b", votes={SECOND: 4}, votes_after=FIRST.last)
    standing = after_rounds({FIRST: 1, SECOND: 3}, reports, standing)
    assert (standing.odd, undecided("a", standing, reports, VOTERS)) == ("", ["b", "c"])


def test_an_earlier_copy_votes() -> None:
    reports = reports_of(c={SECOND: 4}) | {"b": Report("copy of b", votes={SECOND: 4}, votes_after=FIRST.last)}
    assert after_rounds({SECOND: 3}, reports).odd


def test_a_replica_of_the_majority_reports_nothing() -> None:
    reports = reports_of(b={FIRST: 1}, c={FIRST: 2})
    standing = after_rounds({FIRST: 1}, reports)
    assert (standing.odd, undecided("a", standing, reports, VOTERS)) == ("", [])


@pytest.mark.parametrize("change", [{"first": 2}, {"last": 4}, {"time": 100.5}, {"epoch": 2}, {"rules": "another version"}])
def test_other_spans_are_not_compared(change: dict[str, object]) -> None:
    other = FIRST._replace(**change)
    assert after_rounds({FIRST: 1}, reports_of(b={other: 2}, c={other: 2})) == Standing("copy of a")


def test_the_commands_before_a_recovery_are_not_compared() -> None:
    recovered = Standing("copy of a", epoch=2)
    assert after_rounds({FIRST: 1}, reports_of(b={FIRST: 2}, c={FIRST: 2}), recovered) == recovered


@pytest.mark.parametrize(("of_c", "rivals"), [({}, ["b"]), ({FIRST: 3}, ["b", "c"])], ids=["no opinion", "a third digest"])
def test_nobody_is_odd_without_a_majority(of_c: Votes, rivals: list[str]) -> None:
    reports = reports_of(b={FIRST: 2}, c=of_c)
    standing = after_rounds({FIRST: 1}, reports)
    assert (standing.odd, undecided("a", standing, reports, VOTERS)) == ("", rivals)


def test_two_of_five_and_a_learner_are_no_majority() -> None:
    reports = reports_of(b={FIRST: 2}, c={FIRST: 2}, learner={FIRST: 2})
    assert not after_rounds({FIRST: 1}, reports, voters=(*VOTERS, "d", "e")).odd


def test_a_difference_waits_for_the_third_replica_also_over_a_restart() -> None:
    standing = after_rounds({FIRST: 1}, reports_of(b={FIRST: 2}))
    standing = after_rounds({}, {}, standing)
    assert after_rounds({}, reports_of(b={FIRST: 2}, c={FIRST: 2}), standing).odd


def test_a_later_difference_is_decided_although_many_earlier_ones_stay_open() -> None:
    spans = [Span(number, number, float(number), 0) for number in range(1, 100)]
    ours, theirs = dict.fromkeys(spans, 1), dict.fromkeys(spans, 2)
    standing = after_rounds(ours, reports_of(b=theirs, c={spans[-1]: 2}))
    assert standing.odd and len(standing.differences) == 2 * KEPT_DIFFERENCES


def test_an_odd_replica_has_no_vote() -> None:
    reports = {"b": Report("copy of b", is_odd=True, votes={FIRST: 2}), **reports_of(c={FIRST: 2})}
    assert not after_rounds({FIRST: 1}, reports).odd


def test_a_copy_has_no_vote_on_the_commands_that_it_came_with() -> None:
    assert Standing("new", votes_after=5).votes({FIRST: 1, SECOND: 2}) == {SECOND: 2}


def test_a_difference_ends_when_the_other_replica_is_replaced() -> None:
    standing = after_rounds({FIRST: 1}, reports_of(b={FIRST: 2}, c={}))
    assert standing.differences == {FIRST: 1}
    assert after_rounds({FIRST: 1}, reports_of(b={}, c={}), standing).differences == {}


def test_replicas_that_outvote_each_other_all_keep_serving() -> None:
    reports = reports_of(b={FIRST: 2, SECOND: 9}, c={FIRST: 2, SECOND: 1})
    standing = after_rounds({FIRST: 1, SECOND: 1}, reports)
    assert (standing.odd, undecided("a", standing, reports, VOTERS)) == ("", ["b", "c"])


def test_a_kept_replica_overrules_the_majority() -> None:
    reports = reports_of(b={FIRST: 2}, c={FIRST: 2})
    standing = kept(after_rounds({FIRST: 1}, reports), "kept copy", reports)
    assert not after_rounds({FIRST: 1}, reports, standing).odd
    report = Report(standing.copy, overruled=standing.overruled)
    assert judged("b", Standing("copy of b"), {}, {"a": report}, VOTERS).odd == "an operator has chosen the state of a"
    assert not judged("b", Standing("its next copy"), {}, {"a": report}, VOTERS).odd


@pytest.mark.parametrize(
    ("reports", "obstacle"),
    [
        (reports_of(b={}, c={}), ""),
        ({"b": Report("b", is_odd=True), "c": Report("c")}, ""),
        (reports_of(b={}), "the quorum needs it while c is down"),
        ({"b": Report("b", is_ready=False), "c": Report("c")}, "the quorum needs it while b is down"),
        ({"b": Report("b", is_odd=True), "c": Report("c", is_odd=True)}, "all other voters are odd"),
        (reports_of(b={FIRST: 1}, c={FIRST: 2}), "b and c differ too"),
    ],
)
def test_a_replacement_needs_a_quorum_and_an_undisputed_source(reports: dict[str, Report], obstacle: str) -> None:
    found = replace_obstacle("a", reports, VOTERS)
    assert found.startswith(obstacle) and bool(found) == bool(obstacle)


@pytest.mark.parametrize("voters", [("a",), ("a", "b")])
def test_fewer_than_three_voters_can_replace_nobody(voters: tuple[str, ...]) -> None:
    assert replace_obstacle("a", reports_of(b={}), voters).endswith("add a replica first")

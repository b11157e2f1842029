"""A voter that a majority can't call learns it, and leaves the leadership to others."""

import socket

import pytest

from coterie.node.reachability import CONFIRM, VALID, Reachability, Report, Verdict
from coterie.transport.port_check import closed_ports
from tests.support.cores.raft_cluster import RaftCluster

OPEN = Report()
CLOSED = Report(("a:1",))
BOTH_CLOSED = Report(("a:1",), suspect=True)


def reported(reports: dict[str, Report], times: tuple[float, ...] = (0.0, CONFIRM)) -> Reachability:
    reachability = Reachability("a")
    for now in times:
        for voter, report in reports.items():
            reachability.take(voter, report, now)
    return reachability


@pytest.mark.parametrize(
    ("voters", "reports", "warns", "heirs"),
    [
        pytest.param("a", {}, False, "", id="alone"),
        pytest.param("abc", {}, False, "", id="nobody answers"),
        pytest.param("abc", {"b": CLOSED, "c": CLOSED}, True, "bc", id="majority"),
        pytest.param("abc", {"b": CLOSED, "c": OPEN}, False, "", id="one follower is cut off"),
        pytest.param("abc", {"b": CLOSED}, True, "", id="the third is dead"),
        pytest.param("ab", {"b": CLOSED}, True, "", id="two voters"),
        pytest.param("abc", {"b": BOTH_CLOSED, "c": BOTH_CLOSED}, True, "", id="every host"),
        pytest.param("abc", {"b": CLOSED, "c": OPEN, "x": CLOSED}, False, "", id="removed voter"),
        pytest.param("abcde", {"b": CLOSED, "c": CLOSED, "d": OPEN, "e": OPEN}, False, "", id="two of five"),
        pytest.param("abcde", {"b": CLOSED, "c": CLOSED, "d": CLOSED, "e": BOTH_CLOSED}, True, "bcd", id="three of five"),
    ],
)
def test_only_a_majority_that_works_without_the_node_deposes_it(voters: str, reports: dict[str, Report], warns: bool, heirs: str) -> None:
    verdict = reported(reports).verdict(set(voters), CONFIRM)
    assert ("can't connect to a at a:1" in verdict.warning, verdict.heirs) == (warns, tuple(heirs))


@pytest.mark.parametrize("times", [(0.0,), (0.0, CONFIRM - 0.1), (0.0, VALID)])
def test_short_or_separate_failures_are_not_confirmed_by_waiting(times: tuple[float, ...]) -> None:
    assert reported({"b": CLOSED, "c": CLOSED}, times).verdict(set("abc"), times[-1] + CONFIRM) == Verdict(suspect=True)


def test_the_verdict_ends_with_a_success_or_with_silence() -> None:
    reachability = reported({"b": CLOSED, "c": CLOSED})
    assert reachability.verdict(set("abc"), CONFIRM + VALID) == Verdict()
    reachability.take("b", OPEN, CONFIRM + 1)
    assert reachability.verdict(set("abc"), CONFIRM + 1) == Verdict()
    reachability.take("b", CLOSED, CONFIRM + 2)
    assert reachability.verdict(set("abc"), CONFIRM + 2) == Verdict(suspect=True)


def test_the_port_of_a_paused_process_is_open() -> None:
    with socket.create_server(("127.0.0.1", 0)) as paused, socket.socket() as rejecting:
        rejecting.bind(("127.0.0.1", 0))
        raft, grpc = (f"127.0.0.1:{each.getsockname()[1]}" for each in (paused, rejecting))
        assert closed_ports("a", raft, grpc, None) == (grpc,)


def led_by_n1(*unfit: str) -> RaftCluster:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    for name in unfit:
        cluster[name].core.may_lead = False
    return cluster


@pytest.mark.parametrize(("unfit", "fit"), [("n2", "n3"), ("n3", "n2")])
def test_an_unfit_voter_elects_the_other_without_delay(unfit: str, fit: str) -> None:
    cluster = led_by_n1(unfit)
    cluster.stop("n1")
    cluster.pass_time(0.5)
    assert cluster.leaders() == [fit]


def test_an_unfit_voter_refuses_a_transfer_until_it_recovers() -> None:
    cluster = led_by_n1("n2")
    for leader in ("n1", "n2"):
        cluster["n1"].core.transfer("n2", cluster.now)
        cluster.pass_time(2)
        assert cluster.leaders() == [leader]
        cluster["n2"].core.may_lead = True


def test_voters_that_are_all_unfit_still_elect_a_leader() -> None:
    cluster = led_by_n1("n2", "n3")
    cluster.stop("n1")
    cluster.pass_time(8)
    assert len(cluster.leaders()) == 1


def test_an_unfit_voter_leads_if_only_its_log_can_win() -> None:
    cluster = led_by_n1("n2")
    cluster.cut_off = {"n3"}
    cluster.propose(b"a")
    cluster.stop("n1")
    cluster.cut_off = set()
    cluster.pass_time(8)
    assert cluster.leaders() == ["n2"]

"""The log records of a node about changes of its cluster."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.actors.membership.messages import Member
from coterie.actors.messages import LeaderChanged, MemberFailed, MemberJoin
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.node.events import PATIENCE, Journal


class Lines:
    """Collects log records as (level, text)."""

    def __init__(self) -> None:
        self.all: list[tuple[str, str]] = []

    def __getattr__(self, level: str) -> Any:
        return lambda text, *values, extra=None: self.all.append((level, text % values))

    def take(self) -> list[tuple[str, str]]:
        taken, self.all = self.all, []
        return taken


@pytest.fixture
def lines() -> Lines:
    return Lines()


@pytest.fixture
def journal(lines: Lines) -> Journal:
    journal: Journal = Journal("n1", lines)  # type: ignore[arg-type]
    journal.event(MemberJoin(0.0, 1, "n2", "n2:7946"), RaftView(), 0.0)
    journal.event(LeaderChanged(0.0, 2, "n2", ""), RaftView(), 0.0)
    assert lines.take() == [("info", "member n2 at n2:7946 joined the cluster"), ("info", "n2 leads in term 2")], "the state at the start"
    return journal


def quorum(*names: str, **more: Any) -> RaftView:
    return RaftView(servers=tuple(ServerView(name, f"{name}:9520", "voter") for name in names), **more)


def stopped(*names: str) -> tuple[Member, ...]:
    return tuple(Member(name, f"{name}:7946", {"stopping": "1"}, "failed") for name in names)


def test_missing_leader_is_logged_once_with_the_reason(journal: Journal, lines: Lines) -> None:
    lost = RaftView(leader_lost=(2, "n2 was not heard for 1.2 s"))
    journal.event(LeaderChanged(0.0, 2, "", ""), lost, 10.0)
    journal.update(lost, 10.0 + PATIENCE / 2)
    assert lines.take() == []
    for _ in range(2):
        journal.update(lost, 10.0 + PATIENCE)
    assert lines.take() == [("warning", "no leader for 5 s: n2 was not heard for 1.2 s")]
    journal.event(LeaderChanged(0.0, 4, "n3", ""), lost, 20.0)
    assert lines.take() == [("warning", "n3 leads in term 4, after n2: n2 was not heard for 1.2 s")]
    journal.event(LeaderChanged(0.0, 5, "n2", ""), lost, 30.0)
    assert lines.take() == [("warning", "n2 leads in term 5, after n3")], "the reason belongs to an earlier change"


def test_initial_configuration_is_not_logged_and_the_leader_logs_who_asked(journal: Journal, lines: Lines) -> None:
    journal.update(quorum("n1", "n2", role="leader"), 0.0)
    assert lines.take() == []
    journal.requested("n2", "the leader itself: it is dead")
    journal.update(quorum("n1", role="leader"), 0.0)
    assert lines.take() == [("warning", "n2 was removed from the quorum, requested by the leader itself: it is dead")]


def test_clean_stops_are_not_logged_as_failures(journal: Journal, lines: Lines) -> None:
    lost = quorum("n1", "n2", "n3", leader_lost=(2, "n2 was not heard for 1.2 s"))
    journal.members = stopped("n2", "n3")
    journal.event(MemberFailed(0.0, 2, "n2", "n2:7946"), lost, 0.0)
    journal.event(LeaderChanged(0.0, 2, "", ""), lost, 0.0)
    journal.update(lost, PATIENCE)
    assert lines.take() == [
        ("warning", "member n2 at n2:7946 has stopped"),
        ("warning", "no leader for 5 s: n2, n3 have stopped, so writes wait for a quorum"),
    ]


def test_one_clean_stop_does_not_explain_a_missing_leader(journal: Journal, lines: Lines) -> None:
    lost = quorum("n1", "n2", "n3", leader_lost=(2, "n2 was not heard for 1.2 s"))
    journal.members = stopped("n3")
    journal.event(LeaderChanged(0.0, 2, "", ""), lost, 0.0)
    journal.update(lost, PATIENCE)
    assert lines.take() == [("warning", "no leader for 5 s: n2 was not heard for 1.2 s")]


def test_failed_member_that_returns_is_logged(journal: Journal, lines: Lines) -> None:
    journal.event(MemberFailed(0.0, 2, "n2", "n2:7946"), RaftView(), 0.0)
    journal.event(MemberJoin(0.0, 2, "n2", "n2:7946"), RaftView(), 0.0)
    assert lines.take() == [
        ("warning", "member n2 at n2:7946 failed: it does not answer gossip"),
        ("warning", "member n2 at n2:7946 is back"),
    ]

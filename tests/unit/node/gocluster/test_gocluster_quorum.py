"""A quorum shared with go-cluster: the roster, and taking over."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry

from coterie.actors.errors import Indeterminate, NoQuorum, NotLeader, Unreachable
from coterie.actors.messages import RosterMember
from coterie.actors.replication.messages import Topology
from coterie.node.gocluster import quorum
from coterie.node.gocluster.plugin import GoCluster
from coterie.node.gocluster.quorum import PATIENCE, TAKE_OVER_EVERY, SharedQuorum, TakeOvers, due
from coterie.node.metrics.metrics import ChannelMetrics
from coterie.proto.raft_messages import LogEntry
from coterie.proto.roster import RosterCommand, RosterRow, decode_command
from tests.support.cores.publishing import ask
from tests.support.cores.replication import cluster
from tests.support.cores.rosters import names, rows
from tests.support.cores.small_snapshot import snapshot_of
from tests.support.waiting import eventually

N1 = RosterMember("n1", "a:1", {"mgmt": "a:2"})
N2 = RosterMember("n2", "b:1", {"mgmt": "b:2"})
GO = Topology(term=3, leader_id="go1", in_quorum=True, mgmt_addr={"go1": "go1:2"}, foreign=frozenset({"go1"}))
LONG = 2 * PATIENCE


def row(member: RosterMember) -> RosterRow:
    return RosterRow(member.id, member.addr, member.meta)


# -- the roster ---------------------------------------------------------------------------------------------------------------------


@given(
    st.dictionaries(names, rows),
    st.lists(st.builds(RosterMember, names, st.text(max_size=3), st.none() | st.dictionaries(names, st.text(max_size=3)))),
)
def test_roster_equals_the_voters_after_the_proposed_commands(before: dict[str, RosterRow], voters: list[RosterMember]) -> None:
    roster = {name: old._replace(id=name) for name, old in before.items()}
    for command in due(roster, voters):
        roster.pop(command.row.id, None)
        if command.op == "add":
            roster[command.row.id] = command.row
    assert due(roster, voters) == []
    assert set(roster) == {voter.id for voter in voters}


def test_member_unknown_to_gossip_keeps_its_row_or_gets_its_raft_address() -> None:
    unheard = RosterMember("n2", "raft:2", None)
    assert due({"n1": row(N1), "n2": row(N2)}, [N1, unheard]) == []
    assert due({"n1": row(N1)}, [N1, unheard]) == [RosterCommand("add", RosterRow("n2", "raft:2", {}))]


@contextmanager
def shared_quorum(*nodes: Any, raft: Any, takes_over: bool = True) -> Iterator[list[Any]]:
    """Start the actor under test for each of these nodes."""
    refs = [SharedQuorum.start(node.name, raft.ref, node.publisher, takes_over, node.crashes.append) for node in nodes]
    try:
        yield refs
    finally:
        for ref in refs:
            ref.stop()


def led_by(leader: str, me: str, *voters: RosterMember, term: int = 1) -> Topology:
    return Topology(term=term, leader_id=leader, leads=leader == me, in_quorum=True, voters=voters)


def written(raft: Any) -> list[tuple[str, str]]:
    """Return the roster commands in the log."""
    log: list[LogEntry] = list(raft.log)
    return [(command.op, command.row.id) for command in (decode_command(entry.data or b"") for entry in log)]


def test_leader_writes_the_voters_to_the_roster_of_every_node() -> None:
    with cluster("n1", "n2") as (n1, n2, raft), shared_quorum(n1, n2, raft=raft) as (first, second):
        second.tell(led_by("n1", "n2", N1, N2))
        first.tell(led_by("n1", "n1", N1, N2))
        for node in (n1, n2):
            assert eventually(lambda node=node: node.view().roster) == (N1, N2)  # type: ignore[misc]
        first.tell(led_by("n1", "n1", N1))
        for node in (n1, n2):
            eventually(lambda node=node: node.view().roster == (N1,))  # type: ignore[misc]
        first.tell(led_by("n1", "n1", N1))
        first.tell(led_by("n1", "n1", N1, N2))
        eventually(lambda: n2.view().roster == (N1, N2))
        assert written(raft) == [("add", "n1"), ("add", "n2"), ("remove", "n2"), ("add", "n2")], "no command is written twice"


@pytest.mark.parametrize("error", [NotLeader(), Indeterminate("deposed")])
def test_refused_proposal_is_retried(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "RETRY_PAUSE", 0.05)
    with cluster("n1") as (n1, raft), shared_quorum(n1, raft=raft) as (actor,):
        raft.hold = True
        actor.tell(led_by("n1", "n1", N1))
        eventually(lambda: raft.held)
        raft.lose(error)
        raft.release()
        eventually(lambda: n1.view().roster == (N1,))


def test_next_leader_completes_the_roster() -> None:
    with cluster("n1", "n2") as (n1, n2, raft), shared_quorum(n1, n2, raft=raft) as (first, second):
        raft.hold = True
        first.tell(led_by("n1", "n1", N1, N2))
        eventually(lambda: len(raft.held) == 2)
        raft.lose(Indeterminate("killed"))
        raft.hold = False
        raft.leader = n2.publisher
        first.tell(led_by("n2", "n1", N1, N2, term=2))
        second.tell(led_by("n2", "n2", N1, N2, term=2))
        for node in (n1, n2):
            eventually(lambda node=node: node.view().roster == (N1, N2))  # type: ignore[misc]


def test_outdated_roster_command_from_the_log_is_corrected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader checks the roster before it has applied the whole log."""
    monkeypatch.setattr(quorum, "CHECK_EVERY", 0.05)
    with cluster("n1") as (n1, raft), shared_quorum(n1, raft=raft) as (actor,):
        actor.tell(led_by("n1", "n1", N1))
        eventually(lambda: n1.view().roster == (N1,))
        raft.append(RosterCommand("add", row(N2)))
        eventually(lambda: written(raft)[-1] == ("remove", "n2"))
        eventually(lambda: n1.view().roster == (N1,))


def test_roster_is_completed_after_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "CHECK_EVERY", 0.05)
    crashes = iter([RuntimeError("a bug")])

    def due_after_a_crash(*args: Any) -> list[RosterCommand]:
        for crash in crashes:
            raise crash
        return due(*args)

    monkeypatch.setattr(quorum, "due", due_after_a_crash)
    with cluster("n1") as (n1, raft), shared_quorum(n1, raft=raft) as (actor,):
        actor.tell(led_by("n1", "n1", N1))
        eventually(lambda: n1.view().roster == (N1,))
        assert [crash.concern for crash in n1.crashes] == ["shared-quorum"]
        n1.crashes.clear()


def test_voter_with_too_much_metadata_is_left_out_of_the_roster() -> None:
    with cluster("n1") as (n1, raft), shared_quorum(n1, raft=raft) as (actor,):
        actor.tell(led_by("n1", "n1", N1, RosterMember("n2", "b:1", {"mgmt": "x" * 100_000})))
        eventually(lambda: n1.view().roster == (N1,))
        assert written(raft) == [("add", "n1")]


def test_snapshot_that_replaces_a_command_does_not_block_later_ones() -> None:
    with cluster("n1") as (n1, raft), shared_quorum(n1, raft=raft) as (actor,):
        raft.hold = True
        actor.tell(led_by("n1", "n1", N1))
        eventually(lambda: raft.held)
        assert n1.publisher.ask(snapshot_of(9), timeout=5)
        raft.release()
        eventually(lambda: n1.view().roster == (N1,))


# -- taking over --------------------------------------------------------------------------------------------------------------------


def test_take_over_starts_after_a_while_and_is_repeated_rarely() -> None:
    take_overs = TakeOvers("n1")
    assert not take_overs.due(GO, True, 100.0)
    assert not take_overs.due(GO, True, 100.0 + PATIENCE / 2)
    assert sum(take_overs.due(GO, True, 100.0 + LONG + step * TAKE_OVER_EVERY / 100) for step in range(200)) == 2


@pytest.mark.parametrize(
    ("topology", "waiting"),
    [
        (attrs.evolve(GO, foreign=frozenset()), True),
        (attrs.evolve(GO, leader_id=""), True),
        (attrs.evolve(GO, in_quorum=False), True),
        (GO, False),
    ],
    ids=["ours leads", "nobody leads", "no voter", "nothing waits"],
)
def test_take_over_happens_only_for_waiting_voters_under_a_go_leader(topology: Topology, waiting: bool) -> None:
    take_overs = TakeOvers("n1")
    assert not any(take_overs.due(topology, waiting, now) for now in (100.0, 100.0 + LONG, 200.0))


def test_wait_restarts_with_each_leader_and_each_new_publish() -> None:
    take_overs = TakeOvers("n1")
    other = attrs.evolve(GO, leader_id="go2", foreign=frozenset({"go1", "go2"}), mgmt_addr={"go1": "1:1", "go2": "2:2"})
    assert not any(take_overs.due(other if step % 2 else GO, True, 100.0 + step * PATIENCE / 2) for step in range(20))
    assert not any(take_overs.due(GO, step % 2 == 0, 200.0 + step * PATIENCE / 2) for step in range(20))


def test_wait_restarts_when_a_go_leader_is_elected_again() -> None:
    """`due` is not called while a coterie node leads."""
    take_overs = TakeOvers("n1")
    assert [take_overs.due(GO, True, now) for now in (100.0, 100.0 + LONG)] == [False, True]
    again = attrs.evolve(GO, term=GO.term + 2)
    assert [take_overs.due(again, True, now) for now in (200.0, 200.0 + LONG)] == [False, True]


def test_waiting_publish_makes_its_node_take_over_from_a_go_leader() -> None:
    with cluster("n1", leader="") as (n1, raft), shared_quorum(n1, raft=raft) as (actor,):
        n1.publisher.tell(GO)
        actor.tell(GO)
        future = ask(n1, "t", b"x", timeout=5)
        eventually(lambda: raft.take_overs == ["go1"])
        n1.topology("n1")
        raft.leader = n1.publisher
        assert future.get(timeout=5).seq == 1


def test_publish_names_the_go_leader_when_take_over_is_off() -> None:
    with cluster("n1", leader="") as (n1, raft), shared_quorum(n1, raft=raft, takes_over=False) as (actor,):
        n1.publisher.tell(GO)
        actor.tell(GO)
        with pytest.raises(NoQuorum, match=r"the leader go1 is a go-cluster node.*take_over_from_go"):
            ask(n1, "t", b"x", timeout=1.0).get(timeout=5)
        assert raft.take_overs == []


# -- the plugin ---------------------------------------------------------------------------------------------------------------------


@contextmanager
def plugged_in() -> Iterator[GoCluster]:
    node: Any = SimpleNamespace(
        config=SimpleNamespace(node_id="n1"),
        metrics=SimpleNamespace(channels=ChannelMetrics(CollectorRegistry())),
        tls=None,
        owner_only=False,
    )
    interop = GoCluster(node)
    try:
        yield interop
    finally:
        interop.close()


def test_go_leader_causes_a_warning() -> None:
    with plugged_in() as interop:
        (warning,) = interop.warnings(GO)
        assert warning.startswith("a Go node leads: go1") and "take_over_from_go" in warning
        assert interop.warnings(attrs.evolve(GO, leader_id="n1")) == ()


def test_missing_grpclib_causes_a_warning_and_refuses_writes_to_go_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with plugged_in() as interop:
        assert interop.warnings(Topology()) == ()
        assert any("coterie[gocluster]" in warning for warning in interop.warnings(GO))
        with pytest.raises(Unreachable, match="grpclib"):
            interop.write("go1:2", "op", b"", 1.0).get(timeout=5)

"""The error of a late read says whether the leader is slow or missing."""

import pytest

from coterie.actors.errors import NoQuorum, NotLeader, Overloaded, Unreachable
from coterie.actors.management.failures import http_status, to_failure
from coterie.actors.messages import RosterMember
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.node.ipc import codec
from coterie.proto.packing import pack
from coterie.state.messages import StateRead
from tests.support.cores.state_cores import Driven


@pytest.mark.parametrize(
    ("failure", "after", "leader", "error"),
    [
        (None, 2, "n2", Overloaded),
        (Unreachable("no answer in time"), 2, "n2", Overloaded),
        (Unreachable("connection refused"), 0, "n2", NoQuorum),
        (NotLeader(), 0, "n2", NoQuorum),
        (None, 2, "", NoQuorum),
    ],
)
def test_a_late_read_is_overloaded_only_while_the_leader_is_slow(failure, after, leader, error):
    question = LightFuture()
    node = Driven(read_index=lambda leader, timeout: question)
    read = node.ask(StateRead("progress", pack(()), 3.0))
    node.run(after)
    if failure is not None:
        failed, question = question, LightFuture()
        failed.fail(failure)
    node.ask(Topology(term=1, leader_id=leader))
    node.run(4)
    assert type(read.error) is error


@pytest.mark.parametrize(("silent", "error"), [(["n2"], Overloaded), (["n2", "n3"], NoQuorum)])
def test_a_leader_has_no_quorum_as_soon_as_most_voters_are_silent(silent, error):
    node = Driven("n1", read_index=lambda leader, timeout: LightFuture())
    voters = tuple(RosterMember(name, f"{name}:1") for name in ("n1", "n2", "n3"))
    node.ask(Topology(term=1, leader_id="n1", leads=True, voters=voters, silent=frozenset(silent)))
    read = node.ask(StateRead("progress", pack(()), 0.1))
    node.run(1)
    assert type(read.error) is error


def test_a_read_that_has_waited_through_an_election_is_not_overloaded():
    node = Driven(read_index=lambda leader, timeout: LightFuture())
    node.ask(Topology(term=1))
    before = node.ask(StateRead("progress", pack(()), 3.0))
    node.run(2.9)
    node.ask(Topology(term=2, leader_id="n3"))
    after = node.ask(StateRead("progress", pack(()), 0.5))
    node.run(1)
    assert (type(before.error), type(after.error)) == (NoQuorum, Overloaded)


@pytest.mark.parametrize(("timeout", "kind", "status"), [(0.5, "NoQuorum", 503), (5.0, "Overloaded", 429)])
def test_a_read_that_ends_before_a_loss_would_show_raises_both_errors(timeout, kind, status):
    node = Driven(read_index=lambda leader, timeout: LightFuture())
    node.ask(Topology(term=1, leader_id="n2", detection_time=4.0))
    read = node.ask(StateRead("progress", pack(()), timeout))
    node.run(6)
    error = codec.decode(codec.encode(read.error))
    assert isinstance(error, Overloaded)
    assert isinstance(error, NoQuorum) == (kind == "NoQuorum")
    assert (to_failure(error).kind, http_status(error)) == (kind, status)

"""The leader ends a lock at its timeout, whatever its holder does."""

from __future__ import annotations

import pytest

from coterie.actors.replication.messages import Topology
from coterie.state.commands import NOTHING, Acquire, AcquireTimed, ExpireLock, ExtendLock
from coterie.state.messages import ProcessStarted
from coterie.state.state import SharedState
from tests.support.cores.state_cores import Driven


def timed(number, seconds):
    return AcquireTimed("l", "n1", "p", number, 1000.0, True, 0, seconds)


def holder_after(node, seconds):
    node.run(seconds)
    return getattr(node.state.locks.holder("l"), "number", None)


@pytest.fixture
def leader():
    node = Driven("n1")
    node.ask(ProcessStarted("p"))
    return node


def test_each_timeout_counts_from_its_grant(leader):
    for command in timed(1, 20), timed(2, 5), Acquire("l", "n1", "p", 3, 1000.0):
        leader.do(command)
    assert [holder_after(leader, seconds) for seconds in (19.99, 0.2, 4.8, 0.2, 100)] == [1, 2, 2, 3, 3]


@pytest.mark.parametrize(("replace", "left"), [(False, 17), (True, 7)])
def test_an_extension_beats_an_expiry_that_is_under_way(leader, replace, left):
    token = leader.do(timed(1, 20)).token
    leader.run(10)
    assert leader.do(ExtendLock("l", token + 1, 100, replace)) == NOTHING
    leader.do(ExtendLock("l", token, 7, replace))
    leader.apply(ExpireLock("l", token, 20))
    assert [holder_after(leader, left - 0.01), holder_after(leader, 0.2)] == [1, None]


def test_the_next_leader_continues_the_timeout_from_a_snapshot(leader):
    leader.do(timed(1, 60))
    leader.run(40)
    successor = Driven()
    successor.ask(ProcessStarted("p"))
    successor.core.restore(leader.state.index, SharedState.restored(leader.state.snapshot()), leader.core.sessions)
    successor.ask(Topology(term=2, leader_id="n1", leads=True))
    assert [holder_after(successor, 19.99), holder_after(successor, 5)] == [1, None]

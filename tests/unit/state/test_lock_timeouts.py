"""The leader ends a lock at its timeout, whatever its holder does."""

from __future__ import annotations

import pytest

from coterie.actors.errors import InvalidRequest
from coterie.actors.replication.messages import Topology
from coterie.state.commands import NOTHING, Acquire, AcquireTimed, ExpireLock, ExtendLock, Granted
from coterie.state.messages import BatchOfFormat8, ProcessStarted, request
from coterie.state.ownership import CLAIM_WITHIN, TIMED_TTL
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


def test_a_timeout_is_refused_until_the_last_node_is_upgraded(leader):
    assert type(request(timed(1, 5))) is BatchOfFormat8, "a node of version 0.4.0 must refuse it too"
    leader.ask(Topology(term=1, leader_id="n1", leads=True, reads={"n3": 7}))
    with pytest.raises(InvalidRequest, match=r"locks with a timeout \(n3\); nothing was changed"):
        leader.do(timed(1, 5))
    assert not leader.proposed
    leader.ask(Topology(term=1, leader_id="n1", leads=True))
    assert isinstance(leader.do(timed(1, 5)), Granted)


def waiter(node, number, ttl=TIMED_TTL):
    return AcquireTimed("l", node, "p", number, ttl, True, 0, CLAIM_WITHIN)


def test_the_waiters_of_a_vanished_host_delay_a_lock_only_once(leader):
    leader.do(timed(1, 20))
    leader.apply(*(waiter("n2", number) for number in range(2, 8)), waiter("n1", 8))
    assert [holder_after(leader, seconds) for seconds in (24.9, 2)] == [2, 8]
    leader.apply(waiter("n2", 9))  # the host is back
    assert holder_after(leader, 7) == 9


def test_a_missed_turn_does_not_shorten_a_lock_on_which_somebody_relies(leader):
    leader.do(timed(1, 1))
    leader.apply(waiter("n1", 2), waiter("n1", 3, ttl=10.0))  # as version 0.5.0 asks
    assert holder_after(leader, 9) == 3

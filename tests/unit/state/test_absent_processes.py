"""The long lease of a `cache.lock` prolongs no other item of an absent process."""

from __future__ import annotations

import msgpack
import pytest

from coterie.actors.errors import NoQuorum
from coterie.proto.packing import pack
from coterie.state.commands import Acquire, Claim, Granted, RegisterJob
from coterie.state.limits import SetLimits
from coterie.state.messages import ProcessStarted, StateRead
from coterie.state.ownership import TIMED_TTL, UNTIMED_TTL
from coterie.state.tasks.commands import Enqueue, NoteAttempt, Work
from tests.support.cores.state_cores import Driven


@pytest.fixture(params=[TIMED_TTL, UNTIMED_TTL])
def node(request):
    node = Driven()
    node.apply(SetLimits(), Acquire("cache", "n1", "paused", 1, request.param))
    node.run(15)
    return node


def test_each_lock_ends_at_its_own_ttl(node):
    node.apply(Acquire("short", "n1", "paused", 2, 30.0), Acquire("longer", "n1", "paused", 3, 60.0))
    node.run(14)
    assert list(node.state.locks) == ["cache", "short", "longer"]
    node.run(20)
    assert list(node.state.locks) == ["cache", "longer"]
    node.run(30)
    assert list(node.state.locks) == ["cache"]
    node.dead.add("paused")
    node.run(1)
    assert not node.state.locks


@pytest.mark.parametrize("begun", [False, True])
def test_its_task_moves_without_using_a_retry(node, begun):
    node.apply(Work("mail", "n1", "paused", 2, 30.0, retries=0, function="f"), Enqueue("t", "mail", b""))
    if begun:
        node.apply(NoteAttempt("t", node.state.tasks.running["t"].run.token, "begun"))
    node.run(31)
    node.proposed.clear()
    node.apply(Work("mail", "n2", "other", 1, 30.0, retries=0, function="f"))
    node.run(31)
    task = node.state.tasks.running["t"]
    assert (task.run.process, task.failures, task.deaths) == ("other", 0, int(begun))
    assert (list(node.state.locks), node.proposed) == (["cache"], [])


@pytest.mark.parametrize("repeat", [False, True])
def test_its_run_ends(node, repeat):
    node.apply(RegisterJob("j", "n1", "paused", "every 1h", 30.0, repeat), Claim("j", 3_600_000, "n1", "paused", 2, 30.0))
    job = node.state.jobs["j"]
    assert job.running
    node.run(31)
    assert (job.running, job.registrations, bool(job.runs)) == (None, {}, repeat)


def test_a_process_that_returns_during_a_release_loses_only_that_lock(node):
    def left(name, number):
        holder = node.state.locks.holder(name)
        question = StateRead("held", pack(("lock", name, "paused", number, holder.token, holder.ttl)), consistency="local")
        return msgpack.unpackb(node.ask(question).get(timeout=0))

    acquire = Acquire("short", "n1", "paused", 2, 30.0)
    node.do(acquire)
    node.commits = False
    node.run(31)
    node.ask(ProcessStarted("paused"))
    assert left("short", 2) is False and left("cache", 1) > 600
    with pytest.raises(NoQuorum, match="absent"):
        node.do(acquire)
    node.commits = True
    node.run(10)
    assert isinstance(node.do(acquire), Granted)
    for records, _ in node.held:  # the earlier attempts arrive late
        node.core.apply(records)
    assert list(node.state.locks) == ["cache", "short"]

"""`cache.lock` behind a node that can propose commands, but can't apply them."""

from __future__ import annotations

import shlex

import msgpack
import pytest

from coterie.actors.errors import UNFIT, DiskFull, Indeterminate, NoQuorum, Overloaded
from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.sdk.shared.keeper import Locks
from coterie.sdk.shared.timed_locks import TimedLocks
from coterie.state import work_origin
from coterie.state.codec import decode, encode_result
from coterie.state.commands import Acquire, Release
from coterie.state.locks import LockTable
from coterie.state.messages import StateCommand, StateRead
from coterie.state.ownership import Ownership
from tests.support.waiting import eventually

REFUSALS = [DiskFull("the disk is full", reason=UNFIT), NoQuorum("no node can call this one", reason=UNFIT)]


class Node:
    """A link. `table` has the locks as the healthy nodes see them."""

    def __init__(self):
        self.process = "p"
        self.table = LockTable(Ownership(), lambda _: None)
        self.log = []
        self.reads = 0
        self.refusal = None
        self.next_refusal = None  # begins while the next command is in flight

    def ask(self, message, block=False):
        answer = LightFuture()
        try:
            answer.set(self._answer(message))
        except (DiskFull, Indeterminate, NoQuorum, Overloaded) as error:
            answer.fail(error)
        return answer

    def _answer(self, message):
        if isinstance(message, StateRead):
            self.reads += 1
            if self.refusal:
                raise Overloaded(str(self.refusal), reason=UNFIT)
        if not isinstance(message, StateCommand):
            return None
        ((op, data),) = msgpack.unpackb(message.data) if message.op == "batch" else [(message.op, message.data)]
        command = decode(op, data)
        if self.refusal and not isinstance(command, Release):
            raise self.refusal
        self.log.append(command)
        result = (self.table.release if isinstance(command, Release) else self.table.acquire)(command, len(self.log))
        if self.next_refusal:
            self.refusal, self.next_refusal = self.next_refusal, None
        if self.refusal:
            raise Indeterminate("not applied")
        return Applied(len(self.log), encode_result(result))


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def locks(node):
    keeper = Locks(lambda: node, "n1")
    yield TimedLocks(lambda: node, keeper)
    keeper.close()


@pytest.fixture
def in_task(monkeypatch):
    monkeypatch.setattr(work_origin, "IN_TASK", [lambda: True])


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_task_frees_a_grant_that_it_cannot_see_and_waits_on(node, locks, in_task, refusal):
    node.next_refusal = refusal
    taking = run_in_thread("task", lambda: locks.take("l", None, 600, 10))
    eventually(lambda: len(node.log) > 1 and not node.table, within=10)
    assert not taking.done
    node.refusal = None
    item = taking.get(timeout=10)
    node.table.release(node.log[1], 99)  # a late retry
    assert node.table.holder("l").token == item.token


def test_a_task_waits_for_the_repair_only_until_its_limit(node, locks, in_task):
    node.refusal = REFUSALS[0]
    with pytest.raises(NoQuorum, match="the disk is full"):
        locks.take("l", 0.3, 600, 0.3)


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_queued_waiter_outside_a_task_fails_with_the_cause(node, locks, refusal):
    node.table.acquire(Acquire("l", "n2", "other", 1, 60.0), 1)
    taking = run_in_thread("request", lambda: locks.take("l", None, 600, 10))
    eventually(lambda: node.reads > 1, within=10)
    assert len(node.log) == 2  # the attempt, and the place in the queue
    node.refusal = refusal
    with pytest.raises(type(refusal), match=str(refusal)):
        taking.get(timeout=10)
    eventually(lambda: len(node.table["l"]) == 1)


@pytest.mark.parametrize(("process", "outage", "warnings"), [("p@web", True, 1), ("p@web", False, 0), ("p", True, 0)])
def test_a_client_warns_of_a_release_that_its_exit_would_lose(node, locks, caplog, process, outage, warnings):
    node.process = process
    item = locks.take("it's mine", 0, 600, 10)
    node.refusal = NoQuorum("down") if outage else None
    assert locks.release(item)
    assert caplog.text.count(f"coterie locks break {shlex.quote(item.name)}") == warnings


def test_a_client_warns_of_an_acquire_with_an_unknown_outcome(node, locks, caplog):
    node.process = "p@web"
    node.next_refusal = NoQuorum("down")
    with pytest.raises(NoQuorum):
        locks.take("two\nlines", 0, 600, 0.1)
    assert "'two\\nlines'" in caplog.text
    assert "two\nlines" not in caplog.text

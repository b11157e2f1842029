"""How a process watches the leases of its locks. The tests control the answers of its node, and the clock."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import msgpack
import pytest

from coterie import LockLost
from coterie.actors.runtime import run_in_thread
from coterie.locks import Lock, Locks
from coterie.state.commands import Acquire
from tests.support.cores.scripted_node import Node, node
from tests.support.waiting import eventually

__all__ = ["node"]


class Clock:
    """The clock of leases, which the test can set. It counts how often it is read."""

    def __init__(self) -> None:
        self.ahead, self.reads = 0.0, 0

    def now(self) -> float:
        self.reads += 1
        return time.clock_gettime(time.CLOCK_BOOTTIME) + self.ahead


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("coterie.actors.runtime.clock.now", clock.now)
    return clock


@pytest.fixture
def locks(node: Node) -> Iterator[Locks]:
    with contextlib.closing(Locks(lambda: node, "n1")) as locks:
        yield locks


def test_an_answer_from_before_a_pause_does_not_extend_the_lease(node: Node, locks: Locks, clock: Clock) -> None:
    node.slow = {"held"}
    held = Lock(locks, "l", None, 600).__enter__()
    clock.ahead = 400
    with Lock(locks, "wakes the keeper", None, 600):
        ((before_pause, _),) = eventually(lambda: node.late["held"])
    clock.ahead = 1000
    checked = run_in_thread("check", held.check)
    after_pause, _ = eventually(lambda: node.late["held"][1])
    before_pause.set(msgpack.packb(500.0))  # both answers say that the lease ends at 900
    after_pause.set(msgpack.packb(-100.0))
    with pytest.raises(LockLost):
        checked.get(timeout=20)


def test_a_waiter_is_idle_while_its_node_does_not_confirm_the_lease(node: Node, locks: Locks, clock: Clock) -> None:
    """It has waited for longer than `ttl`, and the node freezes just after the grant."""
    node.slow, clock.ahead = {"held"}, -100
    with Lock(locks, "l", None, 600):
        entered = run_in_thread("waiter", Lock(locks, "l", None, 1).__enter__)
        eventually(lambda: sum(isinstance(command, Acquire) for command in node.applied) == 2)
        clock.ahead = 0
    ((lease, _),) = eventually(lambda: node.late["held"])
    before = clock.reads
    time.sleep(0.5)  # the time in which we measure
    assert clock.reads - before < 20 and not entered.done
    lease.set(msgpack.packb(600.0))
    entered.get(timeout=20).check()


@pytest.mark.parametrize("left", [False, 600.0])
def test_lost_agrees_with_check_before_the_keeper_notices_a_pause(node: Node, locks: Locks, clock: Clock, left: object) -> None:
    node.slow = {"held"}
    held = Lock(locks, "l", None, 600).__enter__()
    lost = held.lost
    clock.ahead = 1000
    read = run_in_thread("read", lost.is_set)
    ((question, _),) = eventually(lambda: node.late["held"])
    question.set(msgpack.packb(left))
    assert read.get(timeout=20) is (left is False)
    with pytest.raises(LockLost) if left is False else contextlib.nullcontext():
        held.check()


def test_a_released_lock_is_not_lost_when_its_lease_would_have_ended(locks: Locks, clock: Clock) -> None:
    with Lock(locks, "l", None, 600) as held:
        pass
    clock.ahead = 1000
    assert not held.lost.is_set()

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
from tests.unit.test_job_runner import Node, node
from tests.waiting import eventually

__all__ = ["node"]


class Clock:
    """A monotonic clock that the test can set."""

    time = staticmethod(time.time)

    def __init__(self) -> None:
        self.ahead = 0.0

    def monotonic(self) -> float:
        return time.monotonic() + self.ahead


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("coterie.locks.time", clock)
    return clock


@pytest.fixture
def locks(node: Node) -> Iterator[Locks]:
    with contextlib.closing(Locks(lambda: node, "n1")) as locks:
        yield locks


def test_an_answer_from_before_a_pause_does_not_extend_the_lease(node: Node, locks: Locks, clock: Clock) -> None:
    node.slow = {"lease"}
    held = Lock(locks, "l", None, 600).__enter__()
    clock.ahead = 400
    with Lock(locks, "wakes the keeper", None, 600):
        ((before_pause, _),) = eventually(lambda: node.late["lease"])
    clock.ahead = 1000
    checked = run_in_thread("check", held.check)
    after_pause, _ = eventually(lambda: node.late["lease"][1])
    before_pause.set(msgpack.packb(500.0))  # both answers say that the lease ends at 900
    after_pause.set(msgpack.packb(-100.0))
    with pytest.raises(LockLost):
        checked.get(timeout=20)

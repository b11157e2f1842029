"""The sequence of faults is complete, repeatable and valid."""

from __future__ import annotations

import random

import pytest

from tests.chaos.faults import GROUPS, Copy, Cut, FaultSequence, Freeze, Kill, ReplaceDisk, Restart, Stop


@pytest.mark.parametrize("count", [3, 5, 7])
def test_a_seed_always_gives_the_same_faults_and_they_cover_every_kind(count: int) -> None:
    rounds = 4 * sum(map(len, GROUPS.values()))
    first, second = FaultSequence(random.Random("x"), count, GROUPS), FaultSequence(random.Random("x"), count, GROUPS)
    drawn = [first.draw() for _ in range(rounds)]
    assert drawn == [second.draw() for _ in range(rounds)]
    assert drawn != [FaultSequence(random.Random("y"), count, GROUPS).draw() for _ in range(rounds)]
    for fault in drawn:
        for step in fault.steps:
            match step:
                case Kill(servers) | Freeze(servers) | Stop(servers) | Copy(servers) | ReplaceDisk(servers) | Restart(servers):
                    assert set(servers) <= set(range(count)), fault
                case Cut(links):
                    assert all(0 <= a < count and 0 <= b < count and a != b for a, b in links), fault
    names = {fault.name for fault in drawn}
    for wanted in (
        "leader killed",
        "all killed",
        "a worker killed on each host",
        "leader's node killed alone",
        "node killed while a worker is paused",
        "leader paused",
        "leader isolated",
        "leader cannot send",
        "leader cannot receive",
        "one pair cut one way",
        "quorum killed, one returns with an empty disk",
        "quorum killed, one returns with an older copy of its disk",
    ):
        assert wanted in names
    assert any(name.endswith("disk replaced by an empty one") for name in names)
    assert any(name.endswith("disk replaced by an older copy") for name in names)


@pytest.mark.parametrize("count", [3, 5])
def test_faults_with_quorum_left_leave_a_working_quorum(count: int) -> None:
    """After the last step, a majority of servers can communicate."""
    faults = FaultSequence(random.Random(1), count, GROUPS)
    for fault in (faults.draw() for _ in range(200)):
        if not (fault.quorum_left and fault.hits_leader):
            continue
        out: set[int] = set()
        cut: set[tuple[int, int]] = set()
        for step in fault.steps:
            match step:
                case Kill(servers) | Freeze(servers) | Stop(servers):
                    out |= set(servers)
                case Cut(links):
                    cut |= set(links)
        whole = [
            a
            for a in range(count)
            if a not in out and sum((a, b) not in cut and (b, a) not in cut for b in range(count) if b not in out) > count // 2
        ]
        if fault.name != "all killed and leader restarted isolated":
            assert len(whole) > count // 2, fault


def test_the_sequence_has_no_network_faults_without_network_namespaces() -> None:
    faults = FaultSequence(random.Random(1), 3, ("processes", "disks"))
    assert not any(isinstance(step, Cut) for _ in range(100) for step in faults.draw().steps)

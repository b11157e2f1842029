"""The leader takes the turns of classes from a node that can't serve, or is slow."""

import itertools
from types import SimpleNamespace

import pytest

from coterie.actors.commands.progress import CommandProgress
from coterie.actors.messages import RosterMember
from coterie.actors.replication.messages import Topology
from coterie.state.codec import encode
from coterie.state.commands import Acquire, BreakLock
from coterie.state.durable.commands import RegisterActor
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from coterie.state.unfit_node import StandingAside


@pytest.mark.parametrize(
    ("name", "queue", "leads", "holder"),
    [
        ("class", ["n2", "n2", "n3"], True, 2),
        ("class", ["n2", "n2"], True, 0),
        ("class", ["n3", "n1"], True, 0),
        ("class", ["n2", "n3"], False, 0),
        ("function", ["n2", "n3"], True, 0),
    ],
)
def test_a_turn_moves_only_from_an_unfit_node_to_a_fit_one(name, queue, leads, holder):
    state = SharedState()

    def apply(command, session=None):
        state.apply(state.index + 1, *encode(command))

    apply(SetLimits())
    apply(RegisterActor("class"))
    for number, node in enumerate(queue):
        apply(Acquire(f"coterie.on/{name}", node, "p", number, 10.0))
    aside = StandingAside("n1", SimpleNamespace(refusal=lambda: None, now=float, wall=float), apply, CommandProgress(0))
    aside.set_topology(Topology(leads=leads, unfit=frozenset({"n2"})))
    while aside.wake_at < 5:
        aside.check(state, aside.wake_at)
    assert state.actors.holder(name).number == holder


def holders(queue, fast, slow, seconds, hands_back=False):
    """Return the nodes that get the turn. A process that loses it queues again."""
    state = SharedState()
    numbers = itertools.count()
    found = [queue[0]]

    def apply(command):
        state.apply(state.index + 1, *encode(command))

    def end_turn(command, session=None):
        apply(command)
        apply(Acquire("coterie.on/class", found[-1], "p", next(numbers), 10.0))
        found.append(state.actors.holder("class").node)
        if hands_back and found[-1] in fast:
            end_turn(BreakLock("coterie.on/class"))

    apply(SetLimits())
    apply(RegisterActor("class"))
    for node in queue:
        apply(Acquire("coterie.on/class", node, "p", next(numbers), 10.0))
    nodes = frozenset({"n1", "n2", "n3"})
    voters = tuple(RosterMember(node, "", None) for node in nodes)
    aside = StandingAside("n1", SimpleNamespace(refusal=lambda: None, now=float, wall=float), end_turn, CommandProgress(0))
    aside.set_topology(Topology(leads=True, live=nodes, voters=voters, fast=frozenset(fast), slow=frozenset(slow)))
    while aside.wake_at < seconds:
        aside.check(state, aside.wake_at)
    return found


@pytest.mark.parametrize(
    ("queue", "fast", "slow", "expected"),
    [
        (["n3", "n3", "n2"], {"n1", "n2"}, {"n3"}, ["n3", "n3", "n2"]),
        (["n3", "n3"], {"n1", "n2"}, {"n3"}, ["n3"]),
        (["n3", "n2"], {"n1", "n2"}, set(), ["n3"]),
        (["n3", "n2", "client"], set(), {"n1", "n2", "n3"}, ["n3"]),
        (["n3", "n1"], {"n1"}, {"n2", "n3"}, ["n3"]),
    ],
)
def test_a_turn_leaves_a_slow_disk_only_for_a_faster_host(queue, fast, slow, expected):
    assert holders(queue, fast, slow, 200) == expected


def test_a_slow_host_keeps_a_turn_that_the_fast_ones_hand_back():
    assert holders(["n3", "n2"], {"n1", "n2"}, {"n3"}, 55, hands_back=True) == ["n3", "n2", "n3"]

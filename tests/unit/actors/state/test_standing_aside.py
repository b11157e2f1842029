"""The leader takes the turns of classes from a node that can't serve."""

from types import SimpleNamespace

import pytest

from coterie.actors.commands.progress import CommandProgress
from coterie.actors.replication.messages import Topology
from coterie.actors.state.actors.commands import RegisterActor
from coterie.actors.state.commands import Acquire, encode
from coterie.actors.state.limits import SetLimits
from coterie.actors.state.standing_aside import StandingAside
from coterie.actors.state.state import SharedState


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

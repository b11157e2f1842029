"""A single node that reuses Raft's answers keeps the promises of the shared state."""

import pytest

from coterie.actors.raft import leader
from tests.sim.kernel import InvariantViolated
from tests.sim.state import key_world
from tests.sim.state.node import NodeRun
from tests.sim.state.world import StateWorld
from tests.support.campaigns import share_of


class SoleVoterWorld(StateWorld):
    def _lasting_faults(self):
        return (lambda: None,)  # the others need a second node


@pytest.fixture(autouse=True)
def reusing(monkeypatch):
    monkeypatch.setattr(NodeRun, "reuses_answers", True)


def run_all(seeds):
    for seed in seeds:
        world = SoleVoterWorld(seed, 1)
        world.aim(("views", "stores", "restart", "lag", "suspend", "restore_or_recover"))
        world.run()


@pytest.mark.campaign
def test_maps_and_views_are_current_through_restarts_and_restores():
    run_all(share_of(range(24)))


@pytest.mark.ci
def test_keys_keep_their_promises():
    key_world.run(1, nodes=1)


@pytest.mark.ci
def test_the_simulator_finds_an_answer_that_is_reused_after_a_write(monkeypatch):
    monkeypatch.setattr(leader, "log_ends_at", lambda node, term, index: True)
    with pytest.raises(InvariantViolated, match="lacks a change"):
        run_all(range(100))

"""A short run of the `keys` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import partial

import pytest

from tests.sim.finding import find
from tests.sim.state.key_bugs import BROKEN
from tests.sim.state.key_world import run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = 100


@pytest.mark.campaign
def test_keys_and_timers_keep_their_rules_under_faults():
    for seed in share_of(range(24)):
        run(seed)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    rule, faults = BROKEN[bug]
    play = partial(run, faults=faults)
    play(find(bug.__name__, rule, play, range(2, SEEDS_FOR_A_BUG)))  # the bug is the cause


def test_a_seed_always_gives_the_same_run():
    first = run(2).kernel
    second = run(2).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))


@pytest.mark.ci
def test_a_grant_that_arrives_behind_a_suspect_runs_once():
    assert any(run(seed, 1, ("kill", "pause_process")).kernel.seen["suspects run"] > 1 for seed in range(5, 300, 6))


def test_asks_that_a_limit_refuses_have_no_effect():
    assert any(run(seed).kernel.seen["asks shed"] for seed in range(100))

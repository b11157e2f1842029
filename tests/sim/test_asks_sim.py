"""A short run of the `asks` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache

import pytest

from tests.sim.finding import find
from tests.sim.state.ask_bugs import BROKEN
from tests.sim.state.ask_world import run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(6, 200)


@cache
def run_once(seed):
    run(seed)


@pytest.mark.campaign
def test_asks_keep_their_rules_under_faults():
    for seed in share_of(range(6, 10)):
        run_once(seed)


@pytest.mark.ci
def test_a_changed_ask_is_refused_before_a_stored_one_although_it_was_never_stored():
    run(1888)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
@pytest.mark.ci
def test_the_simulator_finds_each_planted_bug(bug):
    run_once(find(bug.__name__, BROKEN[bug], run, SEEDS_FOR_A_BUG))  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

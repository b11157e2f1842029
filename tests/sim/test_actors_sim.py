"""A short run of the `actors` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import partial

import pytest

from tests.sim.finding import find
from tests.sim.state.actor_bugs import BROKEN
from tests.sim.state.actor_world import run
from tests.support.campaigns import share_of

# A seed that finds each bug, if not 0. A change of the code may change what a seed does, and the test then searches for another.
FOUND_BY = {"storing_without_the_token": 1, "outbox_resent_without_its_barrier": 30, "reply_overtakes_the_outbox": 3}
SEEDS_FOR_A_BUG = 300


@pytest.mark.campaign
def test_actors_keep_their_rules_under_faults():
    for seed in share_of(range(24)):
        run(seed)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
@pytest.mark.ci
def test_the_simulator_finds_each_planted_bug(bug):
    rule, faults = BROKEN[bug]
    play = partial(run, faults=faults)
    play(find(bug.__name__, rule, play, (FOUND_BY.get(bug.__name__, 0), *range(SEEDS_FOR_A_BUG))))  # the bug is the cause


def test_a_seed_always_gives_the_same_run():
    first = run(2).kernel
    second = run(2).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

"""A short run of the `orders` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache

import pytest

from tests.sim.finding import find
from tests.sim.state.order_bugs import BROKEN
from tests.sim.state.order_world import run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {  # These seeds only shorten the search.
    "missing_method_is_deliberate": 11,
    "unstorable_state_always_stays": 12,
}


@cache
def run_once(seed):
    run(seed)


@pytest.mark.campaign
def test_each_order_is_paid_once_or_not_at_all():
    for seed in share_of(range(1, 6)):
        run_once(seed)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
@pytest.mark.ci
def test_the_simulator_finds_each_planted_bug(bug):
    seeds = (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG)
    run_once(find(bug.__name__, BROKEN[bug], run, seeds))  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

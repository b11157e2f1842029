"""A short run of the `strict` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

import pytest

from tests.sim.finding import find
from tests.sim.state.strict_bugs import BROKEN
from tests.sim.state.strict_world import StrictWorld, Version, run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {"new_work_ignores_the_path": 5, "path_lacks_the_outcomes": 2}  # These seeds only shorten the search.


def run_with_all_versions(seed):
    world = StrictWorld(seed, 1)
    world.shop_versions = tuple(Version)
    world.healing_time = 15.0
    world.run()


@pytest.mark.campaign
def test_each_order_is_paid_and_shipped_or_neither():
    for seed in share_of(range(1, 9)):
        run(seed)


@pytest.mark.ci
@pytest.mark.parametrize("seed", [429, 1196], ids=["a crash takes a result before a cancel", "a timer expires in code without the patch"])
def test_an_attempt_may_see_what_no_work_follows(seed):
    run(seed, 1)


@pytest.mark.ci
@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    seed = find(bug.__name__, BROKEN[bug], run_with_all_versions, (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG))
    run_with_all_versions(seed)  # The seed passes without the bug.


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

"""A short run of the `adoption` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache

import pytest

from tests.sim.finding import find
from tests.sim.state.adoption_bugs import BROKEN
from tests.sim.state.adoption_world import AdoptionWorld, run
from tests.sim.state.refund_rules import Limit
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {  # These seeds only shorten the search.
    "adoption_loses_the_failures": 10,
    "late_answer_beats_an_earlier_timeout": 21,
    "earlier_worker_gets_an_adopted_key": 36,
}


@cache
def run_once(seed):
    return run(seed).kernel.seen


@pytest.mark.campaign
def test_each_adopted_order_ends_or_stops_and_repeats_no_effect():
    seen = [run_once(seed) for seed in share_of(range(1, 9))]
    assert any(each["adoptions by keys"] or each["adoptions by named actors"] for each in seen)


def test_the_timeout_of_a_class_does_not_hide_why_an_adopted_order_has_stopped():
    def stops(seed):
        world = AdoptionWorld(seed, 1)
        if world.has_finish or not world.options[world.places[0][0]].timeout:
            return False
        world.order_limits = [Limit.REFUSAL]
        world.run()
        return world.kernel.seen["orders stopped and skipped"] > 0

    assert any(map(stops, range(4, 200)))


@pytest.mark.ci
@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    seeds = (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG)
    run_once(find(bug.__name__, BROKEN[bug], run, seeds))  # The seed passes without the bug.


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

"""A short run of the `refunds` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache, partial

import pytest

from tests.sim.finding import find
from tests.sim.state.refund_actors import AsyncSeller
from tests.sim.state.refund_bugs import BROKEN
from tests.sim.state.refund_rules import Limit, Reaction
from tests.sim.state.refund_world import RefundWorld, run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {}  # these only shorten the search


def run_with(limit, seed):
    """Run one node, whose orders all have this limit."""
    world = RefundWorld(seed, 1)
    world.order_limits = [limit]
    world.healing_time = 15.0
    world.run()


run_once = cache(run_with)


@pytest.mark.campaign
def test_each_order_is_paid_and_shipped_or_neither():
    for seed in share_of(range(1, 6)):
        run(seed)


def test_an_order_that_replaces_its_timeout_gets_the_late_result_of_its_step(monkeypatch):
    def plan(order):
        order.reaction = Reaction.REPLACE
        order.seconds = 0.3
        order.shipping = None

    world = RefundWorld(1, 1, ["slow_disk"])
    world.order_limits = [Limit.SCOPE]
    world._plan_older_failure = plan
    world.duration = lambda: 0.002 if world.healing else world.kernel.random.choice((0.002, 0.002, 0.6))
    monkeypatch.setattr(AsyncSeller, "_service", lambda self: self._request)  # nothing stops a plain function
    world.run()
    assert world.kernel.seen["forgotten failures reported"]


@pytest.mark.ci
@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    rule, limit = BROKEN[bug]
    seeds = (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG)
    run_once(limit, find(bug.__name__, rule, partial(run_with, limit), seeds))  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

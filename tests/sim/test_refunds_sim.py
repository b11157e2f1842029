"""A short run of the `refunds` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache, partial

import pytest

from tests.sim.finding import find
from tests.sim.state.refund_actors import Version
from tests.sim.state.refund_bugs import BROKEN, cancel_is_never_too_late, guard_ignores_an_earlier_cancel, new_work_ignores_the_path
from tests.sim.state.refund_rules import Limit
from tests.sim.state.refund_world import RefundWorld, run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {  # These seeds only shorten the search.
    "cancelled_wait_runs_again": 4,
    "refund_precedes_its_failure": 4,
    "guard_ignores_an_earlier_cancel": 12,
    "cancel_misses_a_running_call": 3,
    "half_done_cancel_is_silent": 4,
    "new_work_ignores_the_path": 36,
    "removed_message_goes_on": 21,
    "cancel_keeps_the_pause": 15,
    "coroutine_leaves_at_once": 12,
}


def run_with(limit, seed, is_guarded=False, has_all_versions=False):
    """Run one node, whose orders all have this limit."""
    world = RefundWorld(seed, 1)
    world.order_limits = [limit]
    world.shop_versions = tuple(Version) if has_all_versions else (Version.PATCHED,)
    if is_guarded:
        world.guarding = world.cancelling = 1.0
    world.healing_time = 15.0
    world.run()


run_once = cache(run_with)


@pytest.mark.campaign
def test_each_order_is_paid_and_shipped_or_neither():
    for seed in share_of(range(1, 6)):
        run(seed)


@pytest.mark.ci
def test_the_timeout_inside_a_step_paces_no_replay():
    """A paced replay is slow, and the method's own timers may then beat the stored outcomes."""

    def left_for_a_timeout(seed):
        world = RefundWorld(seed, 1)
        world.order_limits = [Limit.REFUSAL]  # These orders have no timer, and their code never changes.
        world.shop_versions = (Version.PATCHED,)
        world.run()
        trace = world.kernel.trace(400)
        has_departed = "departure=Departure(" in trace
        assert not has_departed
        return "ending='retry', error=\"TimeoutError:  (the step" in trace

    assert any(map(left_for_a_timeout, range(1, 200)))


@pytest.mark.ci
@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    rule, limit = BROKEN[bug]
    seeds = (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG)
    is_guarded = bug in (guard_ignores_an_earlier_cancel, cancel_is_never_too_late)
    options = {"is_guarded": is_guarded, "has_all_versions": bug is new_work_ignores_the_path}
    seed = find(bug.__name__, rule, partial(run_with, limit, **options), seeds)
    run_once(limit, seed, **options)  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

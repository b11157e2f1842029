"""A short run of the `refunds` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache, partial

import pytest

from coterie.durable.call.call import ActorCall
from tests.sim.finding import find
from tests.sim.state import blocking
from tests.sim.state.refund_actors import AsyncSeller
from tests.sim.state.refund_bugs import BROKEN, guard_ignores_an_earlier_cancel
from tests.sim.state.refund_rules import Limit, Reaction
from tests.sim.state.refund_world import RefundWorld, run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
LIKELY_SEEDS = {  # these only shorten the search
    "guard_ignores_an_earlier_cancel": 2,
    "refused_step_runs_again": 2,
    "late_answer_beats_the_timeout": 2,
    "cancelled_wait_runs_again": 18,
    "cancel_is_not_replayed": 3,
    "refund_precedes_its_failure": 18,
    "context_passes_a_failure_on": 2,
    "replaced_failure_stays": 3,
    "pause_outlasts_the_deadline": 14,
    "cancel_is_never_too_late": 6,
    "cancel_keeps_the_pause": 14,
    "cancel_misses_a_running_call": 7,
    "half_done_cancel_is_silent": 11,
    "final_failure_is_passed_on": 22,
    "removed_message_goes_on": 36,
    "deadline_begins_anew": 4,
}


def run_with(limit, seed, is_guarded=False):
    """Run one node, whose orders all have this limit."""
    world = RefundWorld(seed, 1)
    world.order_limits = [limit]
    if is_guarded:
        world.guarding = world.cancelling = 1.0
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
        world.truth.jobs[order.value] = order

    def request(begin, answer):
        begin()
        blocking.sleep(0.6 if "label" in answer.args else 0.002)
        return answer()

    world = RefundWorld(1, 1, ["slow_disk"])
    world.order_limits = [Limit.SCOPE]
    world._plan_older_failure = plan
    world.cancelling = 0.0
    monkeypatch.setattr(AsyncSeller, "_service", lambda self: request)  # nothing stops a plain function
    world.run()
    assert world.kernel.seen["forgotten failures reported"]


def test_the_replay_order_does_not_let_a_short_timeout_expire_for_ever():
    def plan(order):
        order.reaction = Reaction.PASS_ON
        order.seconds = 0.1
        world.truth.jobs[order.value] = order

    world = RefundWorld(1, 1, ["slow_disk"])
    world.order_limits = [Limit.SCOPE]
    world._plan_older_failure = plan
    world.cancelling = 0.0
    world.run()
    assert world.kernel.seen["failures passed on"]


def test_the_timeout_of_the_class_forgets_no_stored_cancellation(monkeypatch):
    def plan(order):
        order.seconds = 0.3
        order.shipping = None
        order.outage = "hangs"
        order.faults["after revoke"] = 1
        world.truth.jobs[order.value] = order

    def stall_once(call, until):
        extend_timeout(call, until)
        if not stalled:
            stalled.append(call)
            for job in world.truth.jobs.values():
                job.outage = ""
            call.limit.reschedule(0)  # as if the process had been frozen during the replay

    stalled = []
    extend_timeout = ActorCall.extend_timeout
    monkeypatch.setattr(ActorCall, "extend_timeout", stall_once)
    world = RefundWorld(1, 1, ["slow_disk"])
    world.order_limits = [Limit.SCOPE]
    world._plan_older_failure = plan
    world.cancelling = 0.0
    world.run()
    assert stalled


@pytest.mark.ci
@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    rule, limit = BROKEN[bug]
    seeds = (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG)
    is_guarded = bug is guard_ignores_an_earlier_cancel
    seed = find(bug.__name__, rule, partial(run_with, limit, is_guarded=is_guarded), seeds)
    run_once(limit, seed, is_guarded)  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

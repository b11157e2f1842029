"""A short run of the `tasks` world.

Correct code passes, and every planted bug breaks the promise that it should.
"""

from functools import partial

import pytest

from tests.sim.finding import find
from tests.sim.state.task_bugs import BROKEN
from tests.sim.state.task_world import run
from tests.support.campaigns import share_of

# A seed that finds each bug, if not 0. A change of the code may change what a seed does, and the test then searches for another.
FOUND_BY: dict[str, int] = {
    "head_start_closes_its_process": 1,
    "frozen_process_loses_its_task": 1,
    "frozen_neighbours_time_out": 3,
    "waiting_parents_are_unbounded": 1,
    "cancelled_task_runs_again": 1,
    "check_asks_about_the_process": 37,
    "handed_over_after_its_own_grace": 4,
    "obeying_counts_as_success": 162,
    "options_outlive_their_process": 7,
    "cancel_forgets_earlier_attempts": 2,
    "keep_follows_the_worker": 9,
    "priority_counts_only_within_a_name": 2,
    "freed_thread_serves_only_its_name": 1,
    "permit_is_never_used_up": 2,
}
SEEDS_FOR_A_BUG = 200


@pytest.mark.campaign
def test_tasks_keep_their_promises_whatever_their_functions_do():
    for seed in share_of(range(24)):
        run(seed)


@pytest.mark.ci
@pytest.mark.parametrize("seed", [420, 1245], ids=["an abandoned waiter", "a borrower begins first"])
def test_a_task_begins_in_the_slot_that_was_free_when_it_was_assigned(seed):
    run(seed)


@pytest.mark.ci
@pytest.mark.parametrize("fault", ["kill", "restart", "isolate"])
def test_a_rate_holds_through_faults(fault):
    assert run(0, focus=("rates", "bursts", "shared", fault)).kernel.seen["tasks started with a rate"]


@pytest.mark.ci
@pytest.mark.parametrize("fault", ["kill", "stop_worker", "pause_process"])
def test_lanes_keep_the_promises_through_faults(fault):
    assert sum(run(seed, focus=("reserves", fault)).kernel.seen["tasks that follow in a lane"] for seed in (1, 2))


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
@pytest.mark.ci
def test_the_simulator_finds_each_planted_bug(bug):
    promise, focus = BROKEN[bug]
    play = partial(run, focus=focus)
    play(find(bug.__name__, promise, play, (FOUND_BY.get(bug.__name__, 0), *range(SEEDS_FOR_A_BUG))))  # the bug is the cause


def test_a_seed_always_gives_the_same_run():
    first, second = run(3), run(3)
    assert (first.kernel.steps, first.kernel.trace(400)) == (second.kernel.steps, second.kernel.trace(400))

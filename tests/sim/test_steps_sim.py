"""A short run of the `steps` world.

Correct code passes, and every planted bug breaks the rule that it should.
"""

from functools import cache

import pytest

from tests.sim.finding import find
from tests.sim.state.step_bugs import BROKEN
from tests.sim.state.step_world import run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 200)
IN_EVERY_RUN = ("repeat_asks_anew", "replaced_timer_drops_its_call", "failed_callee_keeps_its_journal")
BUGS = [pytest.param(bug, id=bug.__name__, marks=() if bug.__name__ in IN_EVERY_RUN else pytest.mark.ci) for bug in BROKEN]


@cache
def run_once(seed):
    run(seed)


@pytest.mark.campaign
def test_messages_keep_their_work_under_faults():
    for seed in share_of(range(1, 6)):
        run_once(seed)


def test_a_paused_process_does_not_report_a_requeue_that_its_successor_has_run():
    world = run(993, 1)
    assert world.kernel.seen["processes paused"]
    assert world.kernel.seen["requeues that come too late"] == world.truth.duplicates


@pytest.mark.parametrize("bug", BUGS)
def test_the_simulator_finds_each_planted_bug(bug):
    run_once(find(bug.__name__, BROKEN[bug], run, SEEDS_FOR_A_BUG))  # the bug is the cause


@pytest.mark.long
def test_a_seed_always_gives_the_same_run():
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))

"""A short run of the `state` world.

Correct code passes, and every planted bug breaks the promise that it should.
"""

from functools import partial

import pytest

from tests.sim.finding import find
from tests.sim.state import clients
from tests.sim.state.bugs import FOCUS, PROMISES, PROMISES_TO_CLIENTS
from tests.sim.state.world import run
from tests.support.campaigns import share_of

# A seed that finds each bug. A change of the code may change what a seed does, and the test then searches for another.
FOUND_BY: dict[str, int] = {
    "silence_counts_as_death": 6,
    "node_promises_too_much": 13,
    "renewal_covers_absent_processes": 6,
    "renewed_without_applying": 6,
    "acquired_with_a_full_disk": 0,
    "suspension_not_counted": 14,
    "restores_skip_the_same_tokens": 0,
    "age_counts_from_any_message": 0,
    "view_shows_the_replay": 0,
    "view_accepts_an_older_copy": 2,
    "key_ages_before_it_is_written": 1,
    "ttl_restarts_with_each_leader": 29,
    "late_caller_keeps_its_place": 1,
    "interrupted_task_dropped": 10,
    "attempt_begins_without_a_lease": 1,
    "retry_loses_its_turn": 8,
    "overdue_function_frees_its_slot": 6,
    "limit_counts_each_process": 29,
    "index_stored_apart": 0,
    "leader_overlooks_clients": 0,
    "watch_resumes_without_changes": 0,
}
SEEDS_FOR_A_BUG = 400


@pytest.mark.campaign
@pytest.mark.parametrize("twenties", range(2))
def test_the_shared_state_keeps_its_promises_under_faults(twenties):
    for seed in share_of(range(20 * twenties, 20 * twenties + 20)):
        run(seed)


@pytest.mark.parametrize("bug", PROMISES | PROMISES_TO_CLIENTS, ids=lambda bug: bug.__name__)
@pytest.mark.ci
def test_the_simulator_finds_each_planted_bug(bug):
    play, promise = (run, PROMISES[bug]) if bug in PROMISES else (clients.run, PROMISES_TO_CLIENTS[bug])
    play = partial(play, focus=FOCUS.get(bug, ()))
    play(find(bug.__name__, promise, play, (FOUND_BY[bug.__name__], *range(SEEDS_FOR_A_BUG))))  # the bug is the cause


def test_a_seed_always_gives_the_same_run():
    first, second = run(7), run(7)
    assert (first.kernel.steps, first.kernel.trace(400)) == (second.kernel.steps, second.kernel.trace(400))

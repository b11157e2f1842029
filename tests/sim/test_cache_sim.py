"""A short run of the `cache` world.

Correct code passes, and every planted bug breaks the promise that it should.
"""

import pytest

from tests.sim.cache_bugs import BROKEN
from tests.sim.cache_world import run
from tests.sim.finding import find
from tests.support.campaigns import share_of

# A seed that finds each bug. A change of the code may change what a seed does, and the test then searches for another.
FOUND_BY = {
    "cache_file_fits_any_log": 124,
    "cache_file_ignores_the_downtime": 24,
    "cache_file_trusts_the_wall_clock": 159,
    "cache_file_lacks_sessions": 99,
    "cache_is_not_saved_before_it_serves": 59,
    "cache_answers_without_a_proof": 15,
    "cache_request_joins_an_earlier_proof": 508,
    "cache_survives_its_term": 0,
    "cache_answers_after_the_handover": 67,
    "cache_of_any_term_is_handed_over": 127,
    "cache_is_not_handed_over": 2,
    "cache_sessions_are_not_handed_over": 5,
    "cache_change_has_no_deadline": 1,
    "cache_forgets_interrupted_changes": 133,
    "cache_put_is_repeated_after_a_crash": 639,
    "cache_sessions_end_early": 24,
    "cache_call_raises_before_its_deadline": 70,
    "cache_keeps_entries_beside_old_nodes": 16,
}


@pytest.mark.campaign
def test_the_cache_never_lies_and_counts_once():
    for seed in share_of(range(200)):
        run(seed)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    run(find(bug.__name__, BROKEN[bug], run, (FOUND_BY[bug.__name__], *range(3000))))  # the bug is the cause

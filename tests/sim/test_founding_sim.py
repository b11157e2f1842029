"""A short run of the `founding` world.

Correct code passes, and every planted bug breaks the promise that it should.
"""

import pytest

from tests.sim.finding import find
from tests.sim.founding_bugs import BROKEN
from tests.sim.founding_world import run
from tests.support.campaigns import share_of

# A seed that finds each bug. A change of the code may change what a seed does, and the test then searches for another.
FOUND_BY = {
    "silent_address_ignored": 3,
    "first_answer_trusted": 206,
    "only_the_last_answer_counts": 73,
    "stale_address_never_forgotten": 4,
    "groups_not_compared": 73,
    "promise_ends_with_the_founder": 73,
    "promise_not_stored": 73,
    "met_cluster_forgotten": 49,
}
SEEDS_FOR_A_BUG = 1000


@pytest.mark.campaign
def test_identical_replicas_found_exactly_one_cluster():
    for seed in share_of(range(60)):
        run(seed)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    run(find(bug.__name__, BROKEN[bug], run, (FOUND_BY[bug.__name__], *range(SEEDS_FOR_A_BUG))))  # the bug is the cause

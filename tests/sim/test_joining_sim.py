"""A short run of the `joining` world.

Correct code passes, and every planted bug breaks the promise that it should.
"""

import pytest

from tests.sim.finding import find
from tests.sim.joining_bugs import BROKEN
from tests.sim.joining_world import run
from tests.support.campaigns import share_of

# A seed that finds each bug. A change of the code may change what a seed does, and the test then searches for another.
FOUND_BY = {
    "promotion_counts_the_new_voter": 0,
    "dead_voter_waits_for_a_promotion": 0,
    "learner_ready_beside_two_voters": 0,
    "restart_makes_ready": 2,
}


@pytest.mark.campaign
def test_replacements_never_cost_the_quorum():
    for seed in share_of(range(16)):
        run(seed)


def test_a_replacement_waits_although_a_removed_voter_has_woken_and_is_ready():
    run(368, 3)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug):
    run(find(bug.__name__, BROKEN[bug], run, (FOUND_BY[bug.__name__], *range(400))))  # the bug is the cause

"""A short run of the `rows` world, in which every planted bug breaks its promise."""

import pytest

from tests.sim.finding import find
from tests.sim.rows.bugs import BROKEN
from tests.sim.rows.world import run
from tests.support.campaigns import share_of


@pytest.mark.campaign
def test_rows_and_followers_agree_with_a_plain_model():
    for seed in share_of(range(20)):
        run(seed)


@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
@pytest.mark.ci
def test_the_simulator_finds_each_planted_bug(bug):
    run(find(bug.__name__, BROKEN[bug], run, range(300)))  # the bug is the cause

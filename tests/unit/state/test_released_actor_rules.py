"""Logs of formats 10 to 12 give the commands' bytes, the results and the rows that released versions have recorded.

Never record them again to make this test pass. The other tests of the rules for actors run in the newest format.
"""

import json

import pytest

from tools import make_format_10_digests as format_10
from tools import make_format_12_digests as format_12


@pytest.mark.parametrize("seed", format_10.SEEDS)
@pytest.mark.ci
def test_a_stream_of_format_10_has_the_released_effects(seed):
    assert format_10.ActorStream(seed).run() == json.loads(format_10.HERE.read_text())[seed]


@pytest.mark.parametrize("seed", format_12.SEEDS)
def test_a_stream_of_formats_11_and_12_has_the_released_effects(seed):
    assert format_12.JournalStream(seed).run() == json.loads(format_12.HERE.read_text())[seed]

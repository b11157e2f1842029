"""Logs of format 10 give the results and the rows that they gave in version 0.7.0."""

import json

import pytest

from tools.make_format_10_digests import HERE, SEEDS, ActorStream


@pytest.mark.parametrize("seed", SEEDS)
def test_a_stream_of_commands_has_the_released_effects(seed):
    assert ActorStream(seed).run() == json.loads(HERE.read_text())[seed]

"""Actors continue on a full disk."""

import subprocess
import sys

import pytest

from tests.support.processes.disks import missing_requirement

REASON = missing_requirement()


@pytest.mark.root
@pytest.mark.skipif(bool(REASON), reason=REASON)
@pytest.mark.parametrize(
    ("left", "result_bytes"),
    [
        pytest.param(32, 0, id="below the reserve", marks=pytest.mark.long),
        pytest.param(13, 0, id="below half of the reserve"),
        pytest.param(32, 70_000, id="large steps below the reserve", marks=pytest.mark.long),
        pytest.param(13, 1000, id="small steps below half of the reserve", marks=pytest.mark.long),
    ],
)
def test_an_actor_starts_and_drains_the_mailbox_that_has_filled_the_disk(tmp_path, left, result_bytes):
    program = [sys.executable, "-m", "tests.features.actors.small_disk", str(tmp_path), str(left), str(result_bytes)]
    ran = subprocess.run(["unshare", "-m", "--propagation", "private", *program], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    accepted, handled = map(int, ran.stdout.split())
    assert handled == accepted > 200

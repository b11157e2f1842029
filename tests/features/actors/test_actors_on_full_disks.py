"""Actors continue on a full disk."""

import subprocess
import sys

import pytest

from tests.support.processes.disks import missing_requirement

REASON = missing_requirement()


@pytest.mark.root
@pytest.mark.skipif(bool(REASON), reason=REASON)
@pytest.mark.parametrize("left", [pytest.param(32, marks=pytest.mark.long), 13], ids=["below the reserve", "below half of the reserve"])
def test_an_actor_starts_and_drains_the_mailbox_that_has_filled_the_disk(tmp_path, left):
    program = [sys.executable, "-m", "tests.features.actors.small_disk", str(tmp_path), str(left)]
    ran = subprocess.run(["unshare", "-m", "--propagation", "private", *program], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    accepted, handled = map(int, ran.stdout.split())
    assert handled == accepted > 200

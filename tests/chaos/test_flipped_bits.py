"""A short run of `make chaos-bits`."""

from __future__ import annotations

import subprocess
import sys

from tests.chaos.damage.sweep import BUILDERS
from tests.chaos.filling import ROOT


def test_no_flipped_bit_in_a_header_or_pointer_gives_a_wrong_answer(tmp_path):
    for name, build in BUILDERS.items():
        build(tmp_path / name)
    # The sweep forks, so it needs a process without the threads of other tests.
    command = [sys.executable, "-m", "tests.chaos.damage.sweep", "--bits", "200", "--seed", "1", "--home", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(" 0 silently wrong") == 2

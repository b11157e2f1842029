"""The previous release reads this version's messages, and gives them the same digests."""

import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

from tests.features.upgrades import sent_values
from tests.support.releases import COMMITS, PREVIOUS, checkout


def test_unset_fields_and_time_zones_change_nothing_for_the_previous_release(tmp_path: Path) -> None:
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    new = sent_values.encoded()
    command = [sys.executable, shutil.copy(sent_values.__file__, tmp_path)]
    environment = os.environ | {"PYTHONPATH": str(old)}
    printed = subprocess.run(command, input=pickle.dumps(new), stdout=subprocess.PIPE, cwd=tmp_path, env=environment, check=True).stdout
    earlier, its_own, ours = pickle.loads(printed)

    assert earlier["messages"] != new["messages"] and earlier["tasks"] != new["tasks"]
    assert ours == its_own
    assert sent_values.read(earlier) == its_own
    assert earlier["digests"] == new["digests"]

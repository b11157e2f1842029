"""A worker goes on starting children after its package was upgraded under it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import __version__
from tests.support.processes.commands import ROOT
from tests.support.processes.services import ALONE
from tests.support.releases import checkout

pytestmark = pytest.mark.long

PROGRAM = """
import json, os, sys
import coterie

cluster = coterie.Cluster(**json.loads(sys.argv[2]), data_dir="data", max_tasks=1, processes=1)

@cluster.task(process=True, retries=0)
def is_upgraded() -> bool:
    coterie.current_run().report(1)
    return coterie.__version__ == os.environ["NEW_VERSION"]

if __name__ == "__main__":
    with cluster:
        print(is_upgraded.enqueue().result(60))
        os.rename("coterie", "earlier")
        os.symlink(sys.argv[1], "coterie")
        print([is_upgraded.enqueue().result(60) for _ in range(2)][-1])  # the next child may have started before the upgrade
"""


@pytest.mark.parametrize("commit", ["852ee6f4", "838e38c6", "1fee51b4", "f6d49fc6"], ids=["0.6.0", "0.7.0", "0.8.0", "0.9.0"])
def test_a_worker_of_an_earlier_release_runs_tasks_in_children_of_this_version(tmp_path: Path, commit: str) -> None:
    checkout(commit, tmp_path)
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "program.py", str(ROOT / "coterie"), json.dumps(ALONE)]
    ran = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": "", "NEW_VERSION": __version__},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert (ran.returncode, ran.stdout.split()) == (0, ["False", "True"]), ran.stderr

"""Running workers and nodes go on starting their helpers after the package was upgraded under them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from coterie import __version__
from tests.support.processes.commands import ROOT
from tests.support.processes.services import ALONE_ON_DISK
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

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


@pytest.mark.integration
def test_a_worker_of_the_previous_release_runs_tasks_in_children_of_this_version(tmp_path: Path) -> None:
    checkout(COMMITS[PREVIOUS], tmp_path)
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "program.py", str(ROOT / "coterie"), json.dumps(ALONE_ON_DISK)]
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


SERVICE = """
import asyncio, json, sys
import coterie

cluster = coterie.Cluster(**json.loads(sys.argv[1]), data_dir="data", check_interval=1)

@cluster.actor(name="account", each="key", finish=True)
class Account(coterie.ClusterActor[int]):
    def add(self, cents: int) -> int:
        self.state += self.node.step_as(int, "fee", abs, cents)
        return self.state

@cluster.task
def double(number: int) -> int:
    return 2 * number

with cluster:
    for line in sys.stdin:
        print(coterie.__version__, cluster.actor_named("account", Account, key="ada").ask(Account.add, int(line)), flush=True)
    # Like the stop of uvicorn, this imports a module that the process has not needed before the upgrade.
    assert asyncio.run(double.enqueue(4).aresult(60)) == 8
"""


@pytest.mark.integration
def test_a_node_of_the_previous_release_checks_and_backs_up_its_files_and_stops_cleanly(tmp_path: Path) -> None:
    def command(*words: str) -> dict:
        ran = subprocess.run([sys.executable, "-m", "coterie", *words, "--output", "json"], cwd=tmp_path, capture_output=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return json.loads(ran.stdout)

    def add(cents: int) -> list[str]:
        print(cents, file=service.stdin, flush=True)
        return service.stdout.readline().split()

    def last_check() -> float:
        file = tmp_path / "data" / "checked.json"
        return json.loads(file.read_text()).get("finished", 0.0) if file.exists() else 0.0

    checkout(COMMITS[PREVIOUS], tmp_path)
    program = [sys.executable, "-c", SERVICE, json.dumps(ALONE_ON_DISK)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (tmp_path / "service.stderr").open("w") as errors, subprocess.Popen(program, cwd=tmp_path, stderr=errors, **pipes) as service:
        assert add(5) == [PREVIOUS, "5"]
        (tmp_path / "coterie").rename(tmp_path / "earlier")
        (tmp_path / "coterie").symlink_to(ROOT / "coterie")
        upgraded = time.time()
        eventually(lambda: last_check() > upgraded, within=60)
        first = last_check()  # that check may have begun before the upgrade
        eventually(lambda: last_check() > first, within=60)
        command("backup", "--data", "data", "copy.backup")
        assert add(2) == [PREVIOUS, "7"]
    assert service.returncode == 0
    assert "Traceback" not in (tmp_path / "service.stderr").read_text()
    assert command("check", "copy.backup")["sound"]
    assert command("check", "data")["sound"]


WRITE = "import json; from tools.make_stored_classes import document; print(json.dumps(document()))"
READ = "import coterie, json, sys; from tools.make_stored_classes import check; check(json.load(sys.stdin)); print(coterie.__version__)"


@pytest.mark.integration
def test_the_previous_release_and_this_version_read_each_others_pickles_and_errors(tmp_path: Path) -> None:
    def run(folder: Path, program: str, given: str = "") -> str:
        ran = subprocess.run([sys.executable, "-c", program], cwd=folder, input=given, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.strip()

    earlier = checkout(COMMITS[PREVIOUS], tmp_path)
    shutil.copy(ROOT / "tools" / "make_stored_classes.py", earlier / "tools")
    assert run(earlier, READ, run(ROOT, WRITE)) == PREVIOUS
    assert run(ROOT, READ, run(earlier, WRITE)) == __version__

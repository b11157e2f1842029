"""Make tests/data/calls, with half-done calls of three engines, and tests/data/maps.

    python -m tools.make_data_dir_calls DIRECTORY

Version 0.11.0 wrote the files: `calls` in format 14, with an archive, and `maps` in format 5. Keep them as they are.
tests/features/compatibility/test_stored_calls.py checks them.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from coterie import Cluster
from tests.features.upgrades import half_done
from tests.features.upgrades.half_done_shop import Call, Stage
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually
from tools import make_data_dir_tasks
from tools.make_data_dir_keys import EARLY_CLOCK

HERE = make_data_dir_tasks.HERE.with_name("calls")
MAPS = HERE.with_name("maps")
PRICES = {"tea": 300, "coffee": 350}
STAGE = "stored"
WRITER = "import sys; from tools import make_data_dir_calls as tool; getattr(tool, sys.argv[1])(sys.argv[2])"


def patient_calls(cluster: Cluster) -> list[Call]:
    """Return calls whose `give_up_after` has passed long ago, by the writer's early clock."""
    return [Call(cluster, STAGE, engine, "patient") for engine in ("finish", "strict")]


def _start(target: Path, **settings: object) -> Cluster:
    return Cluster(node_id="n1", data_dir=str(target / "n1"), bootstrap=True, **make_data_dir_tasks.ANYWHERE, **settings).start()


def _back_up_and_kill(target: Path) -> None:
    directory = target / "n1"
    subprocess.run([sys.executable, "-m", "coterie.cli", "backup", str(target / "n1.backup"), "--data", str(directory)], check=True)
    os.kill(int((directory / "LOCK").read_text()), signal.SIGKILL)
    for name in ("LOCK", "node.sock", "node.log", "members.json", "raft/lock.mdb", "buffer/lock.mdb"):
        (directory / name).unlink(missing_ok=True)
    os._exit(0)


def write_calls(data: str) -> None:
    target = Path(data, HERE.name)
    (target / "archive").mkdir(parents=True)
    os.environ["SHOP_HOME"] = str(target)
    cluster = _start(target, archive=(target / "archive").as_uri(), repl_attempts=1_000_000)
    half_done.register_callees(cluster)
    half_done.register_callers(cluster)
    cluster.actor_operator("courier").pause()
    for call in patient_calls(cluster):
        call.begin()
        call.make_half_done()
    Stage(cluster, STAGE).begin()
    segments = len(list(target.glob("archive/*/log/*/*")))
    eventually(lambda: len(list(target.glob("archive/*/log/*/*"))) > segments + 1, "the archive has caught up", within=30)
    _back_up_and_kill(target)


def write_maps(data: str) -> None:
    target = Path(data, MAPS.name)
    cluster = _start(target)
    for name, cents in PRICES.items():
        cluster.map("prices").put(name, cents)
    _back_up_and_kill(target)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "sitecustomize.py").write_text(EARLY_CLOCK)
        for name in ("tests", "tools"):
            Path(folder, name).symlink_to(Path(__file__).resolve().parent.with_name(name))
        os.environ["PYTHONPATH"] = os.pathsep.join([folder, str(checkout(COMMITS["0.11.0"], Path(folder, "release")))])
        for writer in ("write_calls", "write_maps"):
            subprocess.run([sys.executable, "-c", WRITER, writer, str(Path(sys.argv[1]).absolute())], cwd=folder, check=True)

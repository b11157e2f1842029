"""The product works without go-cluster support.

Without `coterie/node/gocluster`, the line that imports it, and grpclib.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGES = ("actors", "transport", "proto")
SCRIPT = """
import importlib.util, sys
from pathlib import Path

sys.modules["grpclib"] = sys.modules["h2"] = None  # importing them fails

import coterie
from coterie.testing import LocalCluster

assert Path(coterie.__file__).is_relative_to(Path.cwd()), coterie.__file__
assert importlib.util.find_spec("coterie.node.gocluster") is None

class Notes:
    def __init__(self):
        self.records = []

    def handle_write(self, op, data):
        return b"did " + data

    def handle_sync(self, topic, data):
        self.records.append((topic, data))

with LocalCluster(3, Notes) as cluster:
    follower = cluster.followers[0]
    assert follower.write("op", b"it") == b"did it"
    for number in range(3):
        follower.publish("orders", b"%d" % number, acks="all")
    for node in cluster.nodes.values():
        assert node.handler.records == [("orders", b"0"), ("orders", b"1"), ("orders", b"2")]
    status = follower.status()
    assert status.healthy and not status.warnings, status.warnings
print("works")
"""


def test_a_cluster_runs_without_the_gocluster_folder_and_its_import(tmp_path: Path) -> None:
    product = tmp_path / "coterie"
    shutil.copytree(ROOT / "coterie", product, ignore=shutil.ignore_patterns(*PACKAGES, "gocluster", "__pycache__"))
    for package in PACKAGES:
        shutil.copytree(ROOT / package, product / package, ignore=shutil.ignore_patterns("__pycache__"))
    serving = product / "node" / "process" / "serving.py"
    lines = serving.read_text().splitlines(keepends=True)
    kept = [line for line in lines if not line.startswith("import coterie.node.gocluster")]
    assert len(lines) - len(kept) == 1
    serving.write_text("".join(kept))
    left = [str(path) for path in product.rglob("*.py") if "coterie.node.gocluster" in path.read_text()]
    assert left == []
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    ran = subprocess.run(
        [sys.executable, "-c", SCRIPT], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert (ran.returncode, ran.stdout) == (0, "works\n"), ran.stderr

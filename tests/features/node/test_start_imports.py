"""When a node imports its modules.

A deploy may replace the files under a running node, so the node imports its servers' modules during its start.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

# Once the file `replaced` exists, each import in the node's process fails, and is noted in that file.
REPLACING = """
import os, sys

class Replaced:
    def find_spec(name, path, target=None):
        if os.path.exists("replaced"):
            with open("replaced", "a") as file:
                print(name, file=file)
            raise ImportError(f"a deploy has replaced {name}")

if "coterie node" in " ".join(sys.orig_argv):
    sys.meta_path.insert(0, Replaced)
    open("watched", "w").close()
"""
DEPLOYED = """
from http.client import HTTPConnection
from coterie import ClusterSupervisor, Config, Publish

node = ClusterSupervisor.start(Config.from_env())
open("replaced", "w").close()
print(node.ask(Publish("orders", 1)).seq)
for path in ("/", "/status", "/metrics", "/livez", "/maps", "/tasks", "/backup"):
    connection = HTTPConnection(node.link.addresses()["http"], timeout=30)
    connection.request("GET", path)
    answer = connection.getresponse()
    print(answer.status if answer.read() else "empty")
node.stop()
"""


def run(folder: Path, program: str) -> list[str]:
    (folder / "program.py").write_text(program)
    env = {"PYTHONPATH": os.pathsep.join([str(folder), *sys.path]), "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run([sys.executable, "program.py"], cwd=folder, env=env, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_a_node_answers_after_a_deploy_has_replaced_its_files(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(REPLACING)
    assert run(tmp_path, DEPLOYED) == ["1", *["200"] * 7]
    assert (tmp_path / "watched").exists()
    assert (tmp_path / "replaced").read_text() == ""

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


TRACED_LATER = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from coterie import Cluster

with Cluster.from_env() as earlier:
    open("replaced", "w").close()
    trace.set_tracer_provider(TracerProvider())
    with Cluster.from_env() as deployed:
        counts = deployed.map("counts", int)
        counts.put("orders", 1)
        outcome = counts.get("orders"), deployed.ref.addresses() == earlier.ref.addresses()
print(*outcome)  # after the stop, since the node's warning could otherwise land inside this line
"""


def test_a_node_that_cannot_import_its_tracer_after_a_deploy_serves_without_spans(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(REPLACING)
    shown = "import logging, sys; logging.basicConfig(stream=sys.stdout, format='%(message)s')\n"
    output = " ".join(run(tmp_path, shown + TRACED_LATER))
    assert "1 True" in output
    assert "this node can't record spans" in output
    assert "closed the connection" not in output


FIRST_CALLS = """
import queue, sys
import grpc
from coterie import ClusterSupervisor, Config

node = ClusterSupervisor.start(Config.from_env(isolation="thread"))
address, before, answers = node.addresses()["grpc"], set(sys.modules), queue.SimpleQueue()
grpc.insecure_channel(address).close()
grpc.secure_channel(address, grpc.ssl_channel_credentials()).close()
channels = sys.modules["coterie.node.gocluster.json_client"].JsonChannels()
channels.call(address, "/no/method", b"{}", 30, answers.put)
print(answers.get(timeout=60).sent, *set(sys.modules) - before)
channels.close()
node.stop()
"""


def test_the_first_calls_to_other_nodes_import_nothing(tmp_path: Path) -> None:
    assert run(tmp_path, FIRST_CALLS) == ["True"]

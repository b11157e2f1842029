"""The files for one host, and its growth to three replicas.

Namespaces stand in for containers and machines.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from coterie.transport.secret import new_secret
from tests.guides.page import blocks
from tests.support.manifests import app_of_image
from tests.support.networks import Machines, missing_requirement
from tests.support.processes.commands import CLUSTERCTL, ROOT, Program
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

SERVICES = yaml.safe_load((ROOT / "deploy/shop/one-host.yaml").read_text())["services"]
PATH = f"{Path(CLUSTERCTL).parent}:{os.environ['PATH']}"
WAIT = 90.0


def test_the_page_quotes_the_unit_and_no_unit_stops_for_a_killed_child() -> None:
    (quoted,) = [block.text for block in blocks(ROOT / "docs/operate/one-host.md") if block.kind == "ini"]
    assert set(quoted.splitlines()) <= set((ROOT / "deploy/systemd/shop.service").read_text().splitlines())
    assert all("\nOOMPolicy=continue\n" in unit.read_text() for unit in (ROOT / "deploy/systemd").iterdir())


class Containers:
    """Runs the services of the compose file, each with its own network and process ids."""

    def __init__(self, machines: Machines, volume: Path, stack: contextlib.ExitStack) -> None:
        self.machines, self.volume, self.stack = machines, volume, stack
        self.running: dict[str, Program] = {}

    def inside(self, name: str, *words: str) -> tuple[str, ...]:
        return self.machines.at(name, *words, **SERVICES[name]["environment"] | {"COTERIE_DATA": str(self.volume), "PATH": PATH})

    def start(self, name: str) -> None:
        server = json.loads(re.findall(r"^CMD (.*)$", (ROOT / "deploy/shop/Dockerfile").read_text(), re.M)[0])
        command = self.inside(name, "unshare", "--pid", "--kill-child", "--mount-proc", *SERVICES[name].get("command", server))
        self.running[name] = Program(*command, cwd=app_of_image(self.volume.parent))
        self.stack.callback(self.running[name].kill)

    def stop(self, name: str) -> None:
        """Signal the first process. At its end, the kernel kills the others."""
        process = self.running.pop(name).process
        os.kill(int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()), signal.SIGTERM)
        process.wait(WAIT)

    def succeeds(self, name: str, *words: str) -> bool:
        return subprocess.run(self.inside(name, *words), capture_output=True, timeout=WAIT, check=False).returncode == 0

    def call(self, path: str, *options: str) -> str:
        patient = ("--retry", "60", "--retry-delay", "1", "--retry-connrefused", "--noproxy", "*")
        return subprocess.check_output(self.inside("web", "curl", "-fs", *patient, f"localhost:8000{path}", *options), text=True)


@pytest.fixture
def namespaces() -> None:
    if reason := missing_requirement():
        pytest.skip(reason)


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(300)
@pytest.mark.parametrize("with_node", [True, False], ids=["coterie run", "the web server starts the node"])
def test_containers_share_one_volume(tmp_path: Path, namespaces: None, with_node: bool) -> None:
    volume = tmp_path / "data"
    with Machines(*SERVICES) as machines, contextlib.ExitStack() as stack:
        containers = Containers(machines, volume, stack)
        if with_node:
            containers.start("node")
            eventually(lambda: containers.succeeds("node", *SERVICES["node"]["healthcheck"]["test"][1:]), within=WAIT)
            assert containers.succeeds("node", "coterie", "status")
        containers.start("web")
        assert containers.call("/orders", "--json", '{"number": 1, "email": "a"}') == '"receipt-1"'
        containers.start("worker")
        containers.running["worker"].wait_line("is running", WAIT)
        node = node_of(volume)
        containers.stop("web")
        containers.start("web")
        assert containers.call("/receipts/1") == '"a paid 100"'
        assert (node_of(volume) == node) is with_node
        status = [sys.executable, "-c", "import coterie; print(coterie.Cluster.from_env(worker=False).status().notices)"]
        assert subprocess.check_output(containers.inside("web", *status), text=True) == "()\n", "no node was killed"
        for name in sorted(containers.running, reverse=True):
            containers.stop(name)
        assert not (volume / "running").exists()


SERVICE = """
from coterie import Cluster

cluster = Cluster.from_env(request_timeout=60)

@cluster.task(queue="later")
def double(number: int) -> int:
    return 2 * number

@cluster.task
def other() -> None: ...
"""


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(300)
def test_one_host_grows_to_three_as_the_runbook_says_and_loses_no_task(tmp_path: Path, namespaces: None) -> None:
    (tmp_path / "service.py").write_text(SERVICE)
    variables = {"COTERIE_HOSTS": "localhost", "PATH": PATH}
    with Machines("a", "b", "c") as machines, contextlib.ExitStack() as stack:

        def run(name: str, *words: str) -> str:
            command = machines.at(name, *words, **variables, COTERIE_DATA=name, COTERIE_WORKER="false")
            return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=2 * WAIT)

        def start(name: str, queue: str) -> Program:
            command = machines.at(name, "coterie", "worker", "service:cluster", "--queue", queue, **variables, COTERIE_DATA=name)
            stack.callback((program := Program(*command, cwd=tmp_path)).stop, deadline=WAIT)
            return program

        def wait_ready(name: str) -> None:
            run(name, "coterie", "probe", "ready", "--data", name, "--wait", "80s")

        def enqueue(first: int) -> None:
            run("a", "python", "-c", f"from service import *\nfor n in range({first}, {first + 20}): double.using(id=str(n)).enqueue(n)")

        first = start("a", "default")
        wait_ready("a")
        enqueue(0)
        listening = re.findall(r"(\S+):\d+ ", run("a", "ss", "-Hltun"))
        assert listening and set(listening) <= {"127.0.0.1", "[::ffff:127.0.0.1]"}
        assert first.stop(deadline=WAIT) == 0

        variables |= {"COTERIE_HOSTS": "a,b,c", "COTERIE_SECRET": new_secret()}
        first = start("a", "default")
        wait_ready("a")
        enqueue(20)
        for name in "bc":
            start(name, "later")
        for name in "bc":
            wait_ready(name)
        run("a", "coterie", "status", "--wait", "80s")
        assert first.stop(deadline=WAIT) == 0
        results = "from service import *; print([double.get_result(str(n)).result(timeout=60) for n in range(40)])"
        assert json.loads(run("b", "python", "-c", results)) == list(range(0, 80, 2))

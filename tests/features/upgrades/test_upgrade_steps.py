"""A worker keeps the results of its steps while its node goes back to version 0.8.0."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import Cluster, ClusterActor
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.processes.nodes import Node
from tests.support.processes.programs import output_of, running
from tests.support.releases import checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(200)]
WAIT = 20


class Order(ClusterActor[int]):
    def __init__(self, steps: list[str]) -> None:
        super().__init__()
        self.steps = steps

    def buy(self) -> None:
        for name in ("reserve", "charge"):
            self.node.step(name, self.steps.append, name)
        if self.record.attempt == 1:
            raise ConnectionError("the mail server refuses")
        self.state += 1


def test_a_finished_step_runs_once_after_the_restore_of_an_earlier_format(tmp_path: Path) -> None:
    @contextlib.contextmanager
    def node_of_version(source: Path, home: Path) -> Iterator[None]:
        settings = {"COTERIE_HOSTS": hosts, "COTERIE_SECRET": secret, "COTERIE_DATA": "data"}
        settings |= {"COTERIE_BOOTSTRAP_EXPECT": "1", "PYTHONPATH": str(source)}
        home.mkdir(exist_ok=True)
        with running(home, sys.executable, "-m", "coterie", "run", **settings) as process:
            assert clusterctl("probe", "ready", "--wait", f"{WAIT}s", "--data", str(home / "data")).returncode == 0
            yield
            process.terminate()
            process.wait(WAIT)

    def steps_of_an_order(key: str) -> list[str]:
        steps.clear()
        order = worker.actor_named("order", Order, key=key)
        order.tell(Order.buy)
        eventually(order.state, within=WAIT)
        return steps

    old = checkout("1fee51b4", tmp_path / "old")
    hosts = free_entry()
    secret = new_secret()
    steps: list[str] = []
    backup = str(tmp_path / "backup")
    with contextlib.ExitStack() as stack:
        with node_of_version(old, tmp_path / "first"):
            assert clusterctl("backup", backup, "--data", str(tmp_path / "first" / "data")).returncode == 0
        with node_of_version(Node.source, tmp_path / "first"):
            worker = stack.enter_context(Cluster(hosts=hosts, secret=secret, request_timeout=WAIT))
            worker.register(Order, name="order", each="key", args=(steps,), retries=1, backoff=0.1)
            assert steps_of_an_order("ada") == ["reserve", "charge"]
        output_of(
            tmp_path,
            "import runpy; runpy.run_module('coterie', run_name='__main__')",
            "restore",
            backup,
            "second/data",
            PYTHONPATH=str(old),
        )
        with node_of_version(old, tmp_path / "second"), stack:
            eventually(lambda: worker.status().actors, within=WAIT)
            assert steps_of_an_order("bob") == ["reserve", "charge"]

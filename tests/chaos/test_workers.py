"""Three hosts, each with a FastAPI application under `uvicorn --workers 4`, are three members of the cluster."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, Config, LeaderChanged, MemberFailed
from tests.guides.shell import ROOT
from tests.support.lines import complete_lines
from tests.support.ports import free_address, free_port
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

ROUNDS = int(os.environ.get("ROUNDS", "30"))
WORKERS = 4
PATIENCE = 120.0
HELD = 10  # seconds
# If a worker is killed before it answers uvicorn's health check, uvicorn replaces it only after this many seconds.
HEALTH_TIMEOUT = 3 * HELD


class Host:
    """A directory with the node's data, and the server that uses it."""

    def __init__(self, directory: Path, name: str, seed: str, **settings: Any) -> None:
        self.directory, self.name, self.port = directory / name, name, free_port()
        self.data = self.directory / "data"
        self.settings = {
            "node_id": name,
            "bootstrap": not seed,
            "seeds_csv": seed,
            "auto_join": True,
            "raft_addr": free_address(),
            "mem_bind": free_address(),
            "mgmt_addr": free_address(),
            "data_dir": str(self.data),
            **settings,
        }
        self.directory.mkdir()
        self.start()

    def start(self) -> None:
        command = ["uvicorn", "tests.chaos.shop:app", "--workers", str(WORKERS), "--port", str(self.port)]
        with (self.directory / "output").open("ab") as output:
            self.server = subprocess.Popen(
                [sys.executable, "-m", *command, "--timeout-worker-healthcheck", str(HEALTH_TIMEOUT)],
                cwd=self.directory,
                env=os.environ | {"PYTHONPATH": str(ROOT), "SETTINGS": json.dumps(self.settings)},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def workers(self) -> set[int]:
        """Return the process ids of the workers that run now."""
        found = set()
        for child in Path(f"/proc/{self.server.pid}/task/{self.server.pid}/children").read_text().split():
            with contextlib.suppress(OSError):  # it has just ended
                if b"spawn_main" in Path(f"/proc/{child}/cmdline").read_bytes():
                    found.add(int(child))
        return found

    def request(self, method: str, path: str) -> Any:
        """Return the answer of a worker, None if there is none."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", method=method)
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
                return json.load(answer)
        except OSError:
            return None

    def lines(self, file: str) -> list[list[str]]:
        return [line.split(" ", 1) for line in complete_lines(self.directory / file)]

    def kill_worker(self) -> None:
        for worker in list(self.workers())[:1]:
            os.kill(worker, signal.SIGKILL)

    def kill_node(self) -> None:
        if node := node_of(self.data):
            os.kill(node, signal.SIGKILL)

    def kill(self) -> None:
        os.killpg(self.server.pid, signal.SIGKILL)
        self.server.wait()
        self.kill_node()

    def kill_and_start(self) -> None:
        self.kill()
        self.start()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., list[Host]]]:
    """A function that starts three hosts with the given settings."""
    hosts: list[Host] = []

    def start(**settings: Any) -> list[Host]:
        hosts.append(Host(tmp_path, "n1", "", **settings))
        hosts.extend(Host(tmp_path, name, hosts[0].settings["mem_bind"], **settings) for name in ("n2", "n3"))
        for host in hosts:
            eventually(lambda host=host: host.request("GET", "/members") == dict.fromkeys(("n1", "n2", "n3"), "voter"), within=PATIENCE)
        return hosts

    yield start
    for host in hosts:
        host.kill()
        print(f"{host.name}:", (host.directory / "output").read_text()[-3000:])  # pytest shows it after a failure


def publishing(host: Host, workers: set[int]) -> bool:
    """Whether each of these workers has published a record."""
    return workers <= {int(worker) for worker, _ in host.lines("acknowledged")}


@pytest.mark.long
@pytest.mark.timeout(600)
def test_reloads_and_a_held_interpreter_cause_no_election_and_no_failed_member(start: Callable[..., list[Host]]) -> None:
    hosts = start(heartbeat_timeout=4.0, election_timeout=4.0)  # half of the time that the interpreter is held
    leader = hosts[0]
    with Cluster(Config(**leader.settings)) as cluster, cluster.events(replay=False) as events:
        before = cluster.status()
        for host in hosts:
            old = eventually(lambda host=host: host.workers() if len(host.workers()) == WORKERS else None, within=PATIENCE)
            eventually(lambda host=host, old=old: publishing(host, old), within=PATIENCE)
            host.server.send_signal(signal.SIGHUP)  # replaces the workers one by one
            eventually(lambda host=host, old=old: len(host.workers()) == WORKERS and not old & host.workers(), within=PATIENCE)
            eventually(lambda host=host: publishing(host, host.workers()), within=PATIENCE)
        began = time.monotonic()
        assert leader.request("POST", f"/hold/{HELD}") > 0
        assert time.monotonic() - began >= HELD
        after = cluster.status()
        assert (after.leader_id, after.term) == (before.leader_id, before.term)
        assert [member.state for member in after.members] == ["alive"] * 3
    assert not [event for event in events if isinstance(event, (LeaderChanged, MemberFailed))]


@pytest.mark.long
@pytest.mark.timeout(120 + 60 * ROUNDS)
def test_killed_workers_nodes_and_hosts_lose_no_acknowledged_record(start: Callable[..., list[Host]]) -> None:
    hosts = start()
    rng = random.Random(13)
    for number in range(ROUNDS):
        host = rng.choice(hosts)
        (host.kill_worker, host.kill_node, host.kill_and_start)[number % 3]()
        time.sleep(rng.uniform(0.5, 2.0))
    for host in hosts:
        eventually(lambda host=host: len(host.workers()) == WORKERS and publishing(host, host.workers()), within=PATIENCE)
    acknowledged = {data for host in hosts for _, data in host.lines("acknowledged")}
    orders: dict[str, str] = {}  # {seq: data}, the same everywhere
    for host in hosts:
        for file in ("handled", *(f"view-{worker}" for worker in host.workers())):
            eventually(
                lambda host=host, file=file: acknowledged <= {data for _, data in host.lines(file)}, f"{host.name}/{file}", within=PATIENCE
            )
            lines = host.lines(file)
            seqs = list(dict.fromkeys(int(seq) for seq, _ in lines))
            assert seqs == list(range(1, len(seqs) + 1)), "the first delivery of each record is in order, without gaps"
            assert all(orders.setdefault(seq, data) == data for seq, data in lines)

"""Three replicas in a network namespace, one of them behind a firewall."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.guides.shell import may_unshare

pytestmark = [pytest.mark.root, pytest.mark.skipif(not (shutil.which("nft") and may_unshare()), reason="needs nft and network namespaces")]

REPLICA = """
import contextlib, json, sys, coterie

def work():
    cluster.map("stock").put("apples", 3)
    cluster.cache("pages").get("home")
    with cluster.lock(sys.argv[1], wait=5):
        return cluster.map("stock").get("apples")

held = contextlib.ExitStack()

def hold():
    return held.enter_context(cluster.lock("long", ttl=600, wait=90)).token > 0

def release():
    held.close()

def look():
    status = cluster.status(local=True)
    return {name: getattr(status, name) for name in ("leader_id", "term", "may_fail", "warnings", "dropped")} | {
        "port": next(int(row.addr.rpartition(":")[2]) for row in status.members if row.id == status.answered_by)
    }

with coterie.Cluster.from_env(node_id=sys.argv[1]) as cluster:
    for line in sys.stdin:
        try:
            print(json.dumps(globals()[line.strip()]()), flush=True)
        except coterie.CoterieError as error:
            print(json.dumps({"error": repr(error)}), flush=True)
"""


class Hosts:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[str]] = {}
        holder = self._spawn("network", ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && cat"])
        assert holder.stdout.readline() == "up\n"
        self.inside = ["nsenter", "--net", "--target", str(holder.pid)]
        self._secret = subprocess.check_output([sys.executable, "-m", "coterie", "secret"], text=True).strip()

    def _spawn(self, name: str, command: list[str], **more) -> subprocess.Popen[str]:
        self.processes[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **more)
        return self.processes[name]

    def environment(self, name: str) -> dict[str, str]:
        hosts = "127.0.0.1:7000,127.0.0.1:7010,127.0.0.1:7020"
        return os.environ | {"COTERIE_HOSTS": hosts, "COTERIE_SECRET": self._secret, "COTERIE_DATA": str(self.directory / name)}

    def start(self, name: str) -> None:
        self._spawn(name, [*self.inside, sys.executable, "-c", REPLICA, name], env=self.environment(name))

    def ask(self, name: str, what: str = "look"):
        print(what, file=self.processes[name].stdin, flush=True)
        return json.loads(self.processes[name].stdout.readline())

    def readiness(self, name: str) -> dict:
        command = [*self.inside, sys.executable, "-m", "coterie", "probe", "ready"]
        return json.loads(subprocess.run(command, env=self.environment(name), capture_output=True, check=False).stdout)

    def filter(self, rule: str) -> None:
        rules = f"flush ruleset\ntable inet host {{\nchain input {{\ntype filter hook input priority 0\n{rule}\n}}\n}}\n"
        subprocess.run([*self.inside, "nft", "-f", "-"], input=rules, text=True, check=True)

    def close(self) -> None:
        self.filter("")
        for process in self.processes.values():
            process.stdin.close()
        for process in self.processes.values():
            process.wait(60)
            process.stdout.close()


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    hosts = Hosts(tmp_path)
    for name in "abc":
        hosts.start(name)
    yield hosts
    hosts.close()


def test_a_leader_behind_a_firewall_hands_over_says_why_and_recovers(hosts: Hosts) -> None:
    until(lambda: all(hosts.ask(name).get("may_fail") == 1 for name in "abc"))
    sick = hosts.ask("a")["leader_id"]
    others = sorted(set("abc") - {sick})
    gossip = hosts.ask(sick)["port"]
    assert hosts.ask(sick, "hold") is True

    hosts.filter(f"th dport {{ {gossip}, {gossip + 1}, {gossip + 3} }} drop")  # the probe needs the HTTP port
    until(lambda: all(hosts.ask(name)["leader_id"] in others for name in others))
    assert [hosts.ask(name, "work") for name in others] == [3, 3]
    until(lambda: f"{', '.join(others)} can't connect to {sick}" in hosts.readiness(sick)["reason"])
    hosts.ask(sick, "release")
    assert hosts.ask(others[0], "hold") is True

    hosts.filter("")
    until(lambda: hosts.readiness(sick)["ready"])
    assert hosts.ask(sick, "work") == 3

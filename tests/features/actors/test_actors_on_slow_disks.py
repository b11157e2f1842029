"""Actors and the leadership leave a host whose disk stays slow. strace delays its syncs."""

import contextlib
import os
import secrets
import shutil
import subprocess
import sys
import time

import pytest

from coterie import Cluster, ClusterActor, CoterieError
from tests.support.ports import free_entry
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.long,
    pytest.mark.alone,
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("strace"), reason="needs root and strace"),
]
SYNCS = "fdatasync,fsync"


class Counter(ClusterActor[int]):
    def on_receive(self, step: int) -> int:
        self.state += step
        return self.state


class Hosts:
    """Three nodes. The first one leads, and has the turn."""

    def __init__(self, stack, home):
        self._stack = stack
        self.asked = 0
        shared = {"hosts": ",".join(free_entry() for _ in "abc"), "secret": secrets.token_urlsafe(32)}
        variables = {f"COTERIE_{name.upper()}": value for name, value in shared.items()}
        command = [sys.executable, "-m", "coterie", "run", "--id"]
        self.nodes = {name: self._run([*command, name], variables | {"COTERIE_DATA": str(home / name)}) for name in "abc"}
        eventually(lambda: all(any((home / name).glob("*.sock")) for name in "abc"), within=60)
        self.clusters = {name: stack.enter_context(Cluster(**shared, node_id=name, data_dir=home / name)) for name in "abc"}
        eventually(lambda: self.clusters["a"].status().may_fail == 1, within=60)
        self.first = self.clusters["a"].status().leader_id
        for name in sorted("abc", key=lambda name: name != self.first):
            self.clusters[name].register(Counter, name="counter")
            eventually(self.ask)

    def _run(self, command, variables):
        process = self._stack.enter_context(subprocess.Popen(command, env=os.environ | variables))
        self._stack.callback(process.kill)
        return process

    def slow_down(self, name):
        options = ["-fq", "-o/dev/null", f"-etrace={SYNCS}", f"-einject={SYNCS}:delay_enter=250000"]
        self._run(["strace", *options, f"-p{self.nodes[name].pid}"], {})

    def ask(self):
        """Count one call, and return the leader and the actor's host."""
        cluster = self.clusters["a"]
        self.asked += 1
        assert cluster.actor_named("counter", Counter).ask(1, timeout=60) == self.asked
        with contextlib.suppress(CoterieError, IndexError, TypeError):
            status = cluster.status()
            return status.leader_id, status.actors[0].host
        return None


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Hosts(stack, tmp_path)


def test_a_slow_leader_gives_up_the_leadership_and_the_turn(hosts):
    assert hosts.ask() == (hosts.first, hosts.first)
    hosts.slow_down(hosts.first)
    eventually(lambda: (places := hosts.ask()) and all(places) and hosts.first not in places, within=90)


def test_nothing_moves_if_all_disks_are_slow(hosts):
    for name in "abc":
        hosts.slow_down(name)
    end = time.monotonic() + 45
    while time.monotonic() < end:
        assert hosts.ask() in (None, (hosts.first, hosts.first))
        status = hosts.clusters[hosts.first].status()
        assert status.healthy, status.warnings
    status = hosts.clusters["a"].status()
    assert status.healthy
    assert sum("is slow" in warning for warning in status.warnings) == 3

"""The logs explain an incident.

Why the leader changed, who changed the quorum at whose request, and which member failed.

The applications configure no logging, so only warnings appear.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_address
from tests.support.processes.commands import Program, clusterctl
from tests.support.waiting import eventually

START = 60.0
APPLICATION = """
import signal, sys
from coterie import Cluster, Config
name, data, raft, gossip, mgmt, seeds = sys.argv[1:]
patience = dict(heartbeat_timeout=3.0, election_timeout=3.0, lease_timeout=2.0)  # a busy machine must not cause an election
config = Config(node_id=name, data_dir=data, isolation="thread", raft_addr=raft, mem_bind=gossip, mgmt_addr=mgmt, seeds_csv=seeds, bootstrap=not seeds, **patience)
with Cluster(config):
    print("runs", file=sys.stderr, flush=True)
    signal.sigwait([signal.SIGTERM])
"""


class Service:
    """Three processes of an application."""

    def __init__(self, directory: Path) -> None:
        self.mgmt, self.raft, self.running = {}, {}, {}
        self._gossip, self._directory = free_address(), directory
        for name in ("n1", "n2", "n3"):
            self.mgmt[name], self.raft[name] = free_address(), free_address()
            first = name == "n1"
            gossip, seeds = (self._gossip, "") if first else (free_address(), self._gossip)
            command = sys.executable, "-c", APPLICATION, name, str(directory / name), self.raft[name], gossip, self.mgmt[name], seeds
            self.running[name] = Program(*command)
            self.running[name].wait_line("runs", START)
            if not first:
                assert clusterctl("join", "--id", name, "--raft-addr", self.raft[name], "--addr", self.mgmt["n1"]).returncode == 0

    def said(self, name: str, pattern: str) -> list[str]:
        return [line for line in self.running[name].lines if re.search(pattern, line)]

    def once(self, name: str, pattern: str) -> None:
        eventually(lambda: bool(self.said(name, pattern)), f"{name} logs {pattern!r}", within=30)


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    service = Service(tmp_path)
    yield service
    for program in service.running.values():
        program.kill()


@pytest.mark.long
def test_the_logs_explain_each_change_of_leader_and_quorum_once_on_every_node(service: Service) -> None:
    service.once("n1", r"^n3 at \S+ joined the quorum as a voter, requested by 127\.0\.0\.1:\d+")
    service.once("n2", r"^n3 at \S+ joined the quorum as a voter; the log of the leader n1 says who requested this")
    assert clusterctl("transfer", "--to", "n2", "--addr", service.mgmt["n1"]).returncode == 0
    for name in service.running:
        who = r", requested by 127\.0\.0\.1:\d+" if name == "n1" else ""
        service.once(name, rf"^n2 leads in term \d+, after n1: n1 handed leadership over to n2{who}$")
    service.running["n2"].kill()
    for name in ("n1", "n3"):
        service.once(name, r"^n[13] leads in term \d+, after n2: n2 was not heard for \d+\.\d s$")
        service.once(name, r"^member n2 at \S+ failed")
    assert clusterctl("leave", "--id", "n2", "--addr", service.mgmt["n1"]).returncode == 0
    removed = [r"^n2 was removed from the quorum, requested by 127", r"^n2 was removed from the quorum; the log of the leader n\d says"]
    eventually(
        lambda: sorted(len(service.said(name, one)) for name in ("n1", "n3") for one in removed) == [0, 0, 1, 1],
        "both logs have it",
        within=30,
    )
    for name in ("n1", "n3"):
        lines = [line for line in service.running[name].lines if line != "runs"]
        print(name, *lines, sep="\n  ")
        assert len(lines) == len(set(lines)) <= 8, "no line is repeated, and there are no others"


ALONE = """
from coterie import Cluster, Config
with Cluster(Config(node_id="n1", in_memory=True, bootstrap=True, raft_addr="127.0.0.1:0", mem_bind="127.0.0.1:0", mgmt_addr="127.0.0.1:0")) as cluster:
    cluster.publish("t", b"x")
"""


def test_a_node_that_starts_and_stops_normally_logs_nothing() -> None:
    done = subprocess.run([sys.executable, "-c", ALONE], check=True, capture_output=True, timeout=START)
    assert (done.stdout, done.stderr) == (b"", b"")

"""A few rounds of the chaos test on three nodes, and its virtual network."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos import campaign, tasks
from tests.chaos.faults import WORKERS
from tests.chaos.network import Network
from tests.support.networks import missing_requirement
from tests.support.waiting import eventually

NAMES = ("n1", "n2", "n3")


def reaches(network: Network, sender: str, receiver: str) -> bool:
    """Return whether a datagram arrives."""
    listen = "import socket; s = socket.socket(2, 2); s.bind(('', 9)); print(flush=True); input(); s.settimeout(0.5); s.recv(9)"
    send = f"import socket; socket.socket(2, 2).sendto(b'x', ('{network.addresses[receiver]}', 9))"
    with subprocess.Popen(
        network.at(receiver, sys.executable, "-c", listen), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as listener:
        assert listener.stdin is not None and listener.stdout is not None
        listener.stdout.readline()
        subprocess.run(network.at(sender, sys.executable, "-c", send), check=True)
        listener.communicate(b"sent\n", 30)
        return listener.returncode == 0


def test_a_link_can_be_cut_in_one_direction_and_restored() -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    with Network(*NAMES) as network:
        links = [(a, b) for a in NAMES for b in NAMES if a != b]
        for a, b in links:
            eventually(lambda a=a, b=b: reaches(network, a, b), f"{a} reaches {b}", within=10)  # type: ignore[misc]
        network.cut([("n1", "n2"), ("n3", "n1")])
        assert {link for link in links if not reaches(network, *link)} == {("n1", "n2"), ("n3", "n1")}
        network.repair()
        assert all(reaches(network, *link) for link in links)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_eight_rounds_of_faults_lose_no_acknowledged_record(tmp_path: Path) -> None:
    """A short `make chaos`. Without root, there are no network faults."""
    figures = campaign.run(tmp_path, 3, 8, 20, print, groups=["processes", "network", "disks"])
    print("\n".join(figures.lines()))
    assert figures.outcomes["ok"] > 500
    assert figures.locks["holders"] > 20


@pytest.mark.long
@pytest.mark.timeout(600)
def test_each_fault_of_a_single_worker_or_node_loses_nothing(tmp_path: Path) -> None:
    figures = campaign.run(tmp_path, 3, len(WORKERS), 20, print, groups=["workers"])
    print("\n".join(figures.lines()))
    assert figures.outcomes["ok"] > 500
    assert figures.keys["ok"] > 50
    assert figures.locks["holders"] > 20


@pytest.mark.long
@pytest.mark.timeout(300)
def test_killed_workers_and_a_paused_node_lose_no_task(tmp_path: Path) -> None:
    """A short `make chaos-tasks`."""
    figures = tasks.run(tmp_path, 1000, 2, 46, print)
    print(figures)
    assert figures["acknowledged"] >= 1000
    assert min(figures[kind] for kind in ("with a key", "with an id", "delayed", "repeated after raised")) > 0

"""Failing and unfit records during an upgrade from 0.11.0, which a host that is away interrupts."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from tests.features.upgrades import failing_books
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.support.lines import complete_lines
from tests.support.processes.nodes import Node
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_each_version_keeps_its_rule_and_no_record_waits_for_the_upgrade(tmp_path: Path) -> None:
    def booked(host: str) -> list[int]:
        path = tmp_path / host / "booked"
        return [*map(int, complete_lines(path))] if path.exists() else []

    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, failing_books)
        for host, source in zip(HOSTS, (Node.source, Node.source, old), strict=True):
            hosts.launch(host, source)
        for host in HOSTS:
            hosts.wait_ready(host)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        client.publish_many("orders", [1, 13, 2])
        eventually(lambda: [booked(host) for host in HOSTS] == [[1], [1], [1, 2]], within=WAIT)
        skip = "topics", "skip", "orders", "2", "--name", "copy", "--data", str(tmp_path / "a" / "data")
        subprocess.run([sys.executable, "-m", "coterie", *skip], check=True, stdout=subprocess.DEVNULL)
        eventually(lambda: booked("a") == booked("b") == [1, 2], within=WAIT)

        for host in reversed(HOSTS):  # After their restart, the others don't know the version of c.
            hosts.stop(host)
        for host in "ab":
            hosts.launch(host, Node.source)
        for host in "ab":
            hosts.wait_ready(host)
        client.publish_many("orders", ["no number", 3])
        eventually(lambda: booked("a") == booked("b") == [1, 2, 3], within=WAIT)
        hosts.launch("c", Node.source)
        eventually(lambda: [(each.seq, each.fate) for each in client.dead_letters().letters] == [(4, "open"), (2, "")], within=WAIT)

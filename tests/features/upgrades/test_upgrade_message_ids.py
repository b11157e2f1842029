"""Publishes with ids get the same numbers beside 0.11.0, and conflict once it is gone."""

import contextlib
import itertools
from pathlib import Path

import pytest

from coterie import Cluster, IdConflict
from tests.features.upgrades import with_rows
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.support.processes.nodes import Node
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_only_ids_from_after_the_upgrade_conflict(tmp_path: Path) -> None:
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, with_rows)
        for host, source in zip(HOSTS, (Node.source, Node.source, old), strict=True):
            hosts.launch(host, source)
        for host in HOSTS:
            hosts.wait_ready(host)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        first = client.publish("parcels", "book", message_id="mixed", acks="all")
        assert client.publish("parcels", "pen", message_id="mixed") == first
        assert client.publish("parcels", "ink", acks="all").seq == 2

        hosts.deploy("c")
        ids = map(str, itertools.count())

        def conflicts() -> bool:
            message_id = next(ids)
            client.publish("parcels", "book", message_id=message_id)
            try:
                client.publish("parcels", "pen", message_id=message_id)
            except IdConflict:
                return True
            return False

        eventually(conflicts, within=WAIT)
        assert client.publish("parcels", "pen", message_id="mixed") == first

"""Values with numbers work during an upgrade, and are recorded once it has ended."""

import contextlib
from enum import Enum
from pathlib import Path

import pytest

from coterie import Cluster, InvalidRequest
from tests.features.upgrades import with_rows
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.support.processes.nodes import Node
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

Status = Enum("Status", "NEW PAID")


@pytest.mark.integration
def test_a_running_process_records_its_numbers_after_the_last_node_is_upgraded(tmp_path: Path) -> None:
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, with_rows)
        for host, source in zip(HOSTS, (Node.source, Node.source, old), strict=True):
            hosts.launch(host, source)
        for host in HOSTS:
            hosts.wait_ready(host)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        records = client.map("coterie.numbers")
        client.publish("parcels", Status.PAID)
        hosts.stop("c")
        client.map("parcels", Status).put("1", Status.PAID)
        assert records.keys() == []

        hosts.launch("c", Node.source)
        eventually(lambda: records.keys() == ["map parcels", "topic parcels"], within=WAIT)
        with pytest.raises(InvalidRequest, match="coterie numbers accept topic parcels"):
            client.publish("parcels", Enum("Status", "NEW HELD PAID").PAID)

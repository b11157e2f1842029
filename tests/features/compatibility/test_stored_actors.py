"""The actors of version 0.6.0 continue with their states, positions, mailboxes and outbox."""

from __future__ import annotations

import json
import queue
from pathlib import Path

import pytest

from coterie import Cluster
from tests.support.processes.commands import clusterctl
from tests.support.stored import SOURCES, cluster_from
from tests.support.waiting import TIMEOUT
from tools.make_data_dir_actors import HERE, Audit, Billing, Sale

pytestmark = pytest.mark.usefixtures("forked_nodes")
IN_OUTBOX = [10, -11, 12, -13, 20, -21]
WAITING = [22, -23]  # a record of the topic, and a message in the mailbox


@pytest.mark.parametrize("source", SOURCES)
def test_each_stored_message_takes_effect_once(directory: Path, source: str) -> None:
    def state_of(name: str) -> object:
        return json.loads(clusterctl("actors", "state", name, "--data", str(directory)).stdout)

    booked = queue.Queue[int]()
    with cluster_from(HERE, source, directory) as cluster:
        assert state_of("billing") == [1, *IN_OUTBOX]
        assert state_of("audit") == [1, 2]
        cluster.on("booked", each="node", name="reader", type=int, start="oldest")(booked.put)
        cluster.register(Audit, name="audit")
        cluster.register(Billing, name="billing", topics="sales")
        entries = [1, *IN_OUTBOX, *WAITING, 3]
        assert cluster.actor_named("billing", Billing).ask(Sale(3)) == entries
        assert [booked.get(timeout=TIMEOUT) for _ in entries] == entries
        # The outbox was held, so the two direct messages have overtaken it.
        assert cluster.actor_named("audit", Audit).ask(4) == [1, 2, 1000, 2000, *IN_OUTBOX, *WAITING, 3, 4]
    with Cluster(cluster.config) as cluster:  # from what this version has stored
        cluster.register(Billing, name="billing", topics="sales")
        assert cluster.actor_named("billing", Billing).ask(Sale(5)) == [*entries, 5]

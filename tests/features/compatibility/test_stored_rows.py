"""The rows, the history and the stored failures that version 0.10.0 has written open whole."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie import __version__
from tests.support.stored import SOURCES, cluster_from
from tests.support.waiting import eventually
from tools.make_data_dir_rows import HERE, NOTES, Courier, Customer, register

pytestmark = pytest.mark.usefixtures("forked_nodes")
WAIT = 30
FAILURES = {"impatient": "GaveUp", "fickle": "CallCancelled"}


@pytest.mark.parametrize("source", SOURCES)
def test_rows_and_the_history_stay_and_half_done_refunds_finish(source: str, directory: Path) -> None:
    with cluster_from(HERE, source, directory) as cluster:
        cluster.register(Courier, name="courier", each="key")
        couriers = [cluster.actor_named("courier", Courier, key=key) for key in FAILURES]
        eventually(lambda: all(courier.state() for courier in couriers), "the refunded orders have late answers", within=WAIT)
        register(cluster)
        for key, failure in FAILURES.items():
            steps = eventually(cluster.actor_named("customer", Customer, key=key).rows(Customer.steps).items, within=WAIT)
            assert dict(steps) == {"charge": "0.10.0", failure: "0.10.0", "mail": __version__}, key
        assert [courier.state() for courier in couriers] == [1, 1]

        records = cluster.actor_operator("customer").history(key="ada")["records"]
        assert [record["messageId"] for record in records] == ["forget", "notes"]
        ada = cluster.actor_named("customer", Customer, key="ada")
        ada.ask(Customer.note, 1)
        numbers = [*range(1, NOTES), NOTES + 1]  # the number of the deleted row stays unused
        assert ada.rows(Customer.notes).items(limit=NOTES) == [(number, f"note {number}") for number in numbers]

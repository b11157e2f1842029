"""Calls with `finish=True` that version 0.9.0 has left half done keep their steps, their ids and their branch."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie import __version__
from tests.support.stored import cluster_from
from tests.support.waiting import eventually
from tools.make_data_dir_orders import HERE, Courier, order, register

pytestmark = pytest.mark.usefixtures("forked_nodes")
WAIT = 30
SHIPPED = {"charge": "0.9.0", "mail": __version__}
REFUNDED = SHIPPED | {"refund": "0.9.0"}
VERSIONS = {"waiting": SHIPPED, "tick": SHIPPED, "refunded": REFUNDED, "till": REFUNDED}


@pytest.mark.parametrize("source", ["data directory", "backup"])
def test_half_done_orders_end_in_the_branch_that_they_have_begun(source: str, directory: Path) -> None:
    with cluster_from(HERE, source, directory) as cluster:
        cluster.register(Courier, name="courier", each="key")
        couriers = [cluster.actor_named("courier", Courier, key=key) for key in VERSIONS]
        eventually(lambda: all(courier.state() for courier in couriers), "the refunded orders have late answers too", within=WAIT)
        register(cluster)
        for key, expected in VERSIONS.items():
            stamps = eventually(order(cluster, key).state, within=WAIT)
            assert {step: stamp.split()[0] for step, stamp in stamps.items()} == expected, key
            assert len({stamp.split()[1] for stamp in stamps.values()}) == 1, key
        assert [courier.state() for courier in couriers] == [1] * len(VERSIONS)

"""The recipes for rows work as the page shows them."""

import runpy

import pytest

from coterie import Cluster, ClusterActor
from coterie.testing import LocalActors
from tests.guides.page import blocks
from tests.guides.shell import ROOT
from tests.support.actors import cluster, config  # noqa: F401 - fixtures


@pytest.fixture
def load(tmp_path):
    def program(title):
        (text,) = [each.text for each in blocks(ROOT / "docs/reference/rows.md") if each.title == title]
        (tmp_path / title).write_text(text)
        return runpy.run_path(str(tmp_path / title))

    return program


class EarlierLedger(ClusterActor[dict]):
    def fill(self, count: int) -> None:
        self.state = {"balance": sum(range(count)), "entries": list(range(count))}


def test_a_list_moves_into_rows_while_its_key_takes_bookings(load, cluster, config, monkeypatch):  # noqa: F811
    counts = {"busy": 4500, "idle": 3}
    with Cluster(config) as earlier:
        earlier.register(EarlierLedger, name="ledger", each="key")
        for key, count in counts.items():
            earlier.actor_named("ledger", EarlierLedger, key=key).ask(EarlierLedger.fill, count)
    monkeypatch.setattr(Cluster, "from_env", lambda: Cluster(config))
    program = load("ledger.py")
    ledger = program["Ledger"]

    with program["cluster"]:
        assert cluster.actor_named("ledger", ledger, key="busy").ask(ledger.book, 4500) == 4501
        program["move_all"]()

    for key, count in (counts | {"busy": 4501}).items():
        address = cluster.actor_named("ledger", ledger, key=key)
        assert address.rows(ledger.entries).items() == list(enumerate(range(count), 1))
        assert address.state() == program["Books"](sum(range(count)), [])


def test_a_directory_follows_its_orders(load):
    program = load("directory.py")
    order = program["Order"]
    orders_with = program["orders_with"]
    with LocalActors(program["cluster"]) as actors:
        orders_with.__globals__["cluster"] = actors
        for key, status in [("c", "new"), ("a", "new"), ("b", "new"), ("b", "paid"), ("b", "paid")]:
            actors.actor_named("order", order, key=key).tell(order.set_status, status)

        assert [orders_with("new"), orders_with("new", after="a"), orders_with("paid")] == [["a", "c"], ["c"], ["b"]]

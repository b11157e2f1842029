"""A single host serves again after `coterie recover` has dropped its damaged rows."""

from __future__ import annotations

import queue
from dataclasses import dataclass
from pathlib import Path

import pytest

from coterie import Cluster, ClusterActor, Config, HandlerActor, RegisterHandler
from coterie.actors.state.commands import EndProcess
from coterie.actors.state.stores.commands import IncrStored
from tests.ports import free_entry
from tests.product.commands import clusterctl
from tests.unit.salvaging import BUDGET, NOW, History, damage
from tests.waiting import eventually

STARTS: list[int] = []


@dataclass
class Ledger:
    total: int = 0


class Billing(ClusterActor[Ledger]):
    def on_start(self) -> None:
        STARTS.append(self.state.total)

    def on_receive(self, message: int) -> int:
        self.state.total += message
        return self.state.total


class Orders(HandlerActor):
    def __init__(self, seen: queue.Queue[bytes]) -> None:
        super().__init__()
        self._seen = seen

    def handle_sync(self, topic: str, data: bytes) -> None:
        self._seen.put(data)


def test_actor_without_its_state_waits_for_an_operator_and_all_else_continues(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    history = History()
    history.do(EndProcess("n1", "p", NOW), IncrStored("results", "count-1", BUDGET))
    path = history.store(tmp_path / "n1", unapplied=2)
    for row in ((b"S",), (b"M",), (b"O",), (b"t", b"body-2"), (b"", b"order-2", "batches")):
        damage(path, *row)
    assert clusterctl("recover", str(path), "--alone").returncode == 0
    orders: queue.Queue[bytes] = queue.Queue()
    with Cluster(Config(data_dir=str(path), hosts=[free_entry()])) as node:
        handler = Orders.start(orders)
        request.addfinalizer(handler.stop)
        node.ref.ask(RegisterHandler(handler))
        node.ref.ask(RegisterHandler(Billing, name="billing", topics="refunds"))
        assert [orders.get(timeout=30) for _ in range(3)] == [b"order-1", b"order-3", b"order-4"]
        assert node.store("results").get("count-1") == 8
        eventually(lambda: any(each.name == "billing" and each.host and each.condition == "stopped" for each in node.status().actors))
        assert any("has lost its state" in text for text in node.status().warnings)
        (tmp_path / "state.json").write_text('{"total": 7}')
        done = clusterctl("actors", "replace", "billing", str(tmp_path / "state.json"), "--data", str(path))
        assert done.returncode == 0, done.stderr
        assert (node.actor_named("billing").ask(0), STARTS) == (7 + 1000 + 50_000, [7])
    assert clusterctl("check", str(path)).returncode == 0

"""A single host serves again after `coterie recover` has dropped its damaged rows."""

from __future__ import annotations

import json
import os
import queue
from dataclasses import dataclass
from pathlib import Path

import pytest

from coterie import Cluster, ClusterActor, Config, HandlerActor, RegisterHandler, UndecodablePayload
from coterie.state.commands import EndProcess
from coterie.state.durable.commands import ChangeKey
from coterie.state.messages import request as state_request
from coterie.state.stores.commands import IncrStored
from tests.support.cores.keys import Carts
from tests.support.cores.salvaging import BUDGET, NOW, History, damage
from tests.support.ports import free_address, free_entry
from tests.support.processes.commands import clusterctl
from tests.support.processes.services import flip_stored
from tests.support.waiting import eventually

STARTS: list[int] = []


@pytest.fixture(autouse=True)
def no_starts() -> None:
    STARTS.clear()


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


class TwoCarts(History):
    def before_commit(self) -> None:
        carts = Carts(lambda: self.state, self.do)
        carts.join("p")
        carts.store("ada", b'{"total":1}')
        carts.store("bob", b'{"total":2}')


def test_key_without_its_state_waits_for_an_operator_and_other_keys_continue(tmp_path: Path) -> None:
    history = TwoCarts()
    history.do(EndProcess("n1", "p", NOW))
    path = history.store(tmp_path / "n1")
    damage(path, b"I", b":1}")
    damage(path, b"H", b"bob")
    done = clusterctl("recover", str(path), "--alone")
    assert done.returncode == 0, done.stderr
    assert [(loss["table"], loss["name"], loss["id"]) for loss in json.loads(done.stdout)["lost"]] == [("keys", "cart", "ada")]
    with Cluster(Config(data_dir=str(path), hosts=[free_entry()], request_timeout=30)) as node:
        node.register(Billing, name="cart", each="key")
        ada, bob = (node.actor_named("cart", Billing, key=key) for key in ("ada", "bob"))
        ada.tell(10)
        assert bob.ask(20) == 22
        with pytest.raises(UndecodablePayload, match="damage on a disk"):
            ada.state()
        node.ref.ask(state_request(ChangeKey("cart", "ada", b'{"total":7}'), 30))
        assert ada.ask(0) == 17
    assert clusterctl("check", str(path)).returncode == 0


@pytest.mark.long
def test_actor_without_its_state_stays_stopped_after_a_deploy_and_can_be_deleted(tmp_path: Path) -> None:
    history = History()
    history.do(EndProcess("n1", "p", NOW))
    path = history.store(tmp_path / "n1")
    damage(path, b"S")
    assert clusterctl("recover", str(path), "--alone").returncode == 0
    config = Config(data_dir=str(path), hosts=[free_entry()])
    for _ in range(2):
        with Cluster(config) as node:
            node.ref.ask(RegisterHandler(Billing, name="billing", topics="refunds"))
            eventually(lambda: any(each.host and each.condition == "stopped" for each in node.status().actors))
    assert STARTS == []
    with Cluster(config) as node:
        done = clusterctl("actors", "delete", "billing", "--data", str(path))
        assert done.returncode == 0, done.stderr
        node.ref.ask(RegisterHandler(Billing, name="billing", topics="refunds"))
        assert node.actor_named("billing").ask(5) == 5


@pytest.mark.long
@pytest.mark.parametrize("suffrage", ["learner", "none"])
def test_other_node_takes_the_salvaged_state(tmp_path: Path, suffrage: str) -> None:
    addresses = {name: {each: free_address() for each in ("raft_addr", "mgmt_addr", "grpc_addr", "mem_bind")} for name in "ab"}

    def node(name: str) -> Cluster:
        role = {"bootstrap": True} if name == "a" else {"seeds_csv": addresses["a"]["mem_bind"]}
        return Cluster(
            node_id=name, data_dir=tmp_path / name, trailing_entries=32, auto_join=suffrage == "learner", **role, **addresses[name]
        )

    with node("a") as a, node("b") as b:
        eventually(lambda: ("b", suffrage) in [(each.id, each.suffrage) for each in a.status().members])
        a.map("flags").put("color", "ultramarine")
        for number in range(180):  # until the log lacks that command
            a.store("filler", bytes).put("key", os.urandom(900_000 if number > 150 else 1))
        assert b.map("flags").get("color") == "ultramarine"
    flip_stored(tmp_path / "a", b"ultramarine")
    assert "this key is lost" in clusterctl("recover", str(tmp_path / "a"), "--alone").stdout
    with node("a") as a, node("b") as b:
        a.map("flags").put("color", "red", if_revision=0)
        assert b.map("flags").get("color") == "red"

"""The metrics, the status and the log show a bad deploy."""

from __future__ import annotations

import re

import pytest

from coterie import AsyncClusterActor, Cluster, ClusterActor, HandlerFailed
from coterie.state.durable.repairs import PauseActor
from coterie.state.messages import request
from coterie.testing import LocalCluster
from coterie.transport.tokens import new_token
from tests.support.http import fetch
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci


class SoldOut(HandlerFailed):
    pass


class Cart(ClusterActor[int]):
    def add(self) -> None:
        self.timers.set("bill", Cart.pay, after="30d")

    def reserve(self) -> None:
        raise SoldOut("none left")

    def pay(self) -> None:
        raise ValueError("bad\ndeploy")


class Renamed(AsyncClusterActor[int]):
    async def add(self) -> None:
        self.timers.cancel("bill")


def test_calls_count_across_a_deploy_that_loses_a_timers_method(tmp_path):
    keys = {"cart": "ada", "till": None}
    with Cluster.from_env(data_dir=tmp_path, repl_attempts=3, request_timeout=TIMEOUT) as node:
        for name, key in keys.items():
            node.register(Cart, name=name, each="key" if key else "cluster", strict=False, backoff=0.001)
            cart = node.actor_named(name, Cart, key=key)
            cart.tell(Cart.pay)
            cart.ask(Cart.add)
            with pytest.raises(SoldOut):
                cart.ask(Cart.reserve)
        assert [each.problems for each in node.status().actors] == [("letters",)] * 2
    with Cluster.from_env(data_dir=tmp_path, repl_attempts=3, request_timeout=TIMEOUT) as node:
        for name, key in keys.items():
            node.register(Renamed, name=name, each="key" if key else "cluster")
        eventually(lambda: sum("no running process has: 'pay'" in each for each in node.status().warnings) == 2, "both warn")
        for name, key in keys.items():
            node.actor_named(name, Renamed, key=key).ask(Renamed.add)
        eventually(lambda: [(each.calls, each.failed_calls) for each in node.status().actors] == [(6, 3)] * 2, "all calls count")
        assert [each.problems for each in node.status().actors] == [("letters",)] * 2
        metrics = fetch(f"http://{node.ref.addresses()['http']}/metrics")[1]
        for name in keys:
            found = re.findall(rf'calls_total{{method="(\w+)",name="{name}",outcome="(\w+)"}} ([1-9])', metrics)
            assert sorted(map(" ".join, found)) == ["add succeeded 2", "pay failed 1", "pay failed_again 2", "reserve refused 1"]
            assert f'call_seconds_count{{method="pay",name="{name}"}} 3.0' in metrics
            node.ref.ask(request(PauseActor(name, True), TIMEOUT))
        assert [(each.condition, each.problems) for each in node.status().actors] == [("paused", ("paused", "letters"))] * 2


def test_a_client_reports_its_last_calls_when_it_stops():
    secret = new_token()
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=secret) as cluster:
        port = int(cluster["n1"].ref.addresses()["client"].rpartition(":")[2]) - 4  # `hosts` names the first port of a node
        with Cluster(hosts=f"127.0.0.1:{port}", secret=secret, request_timeout=TIMEOUT) as client:
            client.register(Cart, name="cart", each="key")
            client.actor_named("cart", Cart, key="ada").ask(Cart.add)
        assert cluster["n1"].status().actors[0].calls == 1


def test_a_flood_of_letters_is_counted_in_the_log_and_leaves_the_election(caplog):
    with LocalCluster(1, repl_attempts=1, request_timeout=TIMEOUT) as cluster:
        node = cluster["n1"]
        node.register(Cart, name="cart", each="key", strict=False)
        for number in range(150):
            node.actor_named("cart", Cart, key=f"private\n{number}").tell(Cart.pay)
        eventually(lambda: sum(node.status().dead_letters.values()) == 150, "all have failed")
        events = fetch(f"http://{node.ref.addresses()['http']}/events?follow=false")[1]
        assert "ElectionEnd" in events
        assert "private" not in events

    def logged() -> int:
        return caplog.text.count("has a dead letter for pay() of the key 'private\\n")

    eventually(lambda: logged() + sum(map(int, re.findall(r"more dead letters \((\d+)", caplog.text))) == 150, "the log counts all")
    assert 10 <= logged() < 150
    assert "ValueError: bad\\ndeploy; see `coterie actors letters cart`" in caplog.text

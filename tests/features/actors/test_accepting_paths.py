"""An operator sees both paths of messages after a deploy, and accepts one."""

from __future__ import annotations

import json
import threading
from collections import Counter

import pytest

from coterie import AsyncClusterActor, ClusterActor, InvalidRequest
from coterie.testing import LocalCluster
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci


class Shop:
    """The outside world. Setting `is_deployed` stands for a deploy of changed code."""

    def __init__(self) -> None:
        self.is_deployed = False
        self.effects: Counter[tuple[str, str]] = Counter()
        self.began = threading.Semaphore(0)

    def do(self, what: str, key: str) -> None:
        self.effects[what, key] += 1

    def ship(self, key: str) -> None:
        if not self.is_deployed:
            raise ConnectionError("the carrier is down")
        self.do("ship", key)


class Order(ClusterActor[None]):
    def __init__(self, shop: Shop) -> None:
        super().__init__()
        self.shop = shop

    def pay(self, key: str, new_name: str) -> None:
        self.node.step("reserve", self.shop.do, "reserve", key)
        self.node.step(new_name if self.shop.is_deployed else "mail", self.shop.do, "mail", key)
        self.node.step("charge", self.shop.do, "charge", key)
        self.node.step("ship", self.shop.ship, key)

    def rename(self, key: str) -> None:
        self.node.step("receipt" if self.shop.is_deployed else "mail", self.shop.do, "mail", key)
        self.node.step("charge", self.shop.do, "charge", key)
        self.node.step("ship", self.shop.ship, key)
        if self.node.patched("survey"):
            self.node.step("survey", self.shop.do, "survey", key)

    def check(self, key: str) -> None:
        self.node.patched("fraud check")
        self.node.step("ship", self.shop.ship, key)


class Parcel(AsyncClusterActor[None]):
    def __init__(self, shop: Shop) -> None:
        super().__init__()
        self.shop = shop

    async def send(self, key: str) -> None:
        await self.node.step("ship", self.shop.ship, key)

    async def notify(self, key: str) -> None:
        self.shop.began.release()
        await self.node.step("receipt" if self.shop.is_deployed else "mail", self.shop.do, "mail", key)
        self.shop.ship(key)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("paths"), request_timeout=TIMEOUT, mgmt_addr="127.0.0.1:0") as cluster:
        yield cluster["n1"]


def start(node, cls, name, each="key", **options):
    shop = Shop()
    node.register(cls, name=name, each=each, args=(shop,), backoff="1h", max_backoff="1h", **options)
    return shop, node.actor_operator(name)


def last_error(node, name):
    return next((each.last_error for each in node.status().actors or () if each.name == name), "")


def run(node, *words, code=0):
    done = clusterctl("actors", *words, "--addr", node.ref.addresses()["http"])
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_an_operator_accepts_a_renamed_step_for_two_keys_but_not_for_a_third(node):
    shop, operator = start(node, Order, "order")
    names = {"ada": "receipt", "bob": "receipt", "eve": "letter"}
    for key, name in names.items():
        node.actor_named("order", Order, key=key).tell(Order.pay, key, name)
    node.actor_named("order", Order, key="joe").tell(Order.check, "joe")
    eventually(lambda: all(operator.show(key=key)["retryAt"] for key in [*names, "joe"]))
    assert [each["key"] for each in json.loads(run(node, "patches", "order", "fraud check", "--marked"))["messages"]] == ["joe"]
    assert "3 of 3 begun messages without the patch 'fraud check'" in run(node, "patches", "order", "fraud check", "--output", "table")

    shop.is_deployed = True
    operator.retry()
    eventually(lambda: operator.paths()["total"] == 3)
    path = operator.paths()["paths"][0]["id"]
    shown = run(node, "paths", "order", "--output", "table")
    assert f"path {path}  2 messages" in shown
    assert "reached step 'reserve' not reached step 'mail' not reached step 'charge' not reached step 'ship' instead: step 'receipt'" in (
        " ".join(shown.split())
    )

    assert run(node, "accept", "order", "--path", path, "--output", "table") == "order: 2 accepted\n"
    eventually(lambda: len(operator.history(contains=f"accepted the path {path}")["records"]) == 2)
    assert "no waiting message has left its path in this way" in run(node, "accept", "order", "--path", path, "--key", "eve", code=1)
    counts = {key: [shop.effects[what, key] for what in ("reserve", "mail", "charge", "ship")] for key in names}
    assert counts == {"ada": [1, 2, 1, 1], "bob": [1, 2, 1, 1], "eve": [1, 1, 1, 0]}
    assert [each["keys"] for each in operator.paths()["paths"]] == [["eve"]]
    with pytest.raises(InvalidRequest, match="give the id that `coterie actors paths` prints"):
        operator.accept("receipt")


def test_a_patch_beyond_the_old_path_applies_after_an_acceptance(node):
    shop, operator = start(node, Order, "renamed")
    node.actor_named("renamed", Order, key="ada").tell(Order.rename, "ada")
    eventually(lambda: operator.show(key="ada")["retryAt"])
    shop.is_deployed = True
    operator.retry()
    (group,) = eventually(lambda: operator.paths()["paths"])
    operator.accept(group["id"])
    eventually(lambda: operator.history()["records"])
    assert shop.effects == {("mail", "ada"): 2, ("charge", "ada"): 1, ("ship", "ada"): 1, ("survey", "ada"): 1}


@pytest.mark.parametrize("key", ["ada", None])
def test_an_acceptance_ends_an_attempt_that_stalls(node, key):
    name = f"stalling-{key}"
    shop, operator = start(node, Parcel, name, key and "key")
    node.actor_named(name, Parcel, key=key).tell(Parcel.notify, "ada")
    eventually(lambda: "the carrier is down" in last_error(node, name))
    shop.is_deployed = True
    eventually(lambda: operator.retry()["retried"])
    (group,) = eventually(lambda: operator.paths()["paths"])
    eventually(lambda: operator.retry()["retried"])
    assert all(shop.began.acquire(timeout=TIMEOUT) for _ in range(3))
    assert operator.accept(group["id"]) == {"accepted": 1}
    # An attempt that went on with the old journal would fail again, and pause for an hour.
    (record,) = eventually(lambda: operator.history()["records"])
    assert (record["outcome"], len(record["findings"])) == ("succeeded", 1)
    assert shop.effects == {("mail", "ada"): 2, ("ship", "ada"): 1}


def test_a_timeout_that_is_shorter_than_a_stall_does_not_hide_a_changed_path(node):
    shop, operator = start(node, Parcel, "hasty", timeout=1.9)
    node.actor_named("hasty", Parcel, key="ada").tell(Parcel.notify, "ada")
    eventually(lambda: "the carrier is down" in last_error(node, "hasty"))
    shop.is_deployed = True
    eventually(lambda: operator.retry()["retried"])
    assert eventually(lambda: operator.paths()["total"]) == 1
    assert shop.effects == {("mail", "ada"): 1}


@pytest.mark.parametrize("key", ["ada", None])
def test_the_status_and_show_have_the_error_of_a_coroutine_that_retries_in_place(node, key):
    name = f"retrying-{key}"
    _, operator = start(node, Parcel, name, key and "key")
    node.actor_named(name, Parcel, key=key).tell(Parcel.send, "ada")
    error = eventually(lambda: last_error(node, name))
    assert "the carrier is down" in error and "is retried for ever" in error
    shown = operator.show(key=key)
    assert shown["running"]
    assert "the carrier is down" in shown["outcomes"][0]["error"]
    operator.skip(key=key)

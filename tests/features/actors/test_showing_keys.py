"""Callers and operators read what a running call shows, and find keys by labels."""

from __future__ import annotations

import asyncio
import json
import threading
from dataclasses import dataclass
from typing import ClassVar

import pytest

from coterie import AsyncClusterActor, ClusterActor, InvalidRequest
from coterie.durable.caller.address import AsyncActorAddress
from coterie.node.operations.actor_calls import call
from coterie.testing import LocalCluster
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci


@dataclass
class View:
    status: str
    votes: int = 0


class Booking(ClusterActor[None]):
    def run(self, customer: str) -> None:
        self.node.show(View("waiting"), labels={"status": "waiting", "customer": customer})
        self.node.wait_for("approval", bool, timeout=None)
        self.node.show(View("approved"), labels={"status": "approved", "customer": customer})


class Order(ClusterActor[None]):
    def place(self) -> None:
        for name in ("reserve", "card", "ship"):
            self.node.show(View(name), labels={"status": name})
            self.node.step(name, lambda: None)


class Poll(AsyncClusterActor[None]):
    may_end: ClassVar[threading.Event]

    async def run(self) -> None:
        """A running step keeps the call in its process, and no further wait begins."""
        step = asyncio.create_task(self.node.step("count", self.may_end.wait, TIMEOUT))
        votes = [asyncio.create_task(self.node.wait_for(name, bool, timeout=None)) for name in "ab"]
        for count, vote in enumerate(asyncio.as_completed(votes), 1):
            await vote
            self.node.show(View("voting", count))
        await step


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("shown"), request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


def start(node, name, **customers):
    node.register(Booking, name=name, each="key")
    for key, customer in customers.items():
        node.actor_named(name, Booking, key=key).using(message_id="run").tell(Booking.run, customer)
    eventually(lambda: node.count_actor_keys(name, labels={"status": "waiting"}) == len(customers))


@pytest.mark.parametrize("key", ["b1", None])
def test_a_watch_follows_a_call_that_waits(node, key):
    name = f"watched-{key}"
    node.register(Booking, name=name, each="key" if key else "cluster")
    booking = node.actor_named(name, Booking, key=key).using(message_id="run")
    assert booking.shown(View) is None
    with booking.watch_shown(View) as watch:
        assert watch.get(TIMEOUT) is None
        booking.tell(Booking.run, "ada")
        assert watch.get(TIMEOUT) == booking.shown(View) == View("waiting")
        booking.signal("approval", True)
        assert watch.get(TIMEOUT) == View("approved")


def test_a_coroutine_shows_beside_open_waits_and_another_one_reads_that(node):
    Poll.may_end = threading.Event()
    node.register(Poll, name="poll", each="key")
    link, timeout = node.ref._route_to_actors()
    poll = AsyncActorAddress(link, "poll", Poll, timeout, "p1").using(message_id="run")

    async def vote() -> None:
        await poll.tell(Poll.run)
        async with poll.watch_shown(View) as watch:
            assert await watch.get(TIMEOUT) is None
            for count, name in enumerate("ba", 1):
                await poll.signal(name, True)
                assert await watch.get(TIMEOUT / 2) == await poll.shown(View) == View("voting", count)

    try:
        asyncio.run(vote())
    finally:
        Poll.may_end.set()


def test_a_reply_follows_the_last_show_of_its_call(node):
    node.register(Order, name="order", each="key")
    orders = [node.actor_named("order", Order, key=key) for key in range(20)]
    for order, reply in [(order, order.submit(Order.place)) for order in orders]:
        reply.get(timeout=TIMEOUT)
        assert order.shown(View) == View("ship")
    assert [node.count_actor_keys("order", labels={"status": name}) for name in ("reserve", "card", "ship")] == [0, 0, 20]


def test_callers_and_the_command_line_find_keys_by_labels(node):
    start(node, "found", b3="Müller", b1="Müller", b2="bob")
    labels = {"status": "waiting", "customer": "Müller"}
    assert list(node.actor_keys("found", labels=labels)) == ["b1", "b3"]
    assert list(node.actor_keys("found", labels=labels, after="b1")) == ["b3"]
    assert list(node.actor_keys("found")) == ["b1", "b2", "b3"]
    with pytest.raises(InvalidRequest, match="nobody"):
        list(node.actor_keys("nobody", labels=labels))

    def actors(*words, output="table"):
        return clusterctl("actors", *words, "--addr", node.ref.addresses()["http"], "--output", output).stdout

    search = "keys", "found", "--label", "status=waiting", "--label", "customer=Müller"
    assert [(key["key"], key["labels"]) for key in json.loads(actors(*search, output="json"))["keys"]] == [("b1", labels), ("b3", labels)]
    assert actors(*search, "--count").strip() == "2"
    details = actors("show", "found", "--key", "b2")
    assert '{"status":"waiting","votes":0}' in details and "customer=bob" in details


def test_an_export_copies_what_keys_show_and_an_erasure_removes_it(node, caplog):
    start(node, "old", b1="ada", b2="ada")
    with pytest.raises(InvalidRequest, match="knowsShown"):
        node.actor_operator("old")._run(call("actor-keys", whole="true", knowsRows="true"))
    node.actor_operator("new").import_keys(list(node.actor_operator("old").export_keys()))
    assert node.actor_named("new", key="b1").shown(View) == View("waiting")
    assert list(node.actor_keys("new", labels={"customer": "ada"})) == ["b1", "b2"]
    assert "customer" not in caplog.text

    erased = clusterctl("actors", "delete", "new", "--key", "b1", "--erase", "--yes", "--addr", node.ref.addresses()["http"])
    assert erased.returncode == 0, erased.stderr
    assert node.actor_named("new", key="b1").shown(View) is None
    assert list(node.actor_keys("new", labels={"customer": "ada"})) == ["b2"]

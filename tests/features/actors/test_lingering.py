"""A call with many waits stays in its process, so that no outcome replays it."""

import asyncio
from collections import Counter

import pytest

from coterie import AsyncClusterActor, CallCancelled, ClusterActor
from coterie.durable.turns import idling
from coterie.testing import LocalCluster, wait_for_actors
from tests.support.waiting import TIMEOUT, eventually

COUNT = idling.MANY_WAITS + 2
RUNS: Counter[str] = Counter()
STOPS: Counter[str] = Counter()
BOOKED: list[int] = []


def book(number: int) -> None:
    BOOKED.append(number)


class Child(AsyncClusterActor[None]):
    async def approve(self) -> None:
        await self.node.wait_for("approval", bool, timeout="3d")


class Parent(AsyncClusterActor[None]):
    async def collect(self) -> int:
        async def settle(number: int) -> None:
            await self.node.actor_named("child", Child, key=number).using(message_id="approve").ask(Child.approve)
            await self.node.step(f"book {number}", book, number)

        RUNS[self.key] += 1
        return len(await asyncio.gather(*map(settle, range(COUNT))))


class Inbox(ClusterActor[None]):
    def on_stop(self) -> None:
        STOPS[self.key] += 1

    def take(self) -> int:
        RUNS[self.key] += 1
        for number in range(COUNT):
            self.node.step(f"prepare {number}", int)
        total = 0
        try:
            while value := self.node.wait_for("value", int, timeout="3d"):
                total += value
                self.node.show(total)
        except CallCancelled:
            return -total
        return total


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("lingering"), request_timeout=TIMEOUT) as cluster:
        for cls in (Child, Parent, Inbox):
            cluster["n1"].register(cls, name=cls.__name__.lower(), each="key")
        yield cluster


@pytest.fixture
def patient(monkeypatch):
    """Let calls linger for longer than any test takes."""
    monkeypatch.setattr(idling, "LINGER_PER_WAIT", 1e6)
    monkeypatch.setattr(idling, "LINGER_PER_AGE", 1e6)


def feed(cluster, key):
    inbox = cluster["n1"].actor_named("inbox", Inbox, key=key).using(message_id="take")
    reply = inbox.submit(Inbox.take)
    eventually(inbox.waiting_for)
    for number in (1, 2, 3):
        inbox.signal("value", 1, id=str(number))
        eventually(lambda: inbox.shown(int) == number)  # noqa: B023
    return inbox, reply


@pytest.mark.usefixtures("patient")
def test_the_answers_of_a_fan_out_replay_nothing(cluster):
    node = cluster["n1"]
    reply = node.actor_named("parent", Parent, key="fan").submit(Parent.collect)
    children = [node.actor_named("child", Child, key=number).using(message_id="approve") for number in range(COUNT)]
    eventually(lambda: all(child.waiting_for() for child in children))
    for number, child in enumerate(children):
        child.signal("approval", True)
        eventually(lambda: number in BOOKED)  # noqa: B023
        wait_for_actors(cluster)
    assert (reply.get(), RUNS["fan"]) == (COUNT, 1)


@pytest.mark.usefixtures("patient")
def test_signals_and_a_cancel_reach_a_call_that_lingers(cluster):
    inbox, reply = feed(cluster, "cancelled")
    assert inbox.cancel() == "requested"
    assert (reply.get(), RUNS["cancelled"]) == (-3, 1)


def test_a_call_that_waits_for_long_leaves_after_all(cluster, monkeypatch):
    monkeypatch.setattr(idling, "LONGEST_LINGER", 0.5)
    inbox, reply = feed(cluster, "long")
    eventually(lambda: STOPS["long"] == RUNS["long"])
    inbox.signal("value", 0, id="end")
    assert reply.get() == 3

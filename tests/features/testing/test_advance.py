"""`advance` in `in_memory`, and `wait_for_actors` after a cancel."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from coterie import AsyncClusterActor, CallCancelled, Cluster, ClusterActor, InvalidRequest
from coterie.testing import advance, in_memory, wait_for_actors

pytestmark = pytest.mark.ci

HOUR = 3600


class Booking(ClusterActor[list[str]]):
    def run(self) -> None:
        began = self.node.now()
        try:
            self.node.sleep("rest", "1d")
            self.node.wait_for("approval", bool, timeout="1d")
        except CallCancelled:
            self.state.append(self.node.step("refund", str, "refunded"))
            return
        self.state.append(f"expired after {round((self.node.now() - began).total_seconds() / HOUR)} h")

    def remind(self) -> None:
        self.timers.set("reminder", Booking.note, args=("reminded",), every="10h")
        self.timers.set("end", Booking.end, after="25h")

    def note(self, text: str) -> None:
        self.state.append(text)

    def end(self) -> None:
        self.timers.cancel("reminder")
        self.state.append("ended")


class Race(AsyncClusterActor[list[str]]):
    async def run(self) -> None:
        try:
            await asyncio.gather(self.node.sleep("rest", "1d"), self.node.wait_for("approval", bool, timeout="2d"))
        except CallCancelled:
            self.state.append(await self.node.step("refund", str, "refunded"))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    service = Cluster(node_id="shop")
    service.actor(name="keys", each="key")(Booking)
    service.actor(name="named")(Booking)
    service.actor(name="race", each="key")(Race)
    with in_memory(service):
        yield service


@pytest.mark.parametrize(("name", "key"), [("keys", "ada"), ("named", None)])
@pytest.mark.parametrize("steps", [["47h", "1h"], ["1h", "47h"]])
def test_advances_add_up_and_end_one_wait_after_the_other(cluster, name, key, steps) -> None:
    booking = cluster.actor_named(name, Booking, key=key)
    before = booking.state()
    booking.tell(Booking.run)
    advance(cluster, steps[0])
    assert booking.state() == before
    advance(cluster, steps[1])
    assert booking.state() == [*before, "expired after 48 h"]


def test_each_tick_runs_in_the_order_of_the_times(cluster) -> None:
    booking = cluster.actor_named("keys", Booking, key="bob")
    booking.tell(Booking.remind)
    advance(cluster, "3d")
    assert booking.state() == ["reminded", "reminded", "ended"]


@pytest.mark.parametrize(("name", "cls", "key"), [("keys", Booking, "eve"), ("named", Booking, None), ("race", Race, "eve")])
def test_wait_for_actors_waits_for_a_cancel(cluster, name, cls, key) -> None:
    booking = cluster.actor_named(name, cls, key=key).using(message_id="cancelled")
    booking.tell(cls.run)
    wait_for_actors(cluster)
    assert booking.cancel() == "requested"
    wait_for_actors(cluster)
    assert booking.state()[-1:] == ["refunded"]


def test_advance_refuses_a_real_node_and_a_wrong_duration(cluster) -> None:
    with pytest.raises(RuntimeError, match="in_memory"):
        advance(Cluster(node_id="real"), "1d")
    with pytest.raises(InvalidRequest, match="duration=-1"):
        advance(cluster, -1)

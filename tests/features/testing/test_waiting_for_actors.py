"""`wait_for_actors` and `fire_timers`, and what one test leaves to the next."""

from __future__ import annotations

import asyncio
import math
import sqlite3
import threading
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from coterie import AsyncCluster, Cluster, ClusterActor, HandlerFailed, InvalidRequest, Publish
from coterie.testing import LocalActors, LocalCluster, fire_timers, in_memory, wait_for_actors

pytestmark = pytest.mark.ci

seen: list[object] = []
mended = threading.Event()
LATER = datetime(2050, 1, 1, tzinfo=UTC)


class Relay(ClusterActor[int]):
    def count(self) -> int:
        self.state += 1
        return self.state

    def forward(self, hops: int) -> None:
        if hops:
            self.node.tell(Publish("hops", hops - 1))
        else:
            self.timers.set("end", Relay.ring, args=("end",), after=0)

    def ring(self, name: str) -> None:
        seen.append((name, self.node.now()))
        self.timers.cancel("cancelled")

    def plan(self) -> None:
        self.timers.set("once", Relay.ring, args=("once",), at=LATER)
        self.timers.set("cancelled", Relay.ring, args=("cancelled",), at=LATER)
        self.timers.set("yearly", Relay.ring, args=("yearly",), cron="0 9 1 7 *")

    def save(self) -> None:
        if not mended.is_set():
            raise ConnectionError("no database")
        seen.append("saved")

    def watch(self) -> None:
        self.timers.set("beat", Relay.postpone, after="1h")
        self.timers.set("alarm", Relay.ring, args=("alarm",), after="2h")

    def postpone(self) -> None:
        self.timers.set("alarm", Relay.ring, args=("alarm",), after="2h")

    def collide(self) -> None:
        raise sqlite3.OperationalError("database table is locked: shop_note")

    def hurry(self) -> None:
        self.node.actor_named("named").using(on_commit=False)

    def block(self) -> None:
        mended.wait(60)

    def misdirect(self) -> None:
        self.node.actor_named("nobody").tell(1)


class Listener(ClusterActor[None]):
    def on_receive(self, message: int) -> None:
        self.node.actor_named("keys", Relay, key=message).tell(Relay.forward, message)


def with_actors(cluster):
    cluster.actor(name="keys", each="key", backoff="5m")(Relay)
    cluster.actor(name="named", backoff="5m")(Relay)
    cluster.actor(name="final", each="key", strict=False)(Relay)
    cluster.actor(name="listener", topics="hops")(Listener)
    return cluster


@pytest.fixture(scope="module", params=["in_memory", "LocalCluster"])
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster | LocalCluster]:
    if request.param == "in_memory":
        with in_memory(service := with_actors(Cluster(node_id="shop", repl_attempts=1))):
            yield service
    else:
        with LocalCluster(repl_attempts=1) as nodes:
            yield with_actors(nodes)


@pytest.fixture(autouse=True)
def _reset() -> None:
    seen.clear()
    mended.clear()


def test_it_waits_for_a_chain_of_records_tells_and_due_timers(cluster) -> None:
    for hops in range(4):
        cluster.publish("hops", hops)
        wait_for_actors(cluster)
        assert len(seen) == hops + 1


@pytest.mark.parametrize(("name", "key", "saved"), [("keys", "ada", ["saved"]), ("named", None, ["saved"]), ("final", "ada", [])])
def test_it_raises_an_error_once_and_then_retries_without_the_pause(cluster, name, key, saved) -> None:
    cluster.actor_named(name, Relay, key=key).tell(Relay.save)
    with pytest.raises(ConnectionError, match="no database"):
        wait_for_actors(cluster, timeout=math.inf)
    mended.set()
    wait_for_actors(cluster)
    assert seen == saved


def test_several_errors_form_a_group_without_those_of_asks(cluster) -> None:
    address = cluster.actor_named("final", Relay, key="bob")
    with pytest.raises(HandlerFailed):
        address.ask(Relay.save)
    address.tell(Relay.save)
    address.tell(Relay.misdirect)
    with pytest.raises(ExceptionGroup) as caught:
        wait_for_actors(cluster)
    assert [type(error) for error in caught.value.exceptions] == [ConnectionError, HandlerFailed]
    assert "nobody" in str(caught.value.exceptions[1])
    wait_for_actors(cluster)


def test_it_skips_earlier_records_and_raises_the_error_of_a_later_one(cluster) -> None:
    cluster.publish("orders.old", 1)

    @cluster.actor(name="late", topics="orders.*", backoff="5m")
    class Late(Relay):
        def on_receive(self, message: int) -> None:
            self.save()

    wait_for_actors(cluster)
    cluster.publish("orders.new", 2)
    with pytest.raises(ConnectionError):
        wait_for_actors(cluster, timeout=math.inf)
    mended.set()
    wait_for_actors(cluster)
    assert seen == ["saved"]


def test_a_timeout_names_the_actor(cluster) -> None:
    cluster.actor_named("named", Relay).tell(Relay.block)
    with pytest.raises(TimeoutError, match="1 of 'named'"):
        wait_for_actors(cluster, timeout=0)
    mended.set()
    wait_for_actors(cluster)


@pytest.mark.parametrize(("name", "key"), [("keys", 77), ("named", None)])
def test_timers_fire_in_their_order_at_their_due_times(cluster, name, key) -> None:
    cluster.actor_named(name, Relay, key=key).tell(Relay.plan)
    assert fire_timers(cluster, name, key="other") == 0
    assert fire_timers(cluster, name, key=key) == 2
    assert fire_timers(cluster, name, name="yearly") == 1
    first = datetime(seen[0][1].year, 7, 1, 9, tzinfo=UTC)
    assert seen == [("yearly", first), ("once", LATER), ("yearly", first.replace(year=first.year + 1))]
    with pytest.raises(InvalidRequest, match="nobody"):
        fire_timers(cluster, "nobody")


def test_it_waits_for_on_start_and_raises_its_error() -> None:
    service = with_actors(Cluster(node_id="starts"))

    @service.actor(name="starter")
    class Starter(Relay):
        def on_start(self) -> None:
            self.node.actor_named("keys", Relay, key="ada").ask(Relay.count)
            self.save()
            self.plan()

    with in_memory(service), pytest.raises(ConnectionError):
        wait_for_actors(service, timeout=math.inf)
    mended.set()
    with in_memory(service):
        assert fire_timers(service) == 2


def test_a_block_inherits_nothing_from_an_earlier_one() -> None:
    service = with_actors(Cluster(node_id="twice", repl_attempts=1))
    addresses = [service.actor_named(name, Relay, key="ada") for name in ("keys", "final")]
    for _ in range(2):
        with in_memory(service):
            assert fire_timers(service) == 0
            for address in addresses:
                assert address.ask(Relay.count) == 1
                address.tell(Relay.plan)
                address.tell(Relay.save)
            assert addresses[1].ask(Relay.count) == 2


def test_an_async_cluster_is_unstarted_in_each_block() -> None:
    service = with_actors(AsyncCluster(node_id="async"))

    async def test(stops: bool) -> None:
        address = service.actor_named("keys", Relay, key="ada")
        with pytest.raises(RuntimeError, match="has not been started"):
            await address.tell(Relay.count)
        await service.start()
        await address.tell(Relay.count)
        with pytest.raises(RuntimeError, match="to_thread"):
            wait_for_actors(service)
        await asyncio.to_thread(wait_for_actors, service)
        assert await address.state() == 1
        if stops:
            await service.stop()

    for stops in (True, False, True):
        with in_memory(service):
            asyncio.run(test(stops))


def test_a_postponed_timer_waits_for_the_next_round(cluster) -> None:
    cluster.actor_named("final", Relay, key="watched").tell(Relay.watch)
    assert fire_timers(cluster, "final", key="watched") == 1
    assert seen == []
    assert fire_timers(cluster, "final", key="watched") == 1


def test_a_timeout_may_have_a_unit(cluster) -> None:
    wait_for_actors(cluster, timeout="1m")


@pytest.mark.parametrize(("method", "remedy"), [(Relay.collide, '"TEST"'), (Relay.hurry, "use ask")])
def test_usual_mistakes_name_their_remedy(cluster, method, remedy) -> None:
    cluster.actor_named("final", Relay, key="mistaken").tell(method)
    with pytest.raises((sqlite3.OperationalError, InvalidRequest), match=remedy):
        wait_for_actors(cluster)


def test_local_actors_are_refused() -> None:
    with LocalActors() as actors, pytest.raises(TypeError, match="advance"):
        wait_for_actors(actors)

"""What callers and operators see of calls that sleep or wait for signals."""

from __future__ import annotations

import itertools
from datetime import UTC, datetime, timedelta

import pytest

from coterie import ClusterActor, InvalidRequest
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually

NUMBERS = itertools.count()


class Order(ClusterActor[int]):
    def place(self) -> bool | None:
        approved = self.node.wait_for("approval", bool, timeout="3d")
        self.node.wait_for("delivery", bool, timeout=None)
        return approved

    def rest(self) -> None:
        self.node.sleep("cooling off", "1h")

    def count(self) -> int:
        return self.state


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("waits"), request_timeout=TIMEOUT) as cluster:
        yield cluster


@pytest.fixture
def node(cluster):
    return cluster["n1"]


def register(node, each="key", cls=Order, **options):
    name = f"order-{next(NUMBERS)}"
    node.register(cls, name=name, each=each, **({"strict": True} | options))
    return name


def names_of(waits):
    return [(each.kind, each.name) for each in waits]


@pytest.mark.parametrize("each", ["key", None])
def test_an_address_reads_what_its_message_waits_for(node, each):
    address = node.actor_named(register(node, each), Order, key=each and "ada")
    first, second = (address.using(message_id=name) for name in ("first", "second"))
    assert address.waiting_for() == first.waiting_for() == []
    reply = first.submit(Order.place)
    second.tell(Order.rest)
    (wait,) = eventually(first.waiting_for)
    assert (wait.kind, wait.name, wait.until - wait.since) == ("wait_for", "approval", timedelta(days=3))
    assert abs(datetime.now(UTC) - wait.since) < timedelta(minutes=5)
    assert address.waiting_for() == second.waiting_for(message_id="first") == [wait]
    assert second.waiting_for() == []
    first.signal("approval", True)
    assert wait not in first.waiting_for()
    assert [(each.name, each.until) for each in eventually(first.waiting_for)] == [("delivery", None)]
    first.signal("delivery", True)
    assert reply.get() is True
    assert names_of(eventually(second.waiting_for)) == [("sleep", "cooling off")]
    assert first.waiting_for() == []


def test_the_waits_of_a_wrong_address_are_refused(node):
    with pytest.raises(InvalidRequest, match="nobody"):
        node.actor_named("nobody").waiting_for()
    with pytest.raises(InvalidRequest, match="key"):
        node.actor_named(register(node)).waiting_for()

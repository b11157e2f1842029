"""What callers and operators see of calls that sleep or wait for signals."""

from __future__ import annotations

import asyncio
import itertools
import re
import time
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from coterie import AsyncClusterActor, ClusterActor, DeadlineExceeded, InvalidRequest, PayloadTooLarge
from coterie.actors.management.access import shown_status
from coterie.durable.turns.key_worker import MIN_ASKING
from coterie.node.operations.actor_calls import call
from coterie.state.durable import key_queries, reports
from coterie.testing import LocalCluster, wait_for_actors
from coterie.transport.tokens import Role
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
NUMBERS = itertools.count()


class Order(ClusterActor[int]):
    is_changed = False

    def place(self) -> bool | None:
        approved = self.node.wait_for("approval", bool, timeout="3d")
        self.node.wait_for("delivery", bool, timeout=None)
        return approved

    def confirm(self) -> None:
        self.node.step("hold", lambda: None)
        self.node.refuse_cancel()
        self.rest()

    def rest(self) -> None:
        self.node.sleep("cooling off", "1h")

    def count(self) -> int:
        return self.state

    def change(self, name: str) -> None:
        other = self.node.actor_named(name, key="other").using(message_id="1")
        other.signal("go", True)
        other.cancel()
        self.rest() if self.is_changed else self.place()


class Shop(AsyncClusterActor[int]):
    async def count(self, name: str, key: str | None, timeout: float | None = None) -> int:
        return await self.node.actor_named(name, Order, key=key).using(timeout=timeout).ask(Order.count)


class Racing(AsyncClusterActor[int]):
    async def race(self) -> None:
        deadline = asyncio.create_task(self.node.sleep("deadline", "1d"))
        await self.node.wait_for("approval", bool, timeout=None)
        await self.node.step("ship", asyncio.sleep, 0.1)
        await self.node.wait_for("delivery", bool, timeout=None)
        await deadline

    async def hang(self) -> None:
        await asyncio.gather(self.node.sleep("deadline", "1d"), self.node.step("hang", asyncio.sleep, TIMEOUT))

    async def count(self) -> int:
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
    node.register(cls, name=name, each=each, **options)
    return name


def status_of(node, name):
    actors = eventually(lambda: node.status().actors)  # A busy node's status leaves out what takes over a second.
    return next(each for each in actors if each.name == name)


def read(node, route, actor, **query):
    return node.actor_operator(actor)._run(call(route, **query))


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


@pytest.mark.parametrize("each", ["key", None])
def test_an_ask_that_times_out_says_what_the_call_waits_for(node, each):
    name = register(node, each)
    key = each and "ada"
    address = node.actor_named(name, Order, key=key)
    address.tell(Order.place)
    eventually(address.waiting_for)
    with pytest.raises(DeadlineExceeded, match=r"call.* waits for the signal 'approval' until 20\d\d-"):
        address.using(timeout=1).ask(Order.count)
    shop = node.actor_named(register(node, each, Shop), Shop, key=key)
    with pytest.raises(DeadlineExceeded, match=f"waits for the actor '{name}', which waits for the signal 'approval'"):
        shop.using(timeout=1).ask(Shop.count, name, key)


@pytest.mark.parametrize("each", ["key", None])
def test_waiting_calls_and_their_callers_cause_no_warning(node, each, monkeypatch):
    key = each and "ada"
    names = register(node, each), register(node, each, Shop)
    address = node.actor_named(names[0], Order, key=key)
    address.tell(Order.confirm)
    eventually(address.waiting_for)
    node.actor_named(names[1], Shop, key=key).tell(Shop.count, names[0], key)
    eventually(lambda: status_of(node, names[1]).waits_for and status_of(node, names[0]).waiting == 2)
    for limit in ("HUNG", "STALLED_AFTER", "LONG_WAIT"):
        monkeypatch.setattr(reports, limit, 0.0)
    monkeypatch.setattr(key_queries, "HUNG", 0.0)
    rows = [status_of(node, name) for name in names]
    assert [(row.problems, row.oldest_wait, row.open_waits) for row in rows] == [((), None, 1), ((), None, 0)]
    assert not key or [read(node, "actor-keys", name, stuck=True)["keys"] for name in names] == [[], []]


def test_a_step_that_hangs_beside_a_wait_is_reported(node, monkeypatch):
    name = register(node, cls=Racing)
    address = node.actor_named(name, Racing, key="ada").using(message_id="1")
    address.tell(Racing.hang)
    eventually(address.waiting_for)
    monkeypatch.setattr(reports, "HUNG", 0.0)
    eventually(lambda: "hung_keys" in status_of(node, name).problems)
    address.cancel()


def test_the_delay_of_a_message_counts_from_the_end_of_the_wait_before_it(node):
    name = register(node)
    address = node.actor_named(name, Order, key="ada").using(message_id="1")
    operator = node.actor_operator(name)
    address.tell(Order.place)
    eventually(lambda: operator.show(key="ada").get("away"))
    operator.pause()
    signalled = time.time()
    address.signal("approval", True)
    assert 0 <= status_of(node, name).oldest_wait <= time.time() - signalled + 0.01


def test_a_caller_that_has_left_until_its_timeout_has_no_retry(node):
    name = register(node)
    node.actor_named(name, Order, key="ada").tell(Order.place)
    shops = register(node, cls=Shop)
    node.actor_named(shops, Shop, key="eu").tell(Shop.count, name, "ada", 3600)
    eventually(lambda: node.actor_operator(shops).show(key="eu").get("away"))
    for shown in (node.actor_operator(shops).show(key="eu"), *read(node, "actor-calls", shops, key="eu")["calls"]):
        assert (shown["retryAt"], shown["needsRetry"], shown["reason"]) == (None, False, None)


def test_callers_behind_a_waiting_callee_do_not_block_other_keys(node):
    name = register(node)
    node.actor_named(name, Order, key="ada").tell(Order.place)
    shops = register(node, cls=Shop, concurrency=1)
    for number in range(MIN_ASKING + 8):
        node.actor_named(shops, Shop, key=number).tell(Shop.count, name, "ada")
    assert node.actor_named(shops, Shop, key="last").ask(Shop.count, name, "bob") == 0
    node.actor_operator(name).skip(key="ada")
    eventually(lambda: not status_of(node, shops).waiting)


@pytest.mark.parametrize("each", ["key", None])
def test_wait_for_actors_returns_once_calls_only_wait(tmp_path, each):
    key = each and "ada"
    with LocalCluster(1, directory=tmp_path, request_timeout=TIMEOUT) as cluster:
        node = cluster["n1"]
        name = register(node, each, Racing)
        address = node.actor_named(name, Racing, key=key).using(message_id="1")
        address.tell(Racing.race)
        node.actor_named(register(node, each, Shop), Shop, key=key).tell(Shop.count, name, key)
        wait_for_actors(node)
        assert sorted(names_of(address.waiting_for())) == [("sleep", "deadline"), ("wait_for", "approval")]
        address.signal("approval", True)
        wait_for_actors(node)
        assert names_of(address.waiting_for()) == [("sleep", "deadline"), ("wait_for", "delivery")]


def test_an_operator_lists_waits_in_pages_and_signals_them(node, caplog):
    name = register(node, history="1h")
    operator = node.actor_operator(name)
    for key in range(5):
        node.actor_named(name, Order, key=key).using(message_id="place").tell(Order.place)
    eventually(lambda: status_of(node, name).open_waits == 5)
    first = operator.waits(limit=3)
    rest = operator.waits(after=first["next"])
    assert (sorted(each["key"] for each in first["waits"] + rest["waits"]), rest["next"], rest["total"]) == (list("01234"), None, 5)
    (wait,) = operator.waits(key=0)["waits"]
    assert (wait["method"], wait["kind"], wait["name"], round(wait["until"] - wait["since"])) == ("place", "wait_for", "approval", 259_200)
    shown = operator.show(key=0)
    assert shown["waits"] == [{field: wait[field] for field in ("kind", "name", "since", "until")}]
    assert [(each["kind"], each["condition"]) for each in shown["outcomes"]] == [("wait_for", "waiting")]
    assert len(read(node, "actor-calls", name, contains="place")["calls"]) == 5

    assert operator.signal("approval", True, key=0, message=wait["message"]) == {"outcome": "stored"}
    eventually(lambda: [each["name"] for each in operator.waits(key=0)["waits"]] == ["delivery"])
    assert operator.signal("approval", False, key=0, message_id="place") == {"outcome": "conflict"}
    assert operator.signal("approval", "s3cret", key=1, message_id="other") == {"outcome": "unknown"}
    operator.skip(key=0)
    audit = [each.getMessage() for each in caplog.records if each.name.endswith(".audit")]
    assert sum("signal-message" in line for line in audit) == 3
    assert not re.search("approval|delivery|s3cret", " ".join(audit))


@pytest.mark.parametrize(
    ("value", "options", "error"),
    [
        (None, {"message_id": "1"}, "send a value such as True"),
        (object(), {"message_id": "1"}, "not JSON"),
        ("x" * 70_000, {"message_id": "1"}, "the limit is 65,536"),
        (True, {}, "name the message once"),
        (True, {"message": "first"}, "give the id"),
    ],
    ids=["null", "no JSON", "too large", "no message", "wrong id"],
)
def test_a_wrong_signal_of_an_operator_is_refused(node, value, options, error):
    with pytest.raises((InvalidRequest, PayloadTooLarge), match=error):
        node.actor_operator(register(node)).signal("approval", value, key="ada", **options)


def test_the_signals_of_an_operator_and_an_address_share_their_ids(node):
    name = register(node)
    address = node.actor_named(name, Order, key="ada").using(message_id="1")
    address.tell(Order.place)
    signal = partial(node.actor_operator(name).signal, "note", key="ada", message_id="1")
    assert address.signal("note", 1, id="a") == "stored"
    assert [signal(2, id=each)["outcome"] for each in "ab"] == ["conflict", "stored"]
    assert address.signal("note", 3, id="b") == "conflict"


def test_the_role_read_sees_no_name_or_value_of_an_unfit_signal(node):
    name = register(node)
    address = node.actor_named(name, Order, key="ada").using(message_id="1")
    address.tell(Order.place)
    address.signal("approval", "s3cret")
    eventually(lambda: "approval" in status_of(node, name).last_error)
    assert not re.search("approval|s3cret", repr(shown_status(node.status(), Role.READ)))
    operator = node.actor_operator(name)
    shown = operator.show(key="ada")
    assert ([each["name"] for each in shown["waits"]], [each["outcome"] for each in shown["outcomes"]]) == (["approval"], ["unfit"])
    assert operator.signal("approval", True, key="ada", message_id="1") == {"outcome": "stored"}
    address.signal("delivery", True)
    eventually(lambda: not status_of(node, name).waiting)
    assert not re.search("approval|s3cret", repr(shown_status(node.status(), Role.READ)))


def test_the_command_lists_and_signals_waiting_calls(node):
    def run(*words):
        return clusterctl("actors", *words, "--addr", node.ref.addresses()["http"], "--output", "table")

    name = register(node)
    key = "[red]\x1b[2J"
    address = node.actor_named(name, Order, key=key).using(message_id="1")
    reply = address.submit(Order.place)
    eventually(address.waiting_for)
    listed = run("waits", name).stdout
    assert ("[red]\\x1b[2J" in listed, "'approval'" in listed, "1 of 1 open waits" in listed) == (True, True, True)
    assert "signal 'approval', since" in run("show", name, "--key", key).stdout
    assert "open waits: 1" in " ".join(run().stdout.split())
    assert "is not JSON" in run("signal", name, "approval", "yes", "--key", key, "--message-id", "1").stderr
    assert run("signal", name, "approval", "true", "--key", key, "--message-id", "2").returncode == 1
    assert "is stored" in run("signal", name, "approval", "true", "--key", key, "--message-id", "1").stdout
    address.signal("delivery", True)
    assert reply.get() is True


def test_the_paths_name_sleeps_and_waits(node, monkeypatch):
    name = register(node, backoff="1h")
    operator = node.actor_operator(name)
    address = node.actor_named(name, Order, key="ada").using(message_id="1")
    address.tell(Order.change, name)
    eventually(lambda: operator.show(key="ada").get("away"))
    monkeypatch.setattr(Order, "is_changed", True)
    operator.retry(key="ada")
    (group,) = eventually(lambda: operator.paths()["paths"])
    shown = clusterctl("actors", "paths", name, "--addr", node.ref.addresses()["http"], "--output", "table").stdout
    for text in (f"signal 'go' to {name}", f"cancel of a message of {name}", "wait_for 'approval'", "sleep 'cooling off'"):
        assert text in shown
    operator.accept(group["id"])
    eventually(lambda: names_of(address.waiting_for()) == [("sleep", "cooling off")])

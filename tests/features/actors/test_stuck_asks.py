"""Callers, operators and tests see why a message that keeps its place is stuck."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from coterie import AsyncActorAddress, AsyncClusterActor, Cluster, ClusterActor, Config, DeadlineExceeded
from coterie.testing import wait_for_actors
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci

each_kind = pytest.mark.parametrize("key", [None, "ada"])
mended = threading.Event()


def charge() -> None:
    if not mended.is_set():
        raise ConnectionError("the bank is down")


def send_mail() -> int:
    return 1 if mended.is_set() else "queued"


class Cart(ClusterActor[int]):
    def buy(self) -> int:
        self.node.step("charge", charge)
        self.state += 1
        return self.state

    def remind(self) -> int:
        return self.node.step("mail", send_mail)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    with Cluster(
        Config(node_id="n1", bootstrap=True, data_dir=tmp_path_factory.mktemp("stuck"), request_timeout=TIMEOUT, **addresses)
    ) as node:
        yield node


@pytest.fixture(autouse=True)
def _reset() -> None:
    mended.clear()


def cart_of(node: Cluster, name: str, key: str | None):
    node.register(Cart, name=f"{name}-{key}", each="key" if key else None, backoff="1h")
    return node.actor_named(f"{name}-{key}", Cart, key=key).using(message_id="order-1")


def warning_about(node: Cluster, name: str) -> str:
    return eventually(lambda: next((each for each in node.status().warnings if repr(name) in each), None))


def run(node: Cluster, *words: str) -> str:
    return " ".join(clusterctl("actors", *words, "--output", "table", "--addr", node.ref.addresses()["http"]).stdout.split())


@each_kind
def test_a_stuck_ask_shows_its_error_and_keeps_its_id(node: Cluster, key: str | None) -> None:
    cart = cart_of(node, "stuck", key)
    first = cart.submit(Cart.buy)
    warning = warning_about(node, cart.name)
    assert f"coterie actors retry {cart.name}" in warning and "ConnectionError: the bank is down (the step 'charge' is retried" in warning
    (row,) = (each for each in node.status().actors if each.name == cart.name)
    assert (row.problems, row.waiting) == (("stuck_keys" if key else "retrying",), 1)
    assert "the bank is down" in (run(node, "keys", "--stuck", cart.name) if key else run(node))
    with pytest.raises(DeadlineExceeded, match="ConnectionError: the bank is down"):
        cart.using(timeout=2).ask(Cart.buy)
    awaited = AsyncActorAddress(lambda: node.ref, cart.name, Cart, 2, key).using(message_id="order-1")
    with pytest.raises(DeadlineExceeded, match="ConnectionError: the bank is down"):
        asyncio.run(awaited.ask(Cart.buy))
    with pytest.raises(ConnectionError, match="the bank is down"):
        wait_for_actors(node)
    mended.set()
    assert node.actor_operator(cart.name).retry()["retried"] == 1
    assert (first.get(), cart.ask(Cart.buy), cart.state()) == (1, 1, 1)
    wait_for_actors(node)


@each_kind
def test_a_message_that_waits_for_an_operator_says_why(node: Cluster, key: str | None) -> None:
    cart = cart_of(node, "unfit", key)
    first = cart.submit(Cart.remind)
    assert "waits for an operator, because the result of a step can't be stored" in warning_about(node, cart.name)
    with pytest.raises(DeadlineExceeded, match=r"waits for `coterie actors retry`: .*the step 'mail' has run"):
        cart.using(timeout=2).ask(Cart.remind)
    operator = node.actor_operator(cart.name)
    if key:
        shown = operator.show(key=key)
        assert (shown["needsRetry"], shown["retryAt"]) == (True, None)
        assert "actors retry`" in run(node, "show", cart.name, "--key", key)
    mended.set()
    operator.retry()
    assert first.get() == 1
    wait_for_actors(node)  # an ask that has ended leaves no error


class AsyncCart(AsyncClusterActor[int]):
    async def buy(self) -> int:
        await self.node.step("charge", charge)
        self.state += 1
        return self.state


@each_kind
def test_a_coroutine_shows_as_stuck_while_it_tries_its_step_again(node: Cluster, key: str | None, caplog) -> None:
    name = f"awaiting-{key}"
    node.register(AsyncCart, name=name, each="key" if key else None, backoff=0.05, max_backoff=0.05)
    cart = node.actor_named(name, AsyncCart, key=key).using(message_id="order-1")
    reply = cart.using(timeout=TIMEOUT).submit(AsyncCart.buy)

    def warning() -> str:
        return "".join(str(each) for each in node.status().warnings if repr(name) in each)

    eventually(lambda: "the bank is down" in warning(), within=20)  # The call leaves its process only after 30 s.
    assert "is retried for ever" in warning()
    assert "attempts or give_up_after" in caplog.text
    assert key is None or repr(key) in caplog.text
    mended.set()
    assert reply.get() == 1
    eventually(lambda: not warning())

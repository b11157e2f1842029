"""What "Changing your code" says beyond its own programs, which test_pages.py runs."""

from __future__ import annotations

from dataclasses import make_dataclass
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, ClusterActor, PathChanged, Rows
from coterie.testing import LocalActor, LocalActors
from tests.guides.page import blocks
from tests.guides.shell import ROOT
from tests.support.waiting import eventually


def order_with(*steps: str, done: list[str]) -> Any:
    class Order(ClusterActor[None]):
        def place(self) -> None:
            for name in steps:
                self.node.step(name, done.append, name)
            self.node.sleep("packing", "1h")
            done.append("end")

    return Order


@pytest.mark.parametrize("steps", [("check", "charge", "mail"), ("charge",), ("card", "mail")], ids=["add", "remove", "rename"])
def test_a_changed_step_without_a_patch_stops_the_order_until_a_rollback(steps: tuple[str, ...]) -> None:
    done: list[str] = []
    first = order_with("charge", "mail", done=done)
    with LocalActor(first) as order:
        order.tell(first.place)
        order.deploy(order_with(*steps, done=done))
        with pytest.raises(PathChanged):
            order.advance("1h")
        assert done == ["charge", "mail"]
        order.deploy(first)
        order.advance("1h")
        assert done == ["charge", "mail", "end"]


class Stock(ClusterActor[int]):
    def reserve(self) -> None:
        self.state += 1

    def take(self) -> None:
        self.reserve()


def cart_that_asks(choose: Any) -> Any:
    class Cart(ClusterActor[bool]):
        def buy(self) -> None:
            self.node.actor_named("stock", Stock).ask(choose(self.node))
            self.node.sleep("packing", "1h")
            self.state = True

    return Cart


def test_a_caller_needs_a_patch_to_ask_a_renamed_method() -> None:
    first = cart_that_asks(lambda node: Stock.take)
    with LocalActors() as actors:
        actors.register(Stock, name="stock")
        actors.register(first, name="cart")
        cart = actors.actor_named("cart", first)
        cart.tell(first.buy)
        actors.deploy(cart_that_asks(lambda node: Stock.reserve), name="cart")
        with pytest.raises(PathChanged):
            actors.advance("1h")
        actors.deploy(cart_that_asks(lambda node: Stock.reserve if node.patched("reserve") else Stock.take), name="cart")
        actors.advance(0)
        assert (cart.state(), actors.actor_named("stock", Stock).state()) == (True, 1)


def account_with(ledger: str, field: str, migrate: Any = None) -> Any:
    """Return a version of an account, whose state has a class and a field with these names."""
    state = make_dataclass(ledger, [(field, int, 0)])

    class Account(ClusterActor[state]):  # type: ignore[valid-type]
        def book(self, cents: int) -> int:
            setattr(self.state, field, getattr(self.state, field) + cents)
            return int(getattr(self.state, field))

        def book_if_approved(self, cents: int) -> None:
            if self.node.wait_for("approval", bool, timeout=None):
                self.book(cents)

    if migrate:
        Account.migrate_state = staticmethod(migrate)  # type: ignore[method-assign]
    return Account


def first_rename(stored: dict[str, int]) -> dict[str, int]:
    return {"amount": stored["total"]}


def migration_of_the_page() -> Any:
    program = next(block.text for block in blocks(ROOT / "docs/guide/changing-code.md") if "def migrate_state" in block.text)
    names: dict[str, Any] = {}
    exec(compile(program, "changing-code.md", "exec", dont_inherit=True), names)
    return names["Account"].migrate_state


def started(directory: Path) -> Cluster:
    free = "127.0.0.1:0"
    return Cluster(node_id="n1", bootstrap=True, data_dir=directory, isolation="thread", raft_addr=free, mem_bind=free, mgmt_addr=free)


def test_idle_and_waiting_keys_survive_two_renames_of_a_field(tmp_path: Path) -> None:
    account = account_with("Ledger", "total")
    with started(tmp_path) as cluster:
        cluster.register(account, name="account", each="key")
        for key in ("idle", "busy", "waiting"):
            cluster.actor_named("account", account, key=key).ask(account.book, 5)
        waiting = cluster.actor_named("account", account, key="waiting")
        waiting.using(message_id="bonus").tell(account.book_if_approved, 100)
        eventually(lambda: waiting.waiting_for(message_id="bonus"), "the call waits")

    account = account_with("Book", "amount", first_rename)
    with started(tmp_path) as cluster:
        cluster.register(account, name="account", each="key")
        assert cluster.actor_named("account", account, key="busy").ask(account.book, 10) == 15

    account = account_with("Balance", "cents", migration_of_the_page())
    with started(tmp_path) as cluster:
        cluster.register(account, name="account", each="key")
        assert cluster.actor_named("account", account, key="waiting").signal("approval", True, message_id="bonus") == "stored"
        found = [cluster.actor_named("account", account, key=key).ask(account.book, 1) for key in ("idle", "busy", "waiting")]
        assert found == [6, 16, 106]


class Cart(ClusterActor[list[str]]):
    log = Rows[int, str]()

    def add(self, sku: str) -> None:
        self.state.append(sku)
        self.log.append(sku)
        self.timers.set("idle", Cart.check_out, after="1h")

    def check_out(self) -> None:
        self.node.wait_for("payment", bool, timeout=None)


def test_a_copy_under_a_new_name_has_states_rows_and_timers_but_no_calls(tmp_path: Path) -> None:
    with started(tmp_path) as cluster:
        cluster.register(Cart, name="cart", each="key")
        cart = cluster.actor_named("cart", Cart, key="ada")
        cart.ask(Cart.add, "book")
        cart.using(message_id="pay").tell(Cart.check_out)
        eventually(lambda: cart.waiting_for(message_id="pay"), "the call waits")

        old, new = cluster.actor_operator("cart"), cluster.actor_operator("basket")
        old.pause()
        new.import_keys(old.export_keys())

        basket = cluster.actor_named("basket", Cart, key="ada")
        assert (basket.state(), basket.rows(Cart.log).items()) == (["book"], [(1, "book")])
        shown = new.show(key="ada")
        assert ([timer["name"] for timer in shown["timers"]], shown["messages"]) == (["idle"], [])


def test_a_message_waits_while_its_method_or_parameter_is_missing() -> None:
    class Before(ClusterActor[int]):
        def add(self, amount: int) -> None:
            self.node.wait_for("approval", bool, timeout=None)
            self.state += amount

    class Removed(ClusterActor[int]):
        def other(self) -> None: ...

    class OtherParameter(ClusterActor[int]):
        def add(self, cents: int = 0) -> None:
            self.node.wait_for("approval", bool, timeout=None)
            self.state += cents

    with LocalActor(Before) as actor:
        actor.tell(Before.add, 5)
        for version, missing in ((Removed, "add"), (OtherParameter, "amount")):
            actor.deploy(version)
            with pytest.raises(Exception, match=f"'{missing}'"):
                actor.advance(0)
        actor.deploy(Before)
        actor.signal("approval", True)
        assert actor.state == 5

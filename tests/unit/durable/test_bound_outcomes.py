"""An outcome belongs to one wait, and binds the attempts that follow it."""

import asyncio
import contextlib

import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed, PathChanged
from coterie.testing import LocalActor, LocalActors


class Declined(HandlerFailed):
    pass


class Wallet(ClusterActor[int]):
    def credit(self, cents: int) -> None:
        self.state += cents


def test_a_retry_that_pays_another_key_does_not_get_the_first_answer():
    class Payroll(ClusterActor[list[str]]):
        def pay(self) -> None:
            payee = "ada" if self.record.attempt == 1 else "bob"
            self.node.actor_named("wallet", Wallet, key=payee).ask(Wallet.credit, 100)
            if payee == "ada":
                raise ConnectionError
            self.state.append(payee)

    with LocalActors() as actors:
        actors.register(Wallet, name="wallet", each="key")
        actors.register(Payroll, name="payroll")
        payroll = actors.actor_named("payroll", Payroll)
        with pytest.raises(PathChanged, match="another key"):
            payroll.tell(Payroll.pay)
        assert not payroll.state()
        assert [actors.actor_named("wallet", Wallet, key=key).state() or 0 for key in ("ada", "bob")] == [100, 0]


def test_a_declined_charge_does_not_run_again_after_its_call_has_left_to_wait():
    async def charge() -> None:
        charges.append("charged" if charges else "declined")
        if charges == ["declined"]:
            raise Declined

    class Checkout(AsyncClusterActor[None]):
        async def place(self) -> None:
            runs.append("begun")
            closing = asyncio.create_task(self.node.wait_for("close", bool, timeout=None))
            await asyncio.sleep(0)  # The wait begins first, so no new wait follows the failure of the step.
            with contextlib.suppress(Declined):
                await self.node.step("charge", charge)
            await closing
            runs.append("ended")

    charges = []
    runs = []
    with LocalActor(Checkout, key="ada") as checkout:
        checkout.tell(Checkout.place)
        runs.clear()
        checkout.signal("close", True)
    assert (charges, runs) == (["declined"], ["begun", "ended"])


def test_a_cancel_between_a_callees_refusal_and_the_refund_spares_the_refund():
    class Courier(ClusterActor[None]):
        def ship(self) -> None:
            raise Declined

    class Order(ClusterActor[None]):
        def place(self) -> None:
            try:
                self.node.actor_named("courier", Courier).ask(Courier.ship)
            except Declined:
                self.node.step("refund", refunds.append, 100)

    refunds = []
    with LocalActors() as actors:
        actors.register(Courier, name="courier")
        actors.register(Order, name="order")
        with actors.cancel_after(Courier.ship):
            actors.actor_named("order", Order).tell(Order.place)
    assert refunds == [100]

"""The `refunds` world: orders that charge, ship, and undo both after a failure.

It has the runners, the callers and the faults of `orders`. Steps or callees ship and refund. Shipping ends by `give_up_after`, by
`attempts`, by a step's deliberate error, by an ask's timeout, or by `asyncio.timeout`, also around `gather` and a task group. The courier
may succeed afterwards, and the answers of refunds get lost. Any attempt may fail after its undo. Customers cancel at any time, also twice.

For some orders the courier stays down, so only giving up or a cancel can end them. In most seeds, a coroutine soon leaves its process for
a pause. In some, a pause outlasts the run. An operator then ends all pauses except those of an outage. A call in a frozen process
may leave before it has met its `asyncio.timeout`, so that order gets a retry when the faults end. Some steps raise `Retry`, which uses no
attempt. Some orders don't catch `GaveUp`, and must then leave a letter, even as asks.

Three versions of the shop run side by side: the original, one with a further step behind `patched`, and a bad one. The bad one charges a
begun order under another name, or ends it at once. When the faults end, the patched version replaces the others.

`refund_rules` counts the money and the parcels, and checks each answer of `cancel`. No attempt may leave a branch that has begun work.
No method sees an unexpected error of a step or a callee, no order takes both sides of the patch, and the bad version has no effect.
`refund_bugs.py` has the deliberate bugs.

Requeues, accepted paths, loops and cancels of ticks are not covered. `make sim` runs this world for every seventh seed.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from unittest import mock

from coterie.durable.encoding.outputs import ticket_of
from coterie.durable.turns import idling, wait_leaving
from coterie.state.durable.repairs import CancelMessage, RetryActor, SkipMessage
from tests.sim.state.key_rules import Place
from tests.sim.state.key_world import size_of
from tests.sim.state.node import StateNode
from tests.sim.state.order_world import ASYNC, OrderProcess, OrderWorld
from tests.sim.state.refund_actors import AsyncSeller, BlockingSeller, OldAsyncSeller, OldBlockingSeller, Version
from tests.sim.state.refund_rules import OUTAGE, Errand, Limit, Order, RefundTruth

LONG_BACKOFF = 600.0  # seconds
OF_UNDOS = ("before revoke", "after revoke", "before refund", "after refund", "death")
OF_ORDERS = ("start", "charged", "caught", "before charge", "after charge", "before ship", "after ship", *OF_UNDOS, *OF_UNDOS)
AFTER_THE_END = ("end", "end", "hang", "state", "reply", "caught")
SHORT_STAY = 0.5  # A coroutine leaves after so many seconds of pauses. That exceeds each `asyncio.timeout`, which would begin again.
TIMEOUTS = (0.003, 0.01, 0.05, 0.3)  # seconds
DEPLOYS = ((Version.PATCHED,), (Version.ORIGINAL, Version.PATCHED), (Version.PATCHED, Version.BAD), tuple(Version))


class RefundProcess(OrderProcess):
    def pause(self, seconds: float) -> None:
        super().pause(seconds)
        self.world.has_frozen |= self.pauses[-1][1] - self.kernel.now >= SHORT_STAY - max(TIMEOUTS)

    def _add_hosts(self) -> None:
        self.version = Version.PATCHED if self.world.healing else self.kernel.random.choice(self.world.shop_versions)
        super()._add_hosts()


class RefundWorld(OrderWorld):
    """One run.

    Attributes:
        order_limits: Each order draws one of them.
        shop_versions: Each process draws one of them.
        has_frozen: Whether a process was paused for so long that a call's stay may have ended together with its `asyncio.timeout`.
    """

    healing_time = 60.0
    fault_seconds = 3.0
    guarding = 0.25  # the share of the orders that call `refuse_cancel`
    cancelling = 0.4  # likewise, that get a cancel although they could end without one
    postpones = True  # Whether steps may raise `Retry`.

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes, faults)
        self.has_frozen = False
        self.order_limits = [*Limit, Limit.GIVE_UP]
        shop = self._shops[0][0]
        self._is_async = self.classes[shop] is ASYNC
        self.classes = {
            name: (OldAsyncSeller, AsyncSeller) if versions is ASYNC else (OldBlockingSeller, BlockingSeller)
            for name, versions in self.classes.items()
        }
        self._has_long_pauses = self.kernel.chance(0.25)
        if self._has_long_pauses:
            self.options[shop] = self.options[shop]._replace(backoff=LONG_BACKOFF)
        self.shop_versions = self.kernel.random.choice(DEPLOYS)
        self.truth: RefundTruth = RefundTruth(self)

    def new_process(self, node: StateNode, name: str) -> RefundProcess:
        return RefundProcess(node, name)

    def run(self) -> None:
        stays = not self._has_long_pauses and self.kernel.chance(0.4)
        stay = idling.STAY if stays else SHORT_STAY
        with mock.patch.object(wait_leaving, "STAY", stay), mock.patch.object(idling, "STAY", stay):
            super().run()

    def _heal(self) -> None:
        super()._heal()
        for process in self.processes():
            if process.version is not Version.PATCHED:
                self.chaos.replace(process, True)

    def _begin(self) -> None:
        super()._begin()
        if self._has_long_pauses:
            self._end_pauses()

    def _command(self, command: CancelMessage | RetryActor | SkipMessage) -> None:
        if processes := self.processes():
            self.kernel.random.choice(processes).command(command)

    def _end_pauses(self) -> None:
        self.kernel.after(0.3, self._end_pauses)
        actors = self.truth.state.actors
        for name, key in self.truth.failing_places():
            error = (actors.keyed[name].rows.head(key) if key else actors[name]).error
            if OUTAGE in error and not (self.healing and self.has_frozen and self._needs_timer(error)):
                self.kernel.seen["long pauses in an outage"] += 1
            else:
                self._command(RetryActor(name, key))

    def _needs_timer(self, error: str) -> bool:
        """Return whether this outage is of an order whose limit is `asyncio.timeout`."""
        orders = (job for job in self.truth.jobs.values() if isinstance(job, Order) and job.limit is Limit.SCOPE)
        return any(f"{OUTAGE} for {order.value}." in error for order in orders)

    # -- orders -------------------------------------------------------------------------------------------------------------------

    def _new_order(self, place: Place, source: str) -> Order:
        kernel = self.kernel
        choice = kernel.random.choice
        limit = choice([each for each in self.order_limits if self._is_async or each is not Limit.SCOPE] or [Limit.TIMEOUT])
        order = Order(self.number(), place, source, limit=limit, has_guard=kernel.chance(self.guarding))
        if limit is Limit.TIMEOUT or (limit is not Limit.REFUSAL and kernel.chance(0.4)):
            order.shipping = self._errand(order, "ship")
        if kernel.chance(0.25):
            order.refunding = self._errand(order, "refund")
        if limit in (Limit.NONE, Limit.GIVE_UP):
            self._plan_outage(order)
        else:
            self._plan_timeout_or_refusal(order)
        self._add(order, OF_ORDERS + AFTER_THE_END, ())
        if source != "tick" and (_needs_cancel(order) or kernel.chance(self.cancelling)):
            self._plan_cancel(order)
        return order

    def _errand(self, order: Order, service: str) -> Errand:
        errand = Errand(self.number(), self.kernel.random.choice(self._stocks), "order", order=order, service=service)
        return self._add(errand, ("start", "end", "end", "hang"), ())

    def _plan_outage(self, order: Order) -> None:
        kernel = self.kernel
        order.seconds = kernel.random.choice((0.01, 0.2, 0.6, 2.0))
        can_end = order.limit is Limit.GIVE_UP or not (order.has_guard or order.source == "tick")
        if can_end and kernel.chance(0.5):
            order.outage = "hangs" if self._is_async and order.shipping is None and kernel.chance(0.4) else "fails"
        if order.limit is Limit.NONE and kernel.chance(0.2):
            order.undoes = False
        # Unlike `give_up_after`, `attempts` neither interrupts a step nor shortens a pause.
        can_count = order.shipping is None and order.outage != "hangs" and not self._has_long_pauses
        if order.limit is Limit.GIVE_UP and can_count and kernel.chance(0.6):
            order.tries = kernel.random.choice((1, 2, 3))
            order.seconds = 0.0
        if order.limit is Limit.GIVE_UP and order.value % 5 == 0:
            order.undoes = False
        if self.postpones and order.shipping is None and order.value % 3 == 0:
            order.faults["rate limit"] = order.tries
            if order.outage == "fails" and not order.tries:
                order.outage = "postpones"

    def _plan_timeout_or_refusal(self, order: Order) -> None:
        order.seconds = self.kernel.random.choice(TIMEOUTS)
        order.faults["refusal"] = self.kernel.random.choice((1, 2)) if order.limit is Limit.REFUSAL else 0
        if order.limit is not Limit.REFUSAL and self.kernel.chance(0.3):  # The timeout then ends a wait that is being retried.
            order.outage = "fails"

    def _plan_cancel(self, order: Order) -> None:
        self.kernel.after(self.kernel.between(0.0, self.kernel.random.choice((0.02, 0.2, 1.0, 3.0))), partial(self._cancel, order))

    def _cancel(self, order: Order) -> None:
        name, key = order.place
        ticket = ticket_of(name, str(order.value), key)
        self.truth.by_ticket[ticket] = order
        is_stuck = _needs_cancel(order) and not (order.is_requested or order.is_removed or order.has_ended)
        is_repeated = not self.healing and self.kernel.chance(0.4)
        if not self.healing or (order.attempts and not order.has_ended and not order.is_requested):
            self._command(CancelMessage(name, key, ticket))
        if is_repeated and self.kernel.chance(0.3):  # the id of a removed message must stay known
            self.repeat(order)
        if is_stuck or is_repeated:
            self._plan_cancel(order)


def _needs_cancel(order: Order) -> bool:
    return bool(order.outage) and order.limit is Limit.NONE


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> RefundWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = RefundWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world

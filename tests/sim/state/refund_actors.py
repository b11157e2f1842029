"""The application of the `refunds` world: orders that charge, ship, and undo both.

It replaces the orders of `finish_actors`, and keeps their faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from coterie.actors.errors import CallCancelled, DeadlineExceeded, GaveUp
from tests.sim.state.actor_hosts import PlannedError
from tests.sim.state.finish_actors import AsyncTrader, BlockingTrader, OldAsyncTrader, OldBlockingTrader, Refused, Trader, awaited
from tests.sim.state.finish_rules import MEANT, Job
from tests.sim.state.refund_rules import OUTAGE, REFUNDED, SHIPPED, Attempt, Branch, Errand, Limit, Order, Reaction

FINAL = (GaveUp, CallCancelled)


class Seller(Trader):
    async def _sell(self, order: Order) -> str:
        attempt = Attempt(self.token, self._world.number())
        if self._kernel.chance(0.2):  # so that a cancel can remove a message that runs
            await self._sleep(0.1)
        point = "charge"
        try:
            await self._use(order, "charge")
            await self._perhaps_fail(order, "charged")
            if order.has_guard:
                point = "guard"
                order.has_reached_guard = True
                await awaited(self.node.refuse_cancel())
                order.has_passed_guard = True
            point = "ship"
            await self._ship(order)
        except (*FINAL, Refused, DeadlineExceeded, TimeoutError) as error:
            branch = Branch(point, type(error))
            self._took_failure(order, attempt, branch, str(error))
            await self._perhaps_pass_on(order, error)
            return await self._undo(order, partial(self._truth.bind, order, attempt, branch))
        self._truth.took(order, attempt, Branch(point, None))
        return SHIPPED

    def _took_failure(self, order: Order, attempt: Attempt, branch: Branch, text: str) -> None:
        self._truth.took(order, attempt, branch, text)

    async def _ship(self, order: Order) -> None:
        order.ships_since = min(order.ships_since, self._kernel.now)
        match order.limit:
            case Limit.GIVE_UP:
                try:
                    await self._do(order, "ship", give_up_after=order.seconds)
                except PlannedError:
                    if not self._turn.lost:
                        self._truth.report(f"hidden: {order} sees an unexpected error")
                    raise
            case Limit.TIMEOUT:
                await self._do(order, "ship", timeout=order.seconds)
            case Limit.SCOPE:
                async with asyncio.timeout(order.seconds):
                    await self._ship_in_scope(order)
            case _:
                await self._do(order, "ship")

    async def _ship_in_scope(self, order: Order) -> None:
        if order.value % 3 == 0:
            await self._do(order, "ship")
        elif order.value % 3 == 1:
            await asyncio.gather(self._do(order, "ship"), self._use(order, "label"))
        else:
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._do(order, "ship"))
                    group.create_task(self._use(order, "label"))
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None

    async def _perhaps_pass_on(self, order: Order, error: Exception) -> None:
        if order.reaction is Reaction.NONE:
            raise error
        if isinstance(error, FINAL):
            if self._is_due(order, "caught"):
                raise PlannedError from error
        elif order.reaction is not Reaction.UNDO:
            await self._use(order, "alert")
            self._kernel.seen["failures passed on"] += 1
            raise PlannedError from (error if order.reaction is Reaction.PASS_ON else None)

    async def _undo(self, order: Order, has_begun: Callable[[], object]) -> str:
        try:
            if not await self._use(order, "revoke", has_begun):
                return SHIPPED
            await self._do(order, "refund")
        except CallCancelled:
            self._truth.report(f"cancel: the undo of {order} is interrupted")
            raise
        return REFUNDED

    async def _do(self, order: Order, service: str, **options: float) -> None:
        """Use an outside service in a step, or through a callee."""
        errand = order.shipping if service == "ship" else order.refunding
        if errand is None:
            await self._use(order, service, **options)
        else:
            name, key = errand.place
            await awaited(self.node.actor_named(name, key=key or None).using(**options).ask(AsyncTrader.handle, errand.value))

    async def _move(self, errand: Errand) -> str:
        _check_outage(errand.order, errand.service)
        await self._use(errand, errand.service)
        return "done"

    # -- outside services ---------------------------------------------------------------------------------------------------------

    async def _use(self, job: Job, service: str, has_begun: Callable[[], object] = lambda: None, **options: float) -> bool:
        def begin() -> None:
            self._truth.run_step(job, service, attempt)
            has_begun()

        job.has_called = True
        attempt = self.record.attempt
        order = job.order if isinstance(job, Errand) else job
        function = _hang if (service, order.outage) == ("ship", "hangs") else self._service()
        answer = partial(self._serve, order, service, str(self.node.uuid(service)))
        return await awaited(self.node.using(**options).step_as(bool, service, function, begin, answer))

    def _serve(self, order: Order, service: str, key: str) -> bool:
        _check_outage(order, service)
        if service == "ship" and self._is_due(order, "refusal"):
            raise Refused(f"no parcels today, {MEANT}")
        # A step of a refund may time out too. Its class must not be taken for the failure that the call has caught.
        error = TimeoutError if service in ("revoke", "refund") and order.value % 2 else PlannedError
        if self._is_due(order, f"before {service}"):
            raise error
        self._truth.take_effect(order, service, key)
        answer = self._truth.serve(order, service)
        if self._is_due(order, f"after {service}"):
            self._kernel.seen[f"lost answers of {service}"] += 1
            raise error
        return answer


def _check_outage(order: Order, service: str) -> None:
    if service == "ship" and order.outage:
        raise PlannedError(f"{OUTAGE} for {order.value}.")


async def _hang(begin: Any, answer: Any) -> None:
    begin()
    await asyncio.Event().wait()


class OldAsyncSeller(Seller, OldAsyncTrader):
    """Lacks the method `handle`."""


class AsyncSeller(Seller, AsyncTrader):
    """Has coroutines."""


class OldBlockingSeller(Seller, OldBlockingTrader):
    """Lacks the method `handle`."""


class BlockingSeller(Seller, BlockingTrader):
    """Has threads."""

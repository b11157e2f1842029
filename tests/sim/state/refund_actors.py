"""The application of the `refunds` world: orders that charge, ship, and undo both.

It replaces the orders of `order_actors`, and keeps their faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from typing import Any

from coterie.actors.errors import CallCancelled, DeadlineExceeded, GaveUp, Retry
from coterie.state.durable.messages import Identity
from tests.sim.state.actor_hosts import PlannedError, Refused
from tests.sim.state.order_actors import AsyncTrader, BlockingTrader, OldAsyncTrader, OldBlockingTrader, Trader, awaited
from tests.sim.state.order_rules import MEANT, Job
from tests.sim.state.refund_rules import OUTAGE, REFUNDED, SHIPPED, Attempt, Branch, Errand, Limit, Order

FINAL = (GaveUp, CallCancelled)


class Version(Enum):
    ORIGINAL = auto()
    PATCHED = auto()
    BAD = auto()


class Seller(Trader):
    async def _sell(self, order: Order) -> str:
        # An order that began in the bad version would need that version to end. So that version differs only for begun orders.
        if self._process.version is Version.BAD and order.has_begun:
            return await self._leave_path(order)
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
            await self._screen_and_ship(order)
        except (*FINAL, Refused, DeadlineExceeded, TimeoutError) as error:
            branch = Branch(point, type(error))
            self._took_failure(order, attempt, branch, str(error))
            if not order.undoes:
                raise
            if self._is_due(order, "caught"):
                raise PlannedError from error
            return await self._undo(order, partial(self._truth.bind, order, attempt, branch))
        self._truth.took(order, attempt, Branch(point, None))
        return SHIPPED

    async def _leave_path(self, order: Order) -> str:
        self._kernel.seen["attempts of the bad version"] += 1
        match self._kernel.random.choice(("renames", "returns", "refuses")):
            case "renames":
                await self._use(order, "pay", partial(self._truth.report, f"path: {order} is charged under another name"))
            case "refuses":
                order.futile.clear()  # This deliberate error must not end the order.
                raise Refused("the bad version has ended the order")
        return REFUNDED

    def _took_failure(self, order: Order, attempt: Attempt, branch: Branch, text: str) -> None:
        # Code without the patch can't follow the path of a patched order, and its own timer may expire before it gets `PathChanged`.
        # `bind` checks that no work follows.
        if not (branch.error is TimeoutError and self._process.version is not Version.PATCHED and order.was_patched):
            self._truth.took(order, attempt, branch, text)

    async def _screen_and_ship(self, order: Order) -> None:
        is_new = self._process.version is Version.PATCHED and self.node.patched("screening")
        if self._process.version is Version.PATCHED:
            self._kernel.seen["new sides of the patch" if is_new else "old sides of the patch"] += 1
        if is_new:
            order.was_patched = True
            await self._use(order, "screen", partial(self._truth.took_side, order, True))
        await self._ship(order)
        self._truth.took_side(order, is_new)

    async def _ship(self, order: Order) -> None:
        order.ships_since = min(order.ships_since, self._kernel.now)
        match order.limit:
            case Limit.GIVE_UP:
                try:
                    await self._do(order, "ship", **({"attempts": order.tries} if order.tries else {"give_up_after": order.seconds}))
                except GaveUp:
                    self._kernel.seen["steps out of attempts"] += bool(order.tries)
                    if order.failed_tries < order.tries:
                        self._truth.report(f"early: {order} gives up after {order.failed_tries} of {order.tries} attempts")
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
            with self._watching(order):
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
            if has_result:
                self._truth.report(f"once: the step {service!r} of {job} runs, although its result is stored")

        has_result = (job.place, *Identity.of(self._turn.current)[:2], service) in self._truth.results
        job.has_called = True
        attempt = self.record.attempt
        order = job.order if isinstance(job, Errand) else job
        function = _hang if (service, order.outage) == ("ship", "hangs") else self._service()
        answer = partial(self._serve, order, service, str(self.node.uuid(service)))
        with self._watching(job):
            return await awaited(self.node.using(**options).step_as(bool, service, function, begin, answer))

    @contextmanager
    def _watching(self, job: Job) -> Iterator[None]:
        """Report an unexpected error that reaches the method."""
        try:
            yield
        except (*FINAL, Refused, DeadlineExceeded):
            raise
        except Exception as error:
            if not self._turn.lost:
                self._truth.report(f"hidden: {job} sees {error!r}")
            raise

    def _serve(self, order: Order, service: str, key: str) -> bool:
        if service == "ship" and (order.outage == "postpones" or self._is_due(order, "rate limit")):
            self._kernel.seen["steps postponed"] += 1
            raise Retry(after="1h" if order.outage == "postpones" else 0.05)  # This must not count as a failed try.
        try:
            return self._try_service(order, service, key)
        except Exception:
            order.failed_tries += service == "ship"
            raise

    def _try_service(self, order: Order, service: str, key: str) -> bool:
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

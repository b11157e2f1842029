"""The application of the `orders` world: shops and stocks, with coroutines and with threads.

The old version of each class lacks the method `handle`. Outside services honour idempotency keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from coterie.actors.errors import Deadlock, HandlerFailed, RejectRecord
from coterie.durable.actor import AsyncClusterActor, ClusterActor
from coterie.durable.running.state_room import MARGIN
from coterie.durable.turns.asks import AttemptEnded
from coterie.state.durable.messages import MAX_DATA
from tests.sim.state import blocking
from tests.sim.state.actor_hosts import PlannedError, Refused
from tests.sim.state.order_rules import MEANT, Fate, Job
from tests.sim.state.step_actors import result_of

TIMEOUT = 1.0  # seconds for a call, in the classes that have a limit


@dataclass
class Books:
    jobs: list[tuple[int, str]] = field(default_factory=list)  # the value and the outcome of each
    junk: str = ""


class Opaque(HandlerFailed):
    """A deliberate error whose text needs an object that can't travel."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.text = lambda: text

    def __str__(self) -> str:
        return self.text()


def _deliberate(job: Job) -> Exception:
    return (Refused, RejectRecord, Opaque)[job.value % 3](f"{job.fate} {MEANT}")


async def awaited(result: Any) -> Any:
    return await result if isinstance(result, Coroutine) else result


class Trader:
    """Follows the fate and the faults of each job. In a thread, its coroutines never suspend."""

    def __init__(self, process: Any, name: str) -> None:
        super().__init__()
        self._process = process
        self._world = process.world
        self._truth = process.world.truth
        self._kernel = process.kernel
        self._name = name

    @property
    def _turn(self) -> Any:
        return self.node._keeper._turn

    def _tick(self) -> Job:
        return self._world.order_of_tick((self._name, getattr(self, "key", "")), self.record)

    async def _handle(self, job: Job) -> Any:
        self._truth.begin_call(job, self.record, self._turn.current)
        attempt = self.record.attempt
        self.state.jobs.append((job.value, ""))
        try:
            await self._perhaps_fail(job, "start")
            outcome = await (self._move(job) if job.source == "order" else self._sell(job))
            await self._perhaps_fail(job, "end")
        except HandlerFailed, RejectRecord:
            self._truth.must_end(job, attempt)
            raise
        self.state.jobs[-1] = job.value, outcome
        self._change_timer(job)
        if self._is_due(job, "state"):
            self._kernel.seen["states refused"] += 1
            self.state.junk = self._kernel.random.choice((object(), "x" * (MAX_DATA + MARGIN)))
        elif job.is_ask and self._is_due(job, "reply"):
            self._kernel.seen["replies refused"] += 1
            return object()
        return outcome

    def _change_timer(self, job: Job) -> None:
        if self._world.healing or self._kernel.chance(0.3):
            self.timers.cancel("bill")
        elif job.source != "order" and self._kernel.chance(0.4):
            self.timers.set("bill", 0, every=1.0)

    def _is_due(self, job: Job, point: str) -> bool:
        if not job.faults[point]:
            return False
        self._kernel.note("app", "fails", (job, point))
        job.faults[point] -= 1
        return True

    async def _perhaps_fail(self, job: Job, point: str) -> None:
        if self._is_due(job, point):
            raise PlannedError
        if point == "end" and self._is_due(job, "hang"):
            await self._sleep(1.1 * TIMEOUT)
        if point == "end" and self._is_due(job, "death"):
            self._kernel.seen["processes killed by a call"] += 1
            self._kernel.after(0.0, lambda: self._process.alive and self._world.chaos.replace(self._process, True))
            await self._sleep(0.1)

    # -- stocks -------------------------------------------------------------------------------------------------------------------

    async def _move(self, job: Job) -> str:
        if job.fate is Fate.SOLD_OUT:
            raise _deliberate(job)
        if self._world.has_warehouse:
            await self._step(job, "move")
        return "moved"

    # -- shops --------------------------------------------------------------------------------------------------------------------

    async def _sell(self, order: Job) -> str:
        if order.fate is Fate.INVALID:
            raise _deliberate(order)
        if order.fate is Fate.BROKEN:
            raise PlannedError
        if order.fate is Fate.BLOATED:
            self._truth.must_end(order, self.record.attempt)
            self.state.junk = "x" * MAX_DATA
            return order.fate
        has_own_error = False
        try:
            return await self._buy(order)
        except PlannedError:
            # A step after the method's own error would join the path, which no attempt without that error could follow.
            has_own_error = True
            raise
        except AttemptEnded:
            self._kernel.seen["steps in finally after a failure"] += 1
            raise
        finally:
            if not has_own_error:
                await self._step(order, "log")

    async def _buy(self, order: Job) -> str:
        if order.fate is Fate.CIRCULAR:
            await self._step(order, "quote")
            await self._ask(order, order)
        try:
            await self._prepare(order)
        except HandlerFailed as error:
            self._kernel.seen["errors without their class"] += type(error) is HandlerFailed
            is_caught = order.value % 2 == 0
            self._kernel.seen["callees' errors caught" if is_caught else "callees' errors passed on"] += 1
            if is_caught:
                return Fate.SOLD_OUT
            raise
        await self._perhaps_fail(order, "reserved")
        is_paid = await self._step(order, "charge")
        await self._perhaps_fail(order, "charged")
        if order.fate is Fate.REGRETTED:
            await self._step(order, "refund")
        elif is_paid:
            return Fate.PAID
        await self._ask(order, order.release)
        if order.fate is Fate.REGRETTED:
            raise _deliberate(order)
        return Fate.DECLINED

    async def _prepare(self, order: Job) -> None:
        await self._ask(order, order.reserve)

    async def _ask(self, order: Job, job: Job | None) -> None:
        if job is None:
            return
        order.has_called = True
        name, key = job.place
        try:
            await awaited(self.node.actor_named(name, key=key or None).ask(AsyncTrader.handle, job.value))
        except Exception as error:
            is_expected = isinstance(error, Deadlock) if job is order else MEANT in str(error)
            if not is_expected and not self._turn.lost:
                self._truth.report(f"callee: {order} sees {error!r}")
            raise

    # -- outside services ---------------------------------------------------------------------------------------------------------

    async def _step(self, job: Job, name: str) -> bool:
        job.has_called = True
        answer = partial(self._answer, job, name, str(self.node.uuid(name)), self.record.attempt)
        begin = partial(self._truth.run_step, job, name, self.record.attempt)
        return await awaited(self.node.step_as(bool, name, self._service(), begin, answer))

    def _service(self) -> Any:
        return self._request

    def _request(self, begin: Any, answer: Any) -> object:
        begin()
        blocking.sleep(self._world.duration())
        return answer()

    def _answer(self, job: Job, name: str, key: str, attempt: int) -> object:
        seen = self._kernel.seen
        if self._is_due(job, f"before {name}"):
            seen["steps failed before their effect"] += 1
            raise PlannedError
        is_done = not (name == "charge" and job.fate is Fate.DECLINED)
        if is_done:
            self._truth.take_effect(job, name, key)
        if self._is_due(job, f"after {name}"):
            seen["steps failed after their effect"] += 1
            raise PlannedError
        if job.spoiled == name:
            seen["results refused"] += 1
            job.spoiled_in = max(job.spoiled_in, attempt)
            self._world.operator.call(job)
            return object()
        return is_done


class OldAsyncTrader(Trader, AsyncClusterActor[Books]):
    _sleep = staticmethod(asyncio.sleep)

    async def on_receive(self, message: int) -> None:
        await self._handle(self._tick())

    async def _handle(self, job: Job) -> Any:
        self._kernel.seen["calls in coroutines"] += 1
        try:
            return await super()._handle(job)
        except asyncio.CancelledError:
            self._kernel.seen["calls timed out"] += not self._turn.lost
            raise

    async def _prepare(self, order: Job) -> None:
        legs = [self._ask(order, order.reserve), *([self._step(order, "quote")] if order.value % 5 < 2 else [])]
        errors = [each for each in await asyncio.gather(*legs, return_exceptions=True) if isinstance(each, BaseException)]
        if errors:
            raise errors[-1]

    def _service(self) -> Any:
        return self._request if self._kernel.chance(0.2) else self._arequest

    async def _arequest(self, begin: Any, answer: Any) -> object:
        begin()
        await asyncio.sleep(self._world.duration())
        return answer()


class AsyncTrader(OldAsyncTrader):
    async def handle(self, value: int) -> str:
        return await self._handle(self._truth.jobs[value])


class OldBlockingTrader(Trader, ClusterActor[Books]):
    def on_receive(self, message: int) -> None:
        self._run(self._tick())

    def _run(self, job: Job) -> Any:
        self._kernel.seen["calls in threads"] += 1
        return result_of(self._handle(job))

    async def _sleep(self, seconds: float) -> None:
        blocking.sleep(seconds)


class BlockingTrader(OldBlockingTrader):
    def handle(self, value: int) -> str:
        return self._run(self._truth.jobs[value])

"""The application of the `steps` world, in two versions, with coroutines and with threads.

Each ask pays another actor, and each step pays the bank. A message books all its payments in its actor's state when it succeeds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any

from coterie.actors.errors import HandlerFailed, Retry
from coterie.actors.messages import Publish
from coterie.durable.actor import AsyncClusterActor, ClusterActor
from coterie.durable.turns.turn import CallPhase
from tests.sim.state import blocking
from tests.sim.state.actor_hosts import PlannedError, Refused
from tests.sim.state.step_rules import REFUSAL, Attempt, Leg, Payment

ACCOUNTS = Random()  # each run seeds it


@dataclass
class Ledger:
    account: int = field(default_factory=lambda: ACCOUNTS.getrandbits(48))
    attempts: list[int] = field(default_factory=list)
    timer: int = 0  # the message of the timer that was set last. 0: it was cancelled


class Old:
    @dataclass
    class Order:
        value: int
        rank: int


class New:
    @dataclass
    class Order:
        value: int
        rank: int
        note: str = ""


class _Payer:
    """Follows the plan of each message. In a thread, its coroutines never suspend."""

    _is_new = False

    def __init__(self, process: Any, name: str) -> None:
        super().__init__()
        self._process = process
        self._world = process.world
        self._truth = process.world.truth
        self._kernel = process.kernel
        self._name = name

    @property
    def _place(self) -> tuple[str, str]:
        return self._name, getattr(self, "key", "")

    @property
    def _owes_waits(self) -> bool:
        return self.node._keeper._turn._owes_waits

    def on_start(self) -> None:
        if not self._place[1]:  # a key may not
            self._change_timer(0.8)  # only a start can come between two attempts at the timer's message

    def _change_timer(self, probability: float) -> None:
        world = self._world
        if not self._kernel.chance(probability):
            return
        self._truth.timer_changed(self._place)
        if world.healing or self._kernel.chance(0.3):
            self.state.timer = 0
            self.timers.cancel("x")
        else:
            self.state.timer = world.new_root(self._place, "timer").value
            self.timers.set("x", self.state.timer, after=self._kernel.between(0.0, 0.3))

    async def _handle(self, value: int, key: str = "") -> int:
        message = self._truth.payments[value]
        attempt = self._truth.begin_attempt(message, key, self.node._keeper._turn, self._process.id)
        attempt.is_outdated = message.source == "timer" and self.state.timer != value and not message.has_begun
        self.state.attempts.append(attempt.number)
        try:
            for stage, legs in enumerate(self._world.plan_of(message)):
                self._perhaps_fail(message, stage)
                await self._run_legs(attempt, legs)
            await self._sleep(self._world.duration() / 2)
            self._perhaps_fail(message)
        except (PlannedError, HandlerFailed) as error:
            self._truth.attempt_failed(attempt, error)
            raise
        except Exception as error:
            if attempt.turn.call is not CallPhase.ABANDONED:  # such a call has no effect, however it ends
                self._truth.report(f"repeat: {message} gets {error!r}")
            raise
        finally:
            attempt.has_ended = True
        self._change_timer(0.3 if self.state.timer else 0.05)
        if self._kernel.chance(self._world.publishing):  # the reply then waits in the outbox
            self.node.tell(Publish("news", value))
        return attempt.number

    def _perhaps_fail(self, payment: Payment, stage: int | None = None) -> None:
        # A deliberate error before the end of the stored path would count as a change of the code.
        if payment.failures and stage in (None, payment.fails_before) and not (payment.refuses and self._owes_waits):
            self._truth.failed(payment)
            raise Refused(REFUSAL) if payment.refuses else PlannedError

    async def _run_leg(self, attempt: Attempt, leg: Leg, finished: list[Payment]) -> None:
        """Make payments in turn. Each later one says how many have finished before it."""
        for payment in leg:
            try:
                await self._pay(attempt, payment, 0 if payment is leg[0] else len(finished))
                finished.append(payment)
            except HandlerFailed as error:
                self._truth.got_error(attempt, payment, error)
                if payment.refund is not None:
                    self._kernel.seen["refunds"] += 1
                    await self._run_leg(attempt, [payment.refund], finished)
                elif not payment.is_final:  # otherwise no requeue could help, so the application does without it
                    raise

    async def _pay(self, attempt: Attempt, payment: Payment, rank: int) -> None:
        key = f"{self.state.account} {self.node.uuid(payment.name)}"
        self._truth.begin_payment(attempt, payment)
        if payment.payee is None:
            result = self.node.step(payment.name, self._bank(), attempt, payment, key, attempt.token)
        else:
            address = self.node.actor_named(payment.payee[0], key=payment.payee[1] or None).using(
                message_id=key if payment.has_id else None
            )
            if self._is_new:
                result = address.ask(type(self).pay, key=key, order=New.Order(payment.value, rank))
            else:
                result = address.ask(type(self).pay, Old.Order(payment.value, rank), key)
        self._truth.got_result(attempt, payment, await result if isinstance(result, Coroutine) else result)

    def _charge(self, attempt: Attempt, payment: Payment, key: str, token: str) -> int:
        self._kernel.seen["steps in threads"] += 1
        self._truth.begin_step(attempt, payment, key)
        blocking.sleep(self._world.duration())
        return self._end_charge(attempt, payment)

    def _end_charge(self, attempt: Attempt, payment: Payment) -> int:
        if payment.postponements:
            seconds = self._kernel.random.choice((0.05, 0.5, 2.0))
            self._truth.postponed(attempt, payment, seconds)
            raise Retry(after=seconds)
        self._truth.end_step(attempt, payment)
        self._perhaps_fail(payment)
        return attempt.number


class AsyncPayer(_Payer, AsyncClusterActor[Ledger]):
    _sleep = staticmethod(asyncio.sleep)

    async def on_receive(self, message: int) -> int:
        return await self._handle(message)

    async def pay(self, order: Old.Order, key: str) -> int:
        return await self._handle(order.value, key)

    async def _run_legs(self, attempt: Attempt, legs: list[Leg]) -> None:
        finished: list[Payment] = []
        if len(legs) == 1:
            await self._run_leg(attempt, legs[0], finished)
            return
        legs = legs[::-1] if self._is_new else legs
        if attempt.message.value % 3:
            self._kernel.seen["gathers"] += 1
            await asyncio.gather(*(self._run_leg(attempt, leg, finished) for leg in legs))
            return
        self._kernel.seen["task groups"] += 1
        try:
            async with asyncio.TaskGroup() as group:  # unlike `gather`, it cancels the other legs after an error
                for leg in legs:
                    group.create_task(self._run_leg(attempt, leg, finished))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def _bank(self) -> Any:
        return self._charge if self._kernel.chance(0.3) else self._acharge

    async def _acharge(self, attempt: Attempt, payment: Payment, key: str, token: str) -> int:
        self._kernel.seen["steps in coroutines"] += 1
        self._truth.begin_step(attempt, payment, key)
        try:
            await asyncio.sleep(self._world.duration())
        except asyncio.CancelledError:
            if not attempt.turn.lost:  # the application has ended it, so it has failed
                payment.runs.remove(attempt)
            raise
        return self._end_charge(attempt, payment)


class BlockingPayer(_Payer, ClusterActor[Ledger]):
    def on_receive(self, message: int) -> int:
        return result_of(self._handle(message))

    def pay(self, order: Old.Order, key: str) -> int:
        return result_of(self._handle(order.value, key))

    async def _run_legs(self, attempt: Attempt, legs: list[Leg]) -> None:
        for leg in legs:
            await self._run_leg(attempt, leg, [])

    async def _sleep(self, seconds: float) -> None:
        self._kernel.seen["calls in threads"] += 1
        blocking.sleep(seconds)

    def _bank(self) -> Any:
        return self._charge


class NewAsyncPayer(AsyncPayer):
    _is_new = True

    async def pay(self, order: New.Order, key: str, urgent: bool = False) -> int:
        return await self._handle(order.value, key)


class NewBlockingPayer(BlockingPayer):
    _is_new = True

    def pay(self, order: New.Order, key: str, urgent: bool = False) -> int:
        return result_of(self._handle(order.value, key))


def result_of[T](coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a blocking actor has awaited something")

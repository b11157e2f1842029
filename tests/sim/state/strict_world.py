"""The `strict` world: the orders of `refunds`, in classes with `strict=True`.

It has the same runners, callers, faults, limits and cancels. Some steps have `attempts`, and any attempt may fail after its undo. Stocks
are strict, have `finish`, or have neither. In most seeds, a coroutine soon leaves its process for a pause.

Three versions of the shop run side by side: the original, one with a further step behind `patched`, and a bad one. The bad one charges a
begun order under another name, or ends it at once. When the faults end, the patched version replaces the others.

The books of `refund_rules` must be exact, and each message must end. No method sees an unexpected error of a step or a callee, no order
takes both sides of the patch, and the bad version has no effect. `strict_bugs.py` has the deliberate bugs.

Processes of 0.10.0, requeues and accepted paths are not covered. `make sim` runs this world for every seventh seed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from typing import Any
from unittest import mock

from coterie.actors.errors import DeadlineExceeded, GaveUp
from coterie.durable.definition import CallOptions
from coterie.durable.turns.strict import idling, waits
from coterie.proto.formats import FORMAT_14
from coterie.state.durable.commands import Checkpoint, KeyCommit
from tests.sim.state.finish_actors import AsyncTrader, BlockingTrader, OldAsyncTrader, OldBlockingTrader, Refused
from tests.sim.state.finish_rules import Job
from tests.sim.state.finish_world import FinishProcess
from tests.sim.state.key_rules import Place
from tests.sim.state.key_world import size_of
from tests.sim.state.node import StateNode
from tests.sim.state.refund_actors import FINAL, AsyncSeller, Seller
from tests.sim.state.refund_rules import REFUNDED, Attempt, Branch, Limit, Order, RefundTruth
from tests.sim.state.refund_world import AFTER_THE_END, OF_ORDERS, RefundWorld

SHORT_STAY = 0.5  # A coroutine leaves after so many seconds of pauses. That exceeds each `asyncio.timeout`, which would begin again.


class Version(Enum):
    ORIGINAL = auto()
    PATCHED = auto()
    BAD = auto()


DEPLOYS = ((Version.PATCHED,), (Version.ORIGINAL, Version.PATCHED), (Version.PATCHED, Version.BAD), tuple(Version))


class StrictTruth(RefundTruth):
    """Adds the rules about the path of an order."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self._sides: dict[Order, bool] = {}  # The answer of `patched` that work has followed.
        self.patched: set[Order] = set()  # An attempt of these has got True from `patched`.

    def _stored(self, place: Place, commit: Checkpoint | KeyCommit) -> None:
        self._kernel.seen["changed paths"] += commit.error.startswith("PathChanged")
        self._kernel.seen["pauses outside the process"] += "is retried" in commit.error
        super()._stored(place, commit)

    def took_side(self, order: Order, is_new: bool) -> None:
        if self._sides.setdefault(order, is_new) != is_new:
            self.report(f"patch: {order} takes both sides")


class _StrictSeller(Seller):
    async def _sell(self, order: Order) -> str:
        # An order that began in the bad version would need that version to end. So that version differs only for begun orders.
        if self._process.version is not Version.BAD or not order.has_begun:
            return await super()._sell(order)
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
        if not (branch.error is TimeoutError and self._process.version is not Version.PATCHED and order in self._truth.patched):
            super()._took_failure(order, attempt, branch, text)

    async def _ship(self, order: Order) -> None:
        is_new = self._process.version is Version.PATCHED and self.node.patched("screening")
        if self._process.version is Version.PATCHED:
            self._kernel.seen["new sides of the patch" if is_new else "old sides of the patch"] += 1
        if is_new:
            self._truth.patched.add(order)
            await self._use(order, "screen", partial(self._truth.took_side, order, True))
        await super()._ship(order)
        self._truth.took_side(order, is_new)

    async def _do(self, order: Order, service: str, **options: float) -> None:
        if service == "ship" and order.tries:
            options = {"attempts": order.tries}
        with self._watching(order):
            try:
                await super()._do(order, service, **options)
            except GaveUp:
                self._kernel.seen["steps out of attempts"] += bool(order.tries)
                if order.failed_tries < order.tries:
                    self._truth.report(f"early: {order} gives up after {order.failed_tries} of {order.tries} attempts")
                raise

    async def _use(self, job: Job, service: str, has_begun: Callable[[], object] = lambda: None, **options: float) -> bool:
        with self._watching(job):
            return await super()._use(job, service, has_begun, **options)

    def _serve(self, order: Order, service: str, key: str) -> bool:
        try:
            return super()._serve(order, service, key)
        except Exception:
            order.failed_tries += service == "ship"
            raise

    @contextmanager
    def _watching(self, job: Job) -> Iterator[None]:
        """Report an unexpected error that reaches a strict method."""
        try:
            yield
        except (*FINAL, Refused, DeadlineExceeded):
            raise
        except Exception as error:
            if self._world.options[self._name].strict and not self._turn.lost:
                self._truth.report(f"hidden: {job} sees {error!r}")
            raise


class OldAsyncStrictSeller(_StrictSeller, OldAsyncTrader):
    """Lacks the method `handle`."""


class AsyncStrictSeller(_StrictSeller, AsyncTrader):
    """Has coroutines."""


class OldBlockingStrictSeller(_StrictSeller, OldBlockingTrader):
    """Lacks the method `handle`."""


class BlockingStrictSeller(_StrictSeller, BlockingTrader):
    """Has threads."""


ASYNC = (OldAsyncStrictSeller, AsyncStrictSeller)
BLOCKING = (OldBlockingStrictSeller, BlockingStrictSeller)


class StrictProcess(FinishProcess):
    def _add_hosts(self) -> None:
        self.version = Version.PATCHED if self.world.healing else self.kernel.random.choice(self.world.shop_versions)
        super()._add_hosts()


class StrictWorld(RefundWorld):
    """One run.

    Attributes:
        shop_versions: Each process draws one of them.
    """

    fault_seconds = 3.0
    needed_format = FORMAT_14

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes, faults)
        self.classes = {name: ASYNC if new is AsyncSeller else BLOCKING for name, (_, new) in self.classes.items()}
        self.shop_versions = self.kernel.random.choice(DEPLOYS)
        self.truth: StrictTruth = StrictTruth(self)

    def _options(self, name: str) -> CallOptions:
        is_shop = name == self._shops[0][0]
        return super()._options(name)._replace(strict=is_shop or self.kernel.chance(0.7))

    def new_process(self, node: StateNode, name: str) -> StrictProcess:
        return StrictProcess(node, name)

    def run(self) -> None:
        stays = not self._has_long_pauses and self.kernel.chance(0.4)
        stay = waits.STAY if stays else SHORT_STAY
        with mock.patch.object(waits, "STAY", stay), mock.patch.object(idling, "STAY", stay):
            super().run()

    def _heal(self) -> None:
        super()._heal()
        for process in self.processes():
            if process.version is not Version.PATCHED:
                self.chaos.replace(process, True)

    def _plan_final_failure(self, order: Order) -> None:
        super()._plan_final_failure(order)
        # Unlike `give_up_after`, `attempts` neither interrupts a step nor shortens a pause.
        can_count = order.shipping is None and order.outage != "hangs" and not self._has_long_pauses
        if order.limit is Limit.GIVE_UP and can_count and self.kernel.chance(0.6):
            order.tries = self.kernel.random.choice((1, 2, 3))
            order.seconds = 0.0

    def _plan_older_failure(self, order: Order) -> None:
        """Let the order undo its work, since a strict message can't pass a failure on."""
        order.seconds = self.kernel.random.choice((0.003, 0.01, 0.05, 0.3))
        order.faults["refusal"] = self.kernel.random.choice((1, 2)) if order.limit is Limit.REFUSAL else 0
        if order.limit is not Limit.REFUSAL and self.kernel.chance(0.3):  # The timeout then ends a wait that is being retried.
            order.outage = "fails"
        self._add(order, OF_ORDERS + AFTER_THE_END, ())


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> StrictWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = StrictWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world

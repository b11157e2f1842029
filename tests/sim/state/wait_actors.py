"""The application of the `waits` world, with coroutines and with threads.

Each call follows the plan of its case, and books what it has seen. The new version of the code has longer sleeps and timeouts.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

from coterie.actors.errors import CallCancelled, DeadlineExceeded, GaveUp
from coterie.durable.actor import AsyncClusterActor, ClusterActor
from tests.sim.state import blocking
from tests.sim.state.actor_hosts import PlannedError
from tests.sim.state.order_actors import awaited
from tests.sim.state.step_actors import result_of
from tests.sim.state.wait_rules import END, Act, Case, Diary, Kind, Stage, labels_for
from tests.sim.state.wait_tasks import CHARGE, HANG, Charge, Declined

HUNG = "hung"  # A try that has outlasted its timeout returns this.
Ledger = list[tuple[int, Diary]]
LONGER = 1.25  # The new version multiplies the time of each sleep and `wait_for` by this.


class _Waiter:
    """In a thread, its coroutines never suspend."""

    def __init__(self, process: Any, name: str) -> None:
        super().__init__()
        self._process = process
        self._world = process.world
        self._truth = process.world.truth
        self._kernel = process.kernel

    def _now(self) -> int:
        return round(self.node.now().timestamp() * 1000)

    async def _handle(self, value: int) -> int:
        case = self._case = self._truth.cases[value]
        self._kernel.note("app", "attempt", case)
        self._kernel.seen["calls of keys" if case.place[1] else "calls of named actors"] += 1
        self._diary: Diary = []
        self._uses: Counter[str] = Counter()
        self._taken: Counter[str] = Counter()
        self._refuses_cancel = False
        try:
            await self._follow(case.plan)
        except CallCancelled:
            if self._refuses_cancel:
                self._truth.report(f"refused: {case} is cancelled after refuse_cancel")
            self._kernel.seen["calls cancelled"] += 1
            self._diary.append(["cancelled", self._now()])
            for act in case.acts:
                act.is_over = True
            await self._follow(case.undo)
        self._show(END)
        if case.failures and case.ids:  # An ask that has begun nothing would end with this error.
            case.failures -= 1
            raise PlannedError
        self.state.append((value, self._diary))
        return value

    def _show(self, stage: int) -> None:
        if self._case.shows:
            self.node.show([self._case.value, stage], labels=labels_for(stage))

    async def _follow(self, plan: list[Stage]) -> None:
        for stage in plan:
            first = stage.acts[0]
            self._show(self._case.stages.index(stage))
            outcome = await (self._do(first) if len(stage.acts) == 1 else self._do_all(stage))
            self._kernel.note("app", "outcome", (self._case, first.name, outcome, self._now()))
            self._diary.append([outcome, self._now()])
            if len(stage.acts) == 1 and first.kind is Kind.SLEEP:
                self._truth.slept(self._case, first, self._now())
            for act in stage.acts:
                act.is_over = True

    async def _do(self, act: Act) -> object:
        self._world.note_reached(self._case, act)
        match act.kind:
            case Kind.STEP:
                return await self._step(act)
            case Kind.TASK:
                return await self._charge(act.charge)
            case Kind.ASK:
                return await self._ask(act)
            case Kind.REFUSE_CANCEL:
                await awaited(self.node.refuse_cancel())
                self._refuses_cancel = True
                return None
            case Kind.ALLOW_CANCEL:
                self.node.allow_cancel()
                self._refuses_cancel = False
                return None
        occurrence = self._uses[act.name]
        self._uses[act.name] += 1
        result = await awaited(self._node_wait(act))
        self._truth.got(self._case, act, occurrence, self._taken[act.name], result, self._now())
        self._taken[act.name] += act.kind is Kind.WAIT_FOR and result is not None
        return result

    async def _step(self, act: Act) -> str:
        try:
            result = await awaited(self.node.using(attempt_timeout=act.seconds).step(act.name, self._serve, act, list(self._diary)))
        except Declined:
            return "declined"
        if result == HUNG:
            self._truth.report(f"timeout: {act.name} of {self._case} returns the result of a try that has timed out")
        return result

    async def _charge(self, step: Charge) -> object:
        node = self.node.using(attempts=step.attempts, give_up_after=step.give_up_after, attempt_timeout=step.attempt_timeout)
        try:
            result = await awaited(node.step(step.name, CHARGE, step.name))
        except Declined:
            return "declined"
        except (GaveUp, CallCancelled) as error:
            self._kernel.seen[f"tasks ended by {type(error).__name__}"] += 1
            if problem := self._truth.tasks.check_failure(step, isinstance(error, GaveUp)):
                self._truth.report(problem)
            if isinstance(error, CallCancelled):
                raise
            return "gave up"
        if result != step.result:
            self._truth.report(f"result: {step} returns {result}")
        return result

    def _node_wait(self, act: Act) -> Any:
        seconds = act.seconds and act.seconds * (LONGER if self._process.is_new else 1)
        match act.kind:
            case Kind.SLEEP:
                return self.node.sleep(act.name, seconds)
            case Kind.WAIT_FOR:
                return self.node.wait_for(act.name, int, timeout=seconds)
            case Kind.SIGNAL:
                return self._address(act.other).signal(act.name, act.value, id=act.signal_id)
        return self._address(act.other).cancel()

    def _address(self, case: Case) -> Any:
        name, key = case.place
        return self.node.actor_named(name, key=key or None).using(message_id=str(case.value))

    async def _ask(self, act: Act) -> object:
        try:
            reply = await awaited(self._address(act.other).using(timeout=act.seconds).ask(act.other.value))
        except DeadlineExceeded:
            self._kernel.seen["asks timed out"] += 1
            return "no answer"
        if reply != act.other.value or act.other.booked is None:
            self._truth.report(f"reply: {self._case} gets {reply!r} from {act.other}")
        return reply

    def _begin_step(self, act: Act, diary: Diary) -> float:
        """Return the seconds for a try."""
        self._truth.work_follows(self._case, diary)
        self._truth.check_charges(self._case, act.name)
        if not act.hangs:
            return self._world.duration()
        self._kernel.seen["tries that hang"] += 1
        act.hangs -= 1
        return HANG

    def _end_step(self, act: Act, seconds: float) -> str:
        if seconds == HANG:
            return HUNG
        if act.failures:
            act.failures -= 1
            raise PlannedError
        if act.declines:
            raise Declined("no")
        return act.name


class AsyncWaiter(_Waiter, AsyncClusterActor[Ledger]):
    async def on_receive(self, message: int) -> int:
        self._kernel.seen["calls in coroutines"] += 1
        return await self._handle(message)

    async def _do_all(self, stage: Stage) -> list[object]:
        self._kernel.seen["races" if stage.is_race else "gathers"] += 1
        tasks = [asyncio.create_task(self._do(act)) for act in stage.acts]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED if stage.is_race else asyncio.FIRST_EXCEPTION)
            return [task.result() if task.done() else "stopped" for task in tasks]
        finally:
            for task in tasks:
                task.cancel()

    async def _serve(self, act: Act, diary: Diary) -> str:
        await asyncio.sleep(seconds := self._begin_step(act, diary))
        return self._end_step(act, seconds)


class BlockingWaiter(_Waiter, ClusterActor[Ledger]):
    def on_receive(self, message: int) -> int:
        self._kernel.seen["calls in threads"] += 1
        return result_of(self._handle(message))

    def _serve(self, act: Act, diary: Diary) -> str:
        blocking.sleep(seconds := self._begin_step(act, diary))
        return self._end_step(act, seconds)

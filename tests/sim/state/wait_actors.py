"""The application of the `waits` world, with coroutines and with threads.

Each call follows the plan of its case, and books what it has seen. The new version of the code has longer sleeps and timeouts.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

from coterie.actors.errors import CallCancelled, DeadlineExceeded
from coterie.durable.actor import AsyncClusterActor, ClusterActor
from tests.sim.state import blocking
from tests.sim.state.actor_hosts import PlannedError
from tests.sim.state.order_actors import awaited
from tests.sim.state.step_actors import result_of
from tests.sim.state.wait_rules import Act, Case, Diary, Kind, Stage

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
        try:
            await self._follow(case.plan)
        except CallCancelled:
            self._kernel.seen["calls cancelled"] += 1
            self._diary.append(["cancelled", self._now()])
            for act in case.acts:
                act.is_over = True
            await self._follow(case.undo)
        if case.failures and case.ids:  # An ask that has begun nothing would end with this error.
            case.failures -= 1
            raise PlannedError
        self.state.append((value, self._diary))
        return value

    async def _follow(self, plan: list[Stage]) -> None:
        values: set[str] = set()  # The names of the signals that the call has got.
        for stage in plan:
            first = stage.acts[0]
            if first.name in values:
                continue
            outcome = await (self._do(first) if len(stage.acts) == 1 else self._do_all(stage))
            self._kernel.note("app", "outcome", (self._case, first.name, outcome, self._now()))
            self._diary.append([outcome, self._now()])
            if len(stage.acts) == 1 and first.kind is Kind.SLEEP:
                self._truth.slept(self._case, first, self._now())
            if first.kind is Kind.WAIT_FOR and outcome is not None:
                values.add(first.name)
            for act in stage.acts:
                act.is_over = True

    async def _do(self, act: Act) -> object:
        self._world.note_reached(self._case, act)
        if act.kind is Kind.STEP:
            return await awaited(self.node.step(act.name, self._serve, act, list(self._diary)))
        if act.kind is Kind.ASK:
            return await self._ask(act)
        occurrence = self._uses[act.name]
        self._uses[act.name] += 1
        result = await awaited(self._node_wait(act))
        self._truth.got(self._case, act, occurrence, result, self._now())
        return result

    def _node_wait(self, act: Act) -> Any:
        seconds = act.seconds and act.seconds * (LONGER if self._process.is_new else 1)
        match act.kind:
            case Kind.SLEEP:
                return self.node.sleep(act.name, seconds)
            case Kind.WAIT_FOR:
                return self.node.wait_for(act.name, int, timeout=seconds)
            case Kind.SIGNAL:
                return self._address(act.other).signal(act.name, act.value)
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

    def _end_step(self, act: Act) -> str:
        if act.failures:
            act.failures -= 1
            raise PlannedError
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
        self._truth.work_follows(self._case, diary)
        await asyncio.sleep(self._world.duration())
        return self._end_step(act)


class BlockingWaiter(_Waiter, ClusterActor[Ledger]):
    def on_receive(self, message: int) -> int:
        self._kernel.seen["calls in threads"] += 1
        return result_of(self._handle(message))

    def _serve(self, act: Act, diary: Diary) -> str:
        self._truth.work_follows(self._case, diary)
        blocking.sleep(self._world.duration())
        return self._end_step(act)

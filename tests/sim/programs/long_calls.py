"""The programs whose steps are tasks, or have an `attempt_timeout`."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator
from functools import cache
from types import SimpleNamespace
from typing import Final
from unittest import mock

from coterie.durable.call import steps
from tests.sim.programs.check import Run
from tests.sim.programs.grammar import Program
from tests.sim.programs.task_world import TaskWorld
from tests.sim.programs.waiting_world import WaitingWorld
from tests.sim.programs.world import Fault

_TASK_FAULTS: Final = ("crash", "loss", "stop", "cancel", "earlier cancel", "cancel and crash", "two crashes")
_SERVICES: Final = ("works", "hangs", "refuses later", "breaks", "hangs and breaks")
_LIMITS: Final = ("", ", give_up_after=LIMIT", ", attempts=2")
_LONE_TASKS: Final = [f'await task("a", "{service}"{limit})' for service in _SERVICES for limit in _LIMITS]
_BRANCHED_TASKS: Final = [
    text
    for service in ("hangs", "hangs and breaks")
    for text in (
        f'await gather(task("a", "{service}"), task("b", "works"), step("c", "refuses later"))',
        f'await group(task("a", "{service}"), task("b", "works"), step("c", "refuses later"))',
        f'await gather(task("a", "{service}"), task("b", "hangs", give_up_after=LIMIT))',
    )
]
# Nothing catches their errors, so the sender of the message may undo the work.
_UNCAUGHT: Final = [
    'await gather(task("a", "hangs"), task("b", "works"), step("c", "refuses later"))',
    'await group(task("a", "hangs"), task("b", "works"), step("c", "refuses later"))',
    'await gather(task("a", "hangs"), task("b", "hangs", give_up_after=LIMIT))',
    'a = asyncio.create_task(task("a", "hangs"))\nawait nap("b", 0.5)\na.cancel()\nraise Refused',
]
ATTEMPT_TIMEOUT: Final = 0.5  # The services "works" and "breaks" are quicker, and all others slower.


def _undoing(body: str, is_async: bool) -> Program:
    text = "try:\n" + textwrap.indent(body + '\nawait step("z", "works")', "    ")
    return Program(text + '\nexcept* (Refused, GaveUp, CallCancelled):\n    await step("undo", "works")', is_async, signals=())


@cache
def task_programs() -> list[Program]:
    caught = [*(_undoing(each, False) for each in _LONE_TASKS), *(_undoing(each, True) for each in _LONE_TASKS + _BRANCHED_TASKS)]
    return [*caught, *(Program(each, True, signals=()) for each in _UNCAUGHT)]


def task_runs(program: Program, stride: int = 1) -> Iterator[Run]:
    """Run it without a fault, and then with one of every `stride` faults."""
    first = TaskWorld(program, Fault()).run()
    faults = [Fault(kind, number + 1) for number in range(first.commits) for kind in _TASK_FAULTS]
    for world in (first, *(TaskWorld(program, fault).run() for fault in faults[int(program.id, 16) % stride :: stride])):
        yield Run(world, next(world.task_violations(), ""))


@cache
def timed_programs() -> list[Program]:
    """Return only coroutines, since this world has no threads to abandon."""
    timed = [
        f'step("a", "{service}", attempt_timeout={ATTEMPT_TIMEOUT}{limit})'
        for service in ("works", "breaks", "hangs", "stays down")
        for limit in (*_LIMITS, ", attempts=1")
    ]
    joins = ("await {}", 'await gather({}, step("b", "refuses later"))', 'await group({}, step("b", "refuses later"))')
    return [_undoing(join.format(step), True) for step in timed for join in joins]


class TimedWorld(WaitingWorld):
    """Runs a program whose step "a" has `ATTEMPT_TIMEOUT`."""

    def run(self) -> TimedWorld:
        with mock.patch.object(steps, "time", SimpleNamespace(monotonic=self.loop.time)):
            super().run()
        return self

    async def aserve(self, name: str, service: str) -> int:
        if name != "a":
            return await super().aserve(name, service)
        _, span = self.attempts[-1].work[-1]
        began = self.loop.time()
        try:
            return await super().aserve(name, service)
        finally:
            lasted = self.loop.time() - began
            span.failures += math.isclose(lasted, ATTEMPT_TIMEOUT)  # A timeout counts like an unexpected error.
            if lasted > ATTEMPT_TIMEOUT + 0.001:
                self._violations.append(f"timeout: a try has lasted {lasted:.3f} s")

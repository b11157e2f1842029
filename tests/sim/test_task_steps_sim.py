"""Programs whose steps run as tasks keep their rules under crashes, stops and cancels."""

from __future__ import annotations

import textwrap

import pytest

from tests.sim.programs.grammar import Program
from tests.sim.programs.task_world import TaskWorld
from tests.sim.programs.world import Fault

FAULTS = ("crash", "loss", "stop", "cancel", "earlier cancel", "cancel and crash", "two crashes")
SERVICES = ("works", "hangs", "refuses later", "breaks", "hangs and breaks")
LONE = [f'await task("a", "{service}"{option})' for service in SERVICES for option in ("", ", give_up_after=LIMIT", ", attempts=2")]
BRANCHED = [
    text
    for service in ("hangs", "hangs and breaks")
    for text in (
        f'await gather(task("a", "{service}"), task("b", "works"), step("c", "refuses later"))',
        f'await group(task("a", "{service}"), task("b", "works"), step("c", "refuses later"))',
        f'await gather(task("a", "{service}"), task("b", "hangs", give_up_after=LIMIT))',
    )
]


def runs_of(body: str, is_async: bool, stride: int = 5):
    text = "try:\n" + textwrap.indent(body + '\nawait step("z", "works")', "    ")
    text += '\nexcept* (Refused, GaveUp, CallCancelled):\n    await step("undo", "works")'
    program = Program(text, is_async, signals=())
    yield (first := TaskWorld(program, Fault()).run())
    faults = [Fault(kind, number + 1) for number in range(first.commits) for kind in FAULTS]
    for fault in faults[int(program.id, 16) % stride :: stride]:
        yield TaskWorld(program, fault).run()


@pytest.mark.parametrize(("body", "is_async"), [*((each, False) for each in LONE), *((each, True) for each in LONE + BRANCHED)])
def test_each_try_runs_once_and_no_undo_overtakes_it(body, is_async):
    for world in runs_of(body, is_async):
        assert (world.fault, list(world.task_violations())) == (world.fault, [])
        if '"a", "breaks"' in body and "give_up_after" not in body and "cancel" not in world.fault.kind:
            assert (world.fault, world.runs_of("a")) == (world.fault, 2 if "attempts" in body else 3)

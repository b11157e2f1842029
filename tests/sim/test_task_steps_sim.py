"""Programs whose steps are tasks or have timeouts keep their rules under faults."""

from __future__ import annotations

import pytest

from tests.sim.bugs import planted
from tests.sim.programs.check import runs_of
from tests.sim.programs.grammar import Program
from tests.sim.programs.long_calls import TimedWorld, task_programs, task_runs, timed_programs
from tests.sim.programs.task_world import TaskWorld
from tests.sim.programs.world import Fault


@pytest.mark.parametrize("program", task_programs(), ids=lambda program: program.id)
def test_each_try_runs_once_and_no_undo_overtakes_it(program):
    for run in task_runs(program, stride=5):
        assert not run.violation, str(run)
        fault = run.world.fault
        if '"a", "breaks"' in program.text and "give_up_after" not in program.text and "cancel" not in fault.kind:
            assert (fault, run.world.runs_of("a")) == (fault, 2 if "attempts" in program.text else 3)


def test_a_value_that_a_cancel_drops_causes_no_timeout_while_a_task_holds_that_cancel():
    class Cancelling(TaskWorld):
        def _signal(self, value):
            self._cancel()
            super()._signal(value)

    text = 'try:\n    await gather(task("a", "hangs"), expect("a", 6))\nexcept CallCancelled:\n    await step("undo", "works")'
    world = Cancelling(Program(text, True, signals=((5.0, "text"),)), Fault()).run()
    assert world.unfit == "wait"
    assert (list(world.violations()), world.endings, world.runs_of("undo")) == ([], ["done"], 1)


@pytest.mark.ci
def test_no_try_outlasts_its_timeout():
    assert [str(run) for program in timed_programs()[::5] for run in runs_of(program, 11, TimedWorld) if run.violation] == []


@pytest.mark.ci
def test_the_programs_find_a_try_without_its_timeout():
    with planted("attempt_timeout_is_ignored"):
        assert any(run.summary == "timeout" for program in timed_programs() for run in runs_of(program, 100, TimedWorld))

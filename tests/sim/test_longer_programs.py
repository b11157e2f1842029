"""Programs with more waits than the enumeration has, in the same world."""

from __future__ import annotations

import textwrap

import pytest

from coterie.state.durable.commands import KeyCommit
from tests.sim.programs.check import runs_of
from tests.sim.programs.grammar import SERVICES, Program, Service
from tests.sim.programs.process import Process
from tests.sim.programs.waiting_grammar import waiting_programs
from tests.sim.programs.world import HORIZON, Fault, World


@pytest.fixture(autouse=True)
def _endless_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SERVICES, "never ends", Service(2 * HORIZON, runs=100))


def work_of(text: str, bugs: int = 0, is_async: bool = True) -> list[str]:
    """Run a program to its end. Returns the name of each step whose function has begun."""
    world = World(Program(textwrap.dedent(text), is_async), Fault("bug", bugs)).run()
    assert world.endings == ["done"]
    return [span.name for attempt in world.attempts for span in attempt.waits if span.kind == "step" and span.has_worked]


@pytest.mark.parametrize("service", ["refuses", "hangs"])
def test_the_deadline_of_a_step_that_has_ended_interrupts_no_refund(service: str) -> None:
    text = f"""
        try:
            async with timeout("ship", 1):
                await step("ship", "{service}", give_up_after=3)
        except Exception:
            await gather(step("refund", "lingers"), ask("stock", "breaks"))
    """
    assert work_of(text) == ["ship", "refund"]


@pytest.mark.parametrize("service", ["refuses later", "never ends", "hangs and breaks"])
@pytest.mark.parametrize("limit", [None, 5], ids=["asyncio", "option"])
def test_a_failure_that_stays_keeps_the_rest_of_its_group_cancelled(service: str, limit: float | None) -> None:
    text = f"""
        import asyncio
        async def take():
            await asyncio.sleep(1)
            async with timeout("take"):
                await ask("stock", "{service}", timeout={limit})
        try:
            await group(step("charge", "never ends"), take())
        except Exception:
            await step("refund", "hangs")
    """
    assert work_of(text, bugs=3) == ["charge", "refund"]


def test_pauses_that_give_up_after_has_capped_still_vary(monkeypatch: pytest.MonkeyPatch) -> None:
    def note_pause(world: World, process: Process, commit: KeyCommit) -> None:
        if commit.ending == "retry":
            pauses.append(commit.pause)
        real(world, process, commit)

    pauses: list[int] = []
    real = World.commit
    monkeypatch.setattr(World, "commit", note_pause)
    work_of('await step("ship", "breaks", give_up_after=6)', is_async=False)  # A plain method spends its pauses outside its process.
    assert len(set(pauses)) == 2 and all(300 <= pause <= 600 for pause in pauses)


def test_the_history_has_a_dropped_signal_whichever_commit_is_lost() -> None:
    (program,) = [each for each in waiting_programs() if each.id.startswith("23c8c2a7")]
    assert {run.violation for run in runs_of(program)} == {""}

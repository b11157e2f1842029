"""A replay lets the steps of an adopted message last as long as they did, but that keeps no message from ending."""

from __future__ import annotations

import math
from collections import Counter
from pathlib import Path

import pytest

from coterie.state.durable.departures import Scan
from coterie.state.durable.repairs import AcceptPath
from tests.sim.programs.adopted import AdoptedWorld, cuts_of
from tests.sim.programs.grammar import QUICK, SERVICES, SLOW, Program, Service
from tests.sim.programs.world import ORDER, Fault

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("no_logs")]

LIMITED = 'async def limited():\n    async with asyncio.timeout(3):\n        await step("b", "{}")\n'
BESIDE_A_TIMEOUT = LIMITED.format("hangs") + 'await gather(thread("a", "lingers"), limited())'
BEFORE_FURTHER_WORK = (
    LIMITED.format("breaks")
    + 'async def slow():\n    await step("a", "lingers")\n    await step("c", "works")\n'
    + "task = asyncio.create_task(slow())\ntry:\n    await limited()\nfinally:\n    await task"
)
# The step "settle" captures or refunds, so its name doesn't show the branch.
REFUND = """
check = asyncio.create_task(step("check", "takes"))
done, _ = await asyncio.wait([check], timeout=0.5)
await check
await step("settle", "works")
async with asyncio.timeout(3):
    await step("mail", "hangs")
await step("ship" if done else "close", "works")
"""
DISCOUNT = """
quote = asyncio.create_task(step("quote", "takes"))
done, _ = await asyncio.wait([quote], timeout=0.5)
await quote
await step("pay all" if done else "pay less", "works")
await step("ship", "works")
await step("mail", "works")
"""


def worlds_of(release: Path, text: str, after: float, before: float = math.inf) -> list[AdoptedWorld]:
    """Return a world for each moment of an undisturbed old run between two times."""
    program = Program(text.strip(), True)
    (cuts,) = cuts_of(release, [program], 1)
    return [
        AdoptedWorld(program, cut) for cut in cuts if cut.engine != "strict" and "with" not in cut.name and after < cut.seconds < before
    ]


def test_a_slow_old_step_does_not_use_up_the_timeout_of_an_open_one(release: Path) -> None:
    results = Counter(world.run().result for world in worlds_of(release, BESIDE_A_TIMEOUT, after=SERVICES["lingers"].seconds))
    assert results.keys() == {"no options ended", "finish ended"}, results


@pytest.mark.parametrize("more", ["", '    await step("d", "works")\n'], ids=["old work", "old and new work"])
def test_if_further_old_work_needs_that_delay_the_message_stops_until_it_is_accepted(release: Path, more: str) -> None:
    accepted = 0
    for world in worlds_of(release, BEFORE_FURTHER_WORK.replace("task = ", more + "task = "), after=SERVICES["lingers"].seconds):
        plan_retry = world._plan_retry

        def accept(world=world, plan_retry=plan_retry) -> None:
            nonlocal accepted
            for departed in list(Scan(world.node.table, *ORDER, "", 100).departed()):
                accepted += 1
                world._do(AcceptPath(ORDER.actor, departed.id))
            plan_retry()

        world._plan_retry = accept
        assert world.run().has_ended, world.cut.name
        ran = [span.name for attempt in (*world.earlier, *world.attempts) for span in attempt.waits if span.has_worked and span.ended]
        assert ran.count("a") <= 1
        assert ran.count("c") <= 1
    assert accepted


def test_a_retry_under_the_new_rules_keeps_the_branch_that_an_old_timer_has_chosen(release: Path, monkeypatch) -> None:
    monkeypatch.setitem(SERVICES, "hangs", Service(SLOW, runs=2))  # The mail times out once more after the upgrade.
    # The old rules have shipped in their own retry, which began after the timeout of the mail.
    worlds = worlds_of(release, REFUND, after=SERVICES["takes"].seconds + QUICK, before=4.0)
    assert worlds
    for world in worlds:
        assert world.run().has_ended, world.cut.name
        assert "ship" not in {span.name for attempt in world.attempts for _, span in attempt.work}


@pytest.mark.parametrize("commit", [2, 3, 4])
def test_a_branch_that_a_timer_has_chosen_outlasts_a_crash_after_further_work(release: Path, commit: int) -> None:
    worlds = worlds_of(release, DISCOUNT, after=SERVICES["takes"].seconds + 1.5 * QUICK)
    assert worlds
    for world in worlds:
        world.fault = Fault("crash", commit)
        assert world.run().has_ended, world.cut.name
        assert "pay all" not in {span.name for attempt in world.attempts for _, span in attempt.work}

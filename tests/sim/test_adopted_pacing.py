"""A replay lets the steps of an adopted message last as long as they did, but that keeps no message from ending."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.sim.programs.adopted import AdoptedWorld, cuts_of
from tests.sim.programs.grammar import QUICK, SERVICES, Program
from tests.sim.programs.world import Fault

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("no_logs")]

LIMITED = 'async def limited():\n    async with asyncio.timeout(3):\n        await step("b", "{}")\n'
BESIDE_A_TIMEOUT = {
    "in a gather": LIMITED.format("hangs") + 'await gather(thread("a", "lingers"), limited())',
    "before further work": LIMITED.format("breaks")
    + 'async def slow():\n    await step("a", "lingers")\n    await step("c", "works")\n'
    + "task = asyncio.create_task(slow())\ntry:\n    await limited()\nfinally:\n    await task",
}
DISCOUNT = """
quote = asyncio.create_task(step("quote", "takes"))
done, _ = await asyncio.wait([quote], timeout=0.5)
await quote
await step("pay all" if done else "pay less", "works")
await step("ship", "works")
await step("mail", "works")
"""


def worlds_of(release: Path, text: str, after: float) -> list[AdoptedWorld]:
    """Return a world for each moment after so many seconds of an undisturbed old run."""
    program = Program(text.strip(), True)
    (cuts,) = cuts_of(release, [program], 1)
    return [AdoptedWorld(program, cut) for cut in cuts if cut.engine != "strict" and "with" not in cut.name and cut.seconds > after]


@pytest.mark.parametrize("name", BESIDE_A_TIMEOUT)
def test_a_slow_old_step_does_not_use_up_the_timeout_of_an_open_one(release: Path, name: str) -> None:
    results = Counter(world.run().result for world in worlds_of(release, BESIDE_A_TIMEOUT[name], after=SERVICES["lingers"].seconds))
    assert results.keys() == {"no options ended", "finish ended"}, results


@pytest.mark.parametrize("commit", [2, 3, 4])
def test_a_branch_that_a_timer_has_chosen_outlasts_a_crash_after_further_work(release: Path, commit: int) -> None:
    worlds = worlds_of(release, DISCOUNT, after=SERVICES["takes"].seconds + 1.5 * QUICK)
    assert worlds
    for world in worlds:
        world.fault = Fault("crash", commit)
        assert world.run().has_ended, world.cut.name
        assert "pay all" not in {span.name for attempt in world.attempts for _, span in attempt.work}

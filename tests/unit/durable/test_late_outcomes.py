"""An outcome after the method's return has the same effect, whichever pass of the event loop it comes in."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from coterie import CallCancelled
from coterie.durable.call.branches import LEAD_PASSES, CallBranches
from coterie.durable.call.call import ActorCall, Inbox
from coterie.durable.call.ending import _join

DELAYS = range(3 * LEAD_PASSES)


async def pass_loop(passes):
    for _ in range(passes):
        await asyncio.sleep(0)


async def wait(branches, passes):
    """Stand in for a step that lasts so many passes."""
    task = asyncio.current_task()
    branches.add(task)
    branches.waiting[task] = beginning = SimpleNamespace(is_orphan=False)
    await pass_loop(passes)
    branches.end_wait(task)
    return beginning


async def fail(branches, passes, error):
    branches.note_failure(asyncio.current_task(), await wait(branches, passes))
    raise error


async def return_beside(branch):
    call = ActorCall(object, Inbox(), "", True, print)
    call.main_task = asyncio.current_task()
    branches = CallBranches(call)
    branches.add(task := asyncio.create_task(branch(branches)))
    await pass_loop(1)
    try:
        await _join(branches)
    finally:
        task.cancel()


def test_a_cancel_leaves_its_task_groups_before_the_call_ends():
    async def nested(branches, depth, delay):
        branches.add(asyncio.current_task())
        async with asyncio.TaskGroup() as group:
            group.create_task(nested(branches, depth - 1, delay) if depth else fail(branches, delay, CallCancelled("cancelled")))

    for delay in DELAYS:
        with pytest.raises(CallCancelled):
            asyncio.run(return_beside(lambda branches, delay=delay: nested(branches, 2, 1 + delay)))


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(("reaction", "goes_on"), [(2 * LEAD_PASSES, True), (2 * LEAD_PASSES + 1, False)])
def test_a_branch_always_has_the_same_time_to_begin_its_next_step(reaction, goes_on, fails):
    def run(delay):
        last_steps = []

        async def branch(branches):
            for passes in (1 + delay, 1):
                with contextlib.suppress(ValueError):
                    await (fail(branches, passes, ValueError()) if fails else wait(branches, passes))
            await pass_loop(reaction)
            last_steps.append(await wait(branches, 1))

        asyncio.run(return_beside(branch))
        return bool(last_steps)

    assert {run(delay) for delay in DELAYS} == {goes_on}

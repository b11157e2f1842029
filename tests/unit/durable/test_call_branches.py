"""The tasks of a coroutine count as idle only after each hand-over, and end with their attempt."""

import asyncio
import contextlib

import pytest

from coterie.durable.call.branches import LEAD_PASSES, CallBranches
from coterie.durable.call.call import ActorCall, Inbox
from coterie.durable.turns.asks import BranchWork


class Call:
    def __init__(self):
        self.main_task = asyncio.current_task()
        self.limit = self.report = None
        self.is_aborted = False
        self.is_open = True


def test_a_call_works_from_the_end_of_its_first_task_until_the_parent_has_woken():
    seen = []

    async def main():
        branches = CallBranches(call := Call())
        winner, loser = (asyncio.create_task(each) for each in (asyncio.sleep(0), asyncio.Event().wait()))
        for task in (winner, loser):
            branches.add(task)
        branches.waiting[loser] = None

        def inspect(passes):
            seen.append(branches.find_work())
            asyncio.get_running_loop().call_soon(inspect, passes - 1) if passes else branches.cancel()

        winner.add_done_callback(lambda task: inspect(2 * LEAD_PASSES))
        await asyncio.wait([winner, loser], return_when=asyncio.FIRST_COMPLETED)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait([loser])
        return call.is_aborted, loser.cancelling()

    assert asyncio.run(main()) == (True, 1)
    assert (seen[0], seen[-1]) == (BranchWork.SOME, BranchWork.NONE)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_coroutine_that_outlasts_its_failed_attempt_is_cancelled_until_it_ends(has_ended, monkeypatch):
    monkeypatch.setattr("coterie.durable.call.call.ABORT_AFTER", 0)

    async def main():
        call = ActorCall(object, Inbox(), "", True, print)
        call.main_task = asyncio.current_task()
        call.abort_soon()
        if has_ended:
            call.close()
        for _ in range(10):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        call.close()
        return call.is_aborted, call.main_task.cancelling() > 1

    assert asyncio.run(main()) == (not has_ended, not has_ended)

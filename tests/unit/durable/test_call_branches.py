"""The inspection of a coroutine's tasks takes no hand-over between them for idleness."""

import asyncio
import contextlib

from coterie.durable.call.branches import LEAD_PASSES, CallBranches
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

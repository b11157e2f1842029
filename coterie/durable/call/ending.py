"""Ends the call of a coroutine only once its steps and asks have ended."""

from __future__ import annotations

import asyncio
import inspect
from typing import TYPE_CHECKING, Final

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import CallCancelled, InvalidRequest, describe
from coterie.actors.runtime import LightFuture
from coterie.durable.call.branches import LEAD_PASSES, CallBranches
from coterie.durable.turns.asks import TasksAwaited, is_task
from coterie.durable.turns.wait_errors import CANCEL_LOSERS, describe_wait

if TYPE_CHECKING:
    from coterie.durable.call.call import ActorCall

_AWAITS_ORPHAN: Final = (
    "the method awaits a cancelled task: when it goes on after a failed asyncio.gather, the other tasks of that gather are cancelled; "
    "pass return_exceptions=True to let them finish, or keep that task out of the gather"
)


async def finish(call: ActorCall, result: object) -> object:
    """Await a method's result, and then the work that it has left."""
    assert call.unawaited is not None
    try:
        if inspect.isawaitable(result):
            result = await result
    except asyncio.CancelledError as error:
        is_from_other_task = call.main_task is not None and not call.main_task.cancelling()
        if is_from_other_task and call.branches is not None and call.branches.orphans.were_cancelled:
            raise InvalidRequest(_AWAITS_ORPHAN) from error
        raise
    except Exception as error:  # A deliberate error would end the message without the forgotten undo.
        if is_deliberate(error) and call.unawaited.find(has_raised=True):
            await _settle()
            call.unawaited.check(has_raised=True)
        if call.branches is not None and not call.branches.has_tasks:  # Python would warn of the waits that the error has skipped.
            call.unawaited.close()
        if _may_run_task(call) and is_deliberate(error):
            await _await_stopped_tasks(call)
        raise
    call.unawaited.note_result(result)
    if call.branches is not None and call.branches.has_tasks:
        try:
            await _join(call.branches)
        except CallCancelled:  # A cancel has reached one branch after the return, but the task of another branch may still run.
            if _may_run_task(call):
                await _await_stopped_tasks(call)
            raise
    if not call.unawaited.is_empty:
        if call.unawaited.find(has_raised=False):
            await _settle()
        call.unawaited.check(has_raised=False)
    if call.has_stopped_task:
        await _await_stopped_tasks(call)
    return result


def _may_run_task(call: ActorCall) -> bool:
    """Return whether the task of an open or a stopped step may still run."""
    has_open_task = call.branches is not None and any(map(is_task, list(call.branches.waiting.values())))
    return call.has_stopped_task or has_open_task


async def _await_stopped_tasks(call: ActorCall) -> None:
    assert call.report is not None
    ended: LightFuture[None] = LightFuture()
    call.report(TasksAwaited(ended))
    await ended


async def _settle(branches: CallBranches | None = None) -> None:
    """Let the other tasks reach their next wait, even after the lead of an error.

    Raises:
        CallCancelled: It has ended one of the branches since the method returned. Each retry would meet the cancel again.
    """
    outcomes = 0 if branches is None else branches.outcomes
    passes = 0
    while passes < 2 * LEAD_PASSES:
        if branches is None or branches.has_tasks:
            await asyncio.sleep(0)
        passes += 1
        # Each outcome gets the same number of passes, so that its moment doesn't decide what follows.
        if branches is not None and branches.outcomes > outcomes:
            outcomes = branches.outcomes
            passes = 0
        # The call must end within the lead of that error. Otherwise other branches would begin waits that no replay reaches.
        if branches is not None and (cancel := branches.find_late_cancel()) is not None:
            raise cancel


async def _join(branches: CallBranches) -> None:
    branches.late_failures = []
    branches.stop_orphans()
    branches.overtaking.give_up()
    while True:
        await _settle(branches)
        for wait, tasks in branches.late_failures:
            # The task may have caught the error.
            errors = (each.exception() for each in tasks if each.done() and not each.cancelled())
            error = next(filter(None, errors), None)
            if isinstance(error, Exception):
                text = f"{describe_wait(wait)} has failed after the method had returned: {describe(error)}; {CANCEL_LOSERS}"
                raise InvalidRequest(text) from error
        if not await branches.wait_for_work():
            branches.orphans.cancel()
            return

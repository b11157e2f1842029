"""Ends the call of a coroutine only once its steps and asks have ended."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING

from coterie.actors.errors import InvalidRequest, describe
from coterie.durable.call.branches import LEAD_PASSES, CallBranches
from coterie.durable.encoding.failures import is_deliberate
from coterie.durable.turns.wait_errors import CANCEL_LOSERS, describe_wait

if TYPE_CHECKING:
    from coterie.durable.call.call import ActorCall


async def finish(call: ActorCall, result: object) -> object:
    """Await a method's result, and then the work that it has left."""
    assert call.unawaited is not None
    try:
        if inspect.isawaitable(result):
            result = await result
    except Exception as error:  # A deliberate error would end the message without the forgotten undo.
        if is_deliberate(error) and call.unawaited.find(has_raised=True):
            await _settle()
            call.unawaited.check(has_raised=True)
        raise
    if call.branches is not None and call.branches.has_tasks:
        await _join(call.branches)
    if call.unawaited.find(has_raised=False):
        await _settle()
    call.unawaited.check(has_raised=False)
    return result


async def _settle(branches: CallBranches | None = None) -> None:
    """Let the other tasks reach their next wait, even after the lead of an error."""
    import asyncio

    for _ in range(2 * LEAD_PASSES):
        if branches is None or branches.has_tasks:
            await asyncio.sleep(0)


async def _join(branches: CallBranches) -> None:
    branches.late_failures = []
    branches.stop_orphans()
    while True:
        await _settle(branches)
        for wait, tasks in branches.late_failures:
            # The task may have caught the error.
            errors = (each.exception() for each in tasks if each.done() and not each.cancelled())
            if isinstance(error := next(filter(None, errors), None), Exception):
                text = f"{describe_wait(wait)} has failed after the method had returned: {describe(error)}; {CANCEL_LOSERS}"
                raise InvalidRequest(text) from error
        if not await branches.wait_for_work():
            branches.orphans.cancel()
            return

"""Finds a wait that stands where it would lose or repeat work.

Only a new wait is refused. A message that has begun that wait under an earlier version continues.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from coterie.durable.turns.asks import Asked, Beginning, Guard, NodeWaitStart
from coterie.sdk.shared.keeper import taken_here
from coterie.state.durable.journal_values import EventKind
from coterie.state.durable.messages import Output, key_in

IN_TRANSACTION: Final = (
    "inside an atomic block, so a rollback could remove the step's rows, and the retry would skip that step; "
    "move transaction.atomic into the step's function"
)


def find_mistake(wait: Beginning, unsent: Sequence[Output], locks: Collection[object]) -> str:
    """Return the place of a wait and the remedy, or "" if the wait may begin there."""
    # A wait that follows a dropped value only continues a wait that has begun.
    if isinstance(wait, Guard) or (isinstance(wait, NodeWaitStart) and wait.wanted.dropped):
        return ""
    if unsent and (mistake := _find_unsent(wait, unsent)):
        return mistake
    if locks and (held := [each for each in taken_here.get() if not each.over and each in locks]):
        return (
            f"under the lock {held[0].name!r:.200}, which the call releases whenever it leaves its process; "
            "take the lock inside a step's function, or let one key own the resource"
        )
    return ""


def _find_unsent(wait: Beginning, unsent: Sequence[Output]) -> str:
    if isinstance(wait, Asked):
        receiver = wait.ask.actor, key_in(wait.ask.mail.headers)
    elif not isinstance(wait, NodeWaitStart):
        return ""
    elif wait.wanted.kind is EventKind.SIGNAL and (target := wait.wanted.target) is not None:
        receiver = target.actor, target.key
    elif wait.wanted.kind is EventKind.WAIT_FOR:
        return (
            "after a tell, a Publish or a task, which leaves only when the call has ended, so nobody may have been asked for the signal; "
            "request it with a step or an ask, or send it after the wait"
        )
    else:
        return ""
    if any(each.kind == "tell" and (each.target, key_in(each.headers)) == receiver for each in unsent):
        return "after a tell to the same receiver, which leaves only when the call has ended; use ask in place of that tell, or tell last"
    return ""

"""Keeps a step or an ask from following what may be its undo. Pure code.

After one wait's error, the method may begin further work while another wait is still open. `call/overtaking.py` finds those waits.
No retry follows once the method has returned without awaiting them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from coterie.durable.turns.asks import Cancelled
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.task_tries import TaskWaits
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.durable.turns.wait_table import Waiter
from coterie.state.durable.messages import Identity


class OvertakenWaits(TaskWaits):
    """The layer of `Waits` that orders an undo and the waits beside its cause."""

    def __init__(self, turn: Waiter, around: Surroundings, message: Identity, cursor: Cursor, began: float, blocks: bool) -> None:
        super().__init__(turn, around, message, cursor, began, blocks)
        # The method has returned without these waits. Each has the function that cancels its task, until that has been called.
        self._unwanted: dict[Tracked, Callable[[], object] | None] = {}
        self._cut_off: list[Tracked] = []  # An error has cancelled these steps while their functions ran.

    def _note_cancelled(self, wait: Tracked, event: Cancelled) -> None:
        self._note_stopped(wait)
        if event.follows_error and wait in self._running:  # The thread of a plain function continues, and no undo may overtake it.
            self._cut_off.append(wait)

    def _cancel_unwanted(self) -> None:
        """Cancel them in place of a retry. A replay does so where its path says."""
        for wait, cancel in list(self._unwanted.items()):
            is_stopped_here = wait.phase is TrackedPhase.PARKED and (event := self._cursor.next) is not None and event.wait == wait.id
            if wait.phase is TrackedPhase.ENDED:
                del self._unwanted[wait]
            elif cancel is not None and (is_stopped_here or _needs_retry(wait)):
                self._unwanted[wait] = None
                cancel()

    def _admit_held(self) -> Iterator[Tracked]:
        """Return the held waits that may begin. Each costs only when it is taken."""
        held = self._in[TrackedPhase.HELD]
        if self._cut_off:
            self._cut_off = [each for each in self._cut_off if each in self._running]
        if self._cut_off or (self._stopped and self._await_stopped()):
            return iter(())
        return (each for each in held if not ((each in self._unwanted and _needs_retry(each)) or self._awaits_cancel(each)))

    def _awaits_cancel(self, wait: Tracked) -> bool:
        """Return whether a wait has dropped its value for a cancel that a step holds."""
        return self._cancelling is not None and self._has_dropped_for_cancel(wait)


def _needs_retry(wait: Tracked) -> bool:
    """Return whether a wait can end only through a further try."""
    if wait.phase is TrackedPhase.HELD:  # A crash may have cut off a step, but the callee of an ask continues.
        return wait.failures > 0 if wait.start.is_ask else wait.has_begun
    return wait.phase in (TrackedPhase.PAUSED, TrackedPhase.POSTPONED)

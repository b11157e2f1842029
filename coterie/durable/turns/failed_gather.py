"""Decides when to cancel the tasks that a failed `gather` has left. Pure code.

Their running steps end first, and nothing else begins meanwhile. So an undo follows all that it must undo, and nothing is tried after it.
A replay cancels them where the stored path says so. A path of 0.11.0 never does, so there they end only after that path.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from coterie.durable.turns.asks import NodeWaitStart, is_task
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.state.durable.paths import ORPHANED

# A wait in one of these phases gets an outcome or a pause without further help.
_ENDING: Final = (TrackedPhase.READING, TrackedPhase.STARTING, TrackedPhase.RUNNING, TrackedPhase.READY, TrackedPhase.PACED)


class FailedGather:
    """Exists from the method's next wait until the orphans have been cancelled.

    Attributes:
        is_cancelling: Whether the call has been told to cancel them.
        has_later_work: Whether an earlier attempt has already begun work after the failure.
    """

    def __init__(self, cursor: Cursor, cancel: Callable[[], object]) -> None:
        self._cursor = cursor
        self._cancel = cancel
        self.is_cancelling = False
        self.has_later_work = False

    def admits(self, wait: Tracked) -> bool:
        """Return whether a held wait may begin, since a crash may have cut off its step."""
        start = wait.start
        is_step = not (start.is_ask or isinstance(start, NodeWaitStart))
        is_cut_off = is_step and wait.error is None and not self._cursor.is_new(wait.id)
        return start.is_orphan and is_cut_off and not (self.is_cancelling or self.has_later_work)

    def is_due(self, waits: Mapping[bytes, Tracked]) -> bool:
        """Return whether the orphans must be cancelled now, given the open waits."""
        if self.is_cancelling:
            return False
        if (event := self._cursor.next) is not None:
            wait = waits.get(event.wait)
            return event.label == ORPHANED and wait is not None and wait.phase is TrackedPhase.PARKED and wait.start.is_orphan
        orphans = (each for each in waits.values() if each.start.is_orphan)
        return not any(map(self._is_ending, orphans))

    def _is_ending(self, wait: Tracked) -> bool:
        if wait.phase is TrackedPhase.WAITING:  # The call asks such a task to stop.
            return is_task(wait.start)
        return wait.phase in _ENDING or (wait.phase is TrackedPhase.HELD and self.admits(wait))

    def cancel(self) -> None:
        self.is_cancelling = True
        self._cancel()

"""Decides which commit stores the value of `self.node.show`. Pure code.

A value commits with the events of the path that have led to it, so no replay takes it back. It is no event itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from coterie.durable.turns.commits import Batch
from coterie.state.durable.shown import Shown

# While a wait is open, a value waits this many seconds for the next beginning. No further wait may begin for weeks.
PATIENCE: Final = 0.05


class Showing:
    """Holds the latest value of one attempt until a batch takes it.

    Attributes:
        due_at: When its patience ends. It is infinite without a value, and once `is_due` is true.
        is_due: Whether the value must commit as soon as the method has settled.
    """

    def __init__(self, batch: Callable[[], Batch]) -> None:
        self._batch = batch
        self._shown: Shown | None = None
        self.due_at = math.inf
        self.is_due = False

    def take(self, shown: Shown, now: float) -> None:
        if self._shown is None:
            self.due_at = now + PATIENCE
        self._shown = shown

    def check(self, now: float) -> None:
        if now >= self.due_at:
            self.due_at = math.inf
            self.is_due = True

    def store(self) -> None:
        """Put the value into the batch, if there is one."""
        if self._shown is None:
            return
        batch = self._batch()
        notes = batch.notes()
        batch.size += self._shown.size - (0 if notes.shown is None else notes.shown.size)
        notes.shown = self._shown
        self._shown = None
        self.due_at = math.inf
        self.is_due = False

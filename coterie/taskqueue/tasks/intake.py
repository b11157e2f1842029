"""Decides how many tasks a process takes at a time. Pure code.

The node fills all free slots at once, and then gets a report for each. With thousands of slots, a slow node would fall far behind.
"""

from __future__ import annotations

import math
from typing import Final

from coterie.sdk.pace import Pace

USUAL_STEP: Final = 256  # Up to this concurrency, a process offers all its slots unless its node is slow.
RECOVERY: Final = 10.0  # A step that was cut doubles after this many seconds, even without the load that would prove the node fast.


class Intake:
    """Times the reports of a process in rounds. A round lasts for one round trip."""

    def __init__(self) -> None:
        self._pace = Pace(USUAL_STEP)
        self._recover_at = math.inf
        self._unanswered = 0
        self._expected = 0  # The current round ends after this many more answers.
        self._count = 0  # This many answers have arrived in the current round.
        self._slowest = 0.0  # The slowest answer of the current round took this many seconds.

    def step(self, now: float) -> int:
        """Return the slots to offer beyond those of the attempts that last."""
        if now >= self._recover_at and self._pace.step < USUAL_STEP:
            self._pace.step = min(USUAL_STEP, 2 * self._pace.step)
            self._recover_at = now + RECOVERY
        return self._pace.step

    def sent(self) -> None:
        self._unanswered += 1

    def answered(self, sent: float, now: float) -> None:
        """Note the outcome of a report."""
        self._expected = (self._expected or self._unanswered) - 1
        self._unanswered -= 1
        self._count += 1
        self._slowest = max(self._slowest, now - sent)
        if self._expected:
            return
        before = self._pace.step
        self._pace.took(self._slowest, self._count)
        self._count = 0
        self._slowest = 0.0
        if self._pace.step < before:
            self._recover_at = now + RECOVERY

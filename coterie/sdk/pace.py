"""Adapts the size of a worker's commands to the speed of its node. Pure code.

A node answers nothing while it applies a command, not even about leases. So a slow node must get less work at a time.
"""

from __future__ import annotations

from collections import deque
from typing import Final

LEAST_STEP: Final = 32
MOST_STEP: Final = 4096
STEP_TIME: Final = 0.5  # A step may take this many seconds longer than a small step.
MOST_FIXED: Final = 1.0  # Disks and the network may explain up to this many seconds of a small step.
MOST_CONSTANT: Final = 2.0  # This limit, in seconds, replaces `MOST_FIXED` as long as no step has been faster.
SAMPLES: Final = 8  # The fastest of this many recent small steps counts.


class Pace:
    """Raises a step while the node is fast, and cuts it when the node is slow.

    Args:
        begins_idle: Whether the first step precedes the worker's own load, and so shows the time of the disks.

    Attributes:
        step: The keys or tasks that a worker may take, or finish, at a time.
    """

    def __init__(self, first: int, begins_idle: bool = False) -> None:
        self.step = first
        # These are the seconds that recent small steps took. Even smaller steps would not save this time.
        self._small: deque[float] = deque(maxlen=SAMPLES)
        self._most_fixed = MOST_CONSTANT if begins_idle else MOST_FIXED

    def took(self, seconds: float, size: int) -> None:
        """Note how long the node has needed for so many keys or tasks."""
        if min(size, self.step) <= LEAST_STEP:
            self._small.append(seconds)
        # Behind the commands of other workers, small steps are slow too. But such a node was faster before its backlog.
        self._most_fixed = max(MOST_FIXED, min(self._most_fixed, seconds))
        excess = seconds - min(self._most_fixed, min(self._small, default=0.0))
        if excess > STEP_TIME:
            self.step = max(LEAST_STEP, int(self.step * STEP_TIME / excess))
        elif excess < STEP_TIME / 2:
            growth = 4 if excess < STEP_TIME / 8 else 2
            self.step = max(self.step, min(MOST_STEP, growth * min(self.step, size)))

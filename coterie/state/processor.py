"""Notices that a node gets little processor time while it has commands to apply."""

from __future__ import annotations

import math
import resource
from typing import Final, NamedTuple

from coterie.proto import warning_kinds
from coterie.proto.status_warnings import NO_WARNING, StatusWarning

WINDOW: Final = 10.0  # seconds that one verdict covers
BUSY: Final = 3.0  # seconds of those that the node must have worked. An idle node lacks nothing
LONGEST: Final = 1.0  # seconds that one pass counts, so that a single pause of the process proves nothing
LOW_SHARE: Final = 1 / 3  # of a core
SHOWN_FOR: Final = 30.0  # seconds


class Usage(NamedTuple):
    """The totals of this process at one time."""

    time: float
    seconds: float  # of processor time
    page_reads: int

    @classmethod
    def at(cls, now: float) -> Usage:
        usage = resource.getrusage(resource.RUSAGE_SELF)
        return cls(now, usage.ru_utime + usage.ru_stime, usage.ru_majflt)


class ProcessorShare:
    """Compares the duration of the state actor's passes with their processor time.

    Attributes:
        ends_at: When to call `clear`.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._since = -math.inf
        self._busy = 0.0  # seconds of the passes since then
        self._used = 0.0  # their processor time
        self.warning: StatusWarning = NO_WARNING
        self.ends_at = math.inf

    def worked(self, before: Usage, after: Usage) -> None:
        """Note a pass."""
        seconds = after.time - before.time
        if seconds > 0 and after.page_reads == before.page_reads:  # otherwise it may have waited for the disk
            weight = min(1.0, LONGEST / seconds)
            self._busy += weight * seconds
            self._used += weight * (after.seconds - before.seconds)
        if after.time < self._since + WINDOW:
            return
        is_recent = after.time < self._since + 2 * WINDOW
        if is_recent and self._busy >= BUSY and (share := self._used / self._busy) < LOW_SHARE:
            self.warning = warning_kinds.PROCESSOR_SHORT(
                f"{self._node} lacks processor time: it gets {share:.2f} of a core while work waits, so tasks and actors are slow; "
                "raise its CPU limit, or move other programs off its host"
            )
            self.ends_at = after.time + SHOWN_FOR
        self._since = after.time
        self._busy = self._used = 0.0

    def clear(self) -> None:
        self.warning = NO_WARNING
        self.ends_at = math.inf

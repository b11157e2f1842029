"""Converts between the cluster's time and that of a test's frozen clock.

Times are milliseconds since the epoch. The cluster keeps the real time, and a timer remembers the difference from when it was set.
"""

from __future__ import annotations

import sys
import time
from datetime import datetime
from typing import Final

from coterie.actors.host_process import frozen_time
from coterie.durable.turns.calendar import shift_in, shifted, time_of
from coterie.proto.record_batch import TIMER_HEADER
from coterie.state.durable.messages import Identity, Message, TimerChange

# The frozen time is remembered for up to this many messages of a class, so that their retries see the same time.
MAX_FROZEN: Final = 10_000


class CallClock:
    """Serves the instances of one class, in any thread."""

    def __init__(self) -> None:
        self._frozen: dict[tuple[str, int, float], int] = {}

    def time_of(self, message: Message | None) -> int:
        if message is None:
            return round(frozen_time.now() * 1000)
        own = time_of(message) + shift_in(message.headers)
        if not frozen_time.shift():
            return own
        frozen = round(frozen_time.now() * 1000)
        if TIMER_HEADER in (message.headers or ()):
            frozen = max(frozen, own)
        if len(self._frozen) >= MAX_FROZEN:
            self._frozen = {}
        identity = Identity.of(message)
        return self._frozen.setdefault((identity.topic, identity.seq, identity.time), frozen)

    def place(self, change: TimerChange, at: datetime | None) -> TimerChange:
        may_be_frozen = "freezegun" in sys.modules or "time_machine" in sys.modules
        if not (may_be_frozen and frozen_time.shift()):
            return change
        frozen = round(frozen_time.now() * 1000)
        # The due time counts from the frozen present, since a frozen clock doesn't advance until the commit.
        due = change.at or frozen + (change.after or change.every)
        return shifted(change._replace(at=due), frozen - int(time.time() * 1000))

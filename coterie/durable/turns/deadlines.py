"""Keeps the times at which the waits of a call give up. Pure code."""

from __future__ import annotations

import heapq
import itertools
import math
from collections import Counter
from typing import Final

import msgspec

from coterie.durable.turns.asks import Beginning
from coterie.durable.turns.replay import Replay
from coterie.state.durable.commands import Identity, Mark, MarkKind
from coterie.state.tables import text_key

# A pause before a retry takes at most this share of `give_up_after`. Without this cap, earlier failures of the message could make the pause
# too long.
PAUSE_SHARE: Final = 0.1


class Deadline(msgspec.Struct):
    # The deadline's journal entry. Its label is the wait's last error, and the cluster keeps the time at which it first got the entry.
    mark: Mark
    at: float
    is_stored: bool
    seconds: float
    # Whether the call has gone on after a failure of this wait. The deadline then matters only if the call tries again.
    has_failed: bool = False


class Deadlines:
    """The deadlines of the asks and steps with `give_up_after` that lack an outcome."""

    def __init__(self, message: Identity, replay: Replay) -> None:
        self._message = message
        self._replay = replay
        self._by_id: dict[bytes, Deadline] = {}  # The deadlines, by the id of their ask or step.
        # How often each ask or step has given up, by id. A loop that goes on after `GaveUp` gets a new deadline.
        self._rounds: Counter[bytes] = Counter()
        self._heap: list[tuple[float, int, Beginning]] = []
        self._numbers = itertools.count()

    def add(self, wait: Beginning, seconds: float, now: float) -> None:
        if wait.entry_id not in self._by_id:
            mark_id = text_key(wait.entry_id.hex(), "clock", str(self._rounds[wait.entry_id]))
            stored = self._replay.stored.get(mark_id)
            mark = Mark(mark_id, self._message.topic, self._message.seq, MarkKind.CLOCK, wait.entry_id, stored.label if stored else "")
            self._by_id[wait.entry_id] = Deadline(mark, self._replay.began.get(mark_id, now) + seconds, stored is not None, seconds)
        self._by_id[wait.entry_id].has_failed = False
        heapq.heappush(self._heap, (self._by_id[wait.entry_id].at, next(self._numbers), wait))

    def of(self, wait: Beginning) -> Deadline | None:
        return None if wait.give_up_after is None else self._by_id.get(wait.entry_id)

    def end(self, wait: Beginning, has_given_up: bool = False) -> None:
        self._by_id.pop(wait.entry_id, None)
        if has_given_up:
            self._rounds[wait.entry_id] += 1

    @property
    def wake_at(self) -> float:
        return self._heap[0][0] if self._heap else math.inf

    def take_due(self, now: float) -> list[Beginning]:
        """Return the waits whose time has passed. Some may have ended."""
        due = []
        while self.wake_at <= now:
            due.append(heapq.heappop(self._heap)[2])
        return due

    def first_after(self, moment: float) -> float:
        return min((each.at for each in self._by_id.values() if each.at > moment), default=math.inf)

    def has_passed(self, since: float, now: float) -> bool:
        """Return whether a wait without a stored failure has run out of time since then."""
        return any(since < each.at <= now and not each.has_failed for each in self._by_id.values())

    def pause_cap(self, now: float) -> float:
        return min((each.seconds * PAUSE_SHARE for each in self._by_id.values() if each.at > now), default=math.inf)

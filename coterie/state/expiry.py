"""Decides when keys of maps expire.

The leader times the keys, and records in the log how much time has passed. So the next leader continues where this one stopped.
That is the running time, which needs no wall clock. From format 15 on, a value also has a deadline by the wall clock, so downtime counts.
"""

from __future__ import annotations

import abc
import heapq
import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from coterie.state.commands import RETRY, Expire
from coterie.state.maps import KeyChanged, MapTable

MAX_MARKS: Final = 512  # with these, the age of a key is at most about 5 % too low
MAX_EXPIRIES: Final = 500  # keys that the leader expires at once, so that other commands are not delayed
EXPIRY_PAUSE: Final = 0.01  # seconds between them
SPARE_TIMERS: Final = 1000  # timers of deleted keys that may remain
SLICE: Final = 2000  # keys that a new leader examines at once
RECORDS_PER_TTL: Final = 20  # how often the leader records the time within the shortest time to live
FIRST_INTERVAL, LAST_INTERVAL = 1.0, 60.0  # bounds for the seconds between two such records


class Elapsed:
    """The replicated time: a lower bound for the age of each revision.

    It changes no result of a command. So nodes of version 0.1.0, which ignore it, still have the same state.

    Attributes:
        marks: (revision, milliseconds) of each recorded time, ascending.
    """

    def __init__(self, marks: Iterable[Sequence[int]] = ()) -> None:
        self.marks = [(revision, time) for revision, time in marks]

    @property
    def revision(self) -> int:
        """The revision of the last mark."""
        return self.marks[-1][0] if self.marks else 0

    def add(self, revision: int, since: int, elapsed: int) -> None:
        """Record the fields of a `BeginTerm` that has this revision."""
        if elapsed <= 0 or since < self.revision:  # the sender did not know the last mark, so that time may count already
            return
        marks = self.marks
        now = (marks[-1][1] if marks else 0) + elapsed
        if now >= 1 << 63:  # no snapshot could hold it, and no leader sends that
            return
        marks.append((revision, now))
        if len(marks) > MAX_MARKS:  # old keys need less precision
            del marks[min(range(1, MAX_MARKS), key=lambda at: (marks[at + 1][1] - marks[at - 1][1]) / (now - marks[at][1]))]

    def age(self, revision: int) -> float | None:
        """Return the least seconds from a revision to the last mark, if one follows."""
        at = bisect_right(self.marks, (revision, math.inf))
        return (self.marks[-1][1] - self.marks[at][1]) / 1000 if at < len(self.marks) else None


class Timers(abc.ABC):
    """Knows the age of what a leader has inherited, and when to record the time.

    Args:
        marked_at: When this node applied the last mark of `elapsed`.
        wall: The seconds since the epoch at `now`.
    """

    def __init__(self, elapsed: Elapsed, marked_at: float, now: float, wall: float = 0.0) -> None:
        self._wall = wall
        self._elapsed = Elapsed(elapsed.marks)
        self._marked_at = marked_at
        self._began = now
        self._shortest = math.inf  # time to live, since no key had one
        self._record_at = math.inf

    @property
    @abc.abstractmethod
    def _expiring(self) -> bool:
        """Whether any key has a time to live."""

    @property
    def record_at(self) -> float:
        """When to call `records_time`."""
        return self._record_at

    def records_time(self, now: float) -> bool:
        """Return whether the leader must record the elapsed time now."""
        if now < self._record_at:
            return False
        if not self._expiring:
            self._shortest = self._record_at = math.inf
            return False
        self._record_at = now + self._interval(now)
        return True

    def _interval(self, now: float) -> float:
        # Short at first, so that the time also advances in a cluster that restarts every few seconds.
        return max(FIRST_INTERVAL, min(self._shortest / RECORDS_PER_TTL, (now - self._began) / 4, LAST_INTERVAL))

    def _note_ttl(self, ttl: float, now: float) -> None:
        if ttl < self._shortest:
            self._shortest = ttl
            self._record_at = min(self._record_at, now + self._interval(now))

    def _written_at(self, revision: int) -> float:
        """Return the latest time at which an inherited revision can have been written."""
        age = self._elapsed.age(revision)
        return self._began if age is None else self._marked_at - age

    def _inherited_end(self, revision: int, ttl: float, deadline: float | None = None) -> float:
        """Return when an inherited entry expires, by running time or by its deadline."""
        end = self._written_at(revision) + ttl
        return end if deadline is None else min(end, self._began + deadline - self._wall)


class KeyTimers(Timers):
    """Decides on the leader when the keys of maps expire.

    Create one when the leader has applied the `BeginTerm` of its term. Pass it all later changes, call `check` at `wake_at`, and propose
    the commands that it returns. You can ignore the outcome.
    """

    def __init__(self, maps: MapTable, elapsed: Elapsed, marked_at: float, now: float, wall: float = 0.0) -> None:
        super().__init__(elapsed, marked_at, now, wall)
        self._maps = maps
        self._ends: dict[tuple[str, str], float] = {}  # {(map, key): when it expires}
        self._heap: list[tuple[float, str, str]] = []
        self._armed: dict[tuple[str, str], float] = {}  # {(map, key): its earliest time in the heap}
        self._proposed: list[Expire] = []  # and not yet applied
        self._proposed_at = self._pause_until = -math.inf
        copies = [(name, entries.copy()) for name, entries in maps.items()] if maps.expiring else []
        self._earlier = ((name, *each) for name, entries in copies for each in entries.items())
        self._examining = True
        self._examine(now)

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def _expiring(self) -> bool:
        return bool(self._maps.expiring)

    @property
    def wake_at(self) -> float:
        due = -math.inf if self._examining or self._proposed else self._heap[0][0] if self._heap else math.inf
        return max(due, self._pause_until)

    def changed(self, change: KeyChanged, now: float) -> None:
        if change.ttl is not None:
            self._set(change.map, change.key, change.ttl, now + change.ttl, now)
        elif self._ends.pop((change.map, change.key), None) is not None and len(self._heap) > 2 * len(self._ends) + SPARE_TIMERS:
            self._armed = dict(self._ends)
            self._heap = [(end, *place) for place, end in self._ends.items()]
            heapq.heapify(self._heap)

    def check(self, now: float) -> list[Expire]:
        """Return the expiries to propose now, once the last ones are applied."""
        if now < self.wake_at:
            return []
        self._examine(now)
        commands = self._proposed = [each for each in self._proposed if self._revision(each.map, each.key) == each.revision]
        if commands and now < self._proposed_at + RETRY:
            self._pause_until = now + EXPIRY_PAUSE
            return []
        while self._heap and self._heap[0][0] <= now and len(commands) < MAX_EXPIRIES:
            when, name, key = heapq.heappop(self._heap)
            if self._armed.get((name, key)) != when:
                continue  # an earlier time has replaced this one
            del self._armed[name, key]
            end = self._ends.get((name, key))
            if end is not None and end > now:  # the key was written again
                self._arm(name, key, end)
            elif self._ends.pop((name, key), None) is not None and (revision := self._revision(name, key)):
                commands.append(Expire(name, key, revision))
        if commands or self._examining:
            self._proposed_at, self._pause_until = now, now + EXPIRY_PAUSE
        return list(commands)

    def _examine(self, now: float) -> None:
        """Set the timers for the next slice of the keys from before this leadership."""
        some = list(islice(self._earlier, SLICE))
        self._examining = len(some) == SLICE
        for name, key, entry in some:
            if entry.ttl is not None and self._maps.entry(name, key) is entry:
                self._set(name, key, entry.ttl, self._inherited_end(entry.revision, entry.ttl, entry.deadline), now)

    def _revision(self, name: str, key: str) -> int:
        entry = self._maps.entry(name, key)
        return entry.revision if entry is not None else 0

    def _set(self, name: str, key: str, ttl: float, end: float, now: float) -> None:
        self._note_ttl(ttl, now)
        self._ends[name, key] = end
        if end < self._armed.get((name, key), math.inf):
            self._arm(name, key, end)

    def _arm(self, name: str, key: str, when: float) -> None:
        self._armed[name, key] = when
        heapq.heappush(self._heap, (when, name, key))

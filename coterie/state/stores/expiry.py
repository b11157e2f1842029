"""Decides on the leader when the entries of stores expire.

It keeps no timer for each entry. Within a `ttl_class`, only the oldest entry can be next.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from coterie.state.expiry import MAX_EXPIRIES, Elapsed, Timers
from coterie.state.maps import KeyChanged
from coterie.state.stores.entries import Entries, ttl_class

MAX_EXPIRED_BYTES: Final = 4 << 20  # of one command, since each node reads the entries that it removes
STAMPS_PER_TTL: Final = 200  # so a shared stamp delays an expiry by up to 0.5 %


class _Stamp(NamedTuple):
    """The entries up to `revision` were written by `time`."""

    revision: int
    time: float
    opened: float  # the earliest time for which this stamp stands


class StoreTimers(Timers):
    """Pass it all changes after `revision`, and call `due` at `wake_at`."""

    def __init__(self, stores: Entries, revision: int, elapsed: Elapsed, marked_at: float, now: float, wall: float = 0.0) -> None:
        super().__init__(elapsed, marked_at, now, wall)
        self._stores = stores
        self._inherited = revision  # `elapsed` gives the ages up to this revision, and the stamps give the others
        self._stamps: dict[int, list[_Stamp]] = {}  # by class, oldest first
        self._next = dict.fromkeys(stores.expiring, -math.inf)  # {class: when to look at its oldest entry}

    @property
    def _expiring(self) -> bool:
        return bool(self._stores.expiring)

    @property
    def wake_at(self) -> float:
        return min(self._next.values(), default=math.inf)

    def changed(self, change: KeyChanged, now: float) -> None:
        if change.ttl is None:
            return
        self._note_ttl(change.ttl, now)
        number = ttl_class(change.ttl)
        self._next.setdefault(number, now + change.ttl)
        stamps = self._stamps.setdefault(number, [])
        if stamps and now < stamps[-1].opened + change.ttl / STAMPS_PER_TTL:
            stamps[-1] = _Stamp(change.revision, now, stamps[-1].opened)
        else:
            stamps.append(_Stamp(change.revision, now, now))

    def due(self, now: float) -> list[tuple[str, str, int]]:
        """Return the keys for one `ExpireStored`. They stay due until it is applied."""
        classes = [number for number, when in self._next.items() if when <= now]
        keys = []
        room = MAX_EXPIRED_BYTES
        for key, size in islice((each for number in classes for each in self._due_in(number, now)), MAX_EXPIRIES):
            keys.append(key)
            room -= size
            if room <= 0:
                break
        return keys

    def _due_in(self, number: int, now: float) -> Iterator[tuple[tuple[str, str, int], int]]:
        if number not in self._stores.expiring:
            del self._next[number]
            self._stamps.pop(number, None)
            return
        stamps = self._stamps.get(number, [])
        for position, (place, (name, key, ttl, size, *deadline)) in enumerate(self._stores.expiring[number].items()):
            revision = int.from_bytes(place)
            stamp = bisect_left(stamps, (revision,))
            end = self._inherited_end(revision, ttl, *deadline) if revision <= self._inherited else stamps[stamp].time + ttl
            if not position:
                del stamps[:stamp]
                self._next[number] = end
                self._note_ttl(ttl, now)
            if end > now:
                return
            yield (name, key, revision), size

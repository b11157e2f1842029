"""Keeps the last run of each entry of beat in a map, for the next active beat."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping
from datetime import datetime
from typing import Any, TypedDict

from celery.beat import ScheduleEntry

from coterie.maps import Map
from coterie.state.commands import MAX_KEY

Schedule = Mapping[object, ScheduleEntry]


class Run(TypedDict):
    """A value of the map. `last` is in ISO 8601."""

    last: str
    count: int


def fitted(name: object, most: int, prefix: str = "") -> str:
    """Return a name if it is text of 1 to `most` bytes, or else its prefixed digest."""
    with contextlib.suppress(UnicodeEncodeError):
        if isinstance(name, str) and 0 < len(name.encode()) <= most:
            return name
    return prefix + hashlib.sha256(ascii(name).encode()).hexdigest()


class LastRuns:
    """The map during one turn of a beat, in which no other beat changes it."""

    def __init__(self, runs: Map[Any]) -> None:
        self._map = runs
        self._stored: dict[str, Run] = dict(runs.items())
        self._restored: set[object] = set()

    def restore(self, schedule: Schedule) -> bool:
        """Update the entries that are new in this turn. Returns whether there are any."""
        new = schedule.keys() - self._restored
        self._restored = set(schedule)
        for name in new:
            if (run := self._stored.get(fitted(name, MAX_KEY))) is None:
                continue
            entry = schedule[name]
            last = datetime.fromisoformat(run["last"])
            has_run_since = entry.total_run_count and entry.last_run_at.timestamp() > last.timestamp()
            if not has_run_since:
                entry.last_run_at = last.astimezone(entry.last_run_at.tzinfo) if last.tzinfo else last
                entry.total_run_count = run["count"]
        return bool(new)

    def store(self, schedule: Schedule) -> None:
        """Write what has changed. A new entry's interval then counts on every beat."""
        entries = {fitted(name, MAX_KEY): entry for name, entry in tuple(schedule.items())}
        for key, entry in entries.items():
            run = Run(last=entry.last_run_at.isoformat(), count=entry.total_run_count)
            if run != self._stored.get(key):
                self._map.put(key, run)
                self._stored[key] = run
        for key in self._stored.keys() - entries.keys():
            self._map.delete(key)
            del self._stored[key]

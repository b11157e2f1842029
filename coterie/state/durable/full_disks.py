"""What the leader does for actors on a full disk. Pure code.

The disks refuse `FireTimers` once half of their reserve is spent, since each tick is new work. Accepted messages must still end, so the
leader then names the due retries and sleeps in `FireWaits`. It names no timeouts, because the disks refuse their signals too.
It also discards the rows of imports that have stopped.
"""

from __future__ import annotations

import math
from itertools import islice
from typing import Final

from coterie.actors.replication.messages import Topology
from coterie.state.durable.commands import FireWaits
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import TIMED_WAITS
from coterie.state.durable.repairs import DiscardImport
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import Due
from coterie.state.durable.user_rows import STAGED_STEP
from coterie.state.ports import Ports
from coterie.state.processes import Propose
from coterie.state.tables import time_key

SEARCH_STEP: Final = 1024  # One step of the search for retries and waits reads about this many rows.
# A call with more journal entries, or with more bytes of outcomes, may be an endless loop. So its waits are late, like timers.
LOOP_ENTRIES: Final = 32
LOOP_BYTES: Final = 64 << 10
IMPORT_CHECK: Final = 1.0  # The leader looks at the staged rows at this interval, in seconds.
IMPORT_PATIENCE: Final = 5.0  # On a full disk, an import counts as stopped after this many seconds without a further row.


class WaitSearch:
    """Finds the due retries and waits among the timers that are late."""

    def __init__(self) -> None:
        # This maps each actor whose search is under way to the row of `Timers.due` at which it continues.
        self._starts: dict[str, bytes] = {}

    @property
    def is_under_way(self) -> bool:
        return bool(self._starts)

    def step(self, table: ActorTable, now: int) -> FireWaits:
        """Return the command for the next rows that are due at these Unix milliseconds."""
        starts = {name: self._starts.get(name, b"") for name, timers in table.timers.items() if timers.next_due <= now}
        self._starts = {}
        found = []
        for name, start in starts.items():
            work = max(1, SEARCH_STEP // len(starts))
            for row, due in table.timers[name].due.items(start, time_key(now + 1)):
                if work <= 0:
                    self._starts[name] = row
                    break
                work -= 1
                if not due.name and not _may_await_signal(table, name, due):
                    sizes = _outcome_sizes(table, name, due)
                    work -= len(sizes)
                    if len(sizes) <= LOOP_ENTRIES and sum(sizes) <= LOOP_BYTES:
                        found.append((name, row))
        return FireWaits(found)


def _may_await_signal(table: ActorTable, name: str, due: Due) -> bool:
    return bool(due.wait) and table.waits.may_await_signal(name, table.waits[name][due.wait])


def _outcome_sizes(table: ActorTable, name: str, due: Due) -> list[int]:
    """Return the sizes of the first journal entries of a sleeping or waiting call."""
    wait = table.waits[name].get(due.wait) if due.wait else None
    if wait is None or wait.kind not in TIMED_WAITS:  # A retry, a task or the search for a target ends by itself.
        return []
    entries = table.journals.entries(name, journal_key(wait.key, wait.topic, wait.seq))
    return [entry.size for entry in islice(entries, LOOP_ENTRIES + 1)]


class StoppedImports:
    """Discards the rows of killed imports. Call `check` at `wake_at`."""

    def __init__(self, ports: Ports, propose: Propose) -> None:
        self._ports = ports
        self._propose = propose
        self._leads = False
        self._check_at = -math.inf
        # By actor and stamp, this has the `Staged.at` of an import's latest rows, and when the leader first saw that value. The leader
        # measures the pause itself, because `Staged.at` comes from the clock of another host.
        self._seen: dict[tuple[str, str], tuple[int, float]] = {}

    def set_topology(self, topology: Topology) -> None:
        if self._leads != topology.leads:
            self._seen = {}
        self._leads = topology.leads

    def wake_at(self, table: ActorTable) -> float:
        return self._check_at if self._leads and table.keyed else math.inf

    def check(self, table: ActorTable, now: float) -> None:
        if now < self.wake_at(table):
            return
        self._check_at = now + IMPORT_CHECK
        latest: dict[tuple[str, str], int] = {}
        for name, keys in table.keyed.items():
            for staged in islice(keys.rows.user.staged, STAGED_STEP) if keys.rows.user.staged else ():
                latest[name, staged.stamp] = max(staged.at, latest.get((name, staged.stamp), 0))
        before, self._seen = self._seen, {}
        for each, at in latest.items():
            seen_at, since = before.get(each, (at, now))
            self._seen[each] = at, since if seen_at == at else now
        stopped = [each for each, (_, since) in self._seen.items() if now - since >= IMPORT_PATIENCE]
        if stopped and self._ports.lacks_room():
            for name, stamp in stopped:
                self._propose(DiscardImport(name, stamp, most=STAGED_STEP), None)

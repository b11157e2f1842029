"""Finds the calls that only sleep or wait for signals, also through their asks.

Time in such waits is no delay, so the status and the limits of senders leave it out. No rule depends on this, since it reads samples.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from typing import Final

from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import Entry, journal_key
from coterie.state.durable.journal_values import kind_of_wait, mark_of
from coterie.state.durable.node_waits import OpenWait
from coterie.state.durable.table import ActorTable

STILL_WAITS: Final = math.inf
# These limits bound the work of one read.
CALLEES: Final = 8  # Only the oldest asks of a call count. Any other callee that hangs or fails has its own warning.
DEPTH: Final = 32  # A chain of asks is followed through at most this many actors.
ENTRIES: Final = 256  # Only a journal with at most this many entries is searched for a running step.
WORK: Final = 2048  # Once one instance has read this many calls and entries, it follows only one ask of each call, and reads no journals.


class WaitingCalls:
    """Remembers its answers, so use it for one read of the table."""

    def __init__(self, table: ActorTable) -> None:
        self._table = table
        self._until: dict[Party, float] = {}
        self._work = 0

    def only_waits(self, party: Party) -> bool:
        return self.waited_until(party) == STILL_WAITS

    def waited_until(self, party: Party, depth: int = 0) -> float:
        """Return `STILL_WAITS`, the Unix time of a key's latest wait, or 0."""
        if party not in self._until:
            self._until[party] = self._find(party, depth) if party.actor in self._table and depth < DEPTH else 0.0
        return self._until[party]

    def first_wait(self, party: Party) -> tuple[Party, OpenWait] | None:
        """Return the wait at the end of the chain of a call that only waits."""
        while self.only_waits(party):
            if (wait := next(self._table.waits.of(party), None)) is not None:
                return party, wait
            if (ask := next(self._table.asks.edges(party), None)) is None:  # The call has a postponed step.
                break
            party = ask.callee
        return None

    def _entries_beside(self, party: Party, wait: OpenWait) -> Iterator[Entry]:
        """Yield the entries of a wait's journal, unless they are too many."""
        journal = self._table.journals.find(party, wait.topic, wait.seq)
        if journal is not None and journal.count <= ENTRIES and self._work < WORK:
            self._work += journal.count
            yield from self._table.journals.entries(party.actor, journal_key(party.key, wait.topic, wait.seq))

    def _find(self, party: Party, depth: int) -> float:
        table = self._table
        actor = table[party.actor]
        self._work += 1
        keys = table.keyed.get(party.actor)
        # A class without `finish` is not strict, so its heads know of no waits.
        head = keys.rows.find(party.key) if keys is not None and (actor.finish or keys.rows.stuck) else None
        earlier = 0.0 if head is None else head.waited_until
        is_failing = bool(head is not None and head.error) or actor.retry is not None or actor.condition == "retrying"
        if is_failing:
            return earlier
        wait = next(table.waits.of(party), None)
        has_turn = table.runs(actor) if keys is None else party.key in keys.grants
        if wait is not None and has_turn and self._runs_step(party, wait):
            return earlier
        asks = islice(table.asks.edges(party), CALLEES if self._work < WORK else 1)
        times = [self.waited_until(ask.callee, depth + 1) for ask in asks]
        is_waiting = wait is not None or (head is not None and head.is_away)
        return max(earlier, min(times, default=STILL_WAITS if is_waiting else 0.0))

    def _runs_step(self, party: Party, wait: OpenWait) -> bool:
        entries = list(self._entries_beside(party, wait))
        failed = {each.digest for each in entries if each.size and mark_of(each)}
        steps = (each for each in entries if each.callee is None and not mark_of(each) and not kind_of_wait(each))
        return any(not each.size and each.id not in failed for each in steps)

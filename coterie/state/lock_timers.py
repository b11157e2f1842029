"""Decides on the leader when locks reach their timeout. See `expiry`."""

from __future__ import annotations

import math

from coterie.state.commands import RETRY, ExpireLock
from coterie.state.expiry import EXPIRY_PAUSE, MAX_EXPIRIES, Elapsed, Timers
from coterie.state.locks import LockTable


class LockTimers(Timers):
    """Create one when the leader has applied the `BeginTerm` of its term.

    Call `check` soon after commands and at `wake_at`, and propose the commands that it returns. You can ignore the outcome.
    """

    def __init__(self, locks: LockTable, elapsed: Elapsed, marked_at: float, now: float) -> None:
        super().__init__(elapsed, marked_at, now)
        self._locks = locks
        # {revision: the latest time at which it can have been written}
        self._starts = {each.revision: self._written_at(each.revision) for each in locks.expiries.values()}
        self._retry_at: dict[ExpireLock, float] = {}
        self._missed: dict[tuple[str, str], int] = {}  # {(lock, node): the last token that a waiter there failed to claim in time}
        self.wake_at = math.inf

    @property
    def _expiring(self) -> bool:
        return bool(self._locks.expiries)

    def check(self, now: float) -> list[ExpireLock]:
        """Return the expiries to propose now."""
        expiries = self._locks.expiries.values()
        self._starts = {each.revision: self._starts.get(each.revision, now) for each in expiries}
        self._retry_at = {each: when for each, when in self._retry_at.items() if when > now}
        self._missed = {key: token for key, token in self._missed.items() if key[0] in self._locks}
        self.wake_at = math.inf
        due: list[ExpireLock] = []
        for each in expiries:
            self._note_ttl(each.seconds, now)
            when = self._retry_at.get(each, self._end(each, now))
            if when <= now and len(due) < MAX_EXPIRIES:
                due.append(each)
                when = self._retry_at[each] = now + RETRY
            self.wake_at = min(self.wake_at, max(when, now + EXPIRY_PAUSE))
        return due

    def _end(self, expiry: ExpireLock, now: float) -> float:
        """Return when a grant ends.

        All waiters of a vanished host together delay a lock only once. If one of them is alive after all, it queues again.
        """
        end = self._starts[expiry.revision] + expiry.seconds
        holder = self._locks.holder(expiry.lock)
        if holder is None or not holder.unclaimed:
            return end
        key = expiry.lock, holder.node
        if end <= now:
            self._missed[key] = holder.token
        return now if holder.revision < self._missed.get(key, 0) else end

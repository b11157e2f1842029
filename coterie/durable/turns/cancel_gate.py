"""Decides whether a message still accepts a cancel. Pure code.

Each stored failure refuses a cancel, until `allow_cancel` lifts it. A failure is known by the id of its entry in the journal, so a lift never
covers a later one. The node keeps the lifted ids, and follows the same rule.
"""

from __future__ import annotations

from collections.abc import Iterable

from coterie.durable.turns.asks import Guard
from coterie.durable.turns.tracked_wait import Tracked
from coterie.state.durable.journal_values import MarkKind, StoredPath
from coterie.state.durable.paths import failure_id


class CancelGate:
    """The failures of one message, as an attempt knows them."""

    def __init__(self, path: StoredPath | None = None) -> None:
        # A node of 0.11.0 names no failures, so an id that nothing lifts stands for them.
        self._failures = set() if path is None else set(path.failures or [b""] * path.is_too_late)
        self._stored_lifts = set(() if path is None else path.lifted)
        self._lifts = set(self._stored_lifts)
        self._met: set[bytes] = set()  # The ids under which the failures that the method has met may be stored.
        self._stopping: set[Tracked] = set()  # The method has cancelled these waits before a lift, but they have not yet ended.
        self.has_changed = False  # Whether `take_lifts` may have news.

    @property
    def is_closed(self) -> bool:
        return not self._failures <= self._stored_lifts

    def add_failures(self, *ids: bytes) -> None:
        """Note failures that have joined a batch."""
        self._failures.update(ids)
        self.has_changed |= not self._lifts.isdisjoint(ids)

    def drop_failure(self, mark_id: bytes) -> None:
        """Note that a mark without an outcome has replaced any failure with its id."""
        self._failures.discard(mark_id)

    def note_ended(self, wait: Tracked) -> None:
        """Note that the method has got the outcome of a wait, or has stopped it."""
        has_failed = isinstance(wait.outcome, BaseException) or isinstance(wait.start, Guard)
        if not has_failed or wait.interruption in (MarkKind.CANCELLED, MarkKind.EXHAUSTED):
            return
        entry_id = wait.start.entry_id
        if entry_id in self._met and entry_id in self._lifts:  # All asks with one `message_id` share an entry, and so an error.
            self._lifts.remove(entry_id)
            self.has_changed = True
        self._met.update(ids := (entry_id, failure_id(wait.id)))
        if wait in self._stopping:
            self._stopping.remove(wait)
            self._lifts.update(ids)
            self.has_changed = True

    def lift(self, open_waits: Iterable[Tracked]) -> None:
        """Lift the failures that the method has met, from the next `take_lifts` on."""
        self._stopping.update(each for each in open_waits if each.start.is_cancelled is not None and each.start.is_cancelled())
        self._lifts |= self._met
        self.has_changed = True

    def take_lifts(self) -> list[bytes] | None:
        """Return all lifted failures, unless the cluster already has that list."""
        if not self.has_changed:
            return None
        self.has_changed = False
        if (lifts := self._lifts & self._failures) == self._stored_lifts:
            return None
        self._stored_lifts = lifts
        return sorted(lifts)

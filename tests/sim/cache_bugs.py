"""Deliberate bugs of the cache, which the `cache` world must find.

Each comes with the promise that it breaks. See `tests.sim.bugs` for how to plant one.
"""

from __future__ import annotations

import math
from types import SimpleNamespace

from coterie.actors.errors import Indeterminate
from coterie.mesh.cache import calls as cache_calls
from coterie.mesh.cache import core as cache
from coterie.mesh.cache.calls import Caller
from coterie.mesh.cache.core import Keeper
from coterie.mesh.cache.file import Moment, Position
from coterie.mesh.cache.store import Store
from tests.sim.state.bugs import Patch


def _with_fence(**fields: object) -> Patch:
    original = Caller._fence
    return Caller, "_fence", lambda self, *arguments: original(self, *arguments)._replace(**fields)


def cache_answers_without_a_proof() -> Patch:
    """A node answers as long as it believes that it leads."""
    original = Keeper.request
    return Keeper, "request", lambda self, answer, changes, data, now, lease: original(self, answer, changes, data, now, self._term)


def cache_request_joins_an_earlier_proof() -> Patch:
    """A proof also covers the requests that arrived after it was made."""
    original = Keeper.confirmed

    def confirmed(self, term, now):
        self._proving, self._waiting = [*self._proving, *self._waiting], []
        original(self, term, now)

    return Keeper, "confirmed", confirmed


def cache_survives_its_term() -> Patch:
    """A node that leads again still has its entries."""
    return Store, "clear_all", lambda self: None


def cache_answers_after_the_handover() -> Patch:
    """The old leader carries out a proven change whose key it has already handed over."""
    return Keeper, "_seal", lambda self: None


def cache_of_any_term_is_handed_over() -> Patch:
    """The new leader takes entries although another one has led in between."""
    original = Keeper.give
    return Keeper, "give", lambda self, request, now: original(self, cache._TERM.pack(self._term), now)


def cache_is_not_handed_over() -> Patch:
    return Keeper, "offered", lambda self, term, now: None


def cache_sessions_are_not_handed_over() -> Patch:
    """An increment whose answer was lost counts again on the new leader."""
    original = Keeper.give
    return Keeper, "give", lambda self, request, now: self._sessions.clear() or original(self, request, now)


def cache_change_has_no_deadline() -> Patch:
    """A change takes effect after its call has raised."""
    original = Keeper._change_once

    def change_once(self, operation, fence, now):
        return original(self, operation, fence._replace(deadline=math.inf), now)

    return Keeper, "_change_once", change_once


def cache_forgets_interrupted_changes() -> Patch:
    """An interrupted change overtakes a later one of its process."""
    return _with_fence(floor=0, abandoned=[])


def cache_put_is_repeated_after_a_crash() -> Patch:
    """A value whose answer was lost returns, although others have read and replaced it."""
    return cache_calls, "wire", SimpleNamespace(**vars(cache_calls.wire) | {"HANDOVER_BITS": 64})


def cache_sessions_end_early() -> Patch:
    return _with_fence(keep=0.0)


def cache_call_raises_before_its_deadline() -> Patch:
    """A call raises as soon as its connection ends, while its request is still on the way."""
    original = Caller._outcome

    def outcome(self, answer, called_at):
        return (cache_calls._REFUSED, answer) if isinstance(answer, Indeterminate) else original(self, answer, called_at)

    return Caller, "_outcome", outcome


def cache_keeps_entries_beside_old_nodes() -> Patch:
    """Entries come back after a time in which Django's deletes did nothing."""
    original = Keeper.set_view

    def set_view(self, view, now):
        self._view = self._view._replace(old=view.old)
        original(self, view, now)

    return Keeper, "set_view", set_view


def cache_file_fits_any_log() -> Patch:
    """A file whose deletion was lost comes back after a crash."""
    return Position, "__ne__", lambda self, other: False


def cache_file_ignores_the_downtime() -> Patch:
    return Moment, "since", lambda self, earlier: 0.0


def cache_file_trusts_the_wall_clock() -> Patch:
    """Keys outlive their ttl if the clock is set back during a restart."""
    return Moment, "since", lambda self, earlier: self.wall - earlier.wall


def cache_file_lacks_sessions() -> Patch:
    """An increment whose answer was lost counts again after the restart."""
    original = Keeper.save
    return Keeper, "save", lambda self, now: self._sessions.clear() or original(self, now)


def cache_is_not_saved_before_it_serves() -> Patch:
    """A node that stops during its first election loses what it has loaded."""
    original = Keeper.can_save
    return Keeper, "can_save", lambda self, term: term == self._term and original(self, term)


BROKEN = {
    cache_file_fits_any_log: "lie",
    cache_file_ignores_the_downtime: "expiry",
    cache_file_trusts_the_wall_clock: "expiry",
    cache_file_lacks_sessions: "count",
    cache_is_not_saved_before_it_serves: "kept",
    cache_answers_without_a_proof: "lie",
    cache_request_joins_an_earlier_proof: "lie",
    cache_survives_its_term: "lie",
    cache_answers_after_the_handover: "lie",
    cache_of_any_term_is_handed_over: "lie",
    cache_is_not_handed_over: "kept",
    cache_sessions_are_not_handed_over: "count",
    cache_change_has_no_deadline: "lie",
    cache_forgets_interrupted_changes: "lie",
    cache_put_is_repeated_after_a_crash: "lie",
    cache_sessions_end_early: "count",
    cache_call_raises_before_its_deadline: "lie",
    cache_keeps_entries_beside_old_nodes: "lie",
}
CACHE_BUGS = {bug.__name__: bug for bug in BROKEN}

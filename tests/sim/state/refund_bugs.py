"""Deliberate bugs that the `refunds` world must find."""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import takewhile
from typing import Any
from unittest import mock

from msgspec.structs import replace

from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.path_recorder import Recorder
from coterie.durable.turns.turn import Turn
from coterie.durable.turns.wait_leaving import LeavingWaits
from coterie.durable.turns.waits import Waits
from coterie.state.durable import cancels, keys
from coterie.state.durable.journal_values import EventKind, MarkKind, mark_of
from coterie.state.durable.journals import Journals
from tests.sim.state.bugs import Patch
from tests.sim.state.refund_rules import Limit


def _around(owner: object, name: str, replacement: Callable[..., object]) -> Patch:
    """Replace a function with one that gets the original as its first argument."""
    original = getattr(owner, name)
    return owner, name, lambda *args, **kwargs: replacement(original, *args, **kwargs)


def _with(owner: object, name: str, patch: Patch) -> Patch:
    """Apply a patch only while a function runs."""

    def run(original: Callable[..., object], *args: object) -> object:
        with mock.patch.object(*patch):
            return original(*args)

    return _around(owner, name, run)


# -- paths and stored failures ----------------------------------------------------------------------------------------------------


def new_work_ignores_the_path() -> Patch:
    """A new wait begins before the method has asked for the stored path."""
    return Cursor, "is_done", property(lambda self: True)


def coroutine_leaves_at_once() -> Patch:
    """A coroutine leaves at the first error of a step, so its timer never expires."""
    original = vars(LeavingWaits)["_leave_at"].fget
    return LeavingWaits, "_leave_at", property(lambda self: at if (at := original(self)) == math.inf or self._cursor.left else -math.inf)


def path_lacks_the_outcomes() -> Patch:
    """The path has no outcomes, so a retry never finds its way back to the refund."""
    return Recorder, "note_end", lambda *args: None


def _not_replayed(kind: MarkKind) -> Patch:
    """Let an attempt miss the failures of one kind, and the path that has followed them."""

    def read(original: Callable[..., None], self: Cursor, actor: str, page: Any, now: float) -> None:
        if failed := {each.digest for each in page.entries or () if mark_of(each) is kind}:
            events = takewhile(lambda each: each.kind is not EventKind.ENDED or each.wait not in failed, page.path.events)
            entries = [each for each in page.entries if mark_of(each) is not kind]
            page = replace(page, entries=entries, path=replace(page.path, events=list(events)))
        original(self, actor, page, now)

    return _around(Cursor, "__init__", read)


def refused_step_runs_again() -> Patch:
    """A later attempt doesn't meet the deliberate error of a step."""
    return _not_replayed(MarkKind.RAISED)


def late_answer_beats_the_timeout() -> Patch:
    """A later attempt doesn't meet the timeout of an ask."""
    return _not_replayed(MarkKind.TIMED_OUT)


def cancelled_wait_runs_again() -> Patch:
    """A later attempt doesn't wait for `asyncio.timeout`."""
    return _not_replayed(MarkKind.INTERRUPTED)


def late_answer_beats_giving_up() -> Patch:
    """A later attempt doesn't meet `GaveUp`."""
    return _not_replayed(MarkKind.GAVE_UP)


def cancel_is_not_replayed() -> Patch:
    """A later attempt doesn't meet `CallCancelled`."""
    return _not_replayed(MarkKind.CANCELLED)


def refund_precedes_its_failure() -> Patch:
    """The next step begins without the commit of a timeout or a cancellation."""
    return _around(Recorder, "bind", lambda original, self: self._marks.clear() or original(self))


# -- giving up --------------------------------------------------------------------------------------------------------------------


def deadline_begins_anew() -> Patch:
    """Each attempt has the whole `give_up_after`."""

    def limit(original: Callable[..., None], self: Waits, *args: object) -> None:
        self._cursor.began = {}
        original(self, *args)

    return _around(Waits, "_limit", limit)


def deadline_comes_early() -> Patch:
    """A wait gives up after half of its time."""
    return _around(Waits, "_limit", lambda original, self, wait, seconds: original(self, wait, seconds / 2))


def pause_outlasts_the_deadline() -> Patch:
    """A retry keeps its whole pause."""
    original = Turn._plan_retry

    def plan_retry(self: Turn, message: Any) -> None:
        if self.message_waits is not None:
            self.message_waits.pause = None
        with mock.patch.object(Waits, "longest_pause", math.inf):
            original(self, message)

    return Turn, "_plan_retry", plan_retry


def step_shows_its_unexpected_error() -> Patch:
    """A step raises the unexpected error of its function."""
    return Waits, "_fail_try", lambda self, wait, error, text: self._set_ready(wait, error)


def last_error_is_lost() -> Patch:
    """`GaveUp` doesn't say why."""

    def end_for_good(original: Callable[..., None], self: Waits, wait: Any, kind: MarkKind) -> None:
        wait.last_error = ""
        original(self, wait, kind)

    return _around(Waits, "_end_for_good", end_for_good)


# -- cancelling -------------------------------------------------------------------------------------------------------------------


def begun_message_is_removed() -> Patch:
    """A cancel overlooks the journal."""
    return _with(cancels, "_cancel", (Journals, "find", lambda *args: None))


def removed_message_goes_on() -> Patch:
    """The cluster accepts the work of a key's message that was running at its removal."""
    return keys, "has_run_removed", lambda *args: False


def cancel_is_never_too_late() -> Patch:
    """A cancel is accepted after a stored failure, or after `refuse_cancel`."""
    return Journals, "_is_too_late", lambda *args: False


def cancel_lands_again() -> Patch:
    """The steps of the undo raise `CallCancelled` too."""
    return Waits, "_must_cancel", property(lambda self: self._is_cancelled)


def guard_ignores_an_earlier_cancel() -> Patch:
    """`refuse_cancel` succeeds after a cancel has been accepted."""
    return _with(Journals, "_take_mark", (Journals, "_is_pending", lambda *args: False))


def cancel_keeps_the_pause() -> Patch:
    """A cancelled key waits for its next retry."""
    return _with(cancels, "_alert_turn", (keys.Keys, "retry", lambda *args: False))


def cancel_misses_a_running_call() -> Patch:
    """Only the next attempt learns of a cancel, so no coroutine is interrupted."""
    return Turn, "cancel", lambda *args: None


def half_done_cancel_is_silent() -> Patch:
    """Nothing reports a `CallCancelled` that ends a message with finished work."""
    return Turn, "_report_half_done", lambda *args: None


# {bug: the rule that it breaks, and the orders that show it soonest}
BROKEN: dict[Callable[[], Patch], tuple[str, Limit]] = {
    new_work_ignores_the_path: ("path", Limit.NONE),
    coroutine_leaves_at_once: ("liveness", Limit.SCOPE),
    path_lacks_the_outcomes: ("liveness", Limit.REFUSAL),
    refused_step_runs_again: ("branch", Limit.REFUSAL),
    late_answer_beats_the_timeout: ("branch", Limit.TIMEOUT),
    cancelled_wait_runs_again: ("branch", Limit.SCOPE),
    late_answer_beats_giving_up: ("liveness", Limit.GIVE_UP),
    cancel_is_not_replayed: ("liveness", Limit.NONE),
    refund_precedes_its_failure: ("branch", Limit.SCOPE),
    deadline_begins_anew: ("liveness", Limit.GIVE_UP),
    deadline_comes_early: ("early", Limit.GIVE_UP),
    pause_outlasts_the_deadline: ("liveness", Limit.GIVE_UP),
    step_shows_its_unexpected_error: ("hidden", Limit.GIVE_UP),
    last_error_is_lost: ("text", Limit.GIVE_UP),
    begun_message_is_removed: ("answer", Limit.NONE),
    removed_message_goes_on: ("removed", Limit.NONE),
    cancel_is_never_too_late: ("answer", Limit.GIVE_UP),
    cancel_lands_again: ("cancel", Limit.NONE),
    guard_ignores_an_earlier_cancel: ("cancel", Limit.NONE),
    cancel_keeps_the_pause: ("liveness", Limit.NONE),
    cancel_misses_a_running_call: ("liveness", Limit.NONE),
    half_done_cancel_is_silent: ("report", Limit.NONE),
}
REFUND_BUGS = {bug.__name__: bug for bug in BROKEN}

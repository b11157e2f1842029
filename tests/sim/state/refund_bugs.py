"""Deliberate bugs that the `refunds` world must find."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any
from unittest import mock

from coterie.durable.turns import stored_failures
from coterie.durable.turns.deadlines import Deadlines
from coterie.durable.turns.finishing_waits import FinishingWaits
from coterie.durable.turns.stored_failures import Failure, StoredFailures
from coterie.durable.turns.turn import Turn
from coterie.state.durable import cancels, keys
from coterie.state.durable.commands import MarkKind, mark_of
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


# -- stored failures --------------------------------------------------------------------------------------------------------------


def _not_replayed(kind: MarkKind) -> Patch:
    def meet(original: Callable[..., None], self: FinishingWaits, wait: Any, mark: Any, is_closing: bool) -> None:
        if mark_of(mark) is kind:
            self._start_anew(wait, is_closing)
        else:
            original(self, wait, mark, is_closing)

    return _around(FinishingWaits, "_meet", meet)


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
    return _around(StoredFailures, "bind", lambda original, self: original(self)[:0])


def context_passes_a_failure_on() -> Patch:
    """A refund that fails inside `except` makes the call forget what it has caught."""
    return _around(StoredFailures, "forget", lambda original, self, error: original(self, error.__context__ or error))


def final_failure_is_passed_on() -> Patch:
    """`GaveUp` and `CallCancelled` are forgotten like the older failures."""
    return stored_failures, "_OLDER", (*stored_failures._OLDER, *stored_failures.FINAL)


def _never_forgotten(as_guess: bool) -> Patch:
    def forget(original: Callable[..., Any], self: StoredFailures, error: BaseException) -> tuple[list[Failure], bool]:
        failures, is_guess = original(self, error)
        return ([], False) if is_guess == as_guess else (failures, is_guess)

    return _around(StoredFailures, "forget", forget)


def passed_on_failure_stays() -> Patch:
    """A call that ends with its failure gets no other try."""
    return _never_forgotten(as_guess=False)


def replaced_failure_stays() -> Patch:
    """A call that raises its own error after a failure gets no other try."""
    return _never_forgotten(as_guess=True)


# -- giving up --------------------------------------------------------------------------------------------------------------------


def deadline_begins_anew() -> Patch:
    """Each attempt has the whole `give_up_after`."""

    def add(original: Callable[..., None], self: Deadlines, *args: object) -> None:
        self._replay.began = {}
        original(self, *args)

    return _around(Deadlines, "add", add)


def deadline_comes_early() -> Patch:
    """A wait gives up after half of its time."""
    return _around(Deadlines, "add", lambda original, self, wait, seconds, now: original(self, wait, seconds / 2, now))


def pause_outlasts_the_deadline() -> Patch:
    """A retry keeps its whole pause."""
    original = Turn._plan_retry

    def plan_retry(self: Turn, message: Any) -> None:
        with mock.patch.multiple(FinishingWaits, longest_pause=math.inf, pause_cap=math.inf):
            original(self, message)

    return Turn, "_plan_retry", plan_retry


def step_shows_its_unexpected_error() -> Patch:
    """A step with `give_up_after` raises the error of its function."""

    def fail_step(original: Callable[..., None], self: FinishingWaits, event: Any) -> None:
        event.wait.start.give_up_after = None
        original(self, event)

    return _around(FinishingWaits, "_fail_step", fail_step)


def last_error_is_lost() -> Patch:
    """`GaveUp` doesn't say why."""
    return FinishingWaits, "_note_last_error", lambda self, wait, text: None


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
    return FinishingWaits, "_must_cancel", property(lambda self: self._is_cancelled)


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
    refused_step_runs_again: ("branch", Limit.REFUSAL),
    late_answer_beats_the_timeout: ("branch", Limit.TIMEOUT),
    cancelled_wait_runs_again: ("branch", Limit.SCOPE),
    late_answer_beats_giving_up: ("branch", Limit.GIVE_UP),
    cancel_is_not_replayed: ("branch", Limit.NONE),
    refund_precedes_its_failure: ("branch", Limit.SCOPE),
    context_passes_a_failure_on: ("branch", Limit.REFUSAL),
    final_failure_is_passed_on: ("answer", Limit.GIVE_UP),
    passed_on_failure_stays: ("liveness", Limit.REFUSAL),
    replaced_failure_stays: ("liveness", Limit.REFUSAL),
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

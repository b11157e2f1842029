"""Judges the attempts of a run by the manual's rules. It never reads a journal.

An outcome *binds* once the method has begun work after it. Each later attempt must meet that outcome again, unless a rule frees it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from typing import Final

from coterie import HandlerFailed, InvalidRequest
from coterie.proto.formats import NEWEST_FORMAT
from tests.sim.programs.history import Attempt, Span

FINAL: Final = ("GaveUp", "CallCancelled")  # by name, since version 0.9.0 lacks them


def violations(attempts: list[Attempt]) -> Iterator[str]:
    yield from _departures(attempts)
    yield from _wrong_cancels(attempts)
    for span in (span for attempt in attempts for span in attempt.waits):
        if span.service == "is down" and span.outcome in ("ConnectionError", "HandlerFailed"):
            yield f"unhidden error: {span} has give_up_after, but gives {span.outcome}"


def _departures(attempts: list[Attempt]) -> Iterator[str]:
    bound: dict[object, Span] = {}
    owed: dict[object, Span] = {}  # the work of the branch that the message is in
    forgotten: set[object] = set()  # the steps that must run again
    has_final = False
    for number, attempt in enumerate(attempts, 1):
        for span in attempt.spans:
            if (earlier := bound.get(span.place)) is not None and _contradicts(span, earlier):
                yield f"left a branch: {span} gives {span.outcome} in attempt {number}, after {earlier.outcome}"
            if span.place in forgotten and span.outcome == "Refused" and not span.has_worked:
                yield f"kept a failure: {span} doesn't run again in attempt {number}"
            forgotten.discard(span.place)
        if attempt.ending == "done":
            reached = {span.place for span in attempt.spans}
            yield from (f"left a branch: the message ends without {span}" for place, span in owed.items() if place not in reached)

        bound |= {span.place: span for span in attempt.spans if _binds(span, attempt)}
        owed |= {span.place: span for span in attempt.waits if span.has_worked}
        has_final |= any(span.outcome in FINAL for span in attempt.waits)
        freed = [span for span in attempt.waits if _is_unexpected(span) or _is_passed_on(span, attempt)]
        freed += [span for span in attempt.waits if _is_lost_in_upgrade(span, attempt)]
        forgotten |= {span.place for span in attempt.waits if span.kind == "step" and _is_passed_on(span, attempt)}
        if _has_only_replayed(attempt) and not has_final:
            older = [span for span in bound.values() if _is_older_failure(span)]
            if attempt.alerts or NEWEST_FORMAT < 13:  # it must be reported, and failed callees stay failed
                freed += [span for span in older if (span.kind, span.service) != ("ask", "hangs and breaks")]
        for span in freed:
            last = [span, *(each for each in attempt.waits if each.place == span.place)][-1]  # a loop may have tried it again
            for each in (*span.enclosing(), *last.enclosing()):
                bound.pop(each.place, None)
            if last in freed or span not in attempt.spans:
                bound.pop(span.place, None)
            owed.clear()


def _contradicts(span: Span, earlier: Span) -> bool:
    # For a cancellation, the block that causes it has the outcome on which the method acts.
    return span.ended is not None and span.outcome != earlier.outcome and not _is_cancelled(span)


def _binds(span: Span, attempt: Attempt) -> bool:
    if span.ended is None:
        return False
    if span.kind != "block" and (span.error is None or span.outcome in FINAL):
        return True
    return any(each.has_worked and each.began > span.ended for each in attempt.waits)


def _wrong_cancels(attempts: list[Attempt]) -> Iterator[str]:
    waits = [span for attempt in attempts for span in attempt.waits]
    places = {span.place for span in waits if span.outcome == "CallCancelled"}
    if len(places) > 1:
        yield f"wrong cancel: it lands on {len(places)} waits"
    accepted_at = next(filter(None, (attempt.cancelled_at for attempt in attempts)), math.inf)
    has_failure = any(span.error is not None and span.ended for span in waits)
    if not has_failure and any(span.has_worked and span.began > accepted_at for span in waits):
        yield "wrong cancel: further work has begun, and it has not landed"
    for attempt in attempts:
        limits = [span.ended for span in attempt.waits if span.kind == "guard" or span.outcome == "GaveUp" or _is_older_failure(span)]
        for span in attempt.waits:
            if span.outcome == "CallCancelled" and any(limit and limit < span.began for limit in limits):
                yield f"wrong cancel: it interrupts {span}, for which it is too late"


def _is_cancelled(span: Span) -> bool:
    return isinstance(span.error, asyncio.CancelledError)


def _is_older_failure(span: Span) -> bool:
    """Return whether it is a step's deliberate error, a timeout, or a cancelled wait."""
    return span.outcome in {"step": ("Refused", "CancelledError"), "ask": ("DeadlineExceeded", "CancelledError")}.get(span.kind, ())


def _is_unexpected(span: Span) -> bool:
    """Return whether a step's unexpected error has ended a wait. That isn't stored."""
    # A loop gets InvalidRequest if it uses the name of a cancelled step whose function still runs, or has returned.
    return any(isinstance(each, ConnectionError | InvalidRequest) for each in _passed_on(_error_for(span)))


def _is_lost_in_upgrade(span: Span, attempt: Attempt) -> bool:
    """Format 12 only notes that the call has left an ask."""
    if not (attempt.is_before_upgrade and _is_older_failure(span)):
        return False
    causes = list(_passed_on(_error_for(span)))
    return span.kind == "step" or any(isinstance(each, HandlerFailed) for each in causes)


def _error_for(span: Span) -> BaseException | None:
    """Return a wait's error. For a cancelled one, it is that of its timeout or group."""
    return next((each.error for each in (span, *span.enclosing()) if not _is_cancelled(each)), None)


def _passed_on(error: BaseException | None) -> Iterator[BaseException]:
    if error is not None:
        yield error
        for each in (error.__cause__, *getattr(error, "exceptions", ())):
            yield from _passed_on(each)


def _is_passed_on(span: Span, attempt: Attempt) -> bool:
    """The second row of the table."""
    return attempt.ending in ("retry", "letter") and _is_older_failure(span) and _error_for(span) in _passed_on(attempt.error)


def _has_only_replayed(attempt: Attempt) -> bool:
    """The third row of the table."""
    if attempt.ending != "retry" or isinstance(attempt.error, HandlerFailed):
        return False
    errors = list(_passed_on(attempt.error))
    return not any(span.has_worked or _error_for(span) in errors for span in attempt.waits)

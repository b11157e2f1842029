"""Judges a run by the manual's rules. It never reads a journal or a cursor.

It knows what the method has asked for and got, which functions have run, and which asks and endings have reached the node.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import Final

from tests.sim.programs.history import Attempt, Span

_TOO_LATE: Final = ("GaveUp", "Refused", "DeadlineExceeded")  # No cancel interrupts the work that follows such an outcome.

type Choices = dict[object, set[str]]


def violations(attempts: list[Attempt], crashes: int) -> Iterator[str]:
    yield from _wrong_effects(attempts, crashes)
    yield from departures(attempts, {}, {}, {})
    yield from _wrong_cancels(attempts)
    for span in (span for attempt in attempts for span in attempt.waits):
        if span.outcome in ("ConnectionError", "HandlerFailed"):
            yield f"unhidden error: {span} gives {span.outcome}"


def _wrong_effects(attempts: list[Attempt], crashes: int) -> Iterator[str]:
    runs: Counter[str] = Counter()
    failures: Counter[str] = Counter()
    for span in (span for attempt in attempts for _, span in attempt.work):
        verb, _, name = span.name.partition(" ")
        if verb == "pay" and any(each.startswith("pay ") and each != span.name for each in runs):
            yield f"paid twice: {span} runs after another payment"
        if runs[f"undo {name if verb == 'keep' else span.name}"]:
            yield f"ran after its undo: {span} runs"
        if verb == "undo" and runs[f"keep {name}"]:
            yield f"undid what it kept: {span} runs"
        runs[span.name] += 1
    for span in (span for attempt in attempts for span in attempt.waits if span.attempts):
        failures[span.name] += span.failures
        if failures[span.name] > span.attempts + crashes:  # A crash can lose the count of one failure.
            yield f"wrong attempts: {span} has failed {failures[span.name]} times"
        if span.outcome == "GaveUp" and failures[span.name] < span.attempts:
            yield f"wrong attempts: {span} gives up after {failures[span.name]} failures"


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
        limits = [span.ended for span in attempt.waits if span.ended and (span.kind == "guard" or span.outcome in _TOO_LATE)]
        lifts = [span.began for span in attempt.spans if span.name == "allow_cancel"]
        for span in (each for each in attempt.waits if each.outcome == "CallCancelled" and each.kind in ("step", "ask")):
            lifted_at = max((each for each in lifts if each < span.began), default=-1)
            if any(lifted_at < limit < span.began for limit in limits):
                yield f"wrong cancel: it interrupts {span}, for which it is too late"


def departures(attempts: list[Attempt], begun: dict[object, Span], bound: dict[object, Span], choices: Choices) -> Iterator[str]:
    """Yield each act by which an attempt leaves the path of the earlier ones.

    Args:
        begun: The work of the earlier attempts, by its place.
        bound: The outcomes that new work has followed, in the order in which the method got them.
        choices: The waits that may give one of several outcomes, until new work has followed one. They have no fixed place in the order.
    """
    for number, attempt in enumerate(attempts, 1):
        firsts: dict[object, tuple[float, Span]] = {}
        for moment, span in attempt.work:
            if span.place not in begun:
                firsts.setdefault(span.place, (moment, span))
            elif span.place in bound and span.kind == "step":
                yield f"repeated: {span} runs in attempt {number}, although work has followed its outcome"
        acts = [(moment, f"begins {span}") for moment, span in firsts.values()]
        if attempt.ending in ("done", "letter"):
            acts.append((math.inf, "ends its message"))
        for moment, act in acts[:1]:  # A later act can only have more behind it.
            for violation in _omissions(attempt, moment, begun, bound, choices):
                yield violation.replace("…", f"attempt {number} {act}")

        begun |= {place: span for place, (_, span) in firsts.items()}
        latest = max((span.began for _, span in firsts.values()), default=0)
        for span in outcomes_before(attempt, latest):
            if span.place in begun or (span.kind == "patch" and span.service != "retired"):
                bound.setdefault(span.place, span)
            if span.place in choices:
                choices[span.place] = {span.outcome}


def _omissions(attempt: Attempt, moment: float, begun: dict[object, Span], bound: dict[object, Span], choices: Choices) -> Iterator[str]:
    asked = {span.place for span in attempt.waits if span.began < moment}
    yield from (f"left the path: … before it has asked for {span}" for place, span in begun.items() if place not in asked)
    met = {span.place: span for span in outcomes_before(attempt, moment)}
    for place, span in bound.items():
        outcome = met[place].outcome if place in met else "nothing"
        lacks_patch = (span.outcome, outcome) == ("False", "nothing")  # Older code may lack a patch that was False.
        if outcome not in choices.get(place, {span.outcome}) and not lacks_patch:
            yield f"other outcome: …, but {span} has given {outcome} in place of {span.outcome}"
        elif place in met and met[place].now != span.now and outcome != "CancelledError":
            yield f"other time: …, but now() after {span} differs by {met[place].now - span.now} ms"
    # The method itself decides when it stops a wait, or asks for a patch.
    order = [place for place, span in bound.items() if span.outcome != "CancelledError" and span.kind != "patch" and place not in choices]
    if order != [place for place in met if place in order]:
        yield "other order: …, but has got its outcomes in another order"


def outcomes_before(attempt: Attempt, moment: float) -> list[Span]:
    """Return the waits that have ended before a moment, in that order."""
    return sorted((span for span in attempt.waits if span.ended and span.ended < moment), key=lambda span: span.ended or 0)

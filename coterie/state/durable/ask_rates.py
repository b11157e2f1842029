"""Notices that an actor gets more asks than it answers, and words the warning.

Pure code. It compares totals, so it names no key, and it also sees the asks of senders that set no limits.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from coterie.state.durable.replies import ActorRecord

# At least this many seconds pass between two samples. A node makes a report every five seconds, and for each status request.
INTERVAL: Final = 4.0
INTERVALS: Final = 4  # Only this many recent intervals count.
# An actor is overloaded if it fell behind in this many of the recent intervals. A burst or a takeover touches at most two intervals, and
# the warning outlasts one good interval.
OVERLOADED: Final = 3
GROWTH: Final = 1.1  # Asks count as piling up once an actor gets this many times as many asks as it answers.


class Sample(NamedTuple):
    """An actor at one moment."""

    time: float
    record: ActorRecord
    # The number of keys that wait for a free slot and have an ask in their mailbox.
    in_line: int = 0
    grants: frozenset[object] = frozenset()  # The oldest grants of each worker.
    is_held_up: bool = False  # This is true if a key is stuck, sleeps, or has waited long for another actor.


class Rates(NamedTuple):
    """The asks of one interval, by the second."""

    offered: float  # The asks per second that arrived, whether accepted or refused.
    answered: float
    refused: float
    timed_out: float
    waiting: int  # The number of asks that waited at the end of the interval.
    lacks_slots: bool  # This is true if the asks have waited for a worker, and not just for their own key.


def _excess(before: Sample, after: Sample) -> Rates | None:
    """Return the rates between two samples, if the actor could not keep up."""
    old = before.record
    new = after.record
    answered = new.asks_answered - old.asks_answered
    refused_in_line = new.asks_refused_in_line - old.asks_refused_in_line
    refused = new.asks_refused - old.asks_refused + refused_in_line
    offered = new.asks_accepted - old.asks_accepted + refused
    lacks_slots = bool(before.in_line and after.in_line) or 2 * refused_in_line > refused
    # Asks also pile up behind one slow call, or on the keys of a dead process, while other keys answer. That is not an overload.
    is_held_up = not lacks_slots and (after.is_held_up or not before.grants.isdisjoint(after.grants))
    piles_up = answered > 0 and offered >= GROWTH * answered and not is_held_up
    # Refusals alone are no overload, because a backlog that shrinks needs no remedy.
    if not piles_up and not (refused > 0 and offered > answered):
        return None
    seconds = after.time - before.time
    timed_out = new.asks_timed_out - old.asks_timed_out
    return Rates(offered / seconds, answered / seconds, refused / seconds, timed_out / seconds, new.asks_waiting, lacks_slots)


class AskRates:
    """The recent intervals of one actor."""

    def __init__(self) -> None:
        self._last: Sample | None = None
        self._intervals: deque[Rates | None] = deque(maxlen=INTERVALS)

    def add(self, sample: Sample) -> None:
        last = self._last
        # We start over after a pause, and if the counter has fallen, which means that the actor was created anew.
        if last is None or sample.record.paused_at or sample.record.asks_accepted < last.record.asks_accepted:
            self._intervals.clear()
        elif sample.time < last.time + INTERVAL:
            return
        else:
            self._intervals.append(_excess(last, sample))
        self._last = sample

    @property
    def overload(self) -> Rates | None:
        """The latest rates, if callers have suffered from a lasting excess."""
        found = [rates for rates in self._intervals if rates is not None]
        if len(found) < OVERLOADED:
            return None
        suffers = any(rates.refused or rates.timed_out or rates.waiting >= rates.answered * INTERVAL for rates in found)
        return found[-1] if suffers else None


def why_overloaded(rates: Rates, has_keys: bool, callee: str) -> str:
    """Return the rates and the remedy, as the rest of a sentence about the actor."""
    if not has_keys:
        remedy = "it has one mailbox, so more processes don't help: make its calls faster, divide its work among keys, or ask less"
    elif rates.lacks_slots:
        remedy = "start more processes, or raise its concurrency if its calls mostly wait"
    else:
        remedy = (
            "a few keys get those asks, so more processes don't help: make their calls faster, "
            "divide their work among more keys, or ask less"
        )
    if callee:
        remedy = f"its calls wait for the actor {callee!r}, so check that one first; otherwise, {remedy}"
    parts = [f"it gets {_rate(rates.offered)} asks a second, and answers {_rate(rates.answered)}", f"{rates.waiting:,} wait"]
    if rates.refused or rates.timed_out:
        parts.append(f"{_rate(rates.refused)} a second are refused, and {_rate(rates.timed_out)} time out")
    return f"is overloaded: {'; '.join(parts)}; {remedy}"


def _rate(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"

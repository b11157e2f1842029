"""Keeps back unexpected errors until a call has its stored outcomes. Pure code.

Such an error ends the attempt. Another task may be about to get `GaveUp` or `CallCancelled`, and its undo would then wait for a retry.
To the call and the journal, a deferred error looks like a function or a callee that has taken a little longer to fail.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from coterie.durable.turns.asks import Asked, Beginning, Wait, WaitPhase, beginning_of
from coterie.durable.turns.replay import Replay


class DeferredErrors:
    """The deferred errors of one attempt. Call `advance` when its waits change."""

    def __init__(self, replay: Replay, now: Callable[[], float]) -> None:
        self._replay = replay
        self._now = now
        self._deliveries: dict[Beginning, tuple[Wait, Callable[[], object]]] = {}
        # A wait whose stored outcome is on its way to the call. The errors stay deferred until that outcome has arrived.
        self._awaited: Wait | None = None
        # This wait sends the event `Calm` once the call's tasks have had time to react to their outcomes. It is a wait whose error is held
        # back: its task is still waiting, so its event loop still runs.
        self._reporter: Beginning | None = None
        # Whether the call has got an outcome from the journal since `Calm` was last requested. Its tasks then need more time to react.
        self._is_disturbed = False
        self._seconds = 0.0  # The total seconds during which any error was deferred.
        self._counted_at: float | None = None  # The time up to which `_seconds` is counted, or None while no error is deferred.

    def __contains__(self, start: Beginning) -> bool:
        return start in self._deliveries

    def defer(self, wait: Wait, deliver: Callable[[], object]) -> None:
        start = beginning_of(wait)
        if start.request_calm is None:
            deliver()
        else:
            self._deliveries[start] = wait, deliver

    def deliver(self, start: Beginning) -> None:
        if start is self._reporter:
            self._reporter = None
        if start in self._deliveries:
            _, deliver = self._deliveries.pop(start)
            deliver()

    def deliver_all(self) -> None:
        for deliver in self.take_all().values():
            deliver()

    def take_all(self) -> dict[Wait, Callable[[], object]]:
        deliveries = dict(self._deliveries.values())
        self._deliveries.clear()
        self._reporter = None
        return deliveries

    def take_time(self, wait: Wait) -> float:
        """Return the seconds of deferrals since the last such query for a wait."""
        self._count_time()
        before = wait.deferred_time
        wait.deferred_time = self._seconds
        return self._seconds - before

    def _count_time(self) -> None:
        now = self._now()
        if self._counted_at is not None:
            self._seconds += now - self._counted_at
        self._counted_at = now if self._deliveries else None

    def advance(self) -> None:
        self._count_time()
        if not self._deliveries or self._reporter is not None or (self._awaited is not None and self._is_coming(self._awaited)):
            return
        self._reporter = next(reversed(self._deliveries))
        self._is_disturbed = False
        # `request_calm` is None if the task has just stopped waiting. No request is needed then, because `deliver` is about to be called.
        if (request_calm := self._reporter.request_calm) is not None:
            request_calm()

    def note_releasing(self, held: Collection[Wait]) -> None:
        self._is_disturbed |= self._reporter is not None and any(map(self._is_coming, held))
        for wait in held if self._deliveries else ():
            # An ask that has timed out may still have its callee's error waiting here. `deliver` discards the error of an ended ask.
            if isinstance(wait, Asked):
                self.deliver(wait)

    def note_calm(self, reporter: Beginning, waits: Iterable[Wait]) -> None:
        """Deliver the errors, unless the call has more to react to."""
        if reporter is not self._reporter:
            return
        self._reporter = None
        self._awaited = next(filter(self._is_coming, waits), None)
        if self._awaited is None and not self._is_disturbed:
            self.deliver_all()

    def _is_coming(self, wait: Wait) -> bool:
        # An EARLY outcome is not waited for. It comes only after other outcomes, and those may need a task to get its deferred error first,
        # so each would wait for the other.
        if wait.phase not in (WaitPhase.PENDING, WaitPhase.HELD):
            return False
        stored = self._replay.stored.get(wait.id)
        return bool(wait.mark_id) or (stored is not None and stored.size > 0 and wait not in self._deliveries)

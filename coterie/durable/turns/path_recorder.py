"""Puts the path and the outcomes of an attempt into batches. Pure code.

An event binds later attempts only once further work follows it. So events wait here, and commit with the next beginning. That commit
precedes the work itself. A step's result commits within a few milliseconds anyway, so that the step rarely runs twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container
from typing import Final

from coterie.durable.turns.cancel_gate import CancelGate
from coterie.durable.turns.commits import BATCH_BYTES, Batch
from coterie.state.durable.journal_values import EventKind, Got, Mark, MarkKind, PathEvent, PathNote, Step
from coterie.state.durable.messages import OVERHEAD, Identity, Output, size_of

RESULT_PATIENCE: Final = 0.005  # The seconds for which a result waits for the next beginning, or for the end of its call.
# A replay skips the time of earlier waits, so a timer that spans them fires later than before. An event allows so many seconds for that.
MOST_SKIPPED: Final = 60.0


class Recorder:
    """Collects what one attempt adds to the journal of its message.

    Args:
        batch: Returns the batch that collects the effects of the turn.
        began: When the attempt has begun.
        is_quick: Whether the attempt gets the outcomes of earlier attempts at once.

    Attributes:
        gate: Knows whether a stored failure makes `cancel` too late.
    """

    def __init__(self, batch: Callable[[], Batch], now: Callable[[], float], message: Identity, began: float, is_quick: bool) -> None:
        self._batch = batch
        self._now = now
        self._topic = message.topic
        self._seq = message.seq
        self._began = began
        self._follows_quick_replay = is_quick  # This applies to the first event only.
        self._latest_at = began  # The time of the latest event.
        # No work has followed these events, the marks of their failures, and the ids of their callees' errors.
        self._events: list[PathEvent] = []
        self._marks: list[Mark] = []
        self._refusals: list[bytes] = []
        # The results for which the batch has no room yet. Each has a callback for when it has joined a batch.
        self._results: deque[tuple[Step, Output, Callable[[], object]]] = deque()
        self._filled: Batch | None = None  # The latest batch to which a result was added.
        self.gate = CancelGate()

    def note(self, event: PathEvent, mark: Mark | None = None, refusal: bytes = b"") -> None:
        """Keep an event until work follows it, with its failure or its refused ask."""
        now = self._now()
        event.seconds = max(0.0, min(now - self._began, now - self._latest_at + MOST_SKIPPED))
        self._latest_at = now
        event.follows_quick_replay = self._follows_quick_replay
        self._follows_quick_replay = False
        self._events.append(event)
        if mark is not None:
            self._marks.append(mark)
        if refusal:
            self._refusals.append(refusal)

    def restart(self) -> None:
        """Time the further events as if a quick replay had just ended."""
        self._began = self._latest_at = self._now()
        self._follows_quick_replay = True

    def note_end(self, wait: bytes, mark: Mark | None = None, refusal: bytes = b"", lasted: float = 0.0, label: str = "") -> None:
        self.note(PathEvent(EventKind.ENDED, wait, label=label, lasted=lasted), mark, refusal)

    def store_inputs(self, step: bytes, digests: bytes) -> None:
        """Store the digests of a step's inputs with its beginning."""
        batch = self._batch()
        batch.notes().inputs[step] = digests
        batch.size += len(digests)

    def keep_refusal(self, ask: bytes) -> None:
        """Let each retry meet a callee's deliberate error, even if no work follows it."""
        self._batch().notes().refusals.append(Got(self._topic, self._seq, [ask], False))

    def note_used(self, wait: bytes, name: str, may_end_again: bool) -> None:
        """Add to the end of a `wait_for` that the method has got a value that fits."""
        if (event := next((each for each in reversed(self._events) if each.wait == wait), None)) is not None:
            event.label = name if event.kind is EventKind.ENDED else event.label
        elif may_end_again:  # The work of another thread has stored the end too early. The node takes a value only with this label.
            self.note_end(wait, label=name)

    @property
    def has_events(self) -> bool:
        return bool(self._events)

    def has_unbound(self, kinds: Container[MarkKind]) -> bool:
        """Return whether a failure of these kinds waits for further work."""
        return bool(self._marks) and any(each.kind in kinds and each.outcome is not None for each in self._marks)

    def bind(self) -> None:
        """Store the events so far, since the work that begins now may rely on them."""
        batch = self._batch()
        batch.notes().paths.append(PathNote(self._topic, self._seq, self._events))
        batch.size += sum([OVERHEAD // 2 + len(each.label) + len(each.callee) for each in self._events])
        self._events = []
        for mark in self._marks:
            self.store_mark(mark)
        self._marks.clear()
        if self._refusals:  # A final error stays, even if the message is requeued, or another ask is tried again.
            batch.notes().got.append(Got(self._topic, self._seq, self._refusals, True))
            self.gate.add_failures(*self._refusals)
            self._refusals = []
        if self.gate.has_changed:
            self.store_lifts()

    def store_lifts(self) -> None:
        """Store what `allow_cancel` has lifted, unless it must commit with some events."""
        if not self._events and (ids := self.gate.take_lifts()) is not None:
            batch = self._batch()
            batch.notes().lifted = [each for each in batch.notes().lifted if each[:2] != (self._topic, self._seq)]
            batch.notes().lifted.append(Got(self._topic, self._seq, ids, False))
            batch.size += sum(map(len, ids))

    def store_mark(self, mark: Mark) -> None:
        self._batch().add_mark(mark)
        if mark.outcome is not None:
            self.gate.add_failures(mark.id, *([] if mark.ask is None else [mark.wait]))
        else:  # The method may have stopped a wait before it got the cancel that had landed there.
            self.gate.drop_failure(mark.id)

    def store_result(self, step: Step, result: Output) -> bool:
        """Store a result. Returns False if it needs `queue_result` instead."""
        return not self._results and self._add_result(step, result)

    def queue_result(self, step: Step, result: Output, then: Callable[[], object]) -> None:
        """Store a result later. `then` runs once no later event can commit before it."""
        self._results.append((step, result, then))
        if len(self._results) == 1:
            self._fill_batch()

    def drop_results(self) -> None:
        self._results.clear()

    def _fill_batch(self) -> None:
        while self._results:
            step, result, then = self._results[0]
            if not self._add_result(step, result):
                self._batch().waiters.append(lambda is_stored: self._fill_batch() if is_stored else None)
                return
            self._results.popleft()
            then()

    def _add_result(self, step: Step, result: Output) -> bool:
        """Add a result to the batch, and return True, if that has room."""
        batch = self._batch()
        if batch is self._filled and batch.size >= BATCH_BYTES:
            return False
        self._filled = batch
        batch.notes().results.append((step, result))
        batch.size += size_of(result)
        batch.can_wait = not (batch.begun or batch.waiters)
        batch.patience = RESULT_PATIENCE
        return True

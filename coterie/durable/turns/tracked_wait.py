"""One ask or step of a message, as its attempt tracks it. Pure code."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Iterator
from enum import IntEnum, auto

from coterie.durable.turns.asks import Asked, Beginning, NodeWaitStart, StepStart, Wait
from coterie.state.durable.journal_values import EventKind, MarkKind, PathEvent
from coterie.state.durable.messages import Output


class TrackedPhase(IntEnum):  # Phases are keys of dicts, and an `Enum` computes its hash in Python.
    """Where a wait stands. A failed try leads back from PAUSED or POSTPONED."""

    HELD = auto()  # The wait has no outcome, and runs once the method has asked for the whole path.
    PARKED = auto()  # An earlier attempt has stopped the wait. It never runs, and the method must stop it again.
    READING = auto()  # The wait's outcome is stored, or is about to be, and the turn reads it.
    STARTING = auto()  # The beginning of a step is on its way to the cluster. The function has not run.
    RUNNING = auto()  # The function of a step runs, or its result waits for room in a batch.
    ASKING = auto()  # An ask is on its way to its callee, or the callee handles it.
    WAITING = auto()  # A node wait is on its way to the cluster, or is open there.
    PAUSED = auto()  # A try has failed unexpectedly, and the next one follows after a pause.
    POSTPONED = auto()  # A step has raised `Retry`. The next try follows at the time that it has named, and nothing has failed.
    READY = auto()  # The wait has its outcome, but the method must first get other ones.
    PACED = auto()  # The stored outcome is next, but the wait has not yet lasted as long as it did. See `Cursor.is_paced`.
    RELEASED = auto()  # The outcome is on its way to the method. At most one wait is in this phase.
    ENDED = auto()  # The method has got the outcome, or has stopped the wait, or the attempt is over.


class Tracked:
    """The state of one ask or step, over all its tries in this attempt."""

    def __init__(self, start: Beginning, wait_id: bytes) -> None:
        self.start = start
        self.id = wait_id
        self.phase = TrackedPhase.HELD
        # The method's task awaits this object. It is `start`, or a `StepResult` once the function of a step has ended.
        self.awaited: Wait = start
        # This copy of `start` stands for the wait in a batch, or in a read. It is set in the phases READING, STARTING, ASKING
        # and WAITING.
        self.request: Beginning | None = None
        self.outcome: Output | BaseException | None = None  # It is set from the phase READY on.
        # The mark that the outcome needs if further work follows it. The cluster lacks this failure so far.
        self.failure: tuple[MarkKind, Output] | None = None
        self.has_woken = False  # The method's task sets this without the turn's lock, when it continues with the outcome.
        self.has_begun = False  # Whether this attempt or an earlier one has begun the wait.
        self.has_succeeded = False  # Whether its result is known to exist, even if the method has not got that.
        self.is_refused = False  # Whether its step or callee has raised a deliberate error, even if the method has not got that.
        self.earlier_waits = 0  # The number of waits for which the method had asked when it got the outcome.
        self.began_at = 0.0  # When this attempt has asked for the wait.
        self.lasted = 0.0  # The seconds from then until the phase RELEASED, if the method is a coroutine.
        self.was_paced = False  # Whether the wait has entered the phase PACED for its earlier duration.
        self.is_doubted = False  # Whether it has done so because a timer may have stopped it. See `Cursor.doubts`.
        self.was_held_back = False  # Whether the method has asked for it while it still owed waits of an adopted journal.
        self.has_awaited_timeouts = False  # Whether it has been PACED until asyncio's timeouts have fired again.
        self.digests = b""  # The digests of a step's inputs, unless the journal has them.
        self.failures = 0  # The unexpected errors in all attempts.
        self.last_error = ""
        self.error: BaseException | None = None  # The latest unexpected error or `Retry` in this attempt.
        # This function interrupts the coroutine of a running step.
        self.interrupt: Callable[[], object] | None = None
        # The kind says why the wait is being interrupted, or which stored failure it ends with.
        self.interruption: MarkKind | None = None
        self.retry_at = math.inf  # It is valid in the phase PAUSED.
        self.postponed_until = -math.inf  # No try begins before this time, which the step's latest `Retry` has named.
        self.give_up_at = math.inf
        # The caller's timer for an ask has expired before the ask was under way. Its time then begins again, and ends at `timeout_at`.
        self.owes_timeout: BaseException | None = None
        self.timeout_at = math.inf
        self.due_at = math.inf  # Roughly when the node ends a node wait.
        self.is_over_limit = False  # Whether the wait must end with `TooManyWaits` instead of beginning.
        self.has_left = False  # Whether an earlier attempt has left its process during this wait.

    @property
    def expires_at(self) -> float:
        """When the `timeout` of an ask ends."""
        if self.owes_timeout is not None:
            return self.timeout_at
        start = self.start
        return self.began_at + start.timeout if isinstance(start, Asked) and start.timeout is not None else math.inf

    @property
    def review_at(self) -> float:
        """When a process must act on an open wait, even without an outcome."""
        return min(self.stored_end, self.give_up_at, self.retry_at if self.phase is TrackedPhase.PAUSED else math.inf)

    @property
    def stored_end(self) -> float:
        """The end of a timeout or a postponement, which must outlast the attempt."""
        return self.postponed_until if self.phase is TrackedPhase.POSTPONED else self.expires_at

    def is_due_for_try(self, now: float) -> bool:
        if self.phase is TrackedPhase.PAUSED:
            return now >= self.retry_at
        return self.phase is TrackedPhase.POSTPONED and now >= self.postponed_until

    @property
    def next_time(self) -> float:
        return min(self.review_at, self.due_at)

    @property
    def earliest_end(self) -> float:
        """When the wait may end at the earliest. An answer or a signal may come at once."""
        is_sleep = isinstance(self.start, NodeWaitStart) and self.start.wanted.kind is EventKind.SLEEP
        return self.next_time if is_sleep or self.phase is TrackedPhase.POSTPONED else -math.inf

    def new_request(self) -> Beginning:
        """Return an open copy of `start`, which needs an owner."""
        start = self.start
        request: Beginning
        if isinstance(start, Asked):
            request = Asked(start.ask, start.meaning)
        elif isinstance(start, NodeWaitStart):
            request = NodeWaitStart(start.wanted)
            request.step = start.step
            request.meaning = start.meaning
            request.signal_id = start.signal_id
            request.uses_queue = start.uses_queue
        else:
            request = StepStart(start.name)
            request.step = start.step
        request.is_open = True
        return request

    @property
    def beginning(self) -> PathEvent:
        start = self.start
        if isinstance(start, Asked):
            return PathEvent(EventKind.ASK, self.id, label=start.name, callee=start.ask.actor)
        if isinstance(start, NodeWaitStart):
            return start.event
        return PathEvent(EventKind.STEP, self.id, label=start.name)


class Alarms:
    """The times at which some waits need a review. A wait that has ended needs none."""

    def __init__(self) -> None:
        self.heap: list[tuple[float, int, Tracked]] = []
        self._numbers = itertools.count()

    def add(self, at: float, wait: Tracked) -> None:
        heapq.heappush(self.heap, (at, next(self._numbers), wait))

    @property
    def first(self) -> float:
        while self.heap and self.heap[0][2].phase is TrackedPhase.ENDED:
            heapq.heappop(self.heap)
        return self.heap[0][0] if self.heap else math.inf

    def take_due(self, now: float) -> Iterator[Tracked]:
        while self.first <= now:
            yield heapq.heappop(self.heap)[2]

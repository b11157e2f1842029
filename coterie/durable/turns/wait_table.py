"""Tracks the phase of each wait of one attempt. Pure code.

This is the lowest layer of `Waits`. It keeps the indexes of the waits consistent, and decides nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final, Protocol

from coterie.durable.turns.asks import (
    Asked,
    Beginning,
    Branches,
    NodeWaitStart,
    StepStart,
    Wait,
)
from coterie.durable.turns.cancel_gate import CancelGate
from coterie.durable.turns.commits import Batch
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.idling import IdleTurn, Idling
from coterie.durable.turns.path_recorder import Recorder
from coterie.durable.turns.showing import Showing
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.durable.turns.wait_limits import Allowance
from coterie.state.durable.journal_values import (
    Departure,
    Got,
    Mark,
    MarkKind,
    PathNote,
    Tries,
    mark_of,
)
from coterie.state.durable.messages import Identity, Message, Output
from coterie.state.durable.paths import failure_id

_IDLE: Final = (TrackedPhase.ASKING, TrackedPhase.WAITING, TrackedPhase.PAUSED, TrackedPhase.POSTPONED)
_INDEXED: Final = (TrackedPhase.HELD, TrackedPhase.READY, *_IDLE)
_CLOSED: Final = (TrackedPhase.RELEASED, TrackedPhase.ENDED)
UNDER_WAY: Final = (TrackedPhase.STARTING, *_IDLE)
TIMEOUTS: Final = (MarkKind.TIMED_OUT, MarkKind.INTERRUPTED)


class Waiter(IdleTurn, Protocol):
    """The part of a `Turn` that the waits of its call use."""

    key: str
    repays_asks: bool
    current: Message | None

    @property
    def is_closing(self) -> bool: ...
    def batch(self) -> Batch: ...
    def note_retry(self, error: str) -> None: ...
    def note_begun(self) -> None: ...
    def read_outcome(self, wait: Beginning) -> None: ...
    def note_dropped(self, text: str) -> None: ...
    def record_drop(self) -> None: ...
    def explain_timeout(self, asked: Asked, then: Callable[[BaseException | None], object]) -> None: ...
    def note_waiting(self, waiting: Got) -> None: ...
    def leave(self, waiting: Got, seconds: float) -> None: ...


class WaitTable:
    """The waits of one attempt, by their phases.

    Attributes:
        open: The waits whose outcomes have not been released.
        held: What the call gets as soon as it has a slot.
        running: The steps that have begun, and whose functions run or whose results wait for room in a batch.
        failure: The error with which the attempt fails, however its method ends. Nothing further begins then, and each wait raises
            `AttemptEnded` once the running steps have ended.
        has_withheld_step: Whether the turn is closing, and has kept a wait from beginning. The turn then abandons the call.
        unstorable: The error of a step that has run, but whose result can't be stored.
    """

    _idling: Idling

    def __init__(self, turn: Waiter, around: Surroundings, message: Identity, cursor: Cursor, began: float, blocks: bool) -> None:
        self._turn = turn
        self._around = around
        self._now = around.ports.now
        self._message = message
        self._cursor = cursor
        self._has_path = bool(cursor.path.events)  # Whether an earlier attempt has stored events. If not, the cursor is always done.
        self._recorder = Recorder(turn.batch, self._now, message, began, self._has_path and not cursor.is_paced)
        self._recorder.gate = CancelGate(cursor.path)
        self._showing = Showing(turn.batch)
        self.blocks = blocks

        self._tracked: dict[Wait, Tracked] = {}  # All waits of the attempt, by their `start`.
        self._open: dict[bytes, Tracked] = {}  # The waits before the phase RELEASED, by their ids, oldest first.
        self._in: dict[TrackedPhase, dict[Tracked, None]] = {phase: {} for phase in _INDEXED}
        self._may_idle = False  # Whether any wait has been in a phase of `_IDLE`. Steps that succeed never are.
        self._requests: dict[Wait, Tracked] = {}  # The waits that have a `request`, by that request.
        self._open_asks: dict[bytes, int] = {}  # This counts the open asks by their entry, which asks with a `message_id` share.
        # The steps from the phase STARTING on, until their function has failed or their result has joined a batch.
        # A thread outlasts a wait that the method has stopped.
        self._running: dict[Tracked, None] = {}
        self._due: dict[Tracked, Output | BaseException] = {}  # What `release` hands out next: an outcome, or `RUN`.
        self._released: Tracked | None = None
        self._limited: dict[Tracked, None] = {}  # The waits with `give_up_after` that have begun, and lack an outcome.
        self._allowance = Allowance(cursor)
        self.open: Collection[object] = self._open
        self.held: Collection[object] = self._due
        self.running: Collection[object] = self._running

        # With branches, an outcome or a beginning must wait until the event loop has settled, because a task may be about to cancel
        # a wait, or to choose among the outcomes so far. Each act of the method increments `_activity`.
        self._has_branches = cursor.has_branches
        self._has_method_ended = False
        self._awaits_tasks = False  # Whether the method has ended, but its call must outlast the runs of its tasks.
        self._is_ending = False  # It is set together with `failure`, `has_withheld_step`, `_awaits_tasks` and `_has_method_ended`.
        # Whether work has followed a timeout.
        self._has_timeout = bool(cursor.entries) and any(mark_of(each) in TIMEOUTS and each.size for each in cursor.entries.values())
        self.branches: Branches | None = None
        self.failure: BaseException | None = None
        self.has_withheld_step = False
        self.unstorable: BaseException | None = None

    def _advance(self) -> None:
        """Do what the latest change has made possible."""
        raise NotImplementedError

    def answered(self, request: Wait, outcome: Output) -> None:
        raise NotImplementedError

    def has_woken(self, awaited: Wait) -> None:
        raise NotImplementedError

    @property
    def unfinished(self) -> Collection[Tracked]:
        return self._open.values()

    @property
    def paused(self) -> Collection[Tracked]:
        return self._in[TrackedPhase.PAUSED]

    @property
    def running_steps(self) -> list[str]:
        return [each.start.name for each in self._running]

    def has_step(self, start: StepStart) -> bool:
        return start in self._tracked

    def fail(self, error: BaseException | None) -> None:
        """Let the attempt fail with an error, however its method ends."""
        self.failure = self.failure or error
        self._is_ending |= self.failure is not None

    def _move(self, wait: Tracked, phase: TrackedPhase) -> None:
        """Let a wait enter a phase. It drops the request of the earlier phase."""
        if self._may_idle:
            self._idling.end()
        if (request := wait.request) is not None:
            del self._requests[request]
            wait.request = None
            if wait.phase is TrackedPhase.STARTING and phase is not TrackedPhase.RUNNING:
                request.mark_id = failure_id(wait.id)  # The batch leaves out such a step, or else reports that it has not run.
                self._running.pop(wait, None)
            else:
                request.is_open = False
        if wait.phase in self._in:
            del self._in[wait.phase][wait]
        if phase in self._in:
            self._in[phase][wait] = None
            self._may_idle |= phase in _IDLE
        elif phase in _CLOSED and self._open.pop(wait.id, None) is not None:
            size = wait.start.size
            self._allowance.open_bytes -= size
            self._allowance.ended_bytes += size + (len(wait.outcome.data) if isinstance(wait.outcome, Output) else 0)
            if isinstance(wait.start, Asked):
                self._close_ask(wait.start.entry_id)
        wait.phase = phase

    def _close_ask(self, entry_id: bytes) -> None:
        self._open_asks[entry_id] -= 1
        if not self._open_asks[entry_id]:
            del self._open_asks[entry_id]

    def _new_request(self, wait: Tracked, phase: TrackedPhase, mark_id: bytes = b"") -> Beginning:
        self._move(wait, phase)
        request = wait.new_request()
        request.mark_id = mark_id
        request.owner = self
        wait.request = request
        self._requests[request] = wait
        return request

    def _set_ready(self, wait: Tracked, outcome: Output | BaseException) -> None:
        self._move(wait, TrackedPhase.READY)
        self._limited.pop(wait, None)
        wait.outcome = outcome
        wait.has_succeeded = isinstance(outcome, Output)
        if isinstance(wait.start, NodeWaitStart) and isinstance(outcome, Output):
            wait.start.note_end(outcome)

    def _withdraw(self, wait: Tracked) -> None:
        """Stop waiting for a callee, or the cluster could see a deadlock that is none."""
        if wait.start.is_ask and self._open_asks.get(wait.start.entry_id, 0) <= (wait.id in self._open):
            self._turn.batch().withdrawn.append(wait.start.entry_id)

    def _mark(self, wait: Tracked, kind: MarkKind, outcome: Output | None) -> Mark:
        start = wait.start
        seconds = max(0.0, self._now() - wait.began_at)
        return Mark(failure_id(wait.id), self._message.topic, self._message.seq, kind, start.entry_id, start.name, outcome, seconds)

    def _bind(self) -> None:
        self._has_timeout |= self._recorder.has_unbound(TIMEOUTS)
        self._recorder.bind()
        self._showing.store()

    def _store(self, tries: Tries | None = None, departure: Departure | None = None, left: dict[bytes, float] | None = None) -> None:
        now = self._now()
        seconds = None if left is None else {wait: None if end == math.inf else max(0.0, end - now) for wait, end in left.items()}
        self._turn.batch().notes().paths.append(PathNote(self._message.topic, self._message.seq, [], tries, departure, seconds))


def resolve_wait(wait: Tracked, outcome: Output | BaseException) -> None:
    awaited = wait.awaited
    if not awaited.reply.done:
        awaited.outcome = outcome
        awaited.is_open = False
        if isinstance(outcome, BaseException):
            wait.start.error = outcome
        awaited.resolve(outcome)

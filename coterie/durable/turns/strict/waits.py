"""The state machine of one attempt at a message with `strict=True`. Pure code.

1. The method never sees an unexpected error of a step or a callee. The wait is tried again, until it succeeds or gives up.
2. The method gets one outcome at a time. Once further work follows an outcome, each later attempt gets it in the same order.
3. Nothing new begins until the method has asked for the whole stored path. If the method doesn't, the attempt fails with `PathChanged`.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, Protocol

from coterie.actors.errors import DeadlineExceeded, InvalidRequest, describe
from coterie.durable.encoding.failures import is_deliberate, is_unstorable, overtime
from coterie.durable.turns.asks import (
    RUN,
    Asked,
    AttemptEnded,
    Beginning,
    Branches,
    Cancelled,
    Guard,
    Inspected,
    Interruptible,
    MethodEnded,
    NodeWaitStart,
    Overtime,
    Settled,
    SignalUsed,
    StepFailed,
    StepResult,
    StepStart,
    Uncancelled,
    Wait,
    WaitEvent,
    WaitPhase,
    Woken,
    beginning_of,
    error_for,
)
from coterie.durable.turns.commits import Batch
from coterie.durable.turns.deadlines import PAUSE_SHARE
from coterie.durable.turns.pauses import pause_after
from coterie.durable.turns.replay import describe_wait, listed
from coterie.durable.turns.stored_failures import causes_of, error_of_mark, is_seen_by_caller
from coterie.durable.turns.strict.allowance import Allowance
from coterie.durable.turns.strict.cursor import Cursor
from coterie.durable.turns.strict.idling import STAY, IdleTurn, Idling
from coterie.durable.turns.strict.names import WaitNames
from coterie.durable.turns.strict.recorder import Recorder
from coterie.durable.turns.strict.tracked import Alarms, StrictPhase, Tracked
from coterie.durable.turns.surroundings import Surroundings
from coterie.state.durable.commands import (
    KEPT_TEXT,
    Departure,
    EventKind,
    Got,
    Identity,
    Mark,
    MarkedAsk,
    MarkKind,
    Output,
    PathEvent,
    PathNote,
    Tries,
    key_in,
    mark_of,
    size_of,
)
from coterie.state.durable.paths import failure_id

_IDLE: Final = (StrictPhase.ASKING, StrictPhase.WAITING, StrictPhase.PAUSED)
_UNDER_WAY: Final = (StrictPhase.STARTING, *_IDLE)
_TIMEOUTS: Final = (MarkKind.TIMED_OUT, MarkKind.INTERRUPTED)
_METHOD_HAS_ENDED: Final = "the method that made this ask or step has ended"


class StrictWaiter(IdleTurn, Protocol):
    """The part of a `Turn` that a strict attempt uses."""

    key: str
    repays_asks: bool

    @property
    def is_closing(self) -> bool: ...
    def batch(self) -> Batch: ...
    def note_retry(self, error: str) -> None: ...
    def note_begun(self) -> None: ...
    def read_outcome(self, wait: Beginning) -> None: ...
    def note_dropped(self, text: str) -> None: ...
    def explain_timeout(self, asked: Asked, then: Callable[[BaseException | None], object]) -> None: ...
    def note_waiting(self, waiting: Got) -> None: ...
    def leave(self, waiting: Got, seconds: float) -> None: ...


class StrictWaits:
    """The asks and steps of one attempt. Call `flush` at `wake_at`.

    Args:
        call: Identifies the message.
        began: When the attempt has begun.
        blocks: False if the call is a coroutine.

    Attributes:
        failure: The error with which the attempt fails, however its method ends. Nothing further begins then, and each wait raises
            `AttemptEnded` once the running steps have ended.
        unstorable: The error of a step that has run, but whose result can't be stored.
        pause: The seconds until the next attempt, if this one has ended only to spend the pause of a wait outside its process.
        waiting: The waits whose outcomes must end that pause, if there are any.
        has_withheld_step: Whether the turn is closing, and has kept a wait from beginning. The turn then abandons the call.
        since: When the call last began to wait.
        released_at: When it last got an outcome.
    """

    # Each outcome waits for a slot in the same way, and no read extends a limit.
    has_given_up: Final = False
    extended_until: Final = -math.inf

    def __init__(
        self, turn: StrictWaiter, around: Surroundings, message: Identity, call: tuple[str, ...], cursor: Cursor, began: float, blocks: bool
    ) -> None:
        self._turn = turn
        self._around = around
        self._now = around.ports.now
        self._message = message
        self._cursor = cursor
        self._names = WaitNames(call, cursor.entries)
        self._recorder = Recorder(turn.batch, self._now, message, began, bool(cursor.path.events) and not cursor.is_paced)
        self.blocks = blocks

        self._tracked: dict[Wait, Tracked] = {}  # All waits of the attempt, by their `start`.
        self._open: dict[bytes, Tracked] = {}  # The waits before the phase RELEASED, by their ids, oldest first.
        self._in: dict[StrictPhase, dict[Tracked, None]] = {phase: {} for phase in (StrictPhase.HELD, StrictPhase.READY, *_IDLE)}
        # This heap has the waits whose outcomes have arrived between two attempts, in the order of their arrival.
        self._arrived: list[tuple[int, int, Tracked]] = []
        self._requests: dict[Wait, Tracked] = {}  # The waits that have a `request`, by that request.
        self._open_asks: Counter[bytes] = Counter()  # The open asks by the id of their entry, which asks with a `message_id` share.
        # The steps from the phase STARTING on whose function has not ended. A thread outlasts a wait that the method has stopped.
        self._running: dict[Tracked, None] = {}
        self._due: dict[Tracked, Output | BaseException] = {}  # What `release` hands out next: an outcome, or `RUN`.
        self._released: Tracked | None = None
        self._patches: dict[str, bool] = {}
        self._alarms = Alarms()  # The ends of pauses, and the timeouts that have begun again.
        self._deadlines = Alarms()  # The ends of `give_up_after`.
        self._limited: dict[Tracked, None] = {}  # The waits with `give_up_after` that have begun, and lack an outcome.

        # With branches, an outcome or a beginning must wait until the event loop has settled, because a task may be about to cancel
        # a wait, or to choose among the outcomes so far. Each act of the method increments `_activity`.
        self._has_branches = cursor.has_branches
        self._activity = 0
        self._settled_at = -1  # The `_activity` at which the loop has last settled.
        self._settling: int | None = None  # The `_activity` at the request for `Settled` that is under way.
        self._progress_at = self._now()  # When the method has last got further in the stored path.
        self.failing_since = math.inf  # When a wait has first failed, since a failing wait has last ended.
        self.branches: Branches | None = None
        self._idling = Idling(self, turn, self._now)
        self._is_noted = False  # Whether the cluster knows that the call only waits, with nothing to add since.
        self._is_leaving = False

        self._allowance = Allowance(cursor)
        self._freed = 0  # The bytes that the cluster frees on its disks when the message ends.
        self._is_cancelled = cursor.path.is_cancelled
        self._cancelling: Tracked | None = None  # The step whose coroutine is being interrupted for a cancel.
        self._has_method_ended = False
        # This function cancels a coroutine that outlasts its failed attempt, such as one that waits for a queue of its own tasks.
        self._abort: Callable[[], object] | None = None
        self._has_departure = bool(cursor.path.departure.expected)  # Whether operators still see an earlier attempt's departure.
        # Whether work has followed a timeout.
        self._has_timeout = any(mark_of(each) in _TIMEOUTS and each.size for each in cursor.entries.values())
        self._failing: Tracked | None = None  # The wait whose unexpected error is the `failure`.

        self.failure: BaseException | None = None
        self.unstorable: BaseException | None = None
        self.pause: float | None = None
        self.waiting: Got | None = None
        self.has_withheld_step = False
        self.since = self.released_at = math.inf

    # -- for the turn -----------------------------------------------------------------------------------------------------------

    @property
    def open(self) -> Collection[object]:
        return self._open

    @property
    def held(self) -> Collection[object]:
        """What the call gets as soon as it has a slot."""
        return self._due

    @property
    def is_asking(self) -> bool:
        """Whether the call waits for something that may take long, and needs no slot."""
        return bool(self._open_asks or self._in[StrictPhase.WAITING] or self._in[StrictPhase.PAUSED]) or self._is_stalled

    @property
    def runs_step(self) -> bool:
        return bool(self._running)

    @property
    def running_steps(self) -> list[str]:
        return [each.start.name for each in self._running]

    def has_step(self, start: StepStart) -> bool:
        return start in self._tracked

    def needs_callee(self, wait: Beginning) -> bool:
        """Return whether it waits outside this process, and has no stored outcome."""
        phases = StrictPhase.HELD, StrictPhase.ASKING, StrictPhase.WAITING
        return isinstance(wait, Asked | NodeWaitStart) and self._tracked[wait].phase in phases

    def is_own_cancel(self, error: BaseException) -> bool:
        """Return whether an error is this message's own `CallCancelled`."""
        while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        return any(each.outcome is error and each.interruption is MarkKind.CANCELLED for each in list(self._tracked.values()))

    def describe_effects(self) -> str:
        """Name the asks and steps that may have had an effect."""
        return listed(describe_wait(each.start) for each in self._tracked.values() if _has_effect(each.start))

    def describe_finished(self) -> str:
        """Name those that have succeeded."""
        finished = [each.start for each in self._tracked.values() if isinstance(each.outcome, Output)]
        return listed(describe_wait(each) for each in finished if _has_effect(each))

    def remark_on(self, error: BaseException) -> str:
        """Return what an operator should know about the error of the attempt, or ""."""
        if self._failing is not None:
            return _remark_on_retries(self._failing)
        is_timeout = self.failure is None and any(isinstance(each, TimeoutError | DeadlineExceeded) for each in causes_of(error))
        if is_timeout and self._has_timeout:
            return " (further work has followed a timeout, so each attempt meets that timeout again; catch it, or skip the message)"
        return ""

    @property
    def longest_pause(self) -> float:
        """The seconds after which a retry must begin, so that a wait can give up."""
        return max(0.0, min([each.give_up_at for each in self._limited], default=math.inf) - self._now())

    @property
    def attempts_left(self) -> int | None:
        """The tries that remain for the wait whose error ends this attempt, if limited."""
        wait = self._failing
        return None if wait is None or wait.start.attempts is None else max(0, wait.start.attempts - wait.failures)

    # -- the method asks for a wait ---------------------------------------------------------------------------------------------

    def add(self, start: Beginning, is_limited: bool) -> None:
        """Take a wait of the method.

        Raises:
            InvalidRequest, PayloadTooLarge, TooManyWaits: The call has exceeded a limit, or has used a name twice.
        """
        self._note_activity()
        start.belong_to(self._message)
        wait = Tracked(start, self._names.identify(start))
        if not self._cursor.knows(wait.id):
            try:
                wait.is_over_limit = not self._allowance.admit(start, is_limited)
            except BaseException:
                self._names.free(start)
                raise
        start.reports = start.is_strict = True
        start.phase = WaitPhase.PENDING
        start.join(self)
        self._abort = start.abort
        self.branches = start.branches
        self._idling.end()
        wait.began_at = self._now()
        if not (self._open or self._due):
            self.since = wait.began_at
        self._has_branches |= bool(self._open) or self._released is not None
        self._tracked[start] = self._open[wait.id] = wait
        self._in[wait.phase][wait] = None
        self._allowance.open_bytes += start.size
        if isinstance(start, Asked):
            self._open_asks[start.entry_id] += 1
            self._is_noted &= start.timeout is None
        if self._cursor.knows(wait.id):
            self._replay(wait)
        self._advance()

    def _replay(self, wait: Tracked) -> None:
        """Let a wait that an earlier attempt began end as it did then."""
        cursor = self._cursor
        cursor.note_asked(wait.id)
        self._allowance.note_replayed()
        self._progress_at = self._now()
        if (tries := cursor.path.tries.get(wait.id)) is not None:
            wait.failures = tries.failures
            wait.last_error = tries.error
        start = wait.start
        if wait.id in cursor.left:
            wait.has_left = True
            if isinstance(start, Asked) and start.timeout is not None:
                wait.owes_timeout = start.late()
                wait.timeout_at = min(cursor.left[wait.id], self._now() + start.timeout)
        if isinstance(start, NodeWaitStart):
            start.was_used = cursor.has_used(wait.id)
        failure = cursor.failure_of(wait.id)
        entry = cursor.entries.get(start.entry_id)
        if failure is MarkKind.INTERRUPTED and cursor.has_end(wait.id):
            self._move(wait, StrictPhase.PARKED)
        elif failure not in (None, MarkKind.INTERRUPTED):
            self._read_stored(wait, failure_id(wait.id))
        elif entry is not None and entry.size:
            self._read_stored(wait)

    def _read_stored(self, wait: Tracked, mark_id: bytes = b"") -> None:
        entry_id = mark_id or wait.start.entry_id
        if not self._cursor.has_end(wait.id):
            heapq.heappush(self._arrived, (self._cursor.entries[entry_id].order, len(self._tracked), wait))
        outcome = self._cursor.path.outcomes.get(entry_id)
        if outcome is not None and outcome.kind != "error":
            self._set_ready(wait, outcome)
        elif outcome is not None and mark_id:
            self._take_failure(wait, outcome)
        else:  # The error of a callee is read anew, since another ask of this attempt may have run that callee again.
            self._turn.read_outcome(self._new_request(wait, StrictPhase.READING, mark_id))

    def patched(self, name: str, is_retired: bool) -> bool:
        """Return whether the message takes the new side of a change."""
        self._note_activity()
        if name not in self._patches:
            wait_id = self._names.of_patch(name)
            if self._cursor.knows(wait_id):
                self._cursor.note_asked(wait_id)
                self._progress_at = self._now()
            elif self._cursor.is_at_end and not is_retired:
                self._recorder.note(PathEvent(EventKind.PATCH, wait_id, label=name))
            # An earlier attempt that got further has passed this place without the patch. The path only grows, so that answer stays.
            self._patches[name] = self._cursor.knows(wait_id) or self._cursor.is_at_end
        self._advance()
        return is_retired or self._patches[name]

    # -- deciding what happens next ---------------------------------------------------------------------------------------------

    def _move(self, wait: Tracked, phase: StrictPhase) -> None:
        """Let a wait enter a phase. It drops the request of the earlier phase."""
        self._idling.end()
        if (request := wait.request) is not None:
            del self._requests[request]
            wait.request = None
            if wait.phase is StrictPhase.STARTING and phase is not StrictPhase.RUNNING:
                request.mark_id = failure_id(wait.id)  # The batch leaves out such a step, or else reports that it has not run.
                self._running.pop(wait, None)
            else:
                request.phase = WaitPhase.ENDED
        if wait.phase in self._in:
            del self._in[wait.phase][wait]
        if phase in self._in:
            self._in[phase][wait] = None
        if phase in (StrictPhase.RELEASED, StrictPhase.ENDED) and self._open.pop(wait.id, None) is not None:
            self._allowance.open_bytes -= wait.start.size
            if isinstance(wait.start, Asked):
                self._close_ask(wait.start.entry_id)
        wait.phase = phase

    def _close_ask(self, entry_id: bytes) -> None:
        self._open_asks[entry_id] -= 1
        if not self._open_asks[entry_id]:
            del self._open_asks[entry_id]

    def _note_activity(self) -> None:
        """Note an act of the method. An outcome that has caused it comes first."""
        self._activity += 1
        self._note_woken()

    def _is_settled(self, wait: Tracked) -> bool:
        """Return whether the method has reacted to all so far. If not, find out when."""
        if self._released is not None:
            return False
        if wait.start.settle is None or not self._has_branches or self._settled_at == self._activity:
            return True
        if self._settling is None:
            self._settling = self._activity
            wait.start.settle()
        return False

    @property
    def _is_ending(self) -> bool:
        return self.failure is not None or self._has_method_ended or self.has_withheld_step

    def _advance(self) -> None:
        self._note_woken()
        if self._cursor.is_done and not self._is_ending:
            self._begin_held()
            self._land_cancel()
        if not self._is_ending:
            self._release_next()
            self._check_ending(self._now())
        if self.only_waits:
            self._idling.begin(has_asks=bool(self._in[StrictPhase.ASKING]))
        else:
            self._idling.end()
        if (self.failure is not None or self._has_method_ended) and not self._running:  # A task group would cancel a running step.
            self._end_all(AttemptEnded(_METHOD_HAS_ENDED if self.failure is None else str(self.failure)))
            if self._abort is not None:
                self._abort()
                self._abort = None

    def _begin_held(self) -> None:
        if self._has_departure:
            self._has_departure = False
            self._store(departure=Departure(self._cursor.path.departure.number))
        held = self._in[StrictPhase.HELD]
        if not held or not self._is_settled(next(iter(held))):
            return
        if self._turn.is_closing:  # The end of the grace period could cut the work off, or the stop could look like the method's own.
            self.has_withheld_step = True
            return
        waits = list(held)
        if new := [each for each in waits if each.error is None and self._cursor.is_new(each.id)]:
            for wait in new:
                self._recorder.note(wait.beginning)
                if isinstance(wait.start, NodeWaitStart) and wait.start.problem:
                    self._turn.note_dropped(f"a value of the signal {wait.start.name!r} that doesn't fit its type: {wait.start.problem}")
            self._bind()
            self._turn.note_begun()
        began = self._cursor.began
        for wait in waits:
            if isinstance(wait.start, NodeWaitStart):  # A wait that takes over after a dropped value counts from the first beginning.
                began.setdefault(wait.id, began.get(wait.start.wanted.dropped, self._now()))
            if (seconds := wait.start.give_up_after) is not None and wait not in self._limited:
                self._limit(wait, seconds)
            self._try(wait)

    def _bind(self) -> None:
        self._has_timeout |= self._recorder.has_unbound(_TIMEOUTS)
        self._recorder.bind()

    def _limit(self, wait: Tracked, seconds: float) -> None:
        wait.give_up_at = self._cursor.began.get(wait.id, self._now()) + seconds
        self._deadlines.add(wait.give_up_at, wait)
        self._limited[wait] = None

    def _release_next(self) -> None:
        """Choose the outcome that the method gets next, if one is due."""
        event = self._cursor.next
        if event is None:
            while self._arrived and self._arrived[0][2].phase not in (StrictPhase.READING, StrictPhase.READY):
                heapq.heappop(self._arrived)
            wait = self._arrived[0][2] if self._arrived else next(iter(self._in[StrictPhase.READY]), None)
        else:
            wait = self._open.get(event.wait) if event.kind is EventKind.ENDED else None
        if wait is None or wait.phase is not StrictPhase.READY:
            return
        seconds = wait.began_at + self._cursor.duration_of(wait.id) - self._now()
        if seconds > 0 and not wait.was_paced and wait.start.on_postponed is not None:
            self._move(wait, StrictPhase.PACED)
            wait.was_paced = True
            wait.start.on_postponed(seconds)  # The timer runs beside the method's own, and the class's `timeout` leaves it out.
        elif self._is_settled(wait):
            assert wait.outcome is not None
            wait.lasted = 0.0 if self.blocks else max(0.0, self._now() - wait.began_at)
            self._move(wait, StrictPhase.RELEASED)
            self._released = wait
            self._due[wait] = wait.outcome

    def release(self) -> None:
        """Let the call continue with what is due."""
        self.released_at = self._now()
        while self._due:
            wait = next(iter(self._due))
            outcome = self._due.pop(wait)
            _resolve(wait, outcome)
            if wait is self._released and wait.start.blocks:
                wait.has_woken = True
                self._advance()

    def has_woken(self, awaited: Wait) -> None:
        """Note that a task continues. Its event loop calls this without the turn's lock."""
        start = beginning_of(awaited)
        if awaited.outcome is not RUN and start.report is not None:
            self._tracked[start].has_woken = True
            if self._has_branches:  # Otherwise no wait depends on this one, and the method's next act notices it.
                start.report(Woken())

    def _freed_by(self, wait: Tracked) -> int:
        """Return the bytes that a wait counts as freed on a full disk."""
        start, outcome = wait.start, wait.outcome
        if start.is_ask:
            return start.size if self._turn.repays_asks else 0
        if not isinstance(outcome, Output):
            return start.size
        # The cluster adds the headers of a node wait's outcome, so no call has paid for them.
        return start.size + size_of(outcome._replace(headers=None) if isinstance(start, NodeWaitStart) else outcome)

    def _note_woken(self) -> None:
        """Record an outcome once the method has it. A cancellation could come first."""
        wait = self._released
        if wait is None or not wait.has_woken:
            return
        self._activity += 1
        self._released = None
        self._allowance.has_met_limit |= wait.interruption is MarkKind.EXHAUSTED
        if self._cursor.has_end(wait.id):
            self._note_replayed(wait)
        else:
            self._freed += self._freed_by(wait)  # A replayed wait counts nothing, or each return of a call would earn its whole journal.
            is_refused = wait.start.is_ask and isinstance(wait.outcome, BaseException) and wait.failure is None
            mark = wait.failure and self._mark(wait, *wait.failure)
            self._recorder.note_end(wait.id, mark, wait.start.entry_id if is_refused else b"", wait.lasted)
        self._close(wait)

    def _note_replayed(self, wait: Tracked) -> None:
        self._cursor.note_ended(wait.id)
        self._progress_at = self._now()

    def _close(self, wait: Tracked) -> None:
        self._move(wait, StrictPhase.ENDED)
        self._limited.pop(wait, None)
        if wait.error is not None and not self._in[StrictPhase.PAUSED]:
            self.failing_since = math.inf
        if not isinstance(wait.outcome, Output) or isinstance(wait.start, Guard | NodeWaitStart):
            self._names.free(wait.start)

    # -- trying a wait ----------------------------------------------------------------------------------------------------------

    def _new_request(self, wait: Tracked, phase: StrictPhase, mark_id: bytes = b"") -> Beginning:
        self._move(wait, phase)
        start = wait.start
        request: Beginning
        if isinstance(start, Asked):
            request = Asked(start.ask, start.meaning)
        else:
            request = NodeWaitStart(start.wanted) if isinstance(start, NodeWaitStart) else StepStart(start.name)
            request.step = start.step
        request.mark_id = mark_id
        request.phase = WaitPhase.PENDING
        request.join(self)
        wait.request = request
        self._requests[request] = wait
        return request

    def _try(self, wait: Tracked) -> None:
        """Store the beginning of a try, unless the wait must end instead."""
        if (kind := MarkKind.GUARD if isinstance(wait.start, Guard) else self._reason_to_end(wait)) is not None:
            self._end_for_good(wait, kind)
            return
        batch = self._turn.batch()
        if wait.start.is_ask and wait.error is not None:  # The cluster lets a failed callee run again only in a new round.
            batch.notes().retried.append((self._message.topic, self._message.seq))
        start = wait.start
        phase = StrictPhase.ASKING if start.is_ask else StrictPhase.WAITING if isinstance(start, NodeWaitStart) else StrictPhase.STARTING
        batch.begun.append(self._new_request(wait, phase))
        batch.size += start.size + len(start.name)
        if phase is StrictPhase.STARTING:
            self._running[wait] = None
        elif isinstance(start, NodeWaitStart):
            milliseconds = start.wanted.milliseconds if start.is_timed else 0
            wait.due_at = self._now() + start.seconds_left if milliseconds is None else self._cursor.began[wait.id] + milliseconds / 1000
        self._restart_timeout(wait)

    def answered(self, request: Wait, outcome: Output) -> None:
        """Take the cluster's answer to a request."""
        if (wait := self._requests.get(request)) is None:
            return
        start = wait.start
        if outcome is RUN:
            self._move(wait, StrictPhase.RUNNING)
            self._due[wait] = RUN
        elif outcome.kind != "error":
            self._set_ready(wait, outcome)
        elif request.mark_id:
            self._take_failure(wait, outcome)
        elif not isinstance(start, Asked):  # The node has refused a signal or a cancel.
            refusal = InvalidRequest(outcome.data.decode(errors="replace"))
            self._fail_try(wait, refusal, describe(refusal))
        elif is_seen_by_caller(error := error_for(start.ask, outcome)):
            self._set_ready(wait, error)
        else:
            self._fail_try(wait, error, describe(error))
        self._advance()
        self._turn.follow_waits()

    def _take_failure(self, wait: Tracked, mark: Output) -> None:
        error = error_of_mark(wait.start, mark)
        wait.interruption = MarkKind(mark.target)
        if isinstance(wait.start, NodeWaitStart):
            wait.start.note_end(mark)
        if wait.interruption is MarkKind.RAISED and not is_deliberate(error):  # This process can't rebuild the step's error.
            self.fail(error)
        else:
            self._set_ready(wait, error)

    def _set_ready(self, wait: Tracked, outcome: Output | BaseException) -> None:
        self._move(wait, StrictPhase.READY)
        self._limited.pop(wait, None)
        wait.outcome = outcome
        if isinstance(wait.start, NodeWaitStart) and isinstance(outcome, Output):
            wait.start.note_end(outcome)

    def _leave_function(self, wait: Tracked, awaited: StepResult) -> None:
        """Note that the function of a step has ended, and that its task awaits `awaited`."""
        self._running.pop(wait, None)
        wait.interrupt = None
        wait.awaited = awaited
        awaited.join(self)
        awaited.phase = WaitPhase.PENDING
        if self._cancelling is wait:
            self._cancelling = None

    def end_step(self, awaited: StepResult, result: Output | None) -> None:
        """Take the result of a step. None: its task has left it without one."""
        wait = self._tracked[awaited.start]
        if result is None:
            self._running.pop(wait, None)
        else:
            self._leave_function(wait, awaited)
            self._allowance.result_bytes += size_of(result)
            self._recorder.store_result(awaited.start.step, result, partial(self._take_result, wait, result))
        self._advance()

    def _take_result(self, wait: Tracked, result: Output) -> None:
        if wait.phase is StrictPhase.ENDED:  # The method has stopped the wait, and its thread has ended since.
            _resolve(wait, result)
            return
        wait.interruption = None
        self._set_ready(wait, result)
        self._advance()
        self._turn.follow_waits()

    def _fail_step(self, wait: Tracked, event: StepFailed) -> None:
        self._leave_function(wait, event.wait)
        if wait.phase is StrictPhase.ENDED:
            _resolve(wait, event.error)
        elif wait.interruption is not None and not self._is_ending:
            self._end_for_good(wait, wait.interruption)
        elif event.outcome is not None:
            wait.failure = MarkKind.RAISED, event.outcome
            self._set_ready(wait, event.error)
        else:
            self._fail_try(wait, event.error, event.text)

    def _fail_try(self, wait: Tracked, error: BaseException, text: str) -> None:
        """Count an unexpected error, and pause before the next try."""
        if self._cursor.has_end(wait.id):  # An earlier attempt took this outcome for a deliberate one, and has acted on it.
            self.fail(error)
            return
        now = self._now()
        wait.failures += 1
        wait.error = error
        wait.last_error = text[:KEPT_TEXT]
        self._store(tries=Tries(wait.id, wait.failures, wait.last_error))
        start = wait.start
        if start.give_up_after is not None and wait not in self._limited:
            self._limit(wait, start.give_up_after)
        cap = math.inf if start.give_up_after is None else start.give_up_after * PAUSE_SHARE
        around = self._around
        wait.retry_at = now + pause_after(wait.failures, around.rules, around.max_backoff, (around.actor, wait.id.hex()), cap)
        self.failing_since = min(self.failing_since, now)
        self._is_noted = False
        self._move(wait, StrictPhase.PAUSED)
        self._alarms.add(wait.retry_at, wait)
        self._restart_timeout(wait)
        self._review(wait)
        if wait.phase is StrictPhase.PAUSED and self._leave_at > now:
            self._turn.note_retry(text + _remark_on_retries(wait))
            around.warn(text + _remark_on_retries(wait), error, self._turn.key)

    def _store(self, tries: Tries | None = None, departure: Departure | None = None, left: dict[bytes, float] | None = None) -> None:
        now = self._now()
        seconds = None if left is None else {wait: None if end == math.inf else max(0.0, end - now) for wait, end in left.items()}
        self._turn.batch().notes().paths.append(PathNote(self._message.topic, self._message.seq, [], tries, departure, seconds))

    # -- the method stops a wait ------------------------------------------------------------------------------------------------

    def report(self, start: Beginning, event: WaitEvent) -> None:
        """Take what has happened to a wait inside the call."""
        wait = self._tracked[start]
        match event:
            case StepFailed():
                self._fail_step(wait, event)
            case Cancelled():
                self._note_activity()
                self._stop(wait, event.error)
            case Interruptible() if wait.phase is StrictPhase.RUNNING:
                wait.interrupt = event.interrupt
                self._review(wait)
            case Uncancelled() if wait.phase is StrictPhase.PACED:
                self._move(wait, StrictPhase.READY)
            case Settled() if self._settling is not None:
                self._settled_at = self._settling
                self._settling = None
            case Overtime() if self._is_stalled and not all(map(self._cursor.knows, self._open)):
                self._depart()  # The class's timeout may be shorter than the limit of a stall, and must not hide the cause.
            case Overtime():
                self.fail(overtime(self._around.timeout))
            case MethodEnded():
                self._has_method_ended = True
            case SignalUsed():
                self._note_woken()
                self._recorder.note_used(wait.id, start.name)
            case Inspected():
                self._idling.take_work(event.period, event.work)
        self._advance()

    def _stop(self, wait: Tracked, error: BaseException) -> None:
        """End a wait whose task has been cancelled, even if its outcome is on its way."""
        if wait.phase is StrictPhase.ENDED:
            return
        has_begun = wait.phase is not StrictPhase.HELD or wait.error is not None or self._cursor.knows(wait.id)
        # If an earlier attempt got an outcome here, its event stays pending, so the cursor lets nothing further through.
        if wait.phase is StrictPhase.PARKED:
            self._note_replayed(wait)
        elif has_begun and not self._cursor.has_end(wait.id):
            is_timed = isinstance(wait.start, NodeWaitStart) and wait.start.is_timed  # Stopping such a wait is no failure.
            self._recorder.note_end(wait.id, self._mark(wait, MarkKind.INTERRUPTED, None if is_timed else Output("error", "", b"")))
        if wait is self._released:
            self._released = None
        if wait is self._cancelling:
            self._cancelling = None
        self._due.pop(wait, None)
        wait.outcome = error
        self._close(wait)
        self._withdraw(wait)
        _resolve(wait, error)

    def _withdraw(self, wait: Tracked) -> None:
        """Stop waiting for a callee, or the cluster could see a deadlock that is none."""
        if wait.start.is_ask and self._open_asks[wait.start.entry_id] <= (wait.id in self._open):
            self._turn.batch().withdrawn.append(wait.start.entry_id)

    def give_up(self, start: Beginning, error: BaseException) -> None:
        """Take the timeout of an ask, or an error that has arisen beside a wait."""
        if (wait := self._tracked.get(start)) is None:
            return
        self._note_woken()
        # Once a wait has ended, only the decoding of its result can still fail. The late error of a stopped thread concerns nobody.
        is_undecodable = isinstance(wait.outcome, Output) and isinstance(error, Exception)
        if start.is_ask and isinstance(error, DeadlineExceeded):
            # A slow replay must not replace a stored outcome, or take the time of an ask that has not left yet.
            wait.owes_timeout = error
            wait.timeout_at = self._now() if wait.phase in _UNDER_WAY else math.inf
            self._review(wait)
        elif wait.phase is not StrictPhase.ENDED or is_undecodable:
            # An outcome can't be stored or decoded, or a function has raised `SystemExit`. The method must not act on that.
            self.unstorable = error if is_unstorable(error) else self.unstorable
            self.fail(error)
            self._close(wait)
        self._advance()

    def _restart_timeout(self, wait: Tracked) -> None:
        if wait.owes_timeout is not None and isinstance(wait.start, Asked):
            if wait.timeout_at == math.inf:
                wait.timeout_at = self._now() + (wait.start.timeout or 0.0)
            self._alarms.add(wait.timeout_at, wait)

    def _mark(self, wait: Tracked, kind: MarkKind, outcome: Output | None) -> Mark:
        start = wait.start
        seconds = max(0.0, self._now() - wait.began_at)
        return Mark(failure_id(wait.id), self._message.topic, self._message.seq, kind, start.entry_id, start.name, outcome, seconds)

    # -- giving up and cancelling -----------------------------------------------------------------------------------------------

    def cancel(self) -> None:
        """Let the first wait without an outcome raise `CallCancelled`."""
        self._is_cancelled = True
        self._advance()

    @property
    def _must_cancel(self) -> bool:
        # After a stored failure, the method may be undoing its work. The cluster answers "too_late" from the same commit on.
        is_too_late = self._cursor.path.is_too_late or self._recorder.has_failure
        return self._is_cancelled and not is_too_late and self._cancelling is None

    def _land_cancel(self) -> None:
        for wait in list(self._open.values()) if self._must_cancel else ():
            self._review(wait)

    def _reason_to_end(self, wait: Tracked) -> MarkKind | None:
        if wait.is_over_limit:
            return MarkKind.EXHAUSTED
        if self._must_cancel:
            return MarkKind.CANCELLED
        has_used_attempts = wait.start.attempts is not None and wait.failures >= wait.start.attempts
        return MarkKind.GAVE_UP if has_used_attempts or self._now() >= wait.give_up_at else None

    def _review(self, wait: Tracked) -> None:
        """End a wait or try it again, if that is due. A plain function is left to finish."""
        kind = self._reason_to_end(wait) if self._cursor.is_done else None
        now = self._now()
        if wait.interrupt is not None and kind is not None and wait.interruption is None:
            wait.interruption = kind
            self._cancelling = wait if kind is MarkKind.CANCELLED else self._cancelling
            wait.interrupt()
        elif wait.phase not in _UNDER_WAY or self._is_ending:
            return
        elif kind is not None:
            self._end_for_good(wait, kind)
        elif wait.owes_timeout is not None and now >= wait.timeout_at:
            # The error says what the callee waits for. Other timeouts must not be delayed by that read, since the node may be their cause.
            if isinstance(wait.start, Asked) and wait.phase is StrictPhase.ASKING and (wait.has_left or self._idling.do_callees_wait):
                self._move(wait, StrictPhase.READING)
                self._turn.explain_timeout(wait.start, partial(self._take_explanation, wait, wait.owes_timeout))
            else:
                self._time_out(wait, wait.owes_timeout)
        elif wait.phase is StrictPhase.PAUSED and now >= wait.retry_at:
            self._move(wait, StrictPhase.HELD)

    def _take_explanation(self, wait: Tracked, error: BaseException, explained: BaseException | None) -> None:
        if wait.phase is StrictPhase.READING:
            self._time_out(wait, explained or error)
            self._advance()
            self._turn.follow_waits()

    def _time_out(self, wait: Tracked, error: BaseException) -> None:
        wait.failure = MarkKind.TIMED_OUT, Output("error", "", str(error).encode())
        self._set_ready(wait, error)
        self._withdraw(wait)

    def _end_for_good(self, wait: Tracked, kind: MarkKind) -> None:
        """Store a failure, and read it, since the cluster may complete or replace it."""
        start = wait.start
        text = wait.last_error if kind is MarkKind.GAVE_UP else ""
        mark = self._mark(wait, kind, Output("reply" if kind is MarkKind.GUARD else "error", "", text.encode()))
        if isinstance(start, Asked):
            mark = mark._replace(ask=MarkedAsk(start.ask.actor, key_in(start.ask.mail.headers), start.ask.digest, start.meaning))
        self._recorder.store_mark(mark)
        self._limited.pop(wait, None)
        request = self._new_request(wait, StrictPhase.READING, mark.id)
        self._turn.batch().waiters.append(lambda is_stored: self._turn.read_outcome(request) if is_stored else None)
        self._withdraw(wait)

    # -- a call that only waits -------------------------------------------------------------------------------------------------

    @property
    def only_waits(self) -> bool:
        """Whether all its open waits are node waits, asks and pauses."""
        waits = self._in
        count = len(waits[StrictPhase.ASKING]) + len(waits[StrictPhase.WAITING]) + len(waits[StrictPhase.PAUSED])
        return 0 < count == len(self._open) and not (self._running or self._released or self._is_ending) and self._cursor.is_done

    def _prepare_waiting(self) -> Got:
        """Store what the next attempt must know, and name the outcomes that it lacks."""
        # The method may have acted on its latest outcomes, for example by stopping a wait, which must not begin again.
        if self._recorder.has_events:
            self._bind()
        self._store_left()
        awaited = [*self._in[StrictPhase.ASKING], *self._in[StrictPhase.WAITING]]
        return Got(self._message.topic, self._message.seq, [each.start.entry_id for each in awaited], False)

    def _store_left(self) -> None:
        is_paused = () if self.blocks else self._in[StrictPhase.PAUSED]
        if left := {each.id: each.expires_at for each in self._open.values() if each.expires_at < math.inf or each in is_paused}:
            self._cursor.left = left
            self._store(left=left)

    def note_waiting(self) -> None:
        """Tell the cluster that a call which stays in its process only waits."""
        if not self._is_noted:
            self._is_noted = True
            self._turn.note_waiting(self._prepare_waiting())

    def leave_to_wait(self) -> None:
        """End the attempt. The next one follows an outcome, or a time of its waits."""
        self._is_leaving = True
        waiting = self._prepare_waiting()
        seconds = max(0.0, min(each.review_at for each in self._open.values()) - self._now())
        if self._in[StrictPhase.PAUSED]:
            self.leave()
            self.pause = seconds
            self.waiting = waiting
            self._advance()
        else:
            self._turn.leave(waiting, seconds)

    def note_failure(self) -> None:
        """Let each timeout that has expired begin again, since the attempt has failed."""
        expired = {each.id for each in self._tracked.values() if each.failure is not None and each.failure[0] is MarkKind.TIMED_OUT}
        if not expired.isdisjoint(self._cursor.left):
            self._store(left={wait: end for wait, end in self._cursor.left.items() if wait not in expired})

    # -- time, and the end of the attempt ---------------------------------------------------------------------------------------

    @property
    def _is_stalled(self) -> bool:
        """Whether some waits are held up by an event that only the method can cause."""
        event = self._cursor.next
        if event is None or not self._open or self._released is not None:
            return False
        wait = self._open.get(event.wait) if event.kind is EventKind.ENDED else None
        return wait is None or wait.phase not in (StrictPhase.READING, StrictPhase.READY, StrictPhase.PACED)

    @property
    def depart_at(self) -> float:
        if not self._is_stalled:
            return math.inf
        # A plain method without threads has no other branch that could still ask for the event.
        return -math.inf if self.blocks and not self._has_branches else max(self._progress_at, self.since) + self._cursor.patience

    @property
    def _leave_at(self) -> float:
        """When the attempt ends, so that it spends a pause outside its process."""
        paused = self._in[StrictPhase.PAUSED]
        if not paused or len(paused) < len(self._open) or self._released is not None or not self._cursor.is_done:
            return math.inf
        if any(isinstance(each.start, Asked) and each.start.timeout is not None for each in paused):  # Its time would begin again.
            return math.inf
        return -math.inf if self.blocks and not self._has_branches else self.failing_since + STAY

    def _check_ending(self, now: float) -> None:
        if now >= self.depart_at:
            self._depart()
        elif now >= self._leave_at:
            self._store_left()
            self.leave()

    def _depart(self) -> None:
        waits = list(self._open.values())
        new = [each for each in waits if not self._cursor.knows(each.id)]
        if self.failure is None:
            self.failure = self._cursor.depart([each.beginning for each in new or waits])

    def leave(self) -> None:
        """Fail the attempt with the error of the wait whose pause ends first."""
        self._failing = min(self._in[StrictPhase.PAUSED], key=lambda each: each.retry_at)
        self.pause = max(0.0, self._failing.retry_at - self._now())
        self.fail(self._failing.error)

    def fail(self, error: BaseException | None) -> None:
        """Let the attempt fail with an error, however its method ends."""
        self.failure = self.failure or error

    @property
    def give_up_at(self) -> float:
        return self._deadlines.first

    @property
    def wake_at(self) -> float:
        if self._is_ending:  # Only a coroutine that hangs in a step is still interrupted.
            return self.give_up_at
        return min(self.give_up_at, self._alarms.first, self.depart_at, self._leave_at, self._idling.check_at)

    def flush(self) -> None:
        """Do what has become due."""
        now = self._now()
        for wait in [*self._deadlines.take_due(now), *self._alarms.take_due(now)]:
            self._review(wait)
        self._advance()
        if now >= self._idling.check_at:
            self._idling.check()
        self._turn.follow_waits()

    def withhold_steps(self) -> None:
        """Begin nothing further. See `has_withheld_step`."""
        self.has_withheld_step = True
        self._turn.follow_waits()

    def _end_all(self, error: BaseException) -> None:
        # An error would end the task of a wait, and `asyncio.wait` would return as if the signal had come. So all tasks are cancelled first.
        if self.branches is not None and self._open and (self._is_leaving or self._in[StrictPhase.WAITING]):
            self.branches.cancel()
        for wait in [*self._open.values(), *self._due]:
            self._move(wait, StrictPhase.ENDED)
            self._names.free(wait.start)
            wait.outcome = error
            _resolve(wait, error)
        self._due.clear()

    def end(self, error: BaseException) -> None:
        """Fail the open waits. The cluster keeps the asks for the next attempt."""
        self._note_woken()
        self._has_method_ended = True
        self._recorder.drop_results()
        self._end_all(error)
        self._idling.end()
        self._turn.batch().growth -= self._freed

    # -- for the test helpers, whose clock stands still -------------------------------------------------------------------------

    @property
    def unfinished(self) -> Collection[Tracked]:
        return self._open.values()

    @property
    def paused(self) -> Collection[Tracked]:
        return self._in[StrictPhase.PAUSED]

    def end_pause(self, wait: Tracked) -> None:
        wait.retry_at = self._now()
        self._review(wait)
        self.flush()


def _has_effect(start: Beginning) -> bool:
    return not (isinstance(start, Guard) or (isinstance(start, NodeWaitStart) and start.is_timed))


def _resolve(wait: Tracked, outcome: Output | BaseException) -> None:
    awaited = wait.awaited
    if not awaited.reply.done:
        awaited.outcome = outcome
        awaited.phase = WaitPhase.ENDED
        if isinstance(outcome, BaseException):
            wait.start.error = outcome
        awaited.resolve(outcome)


def _remark_on_retries(wait: Tracked) -> str:
    start = wait.start
    if start.attempts is not None or start.give_up_after is not None:
        return f" ({describe_wait(start)} is retried until it gives up)"
    options = "give_up_after" if isinstance(start, Asked | NodeWaitStart) else "attempts or give_up_after"
    return f" ({describe_wait(start)} is retried for ever; to limit that, pass {options} to using)"

"""The state machine of one attempt at a message. Pure code.

1. The method never sees an unexpected error of a step or a callee. The wait is tried again, until it succeeds or gives up.
2. The method gets one outcome at a time. Once further work follows an outcome, each later attempt gets it in the same order.
3. Nothing new begins until the method has asked for the whole stored path. If the method doesn't, the attempt fails with `PathChanged`.

This file replays the path, and orders the outcomes. It builds on `overtaken`, `task_tries`, `wait_tries`, `wait_leaving` and `wait_table`.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from itertools import islice
from typing import Final

from coterie.actors.deliberate import is_deliberate, ungrouped
from coterie.actors.errors import DeadlineExceeded, InvalidRequest, PathChanged
from coterie.durable.encoding.failures import is_refusal, is_unstorable, overtime
from coterie.durable.turns.asks import (
    RUN,
    Asked,
    AttemptEnded,
    Beginning,
    Cancelled,
    GatherFailed,
    Guard,
    Inspected,
    Interruptible,
    MethodEnded,
    NodeWaitStart,
    OrphansCancelled,
    Overtime,
    Settled,
    SignalJudged,
    SignalUsed,
    StepFailed,
    StepStart,
    TasksAwaited,
    Uncancelled,
    Unwanted,
    Wait,
    WaitEvent,
    Woken,
    beginning_of,
    has_effect,
    is_task,
)
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.failed_gather import FailedGather
from coterie.durable.turns.input_check import InputCheck
from coterie.durable.turns.last_answer import LastAnswer
from coterie.durable.turns.overtaken import OvertakenWaits
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.durable.turns.wait_errors import causes_of, describe_wait, listed
from coterie.durable.turns.wait_names import WaitNames
from coterie.durable.turns.wait_table import UNDER_WAY, Waiter, resolve_wait
from coterie.durable.turns.wait_tries import remark_on_retries
from coterie.state.durable.journal_values import (
    Departure,
    EventKind,
    MarkKind,
    PathEvent,
    PathNote,
    SignalFit,
)
from coterie.state.durable.messages import Identity, Output, size_of
from coterie.state.durable.paths import LATE, ORPHANED, failure_id
from coterie.state.durable.shown import Shown
from coterie.state.durable.signals import value_key

_METHOD_HAS_ENDED: Final = "the method that made this ask or step has ended"


class Waits(OvertakenWaits):
    """The asks and steps of one attempt. Call `flush` at `wake_at`.

    Args:
        call: Identifies the message.
        began: When the attempt has begun.
        blocks: False if the call is a coroutine.

    Attributes:
        must_replay: Whether the attempt ends only so that the next one follows. Its `failure` then counts as none.
        replay_pause: The seconds before that next attempt.
        since: When the call last began to wait.
        released_at: When it last got an outcome.
    """

    def __init__(
        self, turn: Waiter, around: Surroundings, message: Identity, call: tuple[str, ...], cursor: Cursor, began: float, blocks: bool
    ) -> None:
        super().__init__(turn, around, message, cursor, began, blocks)
        self._names = WaitNames(call, cursor)
        self._inputs = InputCheck(turn.key, message, cursor)

        # This heap has the waits whose outcomes have arrived between two attempts, in the order of their arrival.
        self._arrived: list[tuple[int, int, Tracked]] = []
        self._patches: dict[str, bool] = {}
        self._gather: FailedGather | None = None
        self._last_answers: list[LastAnswer] = []

        self._activity = 0
        self._settled_at = -1  # The `_activity` at which the loop has last settled.
        self._settling: int | None = None  # The `_activity` at the request for `Settled` that is under way.
        self._progress_at = self._now()  # When the method has last got further in the stored path.

        self._freed = 0  # The bytes that the cluster frees on its disks when the message ends.
        # This function cancels a coroutine that outlasts its failed attempt, such as one that waits for a queue of its own tasks.
        self._abort: Callable[[], object] | None = None
        self._has_departure = bool(cursor.path.departure.expected)  # Whether operators still see an earlier attempt's departure.

        self.must_replay = False
        self.replay_pause = 0.0
        self.since = self.released_at = math.inf

    # -- for the turn -----------------------------------------------------------------------------------------------------------

    @property
    def is_asking(self) -> bool:
        """Whether the call waits for something that may take long, and needs no slot."""
        if not (self._may_idle or self._open_asks or self._has_path):
            return False
        is_pausing = bool(self._in[TrackedPhase.PAUSED] or self._in[TrackedPhase.POSTPONED])
        return is_pausing or bool(self._open_asks or self._in[TrackedPhase.WAITING]) or self._is_stalled

    def needs_callee(self, wait: Beginning) -> bool:
        """Return whether it waits outside this process, and has no stored outcome."""
        phases = TrackedPhase.HELD, TrackedPhase.ASKING, TrackedPhase.WAITING
        return (isinstance(wait, Asked | NodeWaitStart) or is_task(wait)) and self._tracked[wait].phase in phases

    def is_own_cancel(self, error: BaseException) -> bool:
        """Return whether an error is this message's own `CallCancelled`."""
        while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        return any(each.outcome is error and each.interruption is MarkKind.CANCELLED for each in list(self._tracked.values()))

    def _was_surprised_by(self, error: BaseException) -> bool:
        """Return whether the method has passed on a wait's error without further work."""
        waits = self._tracked.values()
        failed = [each for each in waits if any(each.outcome is part for part in ungrouped(error))]
        return any(not any(later.has_begun for later in islice(waits, each.earlier_waits, None)) for each in failed)

    def _not_undone_by(self, error: BaseException) -> list[Tracked]:
        """Return the work that a wait's error leaves behind, if it ends the message."""
        if not is_refusal(error) or self.is_own_cancel(error) or not self._was_surprised_by(error):
            return []
        return self._work_beside(error)

    def _work_beside(self, error: BaseException) -> list[Tracked]:
        """Return the waits that may have had an effect, except the error's own."""
        causes = {id(each) for each in ungrouped(error)}
        begun = (each for each in self._tracked.values() if each.has_begun and has_effect(each.start))
        return [each for each in begun if not each.is_refused and id(each.outcome) not in causes]

    def describe_not_undone(self, error: BaseException) -> str:
        """Name the other steps and asks that may have had an effect before that error."""
        return listed(describe_wait(each.start) for each in self._not_undone_by(error))

    def describe_effects(self) -> str:
        """Name the asks and steps that may have had an effect."""
        return listed(describe_wait(each.start) for each in self._tracked.values() if has_effect(each.start))

    def describe_finished(self) -> str:
        """Name those that have succeeded, even if the method has not got their results."""
        finished = [each.start for each in self._tracked.values() if each.has_succeeded]
        return listed(describe_wait(each) for each in finished if has_effect(each))

    def remark_on(self, error: BaseException) -> str:
        """Return what an operator should know about the error of the attempt, or ""."""
        if self._failing is not None:
            return remark_on_retries(self._failing)
        is_timeout = self.failure is None and any(isinstance(each, TimeoutError | DeadlineExceeded) for each in causes_of(error))
        if is_timeout and self._has_timeout:
            return " (further work has followed a timeout, so each attempt meets that timeout again; catch it, or skip the message)"
        return ""

    # -- the method asks for a wait ---------------------------------------------------------------------------------------------

    def add(self, start: Beginning, is_limited: bool) -> None:
        """Take a wait of the method.

        Raises:
            InvalidRequest, PayloadTooLarge, TooManyWaits: The call has exceeded a limit, or has used a name twice.
        """
        self._note_activity()
        start.belong_to(self._message)
        wait = Tracked(start, self._names.identify(start))
        is_known = self._has_path and self._cursor.knows(wait.id)
        if not is_known:
            try:
                wait.is_over_limit = not self._allowance.admit(start, is_limited)
            except BaseException:
                self._names.free(start)
                raise
        start.hides_errors = True
        start.is_open = True
        start.owner = self
        self._abort = start.abort
        self.branches = start.branches
        if self._may_idle:
            self._idling.end()
        wait.began_at = self._now()
        if not (self._open or self._due):
            self.since = wait.began_at
        self._has_branches |= bool(self._open) or self._released is not None
        self._tracked[start] = self._open[wait.id] = wait
        self._in[wait.phase][wait] = None
        self._allowance.open_bytes += start.size
        if isinstance(start, Asked):
            self._open_asks[start.entry_id] = self._open_asks.get(start.entry_id, 0) + 1
            self._is_noted &= start.timeout is None
        if isinstance(start, NodeWaitStart):  # A cancel lands only on a wait without an outcome.
            start.drops_unfit = self._around.unfit == "letter" or self._must_cancel or (is_known and self._cursor.owes_cancel)
        if isinstance(start, StepStart) and start.inputs:
            wait.digests = self._inputs.take(wait.id, start.name, start.inputs)
        if is_known:
            self._replay(wait)
        elif start.mistake:
            self.fail(InvalidRequest(f"the call begins {describe_wait(start)} {start.mistake}"))
        elif isinstance(start, NodeWaitStart) and start.uses_queue and not self._around.has_format_15():
            self.fail(InvalidRequest(f"the call begins {describe_wait(start)}, which needs queues of signals; upgrade all nodes to 0.12.0"))
        wait.was_held_back = self._has_path and self._cursor.owes_old_waits
        self._advance()

    def _replay(self, wait: Tracked) -> None:
        """Let a wait that an earlier attempt began end as it did then."""
        cursor = self._cursor
        cursor.note_asked(wait.id)
        wait.has_begun = True
        if self._gather is not None and not wait.start.is_orphan:
            self._gather.has_later_work = True
        self._allowance.note_replayed()
        self._progress_at = self._now()
        if (tries := cursor.path.tries.get(wait.id)) is not None:
            wait.failures = tries.failures
            wait.last_error = tries.error
        start = wait.start
        self._note_earlier_task(wait)
        if isinstance(start, StepStart) and cursor.left.get(wait.id, math.inf) < math.inf:
            wait.postponed_until = cursor.left[wait.id]
        elif wait.id in cursor.left:
            wait.has_left = True
            if isinstance(start, Asked) and start.timeout is not None:
                wait.owes_timeout = start.late()
                wait.timeout_at = min(cursor.left[wait.id], self._now() + start.timeout)
        if isinstance(start, NodeWaitStart):
            start.was_used = cursor.has_used(wait.id)
            # The node doesn't learn of a drop if a cancel ends the next wait before its beginning. The path has that wait all the same.
            start.was_passed = cursor.has_end(wait.id) and not start.was_used and cursor.knows(self._names.successor_of(start))
            if start.wanted.dropped:  # The attempt that has dropped the value may have been lost before its report.
                self._turn.record_drop()
        # The earlier rules didn't store whether such an ask has timed out, or when a coroutine has cancelled it. So both may happen again.
        if isinstance(start, Asked) and cursor.is_unanswered(wait.id) and (start.timeout is None or not self.blocks):
            cursor.forget_end(wait.id, start.timeout)
        failure = cursor.failure_of(wait.id)
        entry = cursor.entries.get(start.entry_id)
        if failure is MarkKind.INTERRUPTED and cursor.has_end(wait.id):
            self._move(wait, TrackedPhase.PARKED)
            # The method's timer must expire again. If the class's `timeout` counted that, no attempt might have time for the undo.
            if (seconds := min(cursor.time_to_end(wait.id), self._around.timeout)) and start.on_postponed is not None:
                start.on_postponed(seconds)
        elif failure not in (None, MarkKind.INTERRUPTED):
            self._read_stored(wait, failure_id(wait.id))
        elif isinstance(start, Asked) and cursor.is_unanswered(wait.id):
            self._set_ready(wait, start.late())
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
            self._turn.read_outcome(self._new_request(wait, TrackedPhase.READING, mark_id))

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

    def allow_cancel(self) -> None:
        """Accept a cancel despite the failures that the method has met."""
        self._note_activity()
        if self._around.has_format_15():  # A node of 0.11.0 would still answer "too_late".
            self._recorder.gate.lift(self._open.values())
        self._advance()

    def show(self, shown: Shown) -> None:
        """Take a value, except in a replay, or from the `finally` of an ended attempt."""
        self._note_woken()
        if self._cursor.is_done and not self._is_ending:
            self._showing.take(shown, self._now())
        self._advance()

    def _store_shown(self) -> None:
        """Store a value that no further beginning has taken along."""
        if not self._recorder.has_events:
            self._showing.store()
        elif self._is_settled(next(iter(self._open.values()))):
            self._bind()

    # -- deciding what happens next ---------------------------------------------------------------------------------------------

    def _note_activity(self) -> None:
        """Note an act of the method. An outcome that has caused it comes first."""
        self._activity += 1
        if self._released is not None:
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

    def _advance(self) -> None:  # noqa: C901 - Each event passes here, so the guards save calls.
        """Do what has become possible. Each check runs only while its subject exists."""
        if self._released is not None:
            self._note_woken()
        if self._inputs.is_due and not self._cursor.owes_waits and not self._is_ending:
            self._judge_inputs()
        if self._unwanted and not self._is_ending:
            self._cancel_unwanted()
        if not self._is_ending and (not self._has_path or self._cursor.is_done):
            if self._recorder.gate.has_changed:
                self._recorder.store_lifts()
            if self._has_departure:
                self._has_departure = False
                self._store(departure=Departure(self._cursor.path.departure.number))
            if self._in[TrackedPhase.HELD]:
                self._begin_held()
            if self._showing.is_due and self._open:
                self._store_shown()
            if self._gather is not None:
                self._stop_doomed()
            if self._is_cancelled:
                self._land_cancel()
        if not self._is_ending:
            if self._has_path or self._arrived or self._in[TrackedPhase.READY]:
                self._release_next()
            if self._gather is not None and self._released is None and self._gather.is_due(self._open):
                self._gather.cancel()
            if (self._may_idle or self._has_path) and self._may_end_early:
                self._check_ending(self._now())
        if self._may_idle and self.only_waits:
            self._idling.begin(has_asks=bool(self._in[TrackedPhase.ASKING]))
        elif self._may_idle:
            self._idling.end()
        if (self.failure is not None or self._has_method_ended) and not self._running:  # A task group would cancel a running step.
            self._end_all(AttemptEnded(_METHOD_HAS_ENDED if self.failure is None else str(self.failure)))
            if self._abort is not None:
                self._abort()
                self._abort = None

    def _is_doomed(self, wait: Tracked) -> bool:
        return self._gather is not None and wait.start.is_orphan

    def _judge_inputs(self) -> None:
        verdict = self._inputs.judge()
        if verdict.changes is not None:
            self._turn.batch().notes().paths.append(PathNote(self._message.topic, self._message.seq, changes=verdict.changes))
        if verdict.problem:
            self.fail(self._cursor.depart_at_steps(verdict.steps, verdict.problem))
        elif verdict.must_replay:
            # An idempotency key such as `int(time.time())` changes again only in the next second.
            self.replay_pause = self._around.clock_tick if verdict.is_risky else 0.0
            self._end_for_replay()

    def _end_for_replay(self) -> None:
        self.must_replay = True
        self.fail(PathChanged("the call runs again, to check the inputs of its steps or the value of a signal"))

    def _begin_held(self) -> None:
        admitted = self._admit_held()
        if self._gather is not None:
            admitted = filter(self._gather.admits, admitted)
        if (first := next(admitted, None)) is None or not self._is_settled(first):  # Each wait of a fan-out comes this far.
            return
        held = [first, *admitted]
        if self._turn.is_closing:  # The end of the grace period could cut the work off, or the stop could look like the method's own.
            self.has_withheld_step = self._is_ending = True
            return
        if new := [each for each in held if each.error is None and (not self._has_path or self._cursor.is_new(each.id))]:
            for wait in new:
                self._recorder.note(wait.beginning)
                if isinstance(wait.start, NodeWaitStart) and wait.start.problem:
                    self._turn.note_dropped(f"a value of the signal {wait.start.name!r} that doesn't fit its type: {wait.start.problem}")
            self._bind()
            self._unused = None
            self._turn.note_begun()
        began = self._cursor.began
        for wait in held:
            if isinstance(wait.start, NodeWaitStart):  # A wait that takes over after a dropped value counts from the first beginning.
                began.setdefault(wait.id, began.get(wait.start.wanted.dropped, self._now()))
            if (seconds := wait.start.give_up_after) is not None and wait not in self._limited:
                self._limit(wait, seconds)
            wait.has_begun = True
            if wait.digests:
                self._recorder.store_inputs(wait.id, wait.digests)
            self._try(wait)

    def _release_next(self) -> None:
        """Choose the outcome that the method gets next, if one is due."""
        event = self._cursor.next if self._has_path else None
        wait: Tracked | None
        if self._cursor.unanswered and (expired := [each for each in self._in[TrackedPhase.READY] if self._has_expired_again(each)]):
            wait = expired[0]
        elif event is None:
            while self._arrived and self._arrived[0][2].phase not in (TrackedPhase.READING, TrackedPhase.READY):
                heapq.heappop(self._arrived)
            wait = self._arrived[0][2] if self._arrived else next(iter(self._in[TrackedPhase.READY]), None)
        else:
            wait = self._open.get(event.wait) if event.kind is EventKind.ENDED else None
        if wait is not None and wait.phase is TrackedPhase.PACED and wait.is_doubted and not self._cursor.doubts(wait.id):
            self._move(wait, TrackedPhase.READY)  # A further delay would only use up the timeouts of other waits.
        if wait is None or wait.phase is not TrackedPhase.READY:
            return
        if not (self._has_path and self._pace(wait)) and self._is_settled(wait):
            assert wait.outcome is not None
            wait.lasted = 0.0 if self.blocks else max(0.0, self._now() - wait.began_at)
            self._move(wait, TrackedPhase.RELEASED)
            self._released = wait
            self._due[wait] = wait.outcome

    def _pace(self, wait: Tracked) -> bool:
        """Delay an outcome as the stored path demands. Returns whether it does."""
        seconds = wait.began_at + self._cursor.duration_of(wait.id) - self._now()
        timeouts = 0 if wait.has_awaited_timeouts or not has_effect(wait.start) else self._cursor.timeouts_before(wait.id)
        if timeouts and wait.start.on_postponed is not None:
            self._move(wait, TrackedPhase.PACED)
            wait.has_awaited_timeouts = True
            wait.start.owed_timeouts = timeouts
            wait.start.on_postponed(self._cursor.patience)  # A timeout around work outside the steps may never fire again.
        elif seconds > 0 and not wait.was_paced and wait.start.on_postponed is not None:
            self._move(wait, TrackedPhase.PACED)
            wait.was_paced = True
            wait.is_doubted = self._cursor.doubts(wait.id)
            if wait.is_doubted:
                self._cursor.note_doubt()
            wait.start.on_postponed(seconds)  # The timer runs beside the method's own, and the class's `timeout` leaves it out.
        else:
            return False
        return True

    def _has_expired_again(self, wait: Tracked) -> bool:
        return wait.id in self._cursor.unanswered and wait.failure is not None

    def release(self) -> None:
        """Let the call continue with what is due."""
        self.released_at = self._now()
        while self._due:
            wait = next(iter(self._due))
            outcome = self._due.pop(wait)
            resolve_wait(wait, outcome)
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
        wait.earlier_waits = len(self._tracked)
        self._allowance.has_met_limit |= wait.interruption is MarkKind.EXHAUSTED
        if self._has_path and self._cursor.has_end(wait.id):
            self._note_replayed(wait)
        elif wait.failure is None or not self._has_expired_again(wait):  # The path already has the work after such a timeout.
            self._unused = wait
            self._freed += self._freed_by(wait)  # A replayed wait counts nothing, or each return of a call would earn its whole journal.
            is_refused = wait.start.is_ask and isinstance(wait.outcome, BaseException) and wait.failure is None
            mark = wait.failure and self._mark(wait, *wait.failure)
            label = f"{LATE}{wait.start.timeouts_before}" if wait.start.timeouts_before and has_effect(wait.start) else ""
            self._recorder.note_end(wait.id, mark, wait.start.entry_id if is_refused else b"", wait.lasted, label)
            if is_refused and isinstance(wait.outcome, BaseException) and is_refusal(wait.outcome):
                self._recorder.keep_refusal(wait.start.entry_id)
        self._close(wait)

    def _note_replayed(self, wait: Tracked) -> None:
        self._cursor.note_ended(wait.id)
        self._progress_at = self._now()

    def _close(self, wait: Tracked) -> None:
        self._move(wait, TrackedPhase.ENDED)
        self._recorder.gate.note_ended(wait)
        if self._cursor.owes_cancel and self._cursor.failure_of(wait.id) is MarkKind.CANCELLED:
            self._cursor.owes_cancel = False
        self._limited.pop(wait, None)
        if wait.error is not None and not self._in[TrackedPhase.PAUSED]:
            self.failing_since = math.inf
        if not isinstance(wait.outcome, Output) or isinstance(wait.start, Guard | NodeWaitStart):
            self._names.free(wait.start)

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
                self._note_cancelled(wait, event)
            case Unwanted():
                self._unwanted[wait] = event.cancel
            case Interruptible() if wait.phase is TrackedPhase.RUNNING:
                wait.interrupt = event.interrupt
                self._review(wait)
            case Uncancelled() if wait.phase is TrackedPhase.PACED:
                self._move(wait, TrackedPhase.READY)
            case Settled() if self._settling is not None:
                self._settled_at = self._settling
                self._settling = None
            # An adopted path also has the steps whose errors were never stored, so even a known wait may have left it.
            case Overtime() if self._is_stalled and (self._cursor.is_adopted or not all(map(self._cursor.knows, self._open))):
                self._depart()  # The class's timeout may be shorter than the limit of a stall, and must not hide the cause.
            case Overtime():
                self.fail(overtime(self._around.timeout))
            case GatherFailed():
                self._note_activity()
                self._has_branches = True
                self._gather = FailedGather(self._cursor, event.cancel)
            case OrphansCancelled():
                self._gather = None
            case MethodEnded() | TasksAwaited():
                self._note_method_end(event)
            case SignalUsed() | SignalJudged():
                self._note_fit(wait, event)
            case Inspected():
                self._idling.take_work(event.period, event.work)
        self._advance()

    def _note_fit(self, wait: Tracked, event: SignalUsed | SignalJudged) -> None:
        if isinstance(event, SignalUsed):
            self._note_woken()
            self._recorder.note_used(wait.id, wait.start.name, self._cursor.is_done and not self._cursor.has_used(wait.id))
            return
        fit = SignalFit(self._message.topic, self._message.seq, wait.start.entry_id, value_key(event.outcome), event.is_unfit)
        if event.is_unfit:
            self._unfit.append(fit)
            return
        # Another value may replace this one until the node has this note. So only the next attempt knows which one counts.
        self._turn.batch().notes().fits.append(fit)
        self._end_for_replay()

    def _note_method_end(self, event: MethodEnded | TasksAwaited) -> None:
        if isinstance(event, TasksAwaited):
            self._hold_end(event.ended)
        else:
            self._has_method_ended = self._is_ending = True
            event.steps.extend(self._queued.values())
            self._read_last_answers(event)

    def _read_last_answers(self, event: MethodEnded) -> None:
        """Read the outcomes that only the journal has, if a report depends on them."""
        if self.failure is not None or (message := self._turn.current) is None:
            return
        if self.is_own_cancel(event.error):
            waits = self._work_beside(event.error)
        else:
            waits = self._not_undone_by(event.error) if message.asks else []
        if not any(each.has_succeeded for each in waits):
            stored = {each.id for each in self._cursor.entries.values() if each.size}
            self._last_answers = [LastAnswer(each) for each in waits if each.start.is_ask or each.start.entry_id in stored]
            for answer in self._last_answers:
                event.answers.append(answer.arrived)
                self._turn.read_outcome(answer.request)

    def _stop(self, wait: Tracked, error: BaseException) -> None:
        """End a wait whose task has been cancelled, even if its outcome is on its way."""
        if wait.phase is TrackedPhase.ENDED:
            return
        has_begun = wait.phase is not TrackedPhase.HELD or wait.error is not None or self._cursor.knows(wait.id)
        if wait.was_held_back:
            self._cursor.note_starved(wait.id)
        # If an earlier attempt got an outcome here, its event stays pending, so the cursor lets nothing further through.
        if wait.phase is TrackedPhase.PARKED:
            self._note_replayed(wait)
        # A stop during the delay of an adopted step is not stored, or an accepted path would meet it for ever. Any work that relies on
        # that stop still holds the wait back in each replay.
        elif has_begun and not self._cursor.has_end(wait.id) and not (self._cursor.has_starved and self._cursor.is_delaying):
            is_timed = isinstance(wait.start, NodeWaitStart) and wait.start.is_timed  # Stopping such a wait is no failure.
            mark = self._mark(wait, MarkKind.INTERRUPTED, None if is_timed else Output("error", "", b""))
            is_orphaned = wait.start.is_orphan and self._gather is not None and self._gather.is_cancelling
            self._recorder.note_end(wait.id, mark, label=ORPHANED if is_orphaned else "")
        if wait is self._released:
            self._released = None
        if wait is self._cancelling:
            self._cancelling = None
        self._due.pop(wait, None)
        wait.outcome = error
        wait.interruption = None  # The method has met its own stop, even if a cancel was on its way to this wait.
        self._close(wait)
        self._withdraw(wait)
        resolve_wait(wait, error)

    def give_up(self, start: Beginning, error: BaseException) -> None:
        """Take the timeout of an ask, or an error that has arisen beside a wait."""
        if (wait := self._tracked.get(start)) is None:
            return
        self._note_woken()
        # Once a wait has ended, only the decoding of its result can still fail. The late error of a stopped thread concerns nobody.
        is_undecodable = isinstance(wait.outcome, Output) and isinstance(error, Exception)
        if isinstance(error, DeadlineExceeded) and wait.id in self._cursor.unanswered:
            if wait.id in self._open:
                self._time_out(wait, error)
        elif start.is_ask and isinstance(error, DeadlineExceeded):
            # A slow replay must not replace a stored outcome, or take the time of an ask that has not left yet.
            wait.owes_timeout = error
            wait.timeout_at = self._now() if wait.phase in UNDER_WAY else math.inf
            self._review(wait)
        elif wait.phase is not TrackedPhase.ENDED or is_undecodable:
            # An outcome can't be stored or decoded, or a function has raised `SystemExit`. The method must not act on that.
            self.unstorable = error if is_unstorable(error) else self.unstorable
            self.fail(error)
            self._close(wait)
        elif wait in self._running:  # The thread of a stopped step has raised this error.
            wait.is_refused = is_deliberate(error)
        self._advance()

    # -- time, and the end of the attempt ---------------------------------------------------------------------------------------

    @property
    def _is_stalled(self) -> bool:
        """Whether some waits are held up by an event that only the method can cause."""
        event = self._cursor.next
        if event is None or not self._open or self._released is not None:
            return False
        wait = self._open.get(event.wait) if event.kind is EventKind.ENDED else None
        return wait is None or wait.phase not in (TrackedPhase.READING, TrackedPhase.READY, TrackedPhase.PACED)

    @property
    def depart_at(self) -> float:
        if not self._is_stalled:
            return math.inf
        # A plain method without threads has no other branch that could still ask for the event.
        return -math.inf if self.blocks and not self._has_branches else max(self._progress_at, self.since) + self._cursor.patience

    @property
    def _may_end_early(self) -> bool:
        """False if the attempt can neither stall in a replay nor leave for a pause."""
        return bool(self._in[TrackedPhase.PAUSED]) or not self._cursor.is_done

    def _check_ending(self, now: float) -> None:
        if now >= self.depart_at and self._gather is not None and not self._gather.is_cancelling:
            # The path shows no cancellation of an orphan that was in no wait, but the method may need that to go on.
            self._progress_at = now
            self._gather.cancel()
        elif now >= self.depart_at:
            self._depart()
        elif now >= self._leave_at:
            self._store_left()
            self.leave()

    def _depart(self) -> None:
        waits = list(self._open.values())
        new = [each for each in waits if not self._cursor.knows(each.id)]
        if self.failure is None:
            self.fail(self._cursor.depart([each.beginning for each in new or waits]))

    @property
    def wake_at(self) -> float:
        if self._is_ending:  # Only a coroutine that hangs in a step is still interrupted.
            return self.give_up_at
        due_at = self._showing.due_at if self._open else math.inf
        if self._deadlines.heap or self._alarms.heap:
            due_at = min(due_at, self._deadlines.first, self._alarms.first)
        if not (self._may_idle or self._has_path):
            return due_at
        due_at = min(due_at, self._idling.check_at)
        return min(due_at, self.depart_at, self._leave_at) if self._may_end_early else due_at

    def flush(self) -> None:
        """Do what has become due."""
        now = self._now()
        for wait in [*self._deadlines.take_due(now), *self._alarms.take_due(now)]:
            self._review(wait)
        self._showing.check(now)
        self._advance()
        if now >= self._idling.check_at:
            self._idling.check()
        self._turn.follow_waits()

    def withhold_steps(self) -> None:
        """Begin nothing further. See `has_withheld_step`."""
        self.has_withheld_step = self._is_ending = True
        self._turn.follow_waits()

    def _end_all(self, error: BaseException) -> None:
        # An error would end the task of a wait, and `asyncio.wait` would return as if the signal had come. So all tasks are cancelled first.
        if self.branches is not None and self._open and (self._is_leaving or self._in[TrackedPhase.WAITING]):
            self.branches.cancel()
        for wait in [*self._open.values(), *self._due]:
            self._move(wait, TrackedPhase.ENDED)
            self._names.free(wait.start)
            wait.outcome = error
            resolve_wait(wait, error)
        self._due.clear()
        self._forget_stopped()

    def end(self, error: BaseException) -> None:
        """Fail the open waits. The cluster keeps the asks for the next attempt."""
        self._note_woken()
        self._has_method_ended = self._is_ending = True
        self._drop_results()
        self._showing.store()
        for answer in self._last_answers:
            answer.request.is_open = False
        self._end_all(error)
        self._idling.end()
        self._turn.batch().growth -= self._freed
        for wait in self._tracked.values():  # The attempt is then freed without the garbage collector.
            wait.start.owner = wait.awaited.owner = None

    # -- for the test helpers, whose clock stands still -------------------------------------------------------------------------

    def end_pause(self, wait: Tracked) -> None:
        wait.retry_at = self._now()
        self._review(wait)
        self.flush()

    def replay_instead_of_commit(self) -> bool:
        """Let a finished method run again, and return True, if a step or ask is new."""
        self._note_woken()
        if not any(has_effect(each.start) and not self._cursor.knows(each.id) for each in self._tracked.values()):
            return False
        self._bind()
        self._end_for_replay()
        return True

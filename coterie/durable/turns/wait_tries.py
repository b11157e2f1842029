"""Tries a wait until it succeeds, gives up, times out or is cancelled. Pure.

This layer of `Waits` keeps the first rule: the method never sees an unexpected error of a step or a callee.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Final

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import InvalidRequest, Retry, describe
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.durations import LONGEST
from coterie.actors.runtime.durations import seconds as to_seconds
from coterie.durable.encoding.failures import deliberate
from coterie.durable.turns.asks import (
    RUN,
    Asked,
    Guard,
    NodeWaitStart,
    StepFailed,
    StepResult,
    Wait,
    error_for,
)
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.pauses import pause_after
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.tracked_wait import Alarms, Tracked, TrackedPhase
from coterie.durable.turns.wait_errors import CANCEL_LOSERS, describe_wait, error_of_mark, is_seen_by_caller
from coterie.durable.turns.wait_leaving import LeavingWaits
from coterie.durable.turns.wait_table import UNDER_WAY, Waiter, resolve_wait
from coterie.state.durable.journal_values import (
    KEPT_TEXT,
    MarkedAsk,
    MarkKind,
    Tries,
)
from coterie.state.durable.messages import Identity, Output, key_in, size_of

SHORTEST_POSTPONEMENT: Final = 0.001  # In seconds. The clock of a test stands still, so a step would otherwise be tried for ever.
PAUSE_SHARE: Final = 0.1  # A pause before a retry takes at most this share of `give_up_after`.


class RetriedWaits(LeavingWaits):
    """Takes each wait from its beginning to an outcome that the method may get."""

    def __init__(self, turn: Waiter, around: Surroundings, message: Identity, cursor: Cursor, began: float, blocks: bool) -> None:
        super().__init__(turn, around, message, cursor, began, blocks)
        self._alarms = Alarms()  # The ends of pauses, and the timeouts that have begun again.
        self._deadlines = Alarms()  # The ends of `give_up_after`.
        self._is_cancelled = cursor.path.is_cancelled or cursor.path.is_requested
        self._cancelling: Tracked | None = None  # The step whose coroutine is being interrupted for a cancel.
        # The results of these steps wait for room in a batch. Each future is resolved once its result has joined one.
        self._queued: dict[Tracked, LightFuture[None]] = {}

    # -- trying a wait --------------------------------------------------------------------------------------------------------------

    def _try(self, wait: Tracked) -> None:
        """Store the beginning of a try, unless the wait must end instead."""
        if (kind := MarkKind.GUARD if isinstance(wait.start, Guard) else self._reason_to_end(wait)) is not None:
            self._end_for_good(wait, kind)
            return
        if wait.postponed_until > -math.inf and self._now() < wait.postponed_until:
            self._await_next_try(wait)
            return
        self._begin_try(wait)

    def _begin_try(self, wait: Tracked) -> None:
        batch = self._turn.batch()
        if wait.start.is_ask and wait.error is not None:  # The cluster lets a failed callee run again only in a new round.
            batch.notes().retried.append((self._message.topic, self._message.seq))
        start = wait.start
        phase = TrackedPhase.ASKING if start.is_ask else TrackedPhase.WAITING if isinstance(start, NodeWaitStart) else TrackedPhase.STARTING
        batch.begun.append(self._new_request(wait, phase))
        batch.size += start.size + len(start.name)
        if phase is TrackedPhase.STARTING:
            self._running[wait] = None
        elif isinstance(start, NodeWaitStart):
            milliseconds = start.wanted.milliseconds if start.is_timed else 0
            wait.due_at = self._now() + start.seconds_left if milliseconds is None else self._cursor.began[wait.id] + milliseconds / 1000
        if wait.owes_timeout is not None:
            self._restart_timeout(wait)

    def answered(self, request: Wait, outcome: Output) -> None:
        """Take the cluster's answer to a request."""
        if (wait := self._requests.get(request)) is None:
            return
        start = wait.start
        if outcome is RUN:
            self._move(wait, TrackedPhase.RUNNING)
            self._due[wait] = RUN
        elif outcome.kind != "error":
            self._set_ready(wait, outcome)
        elif request.mark_id:
            self._take_failure(wait, outcome)
        elif not isinstance(start, Asked):  # The node has refused a signal or a cancel.
            refusal = InvalidRequest(outcome.data.decode(errors="replace"))
            self._fail_try(wait, refusal, describe(refusal))
        elif is_seen_by_caller(error := error_for(start.ask, outcome)):
            wait.is_refused = is_deliberate(error)
            self._set_ready(wait, error)
        elif start.sees_error:  # No retry can mend this error, so it must end the message if the method passes it on.
            self._set_ready(wait, deliberate(error))
        else:
            self._fail_try(wait, error, describe(error))
        self._advance()
        self._turn.follow_waits()

    def _take_failure(self, wait: Tracked, mark: Output) -> None:
        error = error_of_mark(wait.start, mark)
        wait.interruption = MarkKind(mark.target)
        wait.is_refused = wait.interruption is MarkKind.RAISED
        if isinstance(wait.start, NodeWaitStart):
            wait.start.note_end(mark)
        if wait.interruption is MarkKind.RAISED and not is_deliberate(error):  # This process can't rebuild the step's error.
            self.fail(error)
        else:
            self._set_ready(wait, error)

    def _leave_function(self, wait: Tracked, awaited: StepResult) -> None:
        """Note that the function of a step has ended, and that its task awaits `awaited`."""
        self._running.pop(wait, None)
        wait.interrupt = None
        wait.awaited = awaited
        awaited.owner = self
        awaited.is_open = True
        if self._cancelling is wait:
            self._cancelling = None

    def end_step(self, awaited: StepResult, result: Output | None) -> None:
        """Take the result of a step. None: its task has left it without one."""
        wait = self._tracked[awaited.start]
        if result is None:
            if wait not in self._queued:
                self._running.pop(wait, None)
        else:
            self._leave_function(wait, awaited)
            wait.has_succeeded = True
            self._allowance.result_bytes += size_of(result)
            if self._recorder.store_result(awaited.start.step, result):
                self._take_result(wait, result)
            else:
                self._running[wait] = None  # The step would run again if the attempt ended now.
                self._queued[wait] = LightFuture()
                self._recorder.queue_result(awaited.start.step, result, partial(self._take_queued_result, wait, result))
        self._advance()

    def _take_result(self, wait: Tracked, result: Output) -> None:
        if wait.phase is TrackedPhase.ENDED:  # The method has stopped the wait, and its thread has ended since.
            resolve_wait(wait, result)
            return
        wait.interruption = None
        self._set_ready(wait, result)

    def _take_queued_result(self, wait: Tracked, result: Output) -> None:
        self._running.pop(wait, None)
        self._queued.pop(wait).set(None)
        self._take_result(wait, result)
        self._advance()
        self._turn.follow_waits()

    def _drop_results(self) -> None:
        self._recorder.drop_results()
        while self._queued:
            self._queued.popitem()[1].set(None)

    def _fail_step(self, wait: Tracked, event: StepFailed) -> None:
        self._leave_function(wait, event.wait)
        wait.is_refused = event.outcome is not None
        if wait.phase is TrackedPhase.ENDED:
            resolve_wait(wait, event.error)
        elif wait.interruption is not None and not self._is_ending:
            self._end_for_good(wait, wait.interruption)
        elif event.outcome is not None:
            wait.failure = MarkKind.RAISED, event.outcome
            self._set_ready(wait, event.error)
        elif isinstance(event.error, Retry):
            self._postpone(wait, event.error)
        else:
            self._fail_try(wait, event.error, event.text)

    def _postpone(self, wait: Tracked, error: Retry) -> None:
        """Let a step wait for as long as it has asked, without counting a failure."""
        try:
            seconds = self._around.rules.retry if error.after is None else to_seconds(error.after)
        except ValueError as invalid:
            self._fail_try(wait, error, f"Retry(after={error.after!r:.80}): {invalid}")
            return
        wait.error = error
        wait.postponed_until = self._now() + min(max(seconds, SHORTEST_POSTPONEMENT), LONGEST)
        # The time is stored at once, so that a takeover doesn't shorten the wait.
        self._cursor.left[wait.id] = wait.postponed_until
        self._store(left=self._cursor.left)
        self._await_next_try(wait)
        self._review(wait)

    def _await_next_try(self, wait: Tracked) -> None:
        self._is_noted = False
        self._move(wait, TrackedPhase.POSTPONED)
        self._alarms.add(wait.postponed_until, wait)
        if not self._in[TrackedPhase.PAUSED]:
            self.failing_since = math.inf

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
        self._move(wait, TrackedPhase.PAUSED)
        self._alarms.add(wait.retry_at, wait)
        self._restart_timeout(wait)
        self._review(wait)
        if wait.phase is TrackedPhase.PAUSED and self._leave_at > now:
            self._turn.note_retry(text + remark_on_retries(wait))
            if (message := self._turn.current) is not None:
                around.warn(text + remark_on_retries(wait), error, message, self._turn.key)

    # -- giving up, timing out and cancelling ---------------------------------------------------------------------------------------

    def _limit(self, wait: Tracked, seconds: float) -> None:
        wait.give_up_at = self._cursor.began.get(wait.id, self._now()) + seconds
        self._deadlines.add(wait.give_up_at, wait)
        self._limited[wait] = None

    @property
    def give_up_at(self) -> float:
        return self._deadlines.first

    def _restart_timeout(self, wait: Tracked) -> None:
        if wait.owes_timeout is not None and isinstance(wait.start, Asked):
            if wait.timeout_at == math.inf:
                wait.timeout_at = self._now() + (wait.start.timeout or 0.0)
            self._alarms.add(wait.timeout_at, wait)

    def cancel(self) -> None:
        """Let the first wait without an outcome raise `CallCancelled`."""
        self._is_cancelled = True
        self._advance()

    @property
    def _must_cancel(self) -> bool:
        # After a stored failure, the method may be undoing its work. The cluster answers "too_late" from the same commit on.
        return self._is_cancelled and not self._recorder.gate.is_closed and self._cancelling is None

    def _land_cancel(self) -> None:
        for wait in list(self._open.values()) if self._must_cancel else ():
            self._review(wait)

    def _has_dropped_for_cancel(self, wait: Tracked) -> bool:
        """Return whether a wait has dropped an unfit value only to take a cancel.

        It must not time out instead, even if that cancel lands on another wait too.
        """
        return isinstance(wait.start, NodeWaitStart) and bool(wait.start.wanted.dropped) and self._around.unfit != "letter"

    def _reason_to_end(self, wait: Tracked) -> MarkKind | None:
        if wait.is_over_limit:
            return MarkKind.EXHAUSTED
        if self._is_cancelled and (self._must_cancel or self._has_dropped_for_cancel(wait)):
            return MarkKind.CANCELLED
        has_used_attempts = wait.start.attempts is not None and wait.failures >= wait.start.attempts
        is_overdue = wait.give_up_at < math.inf and self._now() >= wait.give_up_at
        return MarkKind.GAVE_UP if has_used_attempts or is_overdue else None

    def _review(self, wait: Tracked) -> None:
        """End a wait or try it again, if that is due. A plain function is left to finish."""
        kind = self._reason_to_end(wait) if self._cursor.is_done else None
        now = self._now()
        if wait.interrupt is not None and kind is not None and wait.interruption is None:
            wait.interruption = kind
            self._cancelling = wait if kind is MarkKind.CANCELLED else self._cancelling
            wait.interrupt()
        elif wait.phase not in UNDER_WAY or self._is_ending:
            return
        elif kind is not None:
            self._end_for_good(wait, kind)
        elif wait.owes_timeout is not None and now >= wait.timeout_at:
            # The error says what the callee waits for. Other timeouts must not be delayed by that read, since the node may be their cause.
            if isinstance(wait.start, Asked) and wait.phase is TrackedPhase.ASKING and (wait.has_left or self._idling.do_callees_wait):
                self._move(wait, TrackedPhase.READING)
                self._turn.explain_timeout(wait.start, partial(self._take_explanation, wait, wait.owes_timeout))
            else:
                self._time_out(wait, wait.owes_timeout)
        elif wait.is_due_for_try(now):
            self._move(wait, TrackedPhase.HELD)

    def _take_explanation(self, wait: Tracked, error: BaseException, explained: BaseException | None) -> None:
        if wait.phase is TrackedPhase.READING:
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
        request = self._new_request(wait, TrackedPhase.READING, mark.id)
        self._turn.batch().waiters.append(lambda is_stored: self._turn.read_outcome(request) if is_stored else None)
        self._withdraw(wait)


def remark_on_retries(wait: Tracked) -> str:
    start = wait.start
    if start.outlives_method:
        return f" (the method has returned, and its call waits for {describe_wait(start)}; {CANCEL_LOSERS})"
    if start.attempts is not None or start.give_up_after is not None:
        return f" ({describe_wait(start)} is retried until it gives up)"
    options = "give_up_after" if isinstance(start, Asked | NodeWaitStart) else "attempts or give_up_after"
    return f" ({describe_wait(start)} is retried for ever; to limit that, pass {options} to using)"

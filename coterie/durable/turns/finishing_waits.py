"""How a call with `finish` stores failures, gives up, and is cancelled.

Pure code. A failure has its own entry in the journal, a *mark*. A wait that ends with one takes the id of that mark, so `Waits` reads and
orders the failure like any outcome. A timeout or a cancellation can't wait for a commit, so its mark commits with the next ask or step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from coterie.actors.errors import DeadlineExceeded, describe
from coterie.durable.encoding.failures import is_deliberate, is_refusal
from coterie.durable.turns.asks import (
    RUN,
    Asked,
    Beginning,
    Calm,
    Cancelled,
    Guard,
    Interruptible,
    StepFailed,
    StepResult,
    StepStart,
    Uncancelled,
    Wait,
    WaitEvent,
    WaitPhase,
    beginning_of,
    error_for,
)
from coterie.durable.turns.deadlines import Deadlines
from coterie.durable.turns.deferred_errors import DeferredErrors
from coterie.durable.turns.replay import Replay, describe_wait, listed, was_got
from coterie.durable.turns.stored_failures import Failure, StoredFailures, error_of_mark, is_seen_by_caller
from coterie.durable.turns.waits import Waiter, Waits
from coterie.state.durable.commands import CHANGED, Got, Identity, Mark, MarkKind, Output, Recorded, mark_of

# A replayed wait expects its stored cancellation for as long as the earlier attempt had run, plus this many seconds.
CANCEL_MARGIN: Final = 2.0
# Version 0.9.0 didn't store when a wait was cancelled. A replay then guesses the journal's age, but at most this many seconds.
LONGEST_GUESS: Final = 600.0
BLIND_GUESS: Final = 60.0  # A replay guesses this many seconds while nodes of 0.9.0 remain, because they don't report the age of a journal.


class FinishingWaits(Waits):
    """The asks and steps of one attempt at a stored message.

    Args:
        began: When the attempt has begun.
        can_mark: Returns False while nodes of 0.9.0 remain, which store no failures.
    """

    def __init__(
        self,
        turn: Waiter,
        now: Callable[[], float],
        message: Identity,
        replay: Replay,
        blocks: bool,
        began: float,
        can_mark: Callable[[], bool],
    ) -> None:
        super().__init__(turn, now, message, replay, blocks)
        self._place = message.topic, message.seq
        self._began = began
        self._can_mark = can_mark
        self._failures = StoredFailures(message, replay)
        self._deadlines = Deadlines(message, replay)
        self._deferred = DeferredErrors(replay, now)
        self._effects: dict[bytes, str] = {}  # A description of each step and ask that may have had an effect, by id.
        self._finished: set[bytes] = set()  # The ids of the steps and asks that have succeeded.
        self._refused: list[bytes] = []  # The ids of the asks that their callees have refused.
        # The asks and steps that this attempt has begun, and that lack an outcome. A step that awaits a coroutine maps to a function that
        # interrupts the coroutine.
        self._live: dict[Beginning, Callable[[], object] | None] = {}
        # The steps that were interrupted, each with the reason. An entry stays until the step's coroutine has ended.
        self._interrupted: dict[Beginning, MarkKind] = {}
        self._is_flushing = False
        stored = replay.stored.values()
        self._is_cancelled = MarkKind.REQUEST in map(mark_of, stored)
        self._has_deadlines = MarkKind.CLOCK in map(mark_of, stored)
        # Whether it is too late to cancel the call, which may be undoing its work after a failure. The cluster decides the same from the
        # journal, so a failure counts only once it joins a commit. Until then, a cancel still lands on the waits that have already begun.
        self._is_too_late = any(each.is_final or (each.size and mark_of(each)) for each in stored)
        self._has_failed = False  # Whether this attempt has met a failure, which the next ask or step would store.

    @property
    def _is_ending(self) -> bool:
        return self.failure is not None or self.has_withheld_step

    def describe_effects(self) -> str:
        """Name the asks and steps that may have had an effect."""
        return listed(self._effects.values())

    def describe_finished(self) -> str:
        """Name those that have succeeded, in this attempt or an earlier one."""
        return listed(text for each, text in self._effects.items() if each in self._finished) or self._replay.describe_unused_effects()

    def is_own_cancel(self, error: BaseException) -> bool:
        return self._failures.is_own_cancel(error)

    @property
    def longest_pause(self) -> float:
        """The seconds after which a retry must begin, so that a wait can give up."""
        # Only deadlines after this attempt's start count. An earlier deadline would shorten every further pause to zero.
        return max(0.0, self._deadlines.first_after(self._began) - self._now())

    @property
    def pause_cap(self) -> float:
        """The longest pause that leaves further tries to the waits with `give_up_after`."""
        return self._deadlines.pause_cap(self._now())

    # -- beginning --------------------------------------------------------------------------------------------------------------

    def _start(self, wait: Beginning, is_closing: bool, is_fresh: bool) -> None:
        wait.reports = True
        if not isinstance(wait, Guard):
            self._effects[wait.id] = describe_wait(wait)
        if not wait.is_unwinding:
            self._failures.note_going_on(wait.handled)
        if (mark := self._failures.find(wait)) is not None:
            self._meet(wait, mark, is_closing)
        elif isinstance(wait, Asked) and self._was_left(wait):
            self._meet_unmarked(wait)
        else:
            self._start_anew(wait, is_closing, is_fresh)

    def _start_anew(self, wait: Beginning, is_closing: bool, is_fresh: bool = False) -> None:
        if wait.give_up_after is not None:
            self._has_deadlines = True
            self._deadlines.add(wait, wait.give_up_after, self._now())
        super()._start(wait, is_closing, is_fresh)

    def _send(self, wait: Beginning, is_fresh: bool) -> None:
        self._is_too_late |= self._has_failed
        if (kind := MarkKind.GUARD if isinstance(wait, Guard) else self._reason_to_end(wait)) is not None:
            self._end_for_good(wait, kind)
            return
        marks = self._failures.bind()
        if (deadline := self._deadlines.of(wait)) is not None and not deadline.is_stored:
            marks.append(deadline.mark)
        self._note_marks(marks)
        self._live[wait] = None
        super()._send(wait, is_fresh and not marks)

    def _note_marks(self, marks: Sequence[Mark]) -> None:
        for mark in marks if marks and self._can_mark() else ():
            self._turn.batch().add_mark(mark)

    # -- the failures of earlier attempts ---------------------------------------------------------------------------------------

    def _meet(self, wait: Beginning, mark: Recorded, is_closing: bool) -> None:
        kind = mark_of(mark)
        assert kind is not None
        # A mark without an outcome means that an earlier attempt has dropped this failure, so the ask or step is tried again.
        if not mark.size:
            if kind is MarkKind.TIMED_OUT:
                self._order.expect_skips()
            self._replay.unused.pop(mark.id, None)
            self._start_anew(wait, is_closing)
            return
        self._failures.add(wait, kind, is_replayed=True)
        if kind is MarkKind.INTERRUPTED:
            self._postpone(wait, mark.took, is_closing)
            return
        if (later := self._replay.stored.get(wait.id)) is not None and was_got(later) and not later.digest:
            # The journal has both a failure and a result for this step's name, as when a loop has tried the step again. This try gets the
            # failure, so the result stays available for the later try.
            self._replay.unused[wait.id] = later
        self._replay.unused.pop(mark.id, None)
        self._take_id(wait, mark.id)
        self._turn.read_outcome(wait)

    def _was_left(self, wait: Asked) -> bool:
        """Return whether an attempt in format 12 has gone on without this answer."""
        stored = self._replay.stored.get(wait.id)
        if stored is None or not stored.is_final or was_got(stored):
            return False
        return not self._failures.has_failed_before(wait) and (wait.timeout is not None or not self.blocks)

    def _meet_unmarked(self, wait: Asked) -> None:
        """Let a wait time out or be cancelled again. The journal doesn't say which."""
        self._failures.add(wait, MarkKind.TIMED_OUT, is_replayed=True)
        if self.blocks:
            self._table.move(wait, WaitPhase.POSTPONED)
            self.give_up(wait, DeadlineExceeded("an earlier attempt has stopped waiting for this ask"))
        else:
            guess = BLIND_GUESS if self._replay.age is None else min(self._replay.age, LONGEST_GUESS)
            self._postpone(wait, wait.timeout or guess, False)

    def _postpone(self, wait: Beginning, seconds: float, is_closing: bool) -> None:
        """Wait, so that `asyncio.timeout` or a task group can raise its own error again."""
        self._table.move(wait, WaitPhase.POSTPONED)
        if wait.on_postponed is None:  # A deploy has turned the coroutine into a plain method, so no cancellation can come.
            self._proceed(wait, is_closing)
        else:
            wait.on_postponed(seconds + CANCEL_MARGIN)

    def _proceed(self, wait: Beginning, is_closing: bool) -> None:
        if wait.phase is not WaitPhase.POSTPONED or self._is_ending:
            return
        failure = self._failures.remove(wait)
        self._replay.unused.pop(failure.id, None)
        self._replay.stored.pop(failure.id, None)
        # The stored cancellation has not come again, so a step's mark is removed. An ask stays final, so that a failed callee doesn't run
        # again. It keeps an empty mark, since `_was_left` takes a final ask without a mark for an ask that an earlier attempt has
        # abandoned.
        mark = self._failures.mark_for(failure, None)
        self._note_marks([mark._replace(kind=MarkKind.INTERRUPTED) if isinstance(wait, Asked) else mark])
        self._table.move(wait, WaitPhase.PENDING)
        self._start_anew(wait, is_closing)

    def _take_id(self, wait: Wait, mark_id: bytes) -> None:
        """Let a wait end with the outcome of a mark."""
        start = beginning_of(wait)
        if isinstance(start, StepStart):
            self._steps.forget(start)
        self._table.move(wait, WaitPhase.NEW)
        wait.mark_id = mark_id
        self._open(wait, WaitPhase.PENDING)
        self._order.note_begun(wait, self._now())

    # -- new failures -----------------------------------------------------------------------------------------------------------

    def report(self, wait: Beginning, event: WaitEvent, is_closing: bool) -> None:
        """Take what has happened to a wait inside the call."""
        match event:
            case StepFailed() if self._defers_errors and event.outcome is None and wait not in self._interrupted:
                self._deferred.defer(event.wait, partial(self._fail_deferred_step, event))
            case StepFailed():
                self._fail_step(event)
            case Cancelled():
                self._note_cancelled(wait, event)
                self._deferred.deliver(wait)
            case Calm():
                self._deferred.note_calm(wait, [*self.open, *self.held])
            case Uncancelled():
                self._proceed(wait, is_closing)
            case Interruptible() if wait in self._live:
                self._live[wait] = event.interrupt
                self._enforce(wait)
        self._advance()

    def _add(self, wait: Beginning, kind: MarkKind, error: BaseException | None = None) -> Failure:
        self._has_failed = True
        self._live.pop(wait, None)
        self._interrupted.pop(wait, None)
        if self.failure is None and (deadline := self._deadlines.of(wait)) is not None:
            deadline.has_failed = True
        return self._failures.add(wait, kind, error)

    def _fail_step(self, event: StepFailed) -> None:
        wait = event.wait
        start = wait.start
        self._live.pop(start, None)
        kind = self._interrupted.pop(start, None)
        if kind is None and event.outcome is not None and self._can_mark():
            self._store(wait, self._add(start, MarkKind.RAISED, event.error), event.outcome)
            return
        if kind is None and event.outcome is None:
            self._note_last_error(start, event.text)
            kind = self._reason_to_end(start)
        if kind is not None and not self._is_ending:
            self._end_for_good(wait, kind)
            return
        self._steps.forget(start)
        if kind is None and (start.give_up_after is None or event.outcome is not None):
            wait.resolve(event.error)
        else:
            self.failure = self.failure or event.error
            self._open(wait, WaitPhase.PENDING)

    def _note_last_error(self, wait: Beginning, text: str) -> None:
        if (deadline := self._deadlines.of(wait)) is not None:
            deadline.mark = deadline.mark._replace(label=text)
            self._note_marks([deadline.mark])

    def _store(self, wait: Wait, failure: Failure, outcome: Output) -> None:
        """Store a failure. The call sees it only after that commit."""
        self._is_too_late = True
        seconds = self._now() - self._order.began(failure.wait)
        self._take_id(wait, failure.id)
        self._steps.store(wait, outcome._replace(target=failure.kind.value), self._failures.mark_for(failure, outcome, seconds))

    def _committed(self, wait: Wait, outcome: Output) -> None:
        # For an ask or for `refuse_cancel` (a `Guard`), the cluster has the last word on the stored outcome. It adds the callee's latest
        # error to `GaveUp`, for example. So the outcome must be read back.
        if isinstance(wait, Asked | Guard):
            self._turn.read_outcome(wait)
        else:
            super()._committed(wait, outcome)

    def end_step(self, wait: StepResult, result: Output | None) -> None:
        self._live.pop(wait.start, None)
        self._interrupted.pop(wait.start, None)
        super().end_step(wait, result)

    def give_up(self, wait: Beginning, error: BaseException) -> None:
        failure = self._failures.of(wait)
        if isinstance(wait, Asked) and wait.is_open and wait.id and not wait.is_cancelled:
            stored = self._replay.stored.get(wait.id)
            awaits_cancellation = failure is not None and failure.kind is MarkKind.INTERRUPTED
            # The timeout is ignored if the outcome is already decided. A slow read or commit must not replace what an earlier attempt has
            # got, or what the next attempt will get.
            if wait.phase is not WaitPhase.EARLY and (wait.mark_id or awaits_cancellation or (stored is not None and was_got(stored))):
                return
            if wait.phase is not WaitPhase.EARLY:
                self._store_later(self._add(wait, MarkKind.TIMED_OUT, error), str(error), self._order.began(wait))
                if not self._can_mark():  # A journal of format 12 has no order of timeouts, so those that expire together arrive together.
                    wait.gate = None
        elif failure is None and not wait.is_cancelled:
            # The wait's stored outcome can't be decoded, which is a new failure and not a replayed failure.
            self._failures.has_only_replayed = False
        self._note_if_lasting(wait)
        super().give_up(wait, error)

    def _store_later(self, failure: Failure, text: str, since: float) -> None:
        self._failures.store_later(failure, text, self._now() - since)
        self._outcomes.note_mark(failure.id)

    def _note_cancelled(self, wait: Beginning, event: Cancelled) -> None:
        """Note a cancellation, even if an outcome has come too late for its task."""
        wait.is_cancelled = True
        if not wait.reports:
            return
        failure = self._failures.of(wait)
        stored = None if failure is None else self._replay.stored.get(failure.id)
        if failure is None or stored is None or not was_got(stored):
            failure = self._add(wait, MarkKind.INTERRUPTED, event.error)
            failure.was_delayed = self._order.has_early
            self._store_later(failure, "", self._began)
            if event.is_followed and not self._is_ending:
                self._is_too_late = True
                self._note_marks(self._failures.bind([failure]))
        elif failure.kind is MarkKind.INTERRUPTED:
            failure.error = event.error
        self._replay.unused.pop(failure.id, None)
        self._failures.note_cancelled(failure, event)
        self._order.note_outcome(self._now())

    # -- unexpected errors beside other tasks -----------------------------------------------------------------------------------

    @property
    def _defers_errors(self) -> bool:
        """Whether another task could get `GaveUp` or `CallCancelled` in this attempt."""
        return (self._is_cancelled or self._has_deadlines) and not (self.blocks or self._is_ending)

    def _fail_deferred_step(self, event: StepFailed) -> None:
        start = event.wait.start
        if start.is_cancelled or start.request_calm is None:
            self.end_step(event.wait, None)
            event.wait.resolve(event.error)
        else:
            self._fail_step(event)

    def answered(self, wait: Wait, outcome: Output) -> None:
        is_new_error = outcome.kind == "error" and not wait.mark_id and not self._outcomes.is_final(wait)
        if is_new_error and self._defers_errors and isinstance(wait, Asked) and not is_seen_by_caller(error_for(wait.ask, outcome)):
            self._deferred.defer(wait, partial(self._fail_deferred_ask, wait, outcome))
            self._deferred.advance()
        else:
            super().answered(wait, outcome)

    def _fail_deferred_ask(self, wait: Asked, outcome: Output) -> None:
        if wait.is_open and not (wait.mark_id or wait.is_cancelled or wait.request_calm is None):
            super().answered(wait, outcome)

    def _open(self, wait: Wait, phase: WaitPhase) -> None:
        # This resets the wait's count of deferred time, since errors that were deferred earlier have not delayed it.
        self._deferred.take_time(wait)
        super()._open(wait, phase)

    def _take_read_time(self, wait: Wait) -> float:
        # Time spent on a deferred error counts too, because a task may catch that error and then make the next stored ask. A deferred error
        # also waits for reads of rows, so the two times overlap, and are not added.
        return max(super()._take_read_time(wait), self._deferred.take_time(wait))

    def release(self) -> None:
        self._deferred.note_releasing(self.held)
        super().release()
        self._deferred.advance()

    def end(self, error: BaseException) -> None:
        for wait in self._deferred.take_all():
            # `Waits.end` wakes only the waits in its table. A step whose error was held back is not in that table, so its task would hang.
            if isinstance(wait, StepResult):
                wait.resolve(error)
        super().end(error)

    # -- giving up and cancelling -----------------------------------------------------------------------------------------------

    def cancel(self) -> None:
        """Let the first wait without an outcome raise `CallCancelled`."""
        self._is_cancelled = True
        self._advance()

    @property
    def _must_cancel(self) -> bool:
        return self._is_cancelled and not self._is_too_late and MarkKind.CANCELLED not in self._interrupted.values()

    @property
    def _is_overdue(self) -> bool:
        """Whether the attempt has failed, and a wait must give up in the next one.

        A failed attempt lasts until its steps have ended, so it must then interrupt all coroutines. It stores no failure for them.
        """
        return self.failure is not None and self._deadlines.has_passed(self._began, self._now())

    def _reason_to_end(self, wait: Beginning) -> MarkKind | None:
        if self._must_cancel:
            return MarkKind.CANCELLED
        deadline = self._deadlines.of(wait)
        return MarkKind.GAVE_UP if deadline is not None and self._now() >= deadline.at else None

    def _enforce(self, wait: Beginning) -> None:
        """End a wait if it must end. A plain function that runs is left to finish."""
        if self.has_withheld_step or wait not in self._live or wait in self._interrupted:
            return
        if (kind := MarkKind.GAVE_UP if self._is_overdue else self._reason_to_end(wait)) is None:
            return
        # The wait has already failed, and its error was only held back. That error is delivered now, and ends the wait. The errors of other
        # waits stay held back until this failure is stored.
        if wait in self._deferred:
            # If the attempt has failed, `_advance` delivers all deferred errors instead, without a recursion for each.
            if self.failure is None:
                self._deferred.deliver(wait)
        elif wait.phase is WaitPhase.PENDING and self.failure is None:
            self._end_for_good(wait, kind)
        elif (interrupt := self._live[wait]) is not None:
            self._interrupted[wait] = kind
            interrupt()

    def _end_for_good(self, wait: Wait, kind: MarkKind) -> None:
        start = beginning_of(wait)
        self._note_marks(self._failures.bind())  # The earlier failures are stored too, because they have led the call to this wait.
        self.note_order(is_final=True)
        deadline = self._deadlines.of(start)
        text = deadline.mark.label if deadline is not None and kind is MarkKind.GAVE_UP else ""
        self._store(wait, self._add(start, kind), Output("reply" if kind is MarkKind.GUARD else "error", "", text.encode()))
        if isinstance(wait, Asked) and not self._table.is_awaited(wait.entry_id):
            self._turn.batch().withdrawn.append(wait.entry_id)

    def _advance(self) -> None:
        for wait in tuple(self._live) if self._must_cancel or self._is_overdue else ():
            self._enforce(wait)
        super()._advance()
        if self._is_ending:  # An ending attempt reads no further outcome, so its deferred errors have nothing to wait for.
            self._deferred.deliver_all()
            self._end_attempt()
        self._deferred.advance()

    @property
    def wake_at(self) -> float:
        return min(super().wake_at, self.give_up_at)

    @property
    def give_up_at(self) -> float:
        return math.inf if self.has_withheld_step else self._deadlines.wake_at

    def flush(self) -> None:
        # A `KeyWorker` calls `flush` again after each change. With many deadlines, that recursion would overflow the stack.
        if self._is_flushing:
            return
        due = self._deadlines.take_due(self._now())
        self._is_flushing = True
        try:
            for wait in tuple(self._live) if due and self._is_overdue else due:
                self._enforce(wait)
            if self._now() >= super().wake_at:
                super().flush()
        finally:
            self._is_flushing = False

    # -- outcomes ---------------------------------------------------------------------------------------------------------------

    def _screened(self, wait: Wait, outcome: Output) -> Output | BaseException | None:
        if outcome is RUN:
            return outcome
        start = beginning_of(wait)
        self._live.pop(start, None)
        if wait.mark_id:
            return self._screened_mark(wait, outcome)
        if isinstance(wait, Asked) and outcome.kind == "error":
            return self._screened_error(wait, outcome)
        self._deadlines.end(start)
        self._finished.add(wait.id)
        return outcome

    def _screened_mark(self, wait: Wait, outcome: Output) -> Output | None:
        start = beginning_of(wait)
        failure = self._failures.of(start)
        if failure is None or start.is_cancelled or outcome.kind != "error":
            return outcome
        failure.kind = MarkKind(outcome.target)
        error = error_of_mark(start, outcome) if failure.error is None else failure.error
        # This process lacks the class of the stored error, so the attempt fails.
        if failure.kind is MarkKind.RAISED and not is_deliberate(error):
            self.failure = self.failure or error
            return None
        if failure.kind in (MarkKind.GAVE_UP, MarkKind.CANCELLED):
            self._deadlines.end(start, has_given_up=True)
        wait.error = failure.error = error
        return outcome

    def _screened_error(self, wait: Asked, outcome: Output) -> Output | BaseException | None:
        self._effects.pop(wait.id, None)
        error = error_for(wait.ask, outcome)
        if is_refusal(error):
            self._refused.append(wait.id)
        if is_seen_by_caller(error):
            self._has_failed = True
            self._deadlines.end(wait)
            return outcome
        if outcome.target == CHANGED or not self._outcomes.is_final(wait) or wait.give_up_after is not None:
            self._note_last_error(wait, describe(error))
            if wait.id and not self._is_ending and (kind := self._reason_to_end(wait)) is not None:
                self._end_for_good(wait, kind)
            else:
                self.failure = self.failure or error
            return None
        # The error is final: an earlier attempt has acted on its own timeout, or on this error before the class had `finish`. That attempt
        # may have compensated for the ask, so the callee never runs again. A call that asks again after its timeout gets the callee's
        # error, or it could ask for ever.
        stored = self._replay.stored.get(wait.id)
        if stored is None or not stored.is_final or was_got(stored) or self._failures.has_failed_before(wait):
            return outcome
        self._outcomes.note_error(wait)
        late = DeadlineExceeded(f"an earlier attempt has stopped waiting for this ask, and then {error}")
        self._store_later(self._add(wait, MarkKind.TIMED_OUT, late), str(late), self._now())
        return late

    def _note_seen(self, wait: Wait, outcome: Output) -> None:
        self._note_if_lasting(beginning_of(wait))
        super()._note_seen(wait, outcome)

    def _note_if_lasting(self, wait: Beginning) -> None:
        if self._table.postponed and (wait.id in self._refused or self._failures.is_lasting(wait)):
            self._failures.note_lasting(self.open)

    # -- the end of an attempt that has failed ----------------------------------------------------------------------------------

    def keep_refusals(self) -> None:
        """Make the callees' refusals final, so that a retry gets them again."""
        if self._refused:
            self._turn.batch().notes().got.append(Got(*self._place, self._refused, True))
            # The message fails for another reason than these refusals. They are taken off the list of errors, so that the message's error
            # text doesn't name them as final errors.
            self._outcomes.forget_errors(self._refused)

    def forget_failures(self, error: BaseException) -> str:
        """Let the next attempt try some waits again. Names them if that is a guess."""
        self._failures.has_only_replayed &= self.failure is None
        failures, is_guess = self._failures.forget(error)
        answered = [each for each in failures if is_guess and self._may_have_late_error(each.wait)]
        self._note_marks([self._failures.mark_for(each, None) for each in answered + self._failures.unbound()])
        # The callees of these asks may have failed after the call had stopped waiting. The next attempt gets their stored answers, and none
        # of the callees runs again.
        if answered:
            self._turn.batch().notes().got.append(Got(*self._place, [each.wait.entry_id for each in answered], False))
        done = set(answered)
        self._try_again([each for each in failures if each not in done])
        return listed(describe_wait(each.wait) for each in failures) if is_guess else ""

    def _may_have_late_error(self, wait: Beginning) -> bool:
        stored = self._replay.stored.get(wait.entry_id)
        has_answer = isinstance(wait, Asked) and stored is not None and stored.size > 0
        # `age` is None for a journal read in format 12, which doesn't say whether an answer is an error. So any answer may be an error
        # there.
        return has_answer and (wait.entry_id in self._replay.late or self._replay.age is None)

    def _forgetting_mark(self, failure: Failure) -> Mark:
        # Suppose that this wait timed out only because the replay held an outcome back, waiting for steps that an earlier attempt ran after
        # its own timeout. That would recur in each attempt. So an empty TIMED_OUT mark tells the next attempt to wait less for such steps.
        mark = self._failures.mark_for(failure, None)
        return mark._replace(kind=MarkKind.TIMED_OUT) if failure.was_delayed else mark

    def _try_again(self, failures: Sequence[Failure]) -> None:
        """Forget failures, and the delays with which late results would time out again."""
        self._note_marks([self._forgetting_mark(each) for each in failures])
        ids = []
        for failure in failures:
            stored = self._replay.stored.get(entry_id := failure.wait.entry_id)
            if entry_id not in self._refused and not (stored is not None and stored.is_final and was_got(stored)):
                ids.append(entry_id)
        if ids:
            self._turn.batch().notes().given_up.append(Got(*self._place, ids, False))

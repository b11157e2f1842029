"""How one call waits for the outcomes of its asks and steps. Pure code.

Each wait moves through the phases of `WaitPhase`. A step waits until it may begin, and then until its result is stored.
`Replay` finds the entries of earlier attempts, and `ReplayOrder` says when their outcomes are due.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, Protocol, TypeVar

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.durable.encoding.failures import is_unstorable, unstorable
from coterie.durable.turns.asks import (
    RUN,
    Abandoned,
    Asked,
    AttemptEnded,
    Beginning,
    StepResult,
    StepStart,
    Wait,
    WaitPhase,
    beginning_of,
)
from coterie.durable.turns.commits import BATCH_BYTES, Batch
from coterie.durable.turns.replay import Replay
from coterie.durable.turns.replay_order import ORDER_WAIT, ReplayOrder
from coterie.state.durable.commands import CHANGED, MAX_ASKS, Got, Identity, Mark, Output, mark_of, size_of

# The asks for which one call waits may have this many bytes in all, because they must fit into one request.
MAX_WAITING_BYTES: Final = 12 << 20
MAX_RESULT_BYTES: Final = 64 << 20  # The results of one message's steps may have this many bytes in all.
_AWAITED: Final = (WaitPhase.PENDING, WaitPhase.EARLY)  # In these phases, a wait is open and has an id.
_DELAYED: Final = (WaitPhase.EARLY, WaitPhase.UNMATCHED)  # In these phases, the replay of an earlier attempt delays a wait.
_W = TypeVar("_W", bound=Wait)


class Waiter(Protocol):
    """The part of a `Turn` that the waits of its call use."""

    repays_asks: bool

    def batch(self) -> Batch: ...
    def read_outcome(self, wait: Beginning) -> None: ...
    def follow_waits(self) -> None: ...


class _WaitTable:
    """Finds the waits of a call by their phase. Only `move` changes a phase."""

    def __init__(self) -> None:
        self.open: dict[Wait, None] = {}  # `open`, `unmatched` and `held` are ordered sets, which keep the waits in their order of arrival.
        self.unmatched: dict[Asked, None] = {}
        self.held: dict[Wait, None] = {}
        self.postponed = 0
        self.open_asks = 0
        self.open_bytes = 0
        # The number of PENDING or EARLY waits for each id. Asks with the same `message_id` share an id.
        self._awaited: Counter[bytes] = Counter()

    def is_awaited(self, wait_id: bytes) -> bool:
        return self._awaited[wait_id] > 0

    def move(self, wait: Wait, phase: WaitPhase) -> None:
        before = wait.phase
        was_open = wait.is_open
        wait.phase = phase
        if change := wait.is_open - was_open:
            _include(self.open, wait, wait.is_open)
            self.open_asks += change * isinstance(wait, Asked)
            self.open_bytes += change * wait.size
        self._awaited[wait.id] += (phase in _AWAITED) - (before in _AWAITED)
        self.postponed += (phase is WaitPhase.POSTPONED) - (before is WaitPhase.POSTPONED)
        _include(self.held, wait, phase is WaitPhase.HELD)
        if isinstance(wait, Asked):
            _include(self.unmatched, wait, phase is WaitPhase.UNMATCHED)


def _include(waits: dict[_W, None], wait: _W, belongs: bool) -> None:
    if belongs:
        waits[wait] = None
    else:
        waits.pop(wait, None)


class _Steps:
    """The steps of one call, and the storing of their results.

    Attributes:
        started: The steps that run or have a result, by name.
        running: The ids of the steps that have begun, and have neither failed nor a stored result.
        result_bytes: The size of the steps' results, over all attempts at the message.
    """

    def __init__(self, turn: Waiter, replay: Replay, stored: Callable[[Wait, Output], object]) -> None:
        self._turn = turn
        self._stored = stored
        self.started: dict[str, StepStart] = {}
        self.running: set[bytes] = set()
        self.result_bytes = sum(each.size for each in replay.stored.values() if not each.callee)
        # The results and stored failures (marks) that have not fitted into a batch yet.
        self._unsent: deque[tuple[Wait, Output, Mark | None]] = deque()
        self._filled: Batch | None = None  # The latest batch to which `_fill_batch` has added an entry.

    def forget(self, start: StepStart) -> None:
        """Free the name of a step that has failed, so that the call can try again."""
        self.running.discard(start.entry_id)
        del self.started[start.name]

    def store(self, wait: Wait, result: Output, mark: Mark | None = None) -> None:
        """Store the result of a step, or the mark with which a wait ends."""
        self.result_bytes += size_of(result)
        self._unsent.append((wait, result, mark))
        self._fill_batch()

    def drop_unsent(self) -> None:
        self._unsent.clear()

    def _fill_batch(self) -> None:
        while self._unsent:
            batch = self._turn.batch()
            if batch is self._filled and batch.size >= BATCH_BYTES:  # The batch is full. The remaining results follow once it is stored.
                return
            self._filled = batch
            wait, result, mark = self._unsent.popleft()
            if mark is None:
                assert isinstance(wait, StepResult)
                batch.notes().results.append((wait.start.step, result))
                batch.size += size_of(result)
            else:
                batch.add_mark(mark)
            batch.waiters.append(partial(self._committed, wait, result))

    def _committed(self, wait: Wait, result: Output, is_stored: bool) -> None:
        # The call gets a step's result only after that result is committed. Otherwise the call could pass the result to its next step, and
        # die. The next attempt would run the first step again, and could get a result that differs from what the next step has used. So a
        # step can repeat only while its result is not stored, and no later code has seen that result.
        if is_stored:  # If the batch was not stored, the turn is lost, and has already ended this wait.
            self.running.discard(wait.id)
            self._fill_batch()
            self._stored(wait, result)


class _Outcomes:
    """Records which outcomes the call has got, for the journal of its message."""

    def __init__(self, replay: Replay) -> None:
        self._got: list[bytes] = []  # The ids of the outcomes that the call has got since its latest new ask or step.
        # The ids of the errors that a task has seen since the latest new ask or step. Any thread may append.
        self._errors: deque[bytes] = deque()
        self._final = {each.id for each in replay.stored.values() if each.is_final}
        self._failed: set[bytes] = set()  # The ids of all errors that the call has got.
        # The ids of the journal's entries whose outcome the call has not got yet.
        self._missing = {each.id for each in replay.stored.values() if not mark_of(each)}
        self.freed = 0  # The bytes of stored asks and steps that the cluster frees when the message ends.

    @property
    def has_final_error(self) -> bool:
        return not self._failed.isdisjoint(self._final)

    def is_final(self, wait: Wait) -> bool:
        return wait.id in self._final

    def follows_one_outcome(self, wait: Wait) -> bool:
        """Return whether a crash may lose the notes that precede a wait.

        It may if they name only one outcome, and no error. If the call has also got all earlier outcomes, only one order is possible.
        """
        return len(self._got) == 1 and not self._errors and self._missing <= {wait.id}

    def note_begun(self, wait: Wait) -> None:
        self._missing.add(wait.id)

    def note_got(self, wait: Wait, outcome: Output, repays_asks: bool) -> None:
        self._missing.discard(wait.id)
        self._got.append(wait.id)
        self.freed += wait.size if repays_asks or not isinstance(wait, Asked) else 0
        start = wait.start if isinstance(wait, StepResult) else wait
        if isinstance(start, StepStart):
            self.freed += size_of(outcome) + len(start.name)

    def note_mark(self, mark_id: bytes) -> None:
        self._got.append(mark_id)

    def note_error(self, wait: Wait) -> None:
        self._failed.add(wait.id)
        self._errors.append(wait.id)

    def note_timeout(self, wait: Wait) -> None:
        self._errors.append(wait.id)  # A timeout counts like a callee's error, because the call may compensate for either.

    def forget_errors(self, ids: Collection[bytes]) -> None:
        self._failed.difference_update(ids)

    def take_notes(self, message: Identity | None, is_final: bool) -> list[Got]:
        # An ask or step that follows an error may compensate for the error, as a refund does for a failed deposit. If a requeue ran that
        # deposit again, the customer would have both. So such an error becomes final: each later attempt gets the same error. The `Got`
        # that marks the error as final commits together with the ask or step that follows, so a crash can't separate them.
        errors = [self._errors.popleft() for _ in range(len(self._errors))] if is_final else []
        self._final.update(errors)
        got = self._got
        self._got = []
        if message is None:
            return []
        notes = [Got(message.topic, message.seq, got, False), Got(message.topic, message.seq, errors, True)]
        return [each for each in notes if each.ids]


class Waits:
    """The asks and steps of one call. Call `flush` at `wake_at`.

    Args:
        message: None if the call has no stored one.
        blocks: False if the call is a coroutine, whose other tasks run while one waits.

    Attributes:
        has_withheld_step: Whether a stop has kept a step from beginning, which the call could take for a timeout. Then nothing
            further begins, and the turn abandons the call once its running steps have ended.
        failure: With `finish`, the hidden error that ends the attempt. Then nothing further begins, and each wait raises `AttemptEnded`
            once the running steps have ended.
        unstorable: The error of a step that has run, but whose result can't be stored.
        has_given_up: Whether a held outcome is the call's own timeout or cancellation.
        since: When the call last began to wait.
        released_at: When it last got some outcomes.
    """

    def __init__(self, turn: Waiter, now: Callable[[], float], message: Identity | None, replay: Replay, blocks: bool) -> None:
        self._turn = turn
        self._now = now
        self._message = message
        self._replay = replay
        self.blocks = blocks
        self._table = _WaitTable()
        self._order = ReplayOrder(replay, self._table.is_awaited)
        self._steps = _Steps(turn, replay, self._committed)
        self._outcomes = _Outcomes(replay)
        # The number of asks and steps that the message has begun in all its attempts.
        self._number = sum(not mark_of(each) for each in replay.stored.values())
        self.failure: BaseException | None = None
        self.unstorable: BaseException | None = None
        self.has_withheld_step = False
        self.has_given_up = False
        self.since = self.released_at = math.inf
        self.extended_until = -math.inf  # `_extend_by_reads` lets a replay wait until this time, to make up for time spent reading rows.
        self._extended: list[Wait] = []  # The waits that the replay was delaying when `extended_until` was last extended.
        # The class's timeout may leave out so many further seconds of delays. Without a limit, a loop of asks could put it off for ever.
        self._excusable = ORDER_WAIT * self._number
        self._excused_until = -math.inf

    @property
    def open(self) -> Collection[Wait]:
        return self._table.open

    @property
    def held(self) -> Collection[Wait]:
        return self._table.held

    @property
    def is_asking(self) -> bool:
        """Whether it waits for something that may take long, and needs no slot."""
        return self._table.open_asks > 0 or self._table.postponed > 0

    @property
    def runs_step(self) -> bool:
        return bool(self._steps.running)

    @property
    def running_steps(self) -> list[str]:
        return [name for name, start in self._steps.started.items() if start.entry_id in self._steps.running]

    @property
    def has_final_error(self) -> bool:
        """Whether the call has got an error that a requeue would get again."""
        return self._outcomes.has_final_error

    def needs_callee(self, wait: Beginning) -> bool:
        """Return whether it is an ask that does more than read its stored outcome."""
        stored = self._replay.stored.get(wait.id)
        is_read = wait.phase is WaitPhase.PENDING and stored is not None and stored.size > 0
        return isinstance(wait, Asked) and not is_read

    # -- beginning --------------------------------------------------------------------------------------------------------------

    def add(self, wait: Beginning, is_closing: bool, is_limited: bool, is_fresh: bool = False) -> None:
        """Begin an ask or a step, or read its stored outcome.

        Args:
            is_fresh: Whether the turn has just stored a step's result, and has nothing else to store.

        Raises:
            InvalidRequest, PayloadTooLarge: The call has exceeded a limit, or has used a name or an id twice.
        """
        if self._message is not None:
            wait.belong_to(self._message)
        if isinstance(wait, StepStart) and wait.name in self._steps.started:
            raise InvalidRequest(f"this call already has a step {wait.name!r}; give each step its own name, as in f'charge {{customer}}'")
        if is_limited and self._table.open_bytes + wait.size > MAX_WAITING_BYTES:
            raise PayloadTooLarge(f"the asks for which one call waits exceed {MAX_WAITING_BYTES:,} bytes; make fewer at once")
        is_identified = self._replay.identify(wait)
        if (is_limited or isinstance(wait, StepStart)) and wait.id not in self._replay.stored:
            self._count(wait)
        self._open(wait, WaitPhase.PENDING if is_identified else WaitPhase.UNMATCHED)
        if is_identified:
            self._begin(wait, is_closing, is_fresh)
        self._advance()

    def _count(self, wait: Beginning) -> None:
        if self._number >= MAX_ASKS:
            raise InvalidRequest(
                f"one call has {MAX_ASKS:,} asks and steps, which is the limit; divide the work among messages, or use tell"
            )
        if isinstance(wait, StepStart) and self._steps.result_bytes >= MAX_RESULT_BYTES:
            text = f"the steps of this call have returned {self._steps.result_bytes:,} bytes, and the limit is {MAX_RESULT_BYTES:,}"
            raise unstorable(PayloadTooLarge(f"{text}; return less, or divide the work among messages"))
        self._number += 1

    def _open(self, wait: Wait, phase: WaitPhase) -> None:
        now = self._now()
        self._order.note_progress(now)
        if not self.open and not self.held:
            self.since = now
        wait.join(self)
        self._table.move(wait, phase)

    def _begin(self, wait: Beginning, is_closing: bool = False, is_fresh: bool = False) -> None:
        self._outcomes.note_begun(wait)
        self._order.note_begun(wait, self._now())
        if isinstance(wait, StepStart):
            self._steps.started[wait.name] = wait
        if self.failure is None:
            self._start(wait, is_closing, is_fresh)

    def _start(self, wait: Beginning, is_closing: bool, is_fresh: bool) -> None:
        # This check keeps a finished step from repeating. If the journal has an outcome under the wait's id, the wait reads that outcome,
        # and joins no batch. The wait never gets `RUN`, and `StepRun` calls the function only after `RUN`. An entry without an outcome
        # begins again: a step may have been cut off anywhere, and the cluster recognizes a repeated ask by its id.
        if (stored := self._replay.stored.get(wait.id)) is not None and stored.size:
            self._turn.read_outcome(wait)
            return
        # No step begins in a closing turn. The end of the grace period could cut the step off, and it would run twice.
        if isinstance(wait, StepStart) and is_closing:
            self.has_withheld_step = True
        if not self.has_withheld_step:
            self._send(wait, is_fresh)

    def _send(self, wait: Beginning, is_fresh: bool) -> None:
        follows_result = is_fresh and len(self.open) == 1 and self._outcomes.follows_one_outcome(wait)
        self.note_order(is_final=True)
        batch = self._turn.batch()
        batch.size += wait.size
        if isinstance(wait, StepStart):
            self._steps.running.add(wait.id)
            batch.size += len(wait.name)
        if isinstance(wait, StepStart) and follows_result:
            # The step may run at once. The commit of the previous step's result has shown that this process has the turn, and nothing else
            # must be stored first.
            batch.notes().started.append(wait.step)
            batch.can_wait = True
            wait.answer(RUN)
        else:
            batch.begun.append(wait)

    def withhold_steps(self) -> None:
        """Begin nothing further. See `has_withheld_step`."""
        self.has_withheld_step = True
        self._advance()
        self._turn.follow_waits()

    def note_order(self, is_final: bool) -> None:
        """Store the order of the latest outcomes. `is_final`: an ask or a step follows."""
        if notes := self._outcomes.take_notes(self._message, is_final):
            self._turn.batch().notes().got += notes

    # -- the end of a step ------------------------------------------------------------------------------------------------------

    def has_step(self, start: StepStart) -> bool:
        return self._steps.started.get(start.name) is start

    def end_step(self, wait: StepResult, result: Output | None) -> None:
        """Store the result of a step. None: it has failed, and `wait` stays unused."""
        if result is None:
            self._steps.forget(wait.start)
            self._end_attempt()
        else:
            self._open(wait, WaitPhase.PENDING)
            self._steps.store(wait, result)

    def _committed(self, wait: Wait, outcome: Output) -> None:
        self.answered(wait, outcome)

    # -- outcomes ---------------------------------------------------------------------------------------------------------------

    def answered(self, wait: Wait, outcome: Output) -> None:
        """Take the cluster's outcome of a wait."""
        self._order.note_progress(self._now())
        if wait.is_open and (seen := self._screened(wait, outcome)) is not None:
            wait.outcome = seen
            if self.blocks or outcome is RUN or self._order.is_overdue(wait):
                self._hold(wait)
            else:
                self._table.move(wait, WaitPhase.EARLY)
                self._order.keep(wait)
        self._advance()
        self._turn.follow_waits()

    def _screened(self, wait: Wait, outcome: Output) -> Output | BaseException | None:
        """Return what the call gets for an outcome. None: it gets nothing for now."""
        return outcome

    def _end_attempt(self) -> None:
        """After a `failure`, end all waits unless a step runs."""
        # The waits stay open while a step runs. Otherwise a task group would cancel that step, and it would run twice.
        if self.failure is None or self.runs_step:
            return
        self._order.clear()
        for wait in tuple(self.open):
            wait.outcome = AttemptEnded(str(self.failure))
            self._hold(wait)

    def give_up(self, wait: Beginning, error: BaseException) -> None:
        """End a wait with the caller's own error, unless its outcome has come."""
        if isinstance(wait, StepStart) and is_unstorable(error):
            self.unstorable = error
        for early in self._order.take(wait.id):
            self._hold(early)
        if wait.is_open:
            wait.outcome = error
            self._hold(wait)
            if isinstance(wait, Asked) and wait.id and not wait.mark_id and not self._table.is_awaited(wait.id):
                # The cluster must learn that the call has stopped waiting, or it could report a deadlock that doesn't exist.
                self._turn.batch().withdrawn.append(wait.id)
                self._outcomes.note_timeout(wait)
        self.has_given_up |= wait.phase is WaitPhase.HELD
        self._advance()

    def _advance(self) -> None:
        """Hold the outcomes that are due, and begin the asks that now get an id."""
        for wait in self._order.take_due():
            self._hold(wait)
        unmatched = self._table.unmatched
        while unmatched and self._replay.identify(asked := next(iter(unmatched))):
            self._match(asked)
        # A blocking call has no other task that could still make the stored asks, so an ask without a match fails at once.
        if unmatched and self.blocks:
            self._refuse_unmatched()
        while self._extended and self._extended[-1].phase not in _DELAYED:
            self._extended.pop()
        # The extension ends with the waits that it was for. A later wait must not inherit the extra delay, or its timeout could expire.
        if not self._extended:
            self.extended_until = -math.inf
        if (delayed := self._order.behind_missing or next(iter(unmatched), None)) is not None:
            self._excuse(beginning_of(delayed))
        self._end_attempt()

    def _excuse(self, delayed: Beginning) -> None:
        """Keep the time for which the replay delays a wait out of the class's timeout."""
        now = self._now()
        since = max(self._excused_until, now)
        until = min(self._order_limit(), now + ORDER_WAIT, since + self._excusable)
        if delayed.on_held_back is not None and until > since:
            self._excusable -= until - since
            self._excused_until = until
            delayed.on_held_back(until - now)

    def _match(self, asked: Asked) -> None:
        self._table.move(asked, WaitPhase.PENDING)
        self._begin(asked)

    def _refuse_unmatched(self) -> None:
        for asked in tuple(self._table.unmatched):
            if self._replay.identify(asked):
                self._match(asked)
            elif (seen := self._screened(asked, Output("error", CHANGED, b""))) is not None:
                asked.outcome = seen
                self._hold(asked)

    def _hold(self, wait: Wait) -> None:
        self._close(wait, WaitPhase.HELD)

    def _close(self, wait: Wait, phase: WaitPhase) -> None:
        # The call continues without its unanswered stored asks, so the cluster must not count them when it looks for deadlocks.
        if wait.phase is WaitPhase.UNMATCHED:
            self._turn.batch().withdrawn += self._replay.take_unanswered()
        self._table.move(wait, phase)
        if self._message is None:  # A call without a stored message never runs again, so the cluster can drop the answer.
            self._turn.batch().withdrawn.append(wait.id)

    @property
    def wake_at(self) -> float:
        return self._order_limit()

    def _order_limit(self) -> float:
        limit = self._order.wake_at(has_unmatched=bool(self._table.unmatched), has_postponed=self._table.postponed > 0)
        return max(limit, self.extended_until)

    def _take_read_time(self, wait: Wait) -> float:
        return wait.take_read_time()

    def _extend_by_reads(self) -> bool:
        """Extend the replay's wait by the time of row reads. Return whether it lasts."""
        delayed = [wait for wait in self.open if wait.phase in _DELAYED]
        seconds = max(map(self._take_read_time, delayed), default=0.0)
        if seconds > 0:
            self._extended = delayed
            self.extended_until = min(self._order_limit(), self._now()) + min(seconds, ORDER_WAIT)
        return self.extended_until > self._now()

    def flush(self) -> None:
        """Stop waiting for stored asks that the call doesn't make."""
        if self._extend_by_reads():
            self._turn.follow_waits()
            return
        is_reading = any(wait.gate is not None and wait.gate.is_busy for wait in self.open)
        if self.held or self._order.is_next_under_way or is_reading:
            # The replay keeps waiting for the stored asks, since the delay is not the call's fault. The call lacks permission to resume, or
            # the event loop or the node is slow.
            pass
        elif self._order.has_early:
            self._order.skip_missing()
        else:
            self._refuse_unmatched()
        self._order.note_outcome(self._now())
        self._advance()
        self._turn.follow_waits()

    def release(self) -> None:
        """Let the call continue with the held outcomes."""
        held = tuple(self.held)
        for wait in held:
            self._table.move(wait, WaitPhase.ENDED)
        self.has_given_up = False
        self.released_at = self._now()
        self._order.note_progress(self.released_at)
        for wait in held:
            if (outcome := _stored_outcome(wait)) is not None:
                self._outcomes.note_got(wait, outcome, self._turn.repays_asks)
                self._order.note_outcome(self.released_at)
                if self.blocks:
                    self._note_seen(wait, outcome)
                else:
                    self._order.note_got(wait)
                    self._order.note_waking(wait)
            assert wait.outcome is not None
            wait.resolve(wait.outcome)

    def has_woken(self, wait: Wait) -> None:
        """Note that a task has woken. The ask of an earlier one doesn't follow its error."""
        if not self.blocks and (outcome := _stored_outcome(wait)) is not None:
            self._note_seen(wait, outcome)

    def _note_seen(self, wait: Wait, outcome: Output) -> None:
        self._order.note_outcome(self._now())
        if outcome.kind == "error" and not wait.mark_id:
            self._outcomes.note_error(wait)

    def end(self, error: BaseException) -> None:
        """Fail the open waits. The cluster keeps the asks for the next attempt."""
        self._order.clear()
        self._steps.drop_unsent()
        for wait in tuple(self.open):
            self._close(wait, WaitPhase.ENDED)
            wait.outcome = error
            wait.resolve(error)
        if isinstance(error, Abandoned):  # An abandoned call must not continue, even where an answer has already arrived.
            for wait in self.held:
                wait.outcome = error
        self.release()
        self._turn.batch().growth -= self._outcomes.freed


def _stored_outcome(wait: Wait) -> Output | None:
    """Return the outcome of a wait if the cluster has it, and None if it arose here."""
    outcome = wait.outcome
    return outcome if isinstance(outcome, Output) and outcome is not RUN and wait.id else None

"""One turn of an actor: its next message, its call, and the effects that wait.

Pure code. The cluster stores effects only with the token of the turn. One batch is under way at a time, and the actor continues meanwhile.
If one is refused, the turn is over, and the next holder continues from the last stored one. `named_turn` and `key_turn` say how.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.errors import DeadlineExceeded, Deadlock, InvalidRequest, VersionMismatch, describe, meaning
from coterie.actors.runtime import LightFuture
from coterie.durable.encoding.call_waits import describe_wait
from coterie.durable.encoding.failures import is_answer, is_deliberate, is_overtime, is_refusal, reply_for
from coterie.durable.turns.asks import (
    RETRY_PAUSE,
    RUN,
    Abandoned,
    Answers,
    Asked,
    AttemptEnded,
    Beginning,
    Guard,
    NodeWaitStart,
    StepFailed,
    StepResult,
    StepStart,
    WaitEvent,
)
from coterie.durable.turns.calendar import next_plan, time_of
from coterie.durable.turns.changed_timers import ChangedTimers
from coterie.durable.turns.commits import TIMEOUT, Batch
from coterie.durable.turns.finishing_waits import FinishingWaits
from coterie.durable.turns.pauses import pause_after
from coterie.durable.turns.replay import Replay
from coterie.durable.turns.row_changes import count_of
from coterie.durable.turns.runs import Runs, traceback_without_text
from coterie.durable.turns.stored_failures import causes_of
from coterie.durable.turns.strict.cursor import Cursor
from coterie.durable.turns.strict.waits import StrictWaits
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.suspects import Suspicion
from coterie.durable.turns.verdicts import FailedAttempt, Verdict, verdict_for
from coterie.durable.turns.waits import Waits
from coterie.proto.packing import pack
from coterie.proto.record_batch import CALLER_HEADER, CRON_HEADER, MESSAGE_ID_HEADER, UNPLANNED_HEADER
from coterie.state.durable import resting_callees, wait_queries
from coterie.state.durable.commands import (
    ENDED,
    MAILBOX,
    SKIPPED,
    SUSPICIOUS,
    UNTIL_RETRY,
    ActorRecord,
    Got,
    GrantedKey,
    Identity,
    JournalPage,
    Message,
    Output,
    PathNote,
    RetryLimits,
    RowChanges,
    Run,
    StoredRetry,
    TimerChange,
    decode_journal,
    decode_journal_page,
    has_identity,
    is_new_tick,
    key_in,
    label_in,
    size_of,
)
from coterie.state.durable.findings import CANCELLED, DEADLOCKED, FORGOTTEN, REORDERED, UNUSED, explain
from coterie.state.durable.letters import Failed, letter_for
from coterie.state.durable.repairs import Cancels
from coterie.state.durable.tombstones import PASSED, removed_at
from coterie.state.messages import StateRead

# Once its turn is closing, a call waits this many seconds for other actors. The wait is short, since those actors may be stopping too.
LEAVING_WAIT: Final = 2.0
# A step may begin without a commit of its own if the previous step's result was stored very recently. Both limits below must hold.
# The commit of that result was confirmed at most this many seconds ago, so the call has done nothing slow since.
FRESH_AFTER_STORING: Final = 0.05
# That commit was sent at most this many seconds ago. This limit is needed because a confirmation can wait while the process is paused.
FRESH_AFTER_SENDING: Final = 1.0
EXPLAINING_TIME: Final = 1.0  # The timeout of an ask waits at most so many seconds for the read of what its callee does.
UPGRADE_PAUSE: Final = 1.0  # The seconds between the attempts at a strict message while nodes of 0.10.0 remain.
_CALL_HAS_ENDED: Final = "the call that made this ask or step has ended, and it may or may not take effect; await it in the call"
_DROPPED_SIGNAL: Final = "it has dropped a signal whose value doesn't fit its type"
_IS_FINAL: Final = " (the error of an ask is final, also for a requeue, because the call began another ask or step after it)"


class Effects(NamedTuple):
    """The effects of one call of the actor."""

    state: bytes | None = None  # The new encoded state, or None if the state is unchanged.
    outputs: Sequence[Output] = ()
    reply: Output | None = None
    timers: Sequence[TimerChange] = ()
    deletes: bool = False  # Whether the call has deleted its key.
    broadcasts: Sequence[Callable[[], object]] = ()  # Each function sends one broadcast, and never blocks.
    rows: Sequence[RowChanges] = ()  # The call's changes to the rows of its key.


def _broadcast(send: Callable[[], object], is_stored: bool) -> None:
    if is_stored:  # A broadcast needs a confirmed commit, since the next turn may otherwise repeat the call.
        send()


def _is_own_timeout(error: BaseException) -> bool:
    """Return whether a timer of the method, not of its class, caused an error."""
    # asyncio's timers raise a bare `TimeoutError`. The timeout of a socket or an ask has a text.
    return not is_overtime(error) and any(type(each) is TimeoutError and not each.args for each in causes_of(error))


def _page_in(answer: bytes, has_pages: bool) -> JournalPage:
    return decode_journal_page(answer) if has_pages else JournalPage(decode_journal(answer))


class CallPhase(Enum):
    """What the instance does. A turn has at most one call at a time."""

    IDLE = auto()  # No call runs. `take` and `begin` lead to RUNNING.
    RUNNING = auto()  # A call runs, and none of its effects is in a batch yet. Its message is still the first in the queue.
    WAITING = auto()  # This phase is like RUNNING, but the call waits for the outcome of an ask, and none of its steps runs.
    ABANDONED = auto()  # The call's asks and steps raise `Abandoned`. The call has no effect however it ends, and the turn then stays IDLE.


class TurnPhase(Enum):
    """What a turn may still do. It never returns to an earlier phase."""

    OPEN = auto()  # Calls may begin, and their effects are stored.
    CLOSING = auto()  # No new call begins. The current call may end, and all effects are still stored.
    # Nothing further is stored, since another process may have the turn. A batch that was already sent may or may not commit.
    LOST = auto()


class Turn:
    """Call `flush` at `wake_at`, which any other method and any callback may change.

    Each call of the actor begins with `take` or `begin`. It ends with `succeeded`, `failed` or `drop_call`.

    Args:
        stored: The facts that earlier turns have left.

    Attributes:
        lost: Why the turn is LOST, or "".
        attempt: The number of the attempt at the first message, from 1.
        current: The message of the current call, if it has a stored one.
        needs_state: Whether the instance can't start before an operator gives it a state.
    """

    # `KeyTurn.__slots__` explains why some attributes are slots.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_cursor",
        "_fresh_until",
        "_is_cancelled",
        "_removed",
        "_runs",
        "_sent_at",
        "_taken_at",
        "repays_asks",
    )

    def __init__(self, around: Surroundings, answers: Answers, key: str, token: int, stored: ActorRecord | GrantedKey) -> None:
        self._around = around
        self._ports = around.ports
        self._answers = answers
        self.key = key
        self.token = token
        self.phase = TurnPhase.OPEN
        self.lost = ""
        self._closed_at = 0.0  # The time at which the turn began to close. It is valid only in the phase CLOSING.

        self._messages: deque[Message] = deque()  # The fetched messages. The first message stays here until it is handled.
        # The `seq` of each message that a cancel has removed from the mailbox since this turn fetched it.
        self._removed: Container[int] = ()
        self.attempt = 1
        # The latest failure of the first message. The cluster stores this failure, so it outlasts the turn.
        self._retry: StoredRetry | None = None
        # The time at which the pause before the first message's retry ends, or None without a pause.
        self._paused_until: float | None = None
        self._suspicion: Suspicion | None = None  # This is set only while the first message is suspected of having killed a process.
        if stored.fruitless >= SUSPICIOUS or stored.attempt is not None:
            self._suspicion = Suspicion(stored.fruitless, stored.attempt, around.ports, around.admit, self._when_stored, self.follow_waits)
        # The topic and `seq` of each message that may have a journal. A message whose header reports a journal needs no entry here.
        self._begun: set[tuple[str, int]] = set()
        self._replay: Replay | None = None  # The first message's journal, as the current attempt uses it.
        self._cursor: Cursor | None = None  # The stored path of the first message, if that message has begun under the strict rules.
        self._lacks_journal = False  # Whether the first message must wait until its journal has been read.
        self._read_at = math.inf  # The time at which to read the first message's journal.
        self._is_cancelled = False  # Whether the first message was cancelled, perhaps after its journal was read.
        self._taken_at = 0.0  # The time at which the latest attempt at the first message began.

        self.needs_state = False
        self.call = CallPhase.IDLE
        self.current: Message | None = None
        self._waits: Waits | StrictWaits | None = None  # The asks and steps of the current call, or None until the call begins the first.
        self.repays_asks = True  # Whether the current call's answered asks count as freed on a full disk.
        self._calls = 0  # The number of this turn's calls that have begun an ask or a step.

        self._batch: Batch | None = None  # The batch that collects effects for the next commit.
        self._storing: Batch | None = None  # The batch that was sent, and waits for the cluster's confirmation.
        self._sent_at = -math.inf  # The time at which the batch in `_storing` was first sent.
        self._fresh_until = -math.inf  # Until this time, a step may begin without a commit of its own.
        self._state_bytes = stored.state_bytes or 0
        self._timers = ChangedTimers()
        # This object collects the reports about attempts for the actor's history. If the class keeps no history, `_reports` creates the
        # object only when it is needed.
        self._runs = Runs(has_values=True) if around.history else None

    # -- calls of the actor -----------------------------------------------------------------------------------------------------

    @property
    def accepts(self) -> bool:
        """Whether a call may begin."""
        is_free = self.phase is TurnPhase.OPEN and self.call is CallPhase.IDLE
        return is_free and (self._batch is None or not self._batch.is_full)

    @property
    def has_message(self) -> bool:
        """Whether it has a first message that may run now."""
        is_ready = bool(self._messages) and self._paused_until is None and not self._lacks_journal
        return is_ready and (self._suspicion is None or self._suspicion.may_run)

    @property
    def must_drop_call(self) -> bool:
        """Whether the call is ABANDONED, or will be. Its turn is ending."""
        return self.call is CallPhase.ABANDONED or (self._waits is not None and self._waits.has_withheld_step)

    @property
    def failure(self) -> BaseException | None:
        """The hidden error with which the current attempt fails, however its call ends."""
        waits = self._waits  # The attribute is read only once, because the call's thread runs this without the lock.
        return None if waits is None else waits.failure

    @property
    def _finishing(self) -> FinishingWaits | StrictWaits | None:
        waits = self._waits
        return waits if isinstance(waits, FinishingWaits | StrictWaits) else None

    @property
    def strict_waits(self) -> StrictWaits | None:
        """The waits of the current call, if it has begun one under the strict rules."""
        waits = self._waits
        return waits if isinstance(waits, StrictWaits) else None

    @property
    def is_closing(self) -> bool:
        return self.phase is TurnPhase.CLOSING

    @property
    def is_strict(self) -> bool:
        """Whether the first message follows the rules of `strict=True`.

        A message keeps the rules under which it has begun its first ask or step, whatever a deploy does to its class.
        """
        if self._cursor is not None:
            return True
        return self._around.strict and not (self._replay is not None and self._replay.stored)

    def failure_for(self, error: BaseException) -> BaseException:
        """Return the error with which an attempt fails whose call has raised this one."""
        if (failure := self.failure) is not None:
            return failure
        # No error may end such a message. A timer that expires so early is a departure too, since only a paced replay may avoid that.
        if self._owes_waits and (isinstance(error, AttemptEnded) or is_deliberate(error) or _is_own_timeout(error)):
            assert self._cursor is not None
            return self._cursor.depart()
        return error

    @property
    def _owes_waits(self) -> bool:
        """Whether the call has not asked for all that earlier attempts began."""
        cursor = self._cursor
        return cursor is not None and self.current is not None and cursor.owes_waits

    @property
    def give_up_at(self) -> float:
        """When a wait of the current call may have to give up."""
        return math.inf if (waits := self._finishing) is None else waits.give_up_at

    @property
    def extended_until(self) -> float:
        """The time to which reads have extended the limit of a replay."""
        return -math.inf if self._waits is None else self._waits.extended_until

    @property
    def longest_pause(self) -> float:
        """The seconds within which another attempt must follow the current one."""
        return math.inf if (waits := self._finishing) is None else waits.longest_pause

    def is_expected(self, error: BaseException) -> bool:
        """Return whether the current call's error is an answer, or its own cancellation."""
        if self.current is not None and self.current.asks:
            return is_answer(error)
        return (waits := self._finishing) is not None and waits.is_own_cancel(error)

    def check_attempt(self) -> None:
        """Raise `AttemptEnded` if a call that has returned must roll back and fail."""
        if (failure := self.failure) is not None:
            raise AttemptEnded(str(failure))
        if self._owes_waits:
            raise AttemptEnded("the call has left the path of its earlier attempts")

    def begin(self) -> None:
        """Begin a call without a stored message."""
        self.call = CallPhase.RUNNING

    def take(self) -> Message:
        """Begin the call for the first message. It needs `accepts` and `has_message`."""
        self.begin()
        self._taken_at = self._ports.now()
        self.current = self._messages[0]
        if self._replay is not None and self._replay.stored:
            self._reports.resume(self.current, self.attempt)
        return self.current

    def succeeded(self, effects: Effects, stored: Callable[[bool], object] | None = None) -> None:
        """End a call. `stored` gets True after the commit, or False if that is unknown."""
        if stored is not None:
            self._when_stored(stored)
        # A call may catch `Abandoned`, or time out on a step that a stop has withheld, and then return normally. Its work is only half
        # done. If that return counted as a success, the message and its journal would be gone, and nobody would do the other half. So the
        # call has no effect, and the next turn runs its message again. The same holds in `failed`.
        if self.must_drop_call:
            self.drop_call()
            return
        self._add(effects)
        if self.current is not None:
            if self._replay is not None:
                self._report_unused(self.current, self._replay)
            if self._runs is not None:
                end = len(self.batch().outputs)
                self._runs.succeed(effects.state, count_of(effects.rows), effects.deletes, (end - len(effects.outputs), end))
                if effects.timers:
                    self._runs.note_timers(effects.timers)
            self._move_past(effects.reply)
        self._end_call()

    def failed(self, error: BaseException) -> None:
        """End a call that has had no effect."""
        if self.must_drop_call:
            self.drop_call()
            return
        message = self.current
        error = self.failure_for(error)
        if not self.is_expected(error):
            self.note(describe(error))
        if isinstance(self._waits, Waits):
            self._waits.note_order(is_final=False)
        if message is not None:
            self._fail(message, error)
        self._end_call()

    def drop_call(self) -> None:
        """Become IDLE. A message that the call has not ended stays the first one."""
        # The process has survived the call, so the message must not be blamed for a later death.
        if self._suspicion is not None and self.current is not None:
            self._suspicion.retract()
        if self._messages and self._messages[0] is self.current and self._paused_until is None and self.has_begun_work:
            self._report_stop(self._messages[0])
        self.call = CallPhase.IDLE
        self.current = None
        if self._waits is not None:
            self._end_waits()

    def _end_call(self) -> None:
        self.drop_call()
        self._skip()

    def _add(self, effects: Effects) -> None:
        """Take the effects of a call, apart from its reply."""
        for send in effects.broadcasts:
            self._when_stored(partial(_broadcast, send))
        if effects.state is not None:
            batch = self.batch()
            batch.state = effects.state
            batch.growth += len(effects.state) - self._state_bytes
            self._state_bytes = len(effects.state)
        if effects.outputs:
            self._send(effects.outputs)
        for change in effects.timers:
            batch = self.batch()
            before = batch.timers.get(change.name)
            # The cluster sees only a timer's last change in a batch. If a periodic timer was cancelled and then set again as before, it
            # would look unchanged, and keep its old due time. So `anew` tells the cluster to start the period again.
            batch.timers[change.name] = change._replace(anew=True) if before and (before.anew or before.period != change.period) else change
            batch.size += len(change.data or b"") - (len(before.data or b"") if before else -len(change.name))
            self._timers.note(change, batch.revision)

    def _send(self, outputs: Sequence[Output]) -> None:
        batch = self.batch()
        batch.outputs += outputs
        batch.size += sum(map(size_of, outputs))

    def note(self, error: str) -> None:
        """Store the actor's last error."""
        self.batch().error = error

    def note_retry(self, error: str) -> None:
        """Store the error of a wait that the current call tries again by itself."""
        self.note(error)

    # -- the first message ------------------------------------------------------------------------------------------------------

    def _take_page(self, messages: Iterable[Message]) -> None:
        self._messages.extend(messages)
        if self._suspicion is not None and self._messages and self._suspicion.inherit(self._messages[0]):
            self._blame(self._messages[0], self._suspicion.deaths)
        self._skip()

    def _skip(self) -> None:
        """Move past the messages that need no call, and prepare the next one."""
        while self._messages and self._needs_no_call(self._messages[0]):
            self._move_past()
        if self._messages and self._replay is None and not self._lacks_journal and self._has_begun(self._messages[0]):
            self._lacks_journal = True
            # The message must not run before its journal is read, or the call would repeat each finished step. The read must also wait for
            # this turn's own batches. These batches may have notes of the attempt that has just failed, such as the order of its outcomes,
            # or the result of a step that the call had cancelled.
            if self._batch is None and self._storing is None:
                self._plan_read(True)
            else:
                self._when_stored(self._plan_read)

    def _has_begun(self, message: Message) -> bool:
        """Return whether an earlier attempt may have begun an ask or a step."""
        if (message.topic, message.seq) in self._begun:
            return True
        return Identity.of(message)[:2] in self._begun if is_new_tick(message) else has_identity(message)

    def _has_journal(self, message: Message) -> bool:
        """Like `_has_begun`, but exact once the journal is read.

        A message that its caller runs again has an identity, even if it has begun nothing.
        """
        if self._replay is None:
            return self._has_begun(message)
        return bool(self._replay.stored) or (message.topic, message.seq) in self._begun

    @property
    def has_begun_work(self) -> bool:
        """Whether any attempt at the current message has begun an ask or a step."""
        return self.current is not None and self._has_journal(self.current)

    def take_cancels(self, cancels: Cancels) -> None:
        """Follow the cancels of its messages. The cluster refuses a removed one's work."""
        self._removed = frozenset(cancels.removed)
        for topic, seq in cancels.requested:
            self.cancel(topic, seq)

    def _is_removed(self, message: Message) -> bool:
        return not message.topic and (message.seq in self._removed or bool(removed_at(message)))

    def _needs_no_call(self, message: Message) -> bool:
        """Return whether a message is lost or removed, or its timer is gone."""
        # This message only asks for the next time of a cron timer, which `_move_past` computes.
        if message.headers and UNPLANNED_HEADER in message.headers:
            return True
        # A removed message stays while its journal is being read, because `_take_journal` needs the message.
        if self._removed and self._is_removed(message) and not self._lacks_journal:
            return True
        is_replaced = bool(self._timers) and not message.topic and self._timers.has_replaced(message)
        # The message of a replaced timer still runs if it has begun an ask or a step, since half of its work may be done.
        return message.data is None or (is_replaced and not self._has_begun(message))

    def _move_past(self, reply: Output | None = None) -> Message:
        """Move past the first message, and return it."""
        message = self._messages.popleft()
        batch = self.batch()
        if self._runs is not None:
            self._end_run(message)
        self._forget_failures()
        self._replay = self._cursor = None
        self._is_cancelled = False
        self._begun.discard((message.topic, message.seq))
        if self._suspicion is not None:
            self._suspicion.clear()
            # The previous process may have died on any message of this turn's first fetch, but on no later message. So the suspicion ends
            # once those messages are handled.
            if not self._messages:
                self._suspicion = None
        if message.topic:
            batch.positions[message.topic] = message.seq + 1
        else:
            batch.handled += 1
            batch.growth -= size_of(message if self._is_backlog(message) else _as_sent(message))
            if message.headers and CRON_HEADER in message.headers:
                self._plan_tick(message)
        if self.current is None and self._is_removed(message):
            reply = PASSED
        if reply is not None:
            batch.replies[message.seq] = reply
            batch.size += size_of(reply)
        return message

    def _is_backlog(self, message: Message) -> bool:
        """Return whether a message arrived before the disks were full, if they are."""
        return message.time <= self._around.full_since()

    def _plan_tick(self, tick: Message) -> None:
        try:
            self.batch().notes().plans[tick.seq] = next_plan(tick)
        except (InvalidRequest, OverflowError, ValueError) as error:
            text = f"can't plan the next tick of a timer, and tries again each minute; update tzdata on this host: {describe(error)}"
            self.note(f"it {text}")
            self._around.alert(text, self.key)

    def _forget_failures(self) -> None:
        self.attempt = 1
        self._retry = self._paused_until = None

    def _verdict(self, message: Message, error: BaseException | None, number: int) -> Verdict:
        failed = FailedAttempt(error, number, is_ask=message.asks, is_record=bool(message.topic), has_begun=self._has_journal(message))
        return verdict_for(
            failed, self._around.rules.attempts, self._around.retries, self._around.finish or self.is_strict, self._around.unfit
        )

    def remark_on(self, error: BaseException) -> str:
        """Return what an operator should know about the error of the attempt, or ""."""
        waits = self._waits
        if isinstance(waits, StrictWaits):
            return waits.remark_on(error)
        return _IS_FINAL if waits is not None and waits.has_final_error else ""

    def _fail(self, message: Message, error: BaseException) -> None:
        waits = self._finishing
        if isinstance(waits, FinishingWaits) and (guessed := waits.forget_failures(error)):
            self._report(message, FORGOTTEN + guessed)
        if self._cursor is not None and _is_own_timeout(error) and not is_deliberate(error):
            self._cursor.change_pace()
        if self._cursor is not None and self._cursor.departure is not None:
            self.batch().notes().paths.append(PathNote(*Identity.of(message)[:2], departure=self._cursor.departure))
        if isinstance(waits, StrictWaits):
            waits.note_failure()
        verdict = self._verdict(message, error, self.attempt)
        if self._runs is not None or self._has_journal(message) or verdict is Verdict.RETRY:
            self._reports.fail("cancelled" if waits is not None and waits.is_own_cancel(error) else "failed", describe(error))
            self._reports.traceback = "" if is_refusal(error) else traceback_without_text(error)
        match verdict:
            case Verdict.ANSWER:
                if self._replay is not None:
                    self._report_unused(message, self._replay)
                self._report_half_done(message, error)
                self._move_past(self._reply_for(error))
            case Verdict.SET_ASIDE if waits is not None and waits.is_own_cancel(error) and not waits.describe_finished():
                self._move_past()
            case Verdict.SET_ASIDE:
                self._report_half_done(message, error)
                self._fail_for_good(message, describe(error) + self.remark_on(error))
            case Verdict.RETRY_WITH_CALLEES:
                self.batch().notes().retried.append(Identity.of(message)[:2])
                if isinstance(waits, FinishingWaits):
                    waits.keep_refusals()
                self.note(describe(error) + self.remark_on(error))
                self._plan_retry(message)
            case Verdict.RETRY:
                self._plan_retry(message)

    def _reply_for(self, error: BaseException) -> Output:
        # With `finish`, the call may have undone its work before it refused, for example by releasing reserved goods. If its caller's retry
        # ran the call again, a failed step could succeed while the goods stay released. A caller that has already failed can't prevent
        # this, so the reply is marked as ENDED.
        has_ended = self._finishing is not None and self._finishing.describe_effects() and is_refusal(error)
        return reply_for(error)._replace(target=ENDED if has_ended else "")

    def _plan_retry(self, message: Message) -> None:
        rules = self._around.rules
        waits = self._waits
        cap = waits.pause_cap if isinstance(waits, FinishingWaits) else math.inf
        pause = pause_after(self.attempt, rules, self._around.max_backoff, (self._around.actor, self.key, message.topic, message.seq), cap)
        if isinstance(waits, StrictWaits) and waits.pause is not None:
            pause = waits.pause
            if waits.waiting is not None:
                self.batch().notes().waiting = waits.waiting
        if (self.is_strict or not rules.attempts) and waits is not None and waits.unstorable is not None:
            # The message waits for an operator, because each retry would repeat the step whose result can't be stored, and fail again.
            pause = UNTIL_RETRY / 1000
            self.note(describe(waits.unstorable))  # The step's error is reported, even if the call has raised another error.
        pause = min(pause, self.longest_pause)
        if self._runs is not None:
            if waits is not None and waits.unstorable is not None:
                self._runs.findings += ("a step has run, but its result could not be stored, so each retry runs it again",)
            self._runs.event = "retried"
            self._runs.limits = self._retry_limits() if self._around.has_format_14() else None
            self._end_run(message)
        # This copy of the journal lacks the steps of the attempt that has just failed, so the next attempt reads the journal again.
        self._replay = self._cursor = None
        self._pause(StoredRetry(message.topic, message.seq, self.attempt, round(pause * 1000)), pause)

    def _retry_limits(self) -> RetryLimits:
        """Describe when the retries of the failed call end, for operators."""
        attempts = None
        if isinstance(self._waits, StrictWaits):
            attempts = self._waits.attempts_left
        elif self._around.rules.attempts and not (self._around.finish or self.is_strict):
            attempts = max(0, self._around.rules.attempts - self.attempt)
        seconds = self.longest_pause
        # Limits that no operator will see reached count as none, so that they fit their fields.
        return RetryLimits(seconds if seconds < UNTIL_RETRY / 1000 else None, attempts if (attempts or 0) < UNTIL_RETRY else None)

    def _pause(self, retry: StoredRetry, seconds: float) -> None:
        self._retry = retry
        self.attempt = retry.failures + 1
        self._paused_until = self._ports.now() + seconds

    def _blame(self, message: Message, deaths: int) -> None:
        """Report that the previous turn has ended at this message."""
        place = f"{message.topic or MAILBOX + self._around.actor!r} seq {message.seq}"
        detail = f"{deaths} in a row" if deaths else "while it waited for another actor"
        reason = f"the process ended or lost its turn at {place} ({detail})"
        self.note(reason)
        if self._verdict(message, None, deaths) in (Verdict.ANSWER, Verdict.SET_ASIDE):
            self.attempt = deaths
            self._fail_for_good(message, reason)

    def _fail_for_good(self, message: Message, reason: str) -> None:
        if self._reports.event != "cancelled":
            self._reports.fail("skipped" if reason is SKIPPED else "failed" if message.asks else "letter", reason)
        if message.asks:
            self._move_past(Output("error", "", reason.encode()))
            return
        around = self._around
        # A message from the dead-letter topic gets no dead letter, or each letter would cause another letter.
        if message.topic != around.rules.letters:
            failed = Failed(around.actor, self.key, around.node, self.attempt, reason)
            self._send([letter_for(message, failed, around.rules.letters, around.has_format_11())])
        self._move_past()

    # -- the journal of the first message -----------------------------------------------------------------------------------------

    def _plan_read(self, is_stored: bool) -> None:
        self._read_at = -math.inf
        self._waits_changed()

    def _read_journal(self) -> None:
        self._read_at = math.inf
        identity = Identity.of(self._messages[0])
        # This read needs a quorum's confirmation, so it must not be "local". A node that is behind would return a journal without the
        # latest results of the previous turn, and those steps would run again. The previous turn can add no results after the read, because
        # the cluster refuses its token. `Answers` may read locally, since a missing outcome only makes it wait longer.
        has_pages = self._around.has_format_13()
        query = "journal_path" if self._around.has_format_14() else "journal_page" if has_pages else "journal"
        read = StateRead(query, pack((self._around.actor, self.key, identity.topic, identity.seq)), TIMEOUT)
        self._ports.when_done(self._ports.ask(read), partial(self._take_journal, identity, has_pages=has_pages))

    def _take_journal(self, identity: Identity, read: LightFuture, has_pages: bool) -> None:
        if self.phase is not TurnPhase.OPEN:
            return
        if read.error is not None:
            self._read_at = self._ports.now() + RETRY_PAUSE
        elif (page := _page_in(read.get(), has_pages)).entries is not None or not identity.is_kept:
            journal = page.entries
            self._lacks_journal = False
            self._replay = Replay.of_page(self._call_of(identity), page, self._ports.now())
            self._cursor = None if page.path is None else Cursor(self._around.actor, page, self._ports.now())
            if self._is_removed(self._messages[0]):
                self._skip()
            elif journal is None and not self._messages[0].topic and self._timers.has_replaced(self._messages[0]):
                # This requeued message of a timer has begun no work, and its timer has been replaced, so the message is dropped.
                self._move_past()
                self._skip()
            elif journal is None and self._around.finish and self._suspicion is not None and self._suspicion.deaths:
                # The message is suspected of killing processes. With `finish`, it may become a dead letter for that only if it has begun no
                # ask or step, and the missing journal has just shown that it has not.
                self._blame(self._messages[0], self._suspicion.deaths)
                self._skip()
        else:
            text = "has not run a requeued message, because it has already ended, or its outcomes have expired; send a new one if needed"
            # The alert waits for the commit. If this process was paused, the next holder of the turn may have run the message.
            self._when_stored(lambda stored: stored and self._around.alert(text, self.key))
            self.note(f"it {text}")
            self._lacks_journal = False
            self._reports.fail("failed", f"it {text}")
            self._move_past(Output("error", "", f"it {text}".encode()) if self._messages[0].asks else None)
            self._skip()
        self._waits_changed()

    def _call_of(self, identity: Identity) -> tuple[str, ...]:
        return self.key, "message", identity.topic, str(identity.seq)

    def _report_unused(self, message: Message, replay: Replay) -> None:
        if self._cursor is not None:  # A strict message ends only once it has used its whole path.
            return
        if unused := replay.describe_unused():
            self._report(message, UNUSED + unused)
        elif replay.departure:
            self._report(message, REORDERED + replay.departure)

    def _report_half_done(self, message: Message, error: BaseException) -> None:
        if (waits := self._finishing) is None:
            return
        if isinstance(meaning(error), Deadlock) and (effects := waits.describe_effects()):
            self._report(message, DEADLOCKED + effects)
        elif waits.is_own_cancel(error) and (finished := waits.describe_finished()):
            self._report(message, CANCELLED + finished)

    def _report(self, message: Message, finding: str) -> None:
        text = f"{label_in(message.headers) or 'on_receive':.200}{finding}"
        self.batch().notes().unused = text
        self._reports.findings += (text,)
        self._around.alert(explain(text) + (self._around.where_to_look if self._around.has_format_13() else ""), self.key)

    # -- the history ------------------------------------------------------------------------------------------------------------

    @property
    def _reports(self) -> Runs:
        """Without a history, a turn reports only once a message has had trouble."""
        self._runs = self._runs or Runs(has_values=False)
        return self._runs

    def _end_run(self, message: Message) -> None:
        seconds = max(0.0, self._ports.now() - self._taken_at) if message is self.current else None
        self._reports.end(message, self.attempt, seconds, self._has_journal(message), self.batch())

    def _report_stop(self, message: Message) -> None:
        """Report a dropped call. If a step was cut off, the attempt counts as lost."""
        runs_step = self._waits is not None and self._waits.runs_step
        if not (self.lost or runs_step or self._reports.has_cut_step):
            self._reports.event = "waiting" if self.has_left else "stopped"
            self._end_run(message)

    def _take_runs(self) -> tuple[Run, ...]:
        runs = () if self._runs is None else self._runs.take()
        if not self._around.history and self.current is None:
            self._runs = None
        return runs if self._around.has_format_13() else ()

    # -- asks and steps of the current call ---------------------------------------------------------------------------------------

    def ask(self, wait: Beginning, has_message: bool, state: bytes | None = None) -> None:
        """Store an ask or the beginning of a step soon, with all earlier effects.

        Args:
            has_message: False also in the `on_start` of a key, although that runs after `take`.
            state: As before this call, if it has generated values that are not stored yet.

        Raises:
            VersionMismatch: Nodes of 0.7.0 remain, which have no steps. See `Waits.add` for the other errors.
        """
        if state is not None:
            self._add(Effects(state))
        if self.phase is TurnPhase.LOST or self.call is CallPhase.ABANDONED:
            wait.resolve(self._abandon())
            return
        if isinstance(wait, StepStart) and not self._around.has_format_11():
            raise VersionMismatch(f"the step {wait.name!r} has not run, because it needs version 0.8.0 on all nodes; upgrade them")
        if isinstance(wait, NodeWaitStart):
            if not (self._around.strict or self.is_strict):
                raise self._lacks_strict(wait.wanted.kind.value)
            assert self.current is not None
            wait.start_from(time_of(self.current))
        elif wait.give_up_after is not None or isinstance(wait, Guard):
            self._check_marks("refuse_cancel" if isinstance(wait, Guard) else "give_up_after", has_message)
        self._waits = self._waits or self._new_waits(self.current if has_message else None, wait.blocks)
        if isinstance(self._waits, StrictWaits):
            self._waits.add(wait, is_limited=self._around.limits_asks)
        else:
            # The method could catch an error here, and take it for the wait's own.
            if feature := wait.wanted.kind.value if isinstance(wait, NodeWaitStart) else "attempts" if wait.attempts is not None else "":
                self._waits.failure = self._waits.failure or self._lacks_strict(feature)
            self._waits.add(wait, is_closing=self.is_closing, is_limited=self._around.limits_asks, is_fresh=self._is_fresh)
        # Only a wait for another actor lets other suspected messages run. A step or a replay runs in this process, and could kill it.
        if self._suspicion is not None and self._waits.needs_callee(wait):
            self._suspicion.make_way(self._waits, self.current)
        self.follow_waits()

    def patched(self, name: str, is_retired: bool, blocks: bool) -> bool:
        """Return whether the current message takes the new side of a change."""
        if self.phase is TurnPhase.LOST or self.call is CallPhase.ABANDONED:
            raise self._abandon()
        if not self.is_strict:
            return is_retired
        waits = self._waits = self._waits or self._new_waits(self.current, blocks)
        assert isinstance(waits, StrictWaits)
        answer = waits.patched(name, is_retired)
        self.follow_waits()
        return answer

    def _lacks_strict(self, what: str) -> InvalidRequest:
        if not self._around.strict:
            return InvalidRequest(f"{what} needs the strict rules; register {self._around.actor!r} with strict=True")
        return InvalidRequest(
            f"{what} needs the strict rules, but this message has begun before its class had strict=True; "
            f"deploy the class without {what} until such messages have ended"
        )

    def _check_marks(self, what: str, has_message: bool) -> None:
        if not (self._around.finish or self.is_strict):
            raise InvalidRequest(
                f"{what} needs a class that retries its messages; register {self._around.actor!r} with strict=True or finish=True"
            )
        if not has_message:
            raise InvalidRequest(f"{what} needs a stored message, which on_start and a message to actor_ref lack; use timeout=… there")
        if not self._around.has_format_13():
            raise VersionMismatch(f"{what} needs version 0.10.0 on all nodes; upgrade them")

    @property
    def _is_fresh(self) -> bool:
        """Whether the turn has just stored a step's result, and has no further batch."""
        is_settled = self._batch is None and self._storing is None
        return is_settled and self._ports.now() < self._fresh_until and self._around.has_format_12()

    def _new_waits(self, message: Message | None, blocks: bool) -> Waits | StrictWaits:
        """Choose the rules for the asks and steps of the current call."""
        self._calls += 1
        # The callee counts an ask as freed too. That lets a backlog drain, but a chain of tells could append rows at no cost for ever.
        self.repays_asks = message is None or message.asks or self._is_backlog(message)
        if message is None:
            return Waits(self, self._ports.now, None, Replay((self.key, "call", str(self.token), str(self._calls))), blocks)
        identity = Identity.of(message)
        if self.is_strict:
            return self._new_strict_waits(identity, blocks)
        self.note_begun()
        replay = self._replay or Replay(self._call_of(identity))
        # Stored failures are replayed even if a deploy has removed `finish` from the class.
        if not (self._around.finish or replay.has_marks):
            return Waits(self, self._ports.now, identity, replay, blocks)
        waits = FinishingWaits(self, self._ports.now, identity, replay, blocks, self._taken_at, self._around.has_format_13)
        if self._is_cancelled:
            waits.cancel()
        return waits

    def _new_strict_waits(self, identity: Identity, blocks: bool) -> StrictWaits:
        cursor = self._cursor or Cursor(self._around.actor, JournalPage(None), self._ports.now())
        waits = StrictWaits(self, self._around, identity, self._call_of(identity), cursor, self._taken_at, blocks)
        if not self._around.has_format_14():
            # The message keeps its place, since the older rules would give it weaker guarantees than its class asks for.
            self.note_begun()
            waits.fail(VersionMismatch("a class with strict=True needs version 0.11.0 on all nodes; upgrade them"))
            waits.pause = UPGRADE_PAUSE
        if self._is_cancelled:
            waits.cancel()
        return waits

    def note_begun(self) -> None:
        """Note that the current message may have a journal from now on."""
        if self.current is not None and self._around.has_format_11():
            self._begun.add((self.current.topic, self.current.seq))

    def cancel(self, topic: str, seq: int) -> None:
        """Note a stored request to cancel the message with this identity."""
        # Only the first message needs this notice. A later message finds the cancel when it reads its journal.
        if self._messages and Identity.of(self._messages[0])[:2] == (topic, seq):
            self._is_cancelled = True
            if (waits := self._finishing) is not None:
                waits.cancel()
                self.follow_waits()

    def note_event(self, wait: Beginning, event: WaitEvent) -> None:
        """Take what has happened to a wait, unless its call has ended."""
        if isinstance(event, StepFailed):
            self._note_step_error(wait, event.error)
        if (waits := self._finishing) is not None and wait.belongs_to(waits):
            waits.report(wait, event) if isinstance(waits, StrictWaits) else waits.report(wait, event, self.is_closing)
            self.follow_waits()
        elif isinstance(event, StepFailed):
            event.wait.resolve(event.error)

    def _note_step_error(self, wait: Beginning, error: BaseException) -> None:
        if isinstance(wait, StepStart) and not isinstance(wait, NodeWaitStart) and self._waits is not None and self._waits.has_step(wait):
            self._reports.fail_step(wait.entry_id, error)
            self._reports.has_cut_step |= self._waits.runs_step and not isinstance(error, Exception)

    def read_outcome(self, wait: Beginning) -> None:
        self._answers.expect(self.key, wait)

    def stop_waiting(self, wait: Beginning, error: BaseException) -> None:
        """End a wait, because the call has timed out or cancelled it."""
        if self._waits is not None:
            self._note_step_error(wait, error)
            self._waits.give_up(wait, error)
            self.follow_waits()

    def end_step(self, wait: StepResult, result: Output | None) -> None:
        """End a step, unless its call has ended. See `Waits.end_step`."""
        if self._waits is not None and self._waits.has_step(wait.start):
            self._waits.end_step(wait, result)
            self.follow_waits()
        elif result is not None:
            is_abandoned = self.lost or self.call is CallPhase.ABANDONED
            wait.resolve(Abandoned(self.lost or self._why_closing) if is_abandoned else InvalidRequest(_CALL_HAS_ENDED))

    @property
    def may_resume(self) -> bool:
        """Whether the call has outcomes, and lacks at most a slot to continue."""
        is_admitted = self._suspicion is None or self._suspicion.may_run or self.current is None
        return self._waits is not None and bool(self._waits.held) and is_admitted

    def resume(self) -> None:
        """Let the call continue with its outcomes. It needs `may_resume`."""
        assert self._waits is not None
        self._waits.release()
        self.follow_waits()

    def follow_waits(self) -> None:
        """Move the call between RUNNING and WAITING, after any change of its asks."""
        waits = self._waits
        is_waiting = False
        if waits is not None:
            # A waiting call has given up its slot. Only the last of its answers must wait for a free slot.
            lacks_slot = self.call is CallPhase.WAITING and not (waits.open or waits.has_given_up)
            if self.may_resume and not lacks_slot:
                waits.release()
            is_waiting = not waits.runs_step and (waits.is_asking or bool(waits.held))
        if self.call in (CallPhase.RUNNING, CallPhase.WAITING):
            self.call = CallPhase.WAITING if is_waiting else CallPhase.RUNNING
        self._waits_changed()

    def _waits_changed(self) -> None:
        """Call `resume`, now or later, if `may_resume` is true."""
        if self.may_resume:
            self.resume()

    def _end_waits(self, error: Abandoned | None = None) -> None:
        if (waits := self._waits) is not None:
            self._waits = None
            waits.end(error or InvalidRequest(_CALL_HAS_ENDED))
            self.follow_waits()

    @property
    def _why_closing(self) -> str:
        return "its process is stopping"

    def _abandon(self) -> Abandoned:
        """Stop a call at its asks. The next turn runs it again, with its `Replay`."""
        error = Abandoned(self.lost or self._why_closing)
        self.call = CallPhase.ABANDONED
        if isinstance(self._waits, Waits):
            self._waits.note_order(is_final=False)
        self._end_waits(error)
        return error

    # -- a strict call that only waits ------------------------------------------------------------------------------------------

    @property
    def may_leave(self) -> bool:
        """Whether such a call may leave its process. A named actor keeps its turn."""
        return False

    @property
    def has_left(self) -> bool:
        return False

    @property
    def is_crowded(self) -> bool:
        """Whether so many calls wait in this process that none should stay needlessly."""
        return False

    @property
    def is_at_rest(self) -> bool:
        """Whether the cluster has all that the call has done."""
        return self._batch is None and self._storing is None

    def leave(self, waiting: Got, seconds: float) -> None:
        """End the turn until an outcome arrives, or for so long. It needs `may_leave`."""
        raise NotImplementedError

    def note_waiting(self, waiting: Got) -> None:
        """Store that the current call only waits, so its earlier failures are over."""
        self.batch().notes().waiting = waiting
        self._forget_failures()

    def note_dropped(self, text: str) -> None:
        """Report a signal that the current call has dropped."""
        self.note(f"it has dropped {text}")
        # The text may quote the value, and a finding outlasts the values of its record.
        if _DROPPED_SIGNAL not in self._reports.findings:
            self._reports.findings += (_DROPPED_SIGNAL,)
        self._around.alert(f"has dropped {text}", self.key)

    def explain_timeout(self, asked: Asked, then: Callable[[BaseException | None], object]) -> None:
        """Read the error for an ask whose callee waits. `then` gets None if it doesn't."""

        def take(read: LightFuture) -> None:
            waits = wait_queries.decode_waits(read.get()).waits if read.error is None else []
            text = f"the actor {asked.ask.actor!r} has not answered in time, and may still handle the message"
            then(DeadlineExceeded(f"{text}: a call of {waits[0].actor!r} {describe_wait(waits[0])}") if waits else None)

        query = wait_queries.WaitQuery(asked.ask.actor, key_in(asked.ask.mail.headers))
        self._ports.when_done(self._ports.ask(StateRead(wait_queries.CAUSE, pack(query), EXPLAINING_TIME, "local")), take)

    def read_callees(self, then: Callable[[resting_callees.Rest], object]) -> None:
        def take(read: LightFuture) -> None:
            then(resting_callees.decode_rest(read.get()) if read.error is None else resting_callees.Rest.WORKING)

        read = StateRead(resting_callees.QUERY, pack((self._around.actor, self.key)), TIMEOUT, "local")
        self._ports.when_done(self._ports.ask(read), take)

    # -- time -------------------------------------------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float:
        call_at = math.inf if self._waits is None else min(self._waits.wake_at, self._abandon_at)
        if self.phase is not TurnPhase.OPEN:
            return call_at
        if self._paused_until is not None:
            return min(call_at, self._paused_until)
        suspect_at = self._suspicion.wake_at(self._waits) if self._suspicion is not None and self._messages else math.inf
        return min(call_at, self._read_at, suspect_at)

    @property
    def running_steps(self) -> list[str]:
        """The names of the steps that a stop would wait for."""
        return [] if self._waits is None else self._waits.running_steps

    @property
    def _abandon_at(self) -> float:
        waits = self._waits
        # A call without a stored message is never abandoned, because no later turn could repeat it.
        if waits is None or self.current is None:
            return math.inf
        if waits.runs_step:  # A running step gets the whole grace period, since it would otherwise run twice.
            return math.inf
        if waits.has_withheld_step:
            return -math.inf
        delays_stop = self.phase is TurnPhase.CLOSING and self.call is CallPhase.WAITING
        return max(self._closed_at, waits.since) + LEAVING_WAIT if delays_stop else math.inf

    def flush(self) -> None:
        """Do what has become due."""
        if self._waits is not None and self._ports.now() >= self._waits.wake_at:
            self._waits.flush()
        if self._waits is not None and self._ports.now() >= self._abandon_at:
            self._abandon()
        if self.phase is not TurnPhase.OPEN:
            return
        if self._paused_until is not None and self._ports.now() >= self._paused_until:
            self._paused_until = None
        if self._lacks_journal and self._paused_until is None and self._ports.now() >= self._read_at:
            self._read_journal()
        if self._suspicion is not None and self._messages and self._paused_until is None:
            self._suspicion.flush(self._waits, self._messages[0])

    # -- the end ----------------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Begin no further call. The effects so far are still stored."""
        if self.phase is TurnPhase.OPEN:
            self.phase = TurnPhase.CLOSING
            self._closed_at = self._ports.now()
        if self._suspicion is not None and self._suspicion.has_applied and self.current is None:
            self._suspicion.retract()  # An attempt that has not begun must not be blamed for the end of this process.

    def cut_off(self) -> None:
        """Abandon the call of a message at the end of a stop's grace period.

        The next batch says that the process has survived this attempt, so it counts as no crash.
        """
        if self.current is not None and not self.lost:
            self._reports.has_cut_step = True
            if self._suspicion is not None:
                self._suspicion.retract()
            self._abandon()
            self.batch().patience = 0.0

    def lose(self, why: str) -> None:
        """Store nothing further."""
        if self.phase is TurnPhase.LOST:
            return
        self.phase = TurnPhase.LOST
        self.lost = why
        if self._waits is not None:
            self._abandon()
        for batch in (self._storing, self._batch):
            for waiter in batch.waiters if batch else ():
                waiter(False)
        if self._suspicion is not None:
            self._suspicion.retract()

    # -- storing ----------------------------------------------------------------------------------------------------------------

    def batch(self) -> Batch:
        """Return the batch that collects effects. From now on, it must be stored."""
        if self._batch is None:
            self._batch = Batch(self._ports.now())
            self._opened()
        self._batch.can_wait = False
        return self._batch

    def _opened(self) -> None:
        """Note that the turn has something to store."""

    def _when_stored(self, waiter: Callable[[bool], object]) -> None:
        if self.lost:
            waiter(False)
        else:
            self.batch().waiters.append(waiter)

    @property
    def store_at(self) -> float:
        """When the next batch must leave."""
        batch = self._batch
        if batch is None or self._storing is not None or self.lost:
            return math.inf
        more_follow = self.call is not CallPhase.IDLE or (self.accepts and self.has_message)
        is_urgent = (self._waits is not None and not batch.can_wait) or batch.withdrawn
        return batch.since + batch.patience if more_follow and not is_urgent else -math.inf

    def _begin_storing(self) -> Batch:
        batch = self._storing = self.batch()
        self._batch = None
        self._sent_at = self._ports.now()
        return batch

    def _end_storing(self) -> None:
        batch = self._storing
        assert batch is not None
        self._storing = None
        has_result = batch.noted is not None and batch.noted.results
        self._fresh_until = min(self._sent_at + FRESH_AFTER_SENDING, self._ports.now() + FRESH_AFTER_STORING) if has_result else -math.inf
        # The batch's steps may run only now that their beginning is stored. The commit shows that this process still had the turn, and it
        # includes the effects of all earlier messages. If a step ran before the commit, a crash could undo the state from which its
        # arguments came. The next attempt would then call the outside service with other arguments, such as another idempotency key.
        for wait in batch.begun:
            is_step = isinstance(wait, StepStart) and not isinstance(wait, NodeWaitStart)
            # The wait has given up or was cancelled during the commit, so it must not proceed.
            if wait.mark_id or (is_step and not wait.is_open):
                if isinstance(wait, StepStart) and self._waits is not None and wait.belongs_to(self._waits):
                    self._reports.skip_step(wait.entry_id)
            elif is_step:
                wait.answer(RUN)
            else:
                self.read_outcome(wait)
        for waiter in batch.waiters:
            waiter(True)


def _as_sent(message: Message) -> Message:
    """Return a message without the headers for histories, which no sender pays for."""
    headers = {name: text for name, text in (message.headers or {}).items() if name not in (CALLER_HEADER, MESSAGE_ID_HEADER)}
    return message._replace(headers=headers)

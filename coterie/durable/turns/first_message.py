"""Prepares and ends the first message of a turn. Pure code.

The message keeps its place until it has succeeded or has failed for good. Each retry reads the message's journal first.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container, Iterable
from functools import partial
from typing import Final

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import Deadlock, InvalidRequest, describe, meaning
from coterie.actors.runtime import LightFuture
from coterie.durable.encoding.failures import is_overtime, is_refusal, reply_for
from coterie.durable.turns.asks import (
    RETRY_PAUSE,
)
from coterie.durable.turns.batching import Batching, TurnPhase
from coterie.durable.turns.calendar import next_plan
from coterie.durable.turns.commits import TIMEOUT
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.loose_asks import LooseAsks
from coterie.durable.turns.pauses import pause_after
from coterie.durable.turns.runs import Runs, traceback_without_text
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.suspects import Suspicion
from coterie.durable.turns.verdicts import FailedAttempt, Verdict, verdict_for
from coterie.durable.turns.wait_errors import causes_of
from coterie.durable.turns.waits import Waits
from coterie.proto.dead_letter import ANSWERED
from coterie.proto.packing import pack
from coterie.proto.record_batch import CALLER_HEADER, CRON_HEADER, MESSAGE_ID_HEADER, UNPLANNED_HEADER
from coterie.state.durable.findings import CANCELLED, DEADLOCKED, explain
from coterie.state.durable.journal_values import JournalPage, PathNote, RetryLimits, Run
from coterie.state.durable.letters import Failed, letter_for
from coterie.state.durable.messages import (
    ENDED,
    MAILBOX,
    SKIPPED,
    SUSPICIOUS,
    UNTIL_RETRY,
    Identity,
    Message,
    Output,
    StoredRetry,
    has_identity,
    is_new_tick,
    label_in,
    size_of,
)
from coterie.state.durable.replies import ActorRecord, GrantedKey, decode_journal_page
from coterie.state.durable.tombstones import PASSED, removed_at
from coterie.state.messages import StateRead


def is_own_timeout(error: BaseException) -> bool:
    """Return whether a timer of the method, not of its class, caused an error."""
    # asyncio's timers raise a bare `TimeoutError`. The timeout of a socket or an ask has a text.
    return not is_overtime(error) and any(type(each) is TimeoutError and not each.args for each in causes_of(error))


ADOPTION_PAUSE: Final = 2.0  # While nodes of 0.11.0 remain, a message of its earlier rules is looked at after so many seconds.


class FirstMessage(Batching):
    """The middle layer of a `Turn`: its messages, and the attempts at the first one.

    Attributes:
        attempt: The number of the attempt at the first message, from 1.
        current: The message of the current call, if it has a stored one.
    """

    # `KeyTurn.__slots__` explains why some attributes are slots.
    __slots__ = ("_cursor", "_is_cancelled", "_removed", "_runs", "_taken_at")

    def __init__(self, around: Surroundings, key: str, token: int, stored: ActorRecord | GrantedKey) -> None:
        super().__init__(around, key, token, stored)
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
        self._journal: JournalPage | None = None  # The first message's journal, once the current attempt has read it.
        self._cursor: Cursor | None = None  # The stored path of the first message, if that message has begun a wait.
        self._lacks_journal = False  # Whether the first message must wait until its journal has been read.
        self._read_at = math.inf  # The time at which to read the first message's journal.
        self._is_cancelled = False  # Whether the first message was cancelled, perhaps after its journal was read.
        self._taken_at = 0.0  # The time at which the latest attempt at the first message began.
        self.current: Message | None = None
        # The asks and steps of the current call, or None until the call begins the first.
        self._waits: LooseAsks | Waits | None = None
        # This object collects the reports about attempts for the actor's history. If the class keeps no history, `_reports` creates the
        # object only when it is needed.
        self._runs = Runs(has_values=True) if around.history else None

    # -- the current call, which `Turn` runs ----------------------------------------------------------------------------------------

    @property
    def message_waits(self) -> Waits | None:
        """The waits of the current call, if it has a stored message and has begun one."""
        waits = self._waits
        return waits if isinstance(waits, Waits) else None

    @property
    def longest_pause(self) -> float:
        """The seconds within which another attempt must follow the current one."""
        return math.inf if (waits := self.message_waits) is None else waits.longest_pause

    @property
    def has_left(self) -> bool:
        return False

    def follow_waits(self) -> None:
        """Note that the waits of the call have changed."""
        raise NotImplementedError

    def _waits_changed(self) -> None:
        """Note that the call, or the first message, may be able to continue."""
        raise NotImplementedError

    # -- moving to the next message -------------------------------------------------------------------------------------------------

    @property
    def has_message(self) -> bool:
        """Whether it has a first message that may run now."""
        is_ready = bool(self._messages) and self._paused_until is None and not self._lacks_journal
        return is_ready and (self._suspicion is None or self._suspicion.may_run)

    def _take_page(self, messages: Iterable[Message]) -> None:
        self._messages.extend(messages)
        if self._suspicion is not None and self._messages and self._suspicion.inherit(self._messages[0]):
            self._blame(self._messages[0], self._suspicion.deaths)
        self._skip()

    def _skip(self) -> None:
        """Move past the messages that need no call, and prepare the next one."""
        while self._messages and self._needs_no_call(self._messages[0]):
            self._move_past()
        if self._messages and self._journal is None and not self._lacks_journal and self._has_begun(self._messages[0]):
            self._lacks_journal = True
            # The message must not run before its journal is read, or the call would repeat each finished step. The read must also wait for
            # this turn's own batches. These batches may have notes of the attempt that has just failed, such as the order of its outcomes,
            # or the result of a step that the call had cancelled.
            if self._batch is None and self._storing is None:
                self._plan_read(True)
            else:
                self._when_stored(self._plan_read)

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
        self._journal = self._cursor = None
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

    # -- failures and retries -------------------------------------------------------------------------------------------------------

    def note_retry(self, error: str) -> None:
        """Store an error after which a wait or the first message is tried again."""
        self.note(error)

    def _forget_failures(self) -> None:
        self.attempt = 1
        self._retry = self._paused_until = None

    def _verdict(self, message: Message, error: BaseException | None, number: int) -> Verdict:
        failed = FailedAttempt(error, number, message.asks, self._has_journal(message))
        return verdict_for(failed, self._around.rules.attempts, self._around.unfit)

    def remark_on(self, error: BaseException) -> str:
        """Return what an operator should know about the error of the attempt, or ""."""
        return "" if (waits := self.message_waits) is None else waits.remark_on(error)

    def _fail(self, message: Message, error: BaseException) -> None:
        waits = self.message_waits
        is_of_method = waits is None or waits.failure is None  # Otherwise it may be a step's error, which a slower replay can't avoid.
        is_timeout = is_own_timeout(error) and not is_deliberate(error)
        if self._cursor is not None and is_timeout and (is_of_method or self._cursor.is_paced):
            self._cursor.change_pace()
        if self._cursor is not None and self._cursor.departure is not None:
            self.batch().notes().paths.append(PathNote(*Identity.of(message)[:2], departure=self._cursor.departure))
        if waits is not None:
            waits.note_failure()
        verdict = self._verdict(message, error, self.attempt)
        if self._runs is not None or self._has_journal(message) or verdict is Verdict.RETRY:
            self._reports.fail("cancelled" if waits is not None and waits.is_own_cancel(error) else "failed", describe(error))
            self._reports.traceback = "" if is_refusal(error) else traceback_without_text(error)
        if is_deliberate(error) and not message.topic:
            self.batch().notes().rejected.append(message.seq)
        match verdict:
            case Verdict.ANSWER:
                self._report_half_done(message, error)
                self._keep_outcomes(message, error)
                self._move_past(self._reply_for(error))
            case Verdict.SET_ASIDE if waits is not None and waits.is_own_cancel(error) and not waits.describe_finished():
                self._move_past()
            case Verdict.SET_ASIDE:
                self._report_half_done(message, error)
                self._fail_for_good(message, describe(error) + self.remark_on(error))
            case Verdict.RETRY_WITH_CALLEES:
                self.batch().notes().retried.append(Identity.of(message)[:2])
                self.note(describe(error) + self.remark_on(error))
                self._plan_retry(message)
            case Verdict.RETRY:
                self._plan_retry(message)

    def _keep_outcomes(self, message: Message, error: BaseException) -> None:
        """Leave a letter if a wait's error ends an ask whose work nothing has undone."""
        waits = self.message_waits
        if waits is None or not (work := waits.describe_not_undone(error)):
            return
        around = self._around
        reason = f"{describe(error)} (its caller has got this error, but nothing has undone {work})"
        if not around.has_format_15():  # A node of 0.11.0 would requeue such a letter together with all others.
            around.alert(f"has ended an ask with {reason}; catch that error, and undo the work", self.key)
            return
        letter = letter_for(message, Failed(around.actor, self.key, around.node, self.attempt, reason), around.rules.letters, True)
        self._send([letter._replace(headers=(letter.headers or {}) | {ANSWERED: "1"})])

    def _reply_for(self, error: BaseException) -> Output:
        # The call may have undone its work before it refused, for example by releasing reserved goods. If its caller's retry ran the call
        # again, a failed step could succeed while the goods stay released. A caller that has already failed can't prevent this, so the
        # reply is marked as ENDED.
        has_ended = self.message_waits is not None and self.message_waits.describe_effects() and is_refusal(error)
        return reply_for(error)._replace(target=ENDED if has_ended else "")

    def _plan_retry(self, message: Message) -> None:
        rules = self._around.rules
        waits = self.message_waits
        pause = pause_after(self.attempt, rules, self._around.max_backoff, (self._around.actor, self.key, message.topic, message.seq))
        if waits is not None and waits.pause is not None:
            pause = waits.pause
            if waits.waiting is not None:
                self.batch().notes().waiting = waits.waiting
        if waits is not None and waits.unstorable is not None:
            # The message waits for an operator, because each retry would repeat the step whose result can't be stored, and fail again.
            pause = UNTIL_RETRY / 1000
            self.note(describe(waits.unstorable))  # The step's error is reported, even if the call has raised another error.
        pause = min(pause, self.longest_pause)
        if self._runs is not None:
            if waits is not None and waits.unstorable is not None:
                self._runs.findings += ("a step has run, but its result could not be stored, so each retry runs it again",)
            self._runs.event = "retried"
            self._runs.limits = self._retry_limits(message)
            self._end_run(message)
        # This copy of the journal lacks the steps of the attempt that has just failed, so the next attempt reads the journal again.
        self._journal = self._cursor = None
        self._pause(StoredRetry(message.topic, message.seq, self.attempt, round(pause * 1000)), pause)

    def _retry_limits(self, message: Message) -> RetryLimits:
        """Describe when the retries of the failed call end, for operators."""
        attempts = None if (waits := self.message_waits) is None else waits.attempts_left
        if self._around.rules.attempts and not self._has_journal(message):
            attempts = max(0, self._around.rules.attempts - self.attempt)
        seconds = self.longest_pause
        # Limits that no operator will see reached count as none, so that they fit their fields.
        return RetryLimits(seconds if seconds < UNTIL_RETRY / 1000 else None, attempts if (attempts or 0) < UNTIL_RETRY else None)

    def _pause(self, retry: StoredRetry, seconds: float) -> None:
        self._retry = retry
        self.attempt = retry.failures + 1
        self._paused_until = self._ports.now() + seconds

    def _pause_without_failure(self, message: Message, seconds: float) -> None:
        self._pause(StoredRetry(message.topic, message.seq, self.attempt - 1, round(seconds * 1000)), seconds)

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
            self._send([letter_for(message, failed, around.rules.letters, with_identity=True)])
        self._move_past()

    # -- the journal ----------------------------------------------------------------------------------------------------------------

    def _has_begun(self, message: Message) -> bool:
        """Return whether an earlier attempt may have begun an ask or a step."""
        if (message.topic, message.seq) in self._begun:
            return True
        return Identity.of(message)[:2] in self._begun if is_new_tick(message) else has_identity(message)

    def _has_journal(self, message: Message) -> bool:
        """Like `_has_begun`, but exact once the journal is read.

        A message that its caller runs again has an identity, even if it has begun nothing.
        """
        if self._journal is None:
            return self._has_begun(message)
        return bool(self._journal.entries) or (message.topic, message.seq) in self._begun

    @property
    def has_begun_work(self) -> bool:
        """Whether any attempt at the current message has begun an ask or a step."""
        message = self.current
        return message is not None and ((message.topic, message.seq) in self._begun or self._has_journal(message))

    def note_begun(self) -> None:
        """Note that the current message may have a journal from now on."""
        if self.current is not None:
            self._begun.add((self.current.topic, self.current.seq))

    def _plan_read(self, is_stored: bool) -> None:
        self._read_at = -math.inf
        self._waits_changed()

    def _read_journal(self) -> None:
        self._read_at = math.inf
        identity = Identity.of(self._messages[0])
        # This read needs a quorum's confirmation, so it must not be "local". A node that is behind would return a journal without the
        # latest results of the previous turn, and those steps would run again. The previous turn can add no results after the read, because
        # the cluster refuses its token. `Answers` may read locally, since a missing outcome only makes it wait longer.
        query = "adopted_journal" if self._around.has_format_15() else "journal_path"
        read = StateRead(query, pack((self._around.actor, self.key, identity.topic, identity.seq)), TIMEOUT)
        self._ports.when_done(self._ports.ask(read), partial(self._take_journal, identity))

    def _take_journal(self, identity: Identity, read: LightFuture) -> None:
        if self.phase is not TurnPhase.OPEN:
            return
        if read.error is not None:
            self._read_at = self._ports.now() + RETRY_PAUSE
        elif (page := decode_journal_page(read.get())).entries and page.path is None:
            self._adopt(identity)
        elif page.entries is not None or not identity.is_kept:
            journal = page.entries
            self._lacks_journal = False
            self._journal = page
            self._cursor = None if page.path is None else Cursor(self._around.actor, page, self._ports.now())
            if self._is_removed(self._messages[0]):
                self._skip()
            elif journal is None and not self._messages[0].topic and self._timers.has_replaced(self._messages[0]):
                # This requeued message of a timer has begun no work, and its timer has been replaced, so the message is dropped.
                self._move_past()
                self._skip()
            elif journal is None and self._suspicion is not None and self._suspicion.deaths:
                # The message is suspected of killing processes. It may fail for good for that only if it has begun no ask or step, and the
                # missing journal has just shown that it has not.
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

    def _adopt(self, identity: Identity) -> None:
        """Get a path for a journal of the earlier rules, and then read it again."""
        if self._around.has_format_15():
            self.batch().notes().adopted.append(identity[:2])
            self._when_stored(self._plan_read)
            return
        # The retry prefers another process, which may have 0.11.0, and can then finish the message.
        message = self._messages[0]
        self.note_retry(
            "its message has begun under the rules of 0.11.0, so this process continues it once all nodes have 0.12.0; "
            "upgrade the others, and start a node that is down, or remove it with `coterie leave`"
        )
        # The wait counts as no failure, since a process of 0.11.0 may limit the attempts.
        self._pause_without_failure(message, ADOPTION_PAUSE)
        self._read_at = -math.inf

    # -- reports for the history ----------------------------------------------------------------------------------------------------

    @property
    def _reports(self) -> Runs:
        """Without a history, a turn reports only once a message has had trouble."""
        self._runs = self._runs or Runs(has_values=False)
        return self._runs

    def _report_half_done(self, message: Message, error: BaseException) -> None:
        if (waits := self.message_waits) is None:
            return
        if isinstance(meaning(error), Deadlock) and (effects := waits.describe_effects()):
            self._report(message, DEADLOCKED + effects)
        elif waits.is_own_cancel(error) and (finished := waits.describe_finished()):
            self._report(message, CANCELLED + finished)

    def _report(self, message: Message, finding: str) -> None:
        text = f"{label_in(message.headers) or 'on_receive':.200}{finding}"
        self.batch().notes().unused = text
        self._reports.findings += (text,)
        self._around.alert(explain(text) + self._around.where_to_look, self.key)

    def _end_run(self, message: Message) -> None:
        seconds = max(0.0, self._ports.now() - self._taken_at) if message is self.current else None
        self._reports.end(message, self.attempt, seconds, self._has_journal(message), self.batch())

    def _report_stop(self, message: Message) -> None:
        """Report a dropped call. If a step was cut off, the attempt counts as lost."""
        runs_step = self._waits is not None and bool(self._waits.running)
        if not (self.lost or runs_step or self._reports.has_cut_step):
            self._reports.event = "waiting" if self.has_left else "stopped"
            self._end_run(message)

    def _take_runs(self) -> tuple[Run, ...]:
        runs = () if self._runs is None else self._runs.take()
        if not self._around.history and self.current is None:
            self._runs = None
        return runs


def _as_sent(message: Message) -> Message:
    """Return a message without the headers for histories, which no sender pays for."""
    headers = {name: text for name, text in (message.headers or {}).items() if name not in (CALLER_HEADER, MESSAGE_ID_HEADER)}
    return message._replace(headers=headers)

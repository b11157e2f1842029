"""Checks that a message which runs again keeps its work.

The model follows the stored states and what the application sees. It reads the journals only to check that they are gone.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from coterie.actors.errors import HandlerFailed
from coterie.durable.turns.turn import CallPhase, Turn, TurnPhase
from coterie.proto.command import STATE_TOPIC, decode_command
from coterie.proto.dead_letter import MAILBOX, PREFIX
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import ORDER_HEADER, decode_timed
from coterie.state.codec import decode
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import Checkpoint, KeyCommit, KeyCommits
from coterie.state.durable.letters import Fate
from coterie.state.durable.messages import SKIPPED, Identity, Message
from coterie.state.durable.repairs import ChangeLetters, PauseActor, SkipMessage
from coterie.state.state import SharedState
from tests.sim.state.actor_rules import RULES, position
from tests.sim.state.ask_rules import SNAPSHOT_EVERY
from tests.sim.state.key_rules import Place, mailbox_of
from tests.sim.state.node import records_of
from tests.sim.state.truth import Truth

REFUSAL = "refused on purpose"  # Each deliberate error of the application has this text.
FUTILE = 6  # dead letters of a message in a row, although nothing has failed anew
DRIFT = 0.8  # the least time that passes here while the clocks of the hosts show a second
LONG_LOST = 1.2  # seconds after the first attempt of a later turn, from which on a call may reach no further step's function


@dataclass(eq=False, repr=False)
class Payment:
    """A message or a step. Those with the same root form a tree."""

    value: int
    payee: Place | None  # None: the bank, in a step
    source: str = ""  # of a root: "tell", "ask", "topic" or "timer"
    parent: Payment | None = None
    name: str = ""  # unique only among the payments of its parent
    has_id: bool = False
    refund: Payment | None = None  # follows its error
    failures: int = 0  # that are still to come
    fails_before: int = 0  # a stage of its plan, or else at its end
    refuses: bool = False  # Whether those failures are deliberate errors.
    postponements: int = 0  # A step will still raise `Retry` so many times.
    plan: list[list[Leg]] | None = None  # the legs of one stage run at once
    children: list[Payment] = field(default_factory=list)

    key: str = ""  # for idempotency, as its payee first saw it
    effect: Attempt | None = None  # the stored attempt at a message, or the one whose step has a stored result
    runs: list[Attempt] = field(default_factory=list)  # of a step, only those that have not failed
    is_final: bool = False  # Its error stays, since it came after the callee's own work, or work of the caller has followed it.
    is_confirmed: bool = False  # to the sender of a root
    has_begun: bool = False  # some attempt has begun a payment
    has_letter: bool = False  # Its caller has got an error, so only the requeue of its letter may run it again.
    postponed: tuple[Attempt, float] | None = None  # The attempt in which a step has last raised `Retry`, and the end of that wait.
    requeues: int = 0
    futile: int = 0

    @property
    def lineage(self) -> list[Payment]:
        """This payment, and those above it in its tree."""
        return [self] if self.parent is None else [self, *self.parent.lineage]

    @property
    def has_worked(self) -> bool:
        """Whether one of its payments has reached a callee or the bank."""
        return any(each.key for each in self.children)

    def __repr__(self) -> str:
        return f"<{self.value} to {self.payee or 'the bank'} from {self.source or self.parent.value}>"


Leg = list[Payment]


@dataclass(eq=False, repr=False)
class Attempt:
    number: int
    message: Payment
    turn: Turn
    stored: Message
    token: str  # This input of all its steps changes once in a run.
    process: str
    asked: set[Payment] = field(default_factory=set)
    paid: set[Payment] = field(default_factory=set)
    errors: dict[Payment, Exception] = field(default_factory=dict)
    has_ended: bool = False
    has_passed_on: bool = False  # Whether it has ended with the error of a payment.
    replaced_at: float = math.inf  # when a later turn began an attempt at its message
    late: set[Payment] = field(default_factory=set)  # the payments that it has reached long after that
    has_lost_grace: bool = False  # The grace period of a stop has ended while its process was paused.
    is_outdated: bool = False  # its timer was replaced before the message began a payment


class StepTruth(Truth):
    """The committed history of all payments.

    Attributes:
        topics: The records of each topic.
        handed_over: The turns of named actors that have ended without being lost.
    """

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.payments: dict[int, Payment] = {}
        self.topics: defaultdict[str, list[Message]] = defaultdict(list)
        self.handed_over: set[Turn] = set()
        self._timers: dict[Place, int] = {}  # the stored `Ledger.timer`
        self._paused: dict[str, int] = {}  # {actor: the entry that has paused it}
        self._attempts: dict[int, Attempt] = {}
        self._latest: dict[Place, Attempt] = {}
        self._booked: defaultdict[Place, list[int]] = defaultdict(list)
        self._uuids: dict[str, Payment] = {}
        self._refusals: dict[tuple[Place, int, int], Attempt] = {}  # The attempts with deliberate errors, by place, `seq` and turn.
        self._asks_with_letters: set[tuple[str, str, str, str]] = set()  # Each has its actor, key, topic and `seq`.

    def report(self, text: str) -> None:
        """Fail outside the current call, which would take that for its own failure."""
        self._kernel.after(0.0, partial(self._kernel.fail, text))

    # -- the log ------------------------------------------------------------------------------------------------------------------

    def entry_committed(self, entry: LogEntry) -> None:
        if entry.index <= self._entries or entry.kind != COMMAND:
            return
        for batch in decode_timed(entry.data)[1]:
            for record in batch.records if batch.topic != STATE_TOPIC else ():
                self._append(entry.index, batch.topic, *((record, None, None) if isinstance(record, bytes) else record))
        self.committed(entry.index, records_of(entry.data))

    def _append(self, index: int, topic: str, data: bytes, message_id: str | None, headers: dict[str, str] | None) -> None:
        records = self.topics[topic]
        records.append(
            Message(index, int((headers or {}).get(ORDER_HEADER, 0)), topic, len(records) + 1, self._world.wall(), data, headers)
        )
        if topic == RULES.letters:
            root = self.payments[int(re.search(rb'(?:^|"value":)(\d+)', data)[1])]
            reason = headers[PREFIX + "reason"]
            self._kernel.seen["skipped messages" if reason == SKIPPED else "dead letters"] += 1
            if "PlannedError" in reason:
                self._kernel.seen["letters after unexpected errors"] += 1
                self._kernel.require(not (self._world.options.strict or root.has_worked), f"place: {root} steps aside for {reason!r}")
            self._count_futile(root)
            self._world.operator.take(root, records[-1])
        elif topic != "news":
            self.payments[int(data)].is_confirmed = True

    def _count_futile(self, root: Payment) -> None:
        root.futile += 1
        if root.futile >= FUTILE:
            self.report(f"requeue: {root} keeps failing, although its callees have recovered")

    def _apply(self, record: bytes, new: bool) -> None:
        actors = self.state.actors
        encoded = decode_command(record)
        command = decode(encoded.op, encoded.data)
        grants = actors.keyed[command.actor].grants if isinstance(command, KeyCommits) else {}
        before = [(grant, grant.commit) for grant in grants.values()]
        is_bulk_requeue = isinstance(command, ChangeLetters) and command.action == "requeue"
        spared = self._letters_of_asks(command.actor) if is_bulk_requeue else []
        skipped = self._first_ask(command) if isinstance(command, SkipMessage) else None
        super()._apply(record, new)
        if skipped is not None:
            self._kernel.seen["skipped asks"] += self._first_ask(command) != skipped
        if spared:
            self._kernel.seen["bulk requeues beside letters of asks"] += 1
            self._kernel.require(spared == self._letters_of_asks(command.actor), f"bulk: {command} has run the letter of an ask")
        if isinstance(command, Checkpoint) and actors[command.actor].revision == self.commands:
            self._stored((command.actor, ""), command)
        elif isinstance(command, KeyCommits):
            stored = {(grant.key, grant.number, grant.commit) for grant, number in before if grant.commit > number}
            for commit in command.commits:
                if (commit.key, commit.grant, commit.number) in stored:
                    self._stored((command.actor, commit.key), commit)
        elif isinstance(command, SkipMessage):
            for payment in self.payments.values():
                payment.futile = 0
        elif isinstance(command, PauseActor):
            self._kernel.seen["pauses of actors"] += command.is_paused
            self._paused = {name: self._paused.get(name, actors.clock.entry) for name, actor in actors.items() if actor.paused_at}
        # The nodes must end with the same state.
        if self.commands % SNAPSHOT_EVERY == 0 and any((*actors.journals.all_tables(), *actors.open_letters.values())):
            self._kernel.seen["snapshots with journals or letters"] += 1
            self.state = SharedState.restored(self.state.snapshot())

    def _first_ask(self, skip: SkipMessage) -> int | None:
        """Return the `seq` of the first message in the skip's mailbox, if that is an ask."""
        actors = self.state.actors
        first = actors.first_mail(Party(skip.actor, skip.key)) if skip.actor in actors else None
        return first.seq if first is not None and first.asks else None

    def _letters_of_asks(self, name: str) -> list[int]:
        letters = self.state.actors.open_letters[name].items()
        return [each.id for _, each in letters if (name, each.key, each.topic, each.headers[PREFIX + "seq"]) in self._asks_with_letters]

    def _check_letters_of_asks(self, place: Place, commit: Checkpoint | KeyCommit) -> None:
        """Check that an ask leaves a letter exactly if it passes on the error of a payment beside one that may have an effect."""
        kernel = self._kernel
        turn = commit.token if isinstance(commit, Checkpoint) else commit.grant
        topic = MAILBOX + place[0]
        letters = [each.headers for each in commit.outputs if each[:2] == ("publish", RULES.letters)]
        for seq, reply in commit.replies.items():
            has_letter = any((each[PREFIX + "topic"], each[PREFIX + "seq"]) == (topic, str(seq)) for each in letters)
            attempt = self._refusals.get((place, seq, turn)) if reply.kind == "error" else None
            if attempt is None or not attempt.has_passed_on:
                kernel.require(not has_letter, f"letter: an ask to {place} leaves one with {reply}")
                continue
            message = attempt.message
            # An open payment may not have begun, or its refusal may arrive in time. Both endings are then right.
            others = attempt.asked - attempt.errors.keys()
            has_paid = any((each.effect and not each.has_letter) or (each.payee is None and each.key) for each in others)
            kernel.require(has_letter or not has_paid, f"letter: {message} has paid, and ends without one")
            kernel.require(bool(others) or not has_letter, f"letter: {message} leaves one, but has paid nothing")
            if has_letter:
                kernel.seen["letters of callees" if message.parent else "letters of outside asks"] += 1
                message.has_letter = True
                self._asks_with_letters.add((*place, topic, str(seq)))

    def _stored(self, place: Place, commit: Checkpoint | KeyCommit) -> None:
        kernel = self._kernel
        for step, result in commit.notes.results if commit.notes else ():
            attempt = self._attempts[int(result.data)]
            self._take_effect(next(each for each in attempt.message.children if each.name == step.name), attempt)
        kernel.require(not (commit.notes and commit.notes.unused), f"repeat: {place} reports {commit.notes}")
        kernel.require("PathChanged" not in commit.error, f"repeat: {place} fails with {commit.error}")
        self._check_letters_of_asks(place, commit)
        if commit.state is None:
            return
        ledger = json.loads(commit.state)
        self._timers[place] = ledger["timer"]
        before = self._booked[place]
        booked = self._booked[place] = ledger["attempts"]
        kernel.require(booked[: len(before)] == before, f"money: {place} has lost bookings")
        for attempt in map(self._attempts.get, booked[len(before) :]):
            message = attempt.message
            self._take_effect(message, attempt)
            kernel.require(not attempt.is_outdated, f"timer: {message} has run, although it was replaced")
            kernel.seen[f"messages from {message.source or 'actor'}s"] += 1
            journal = self.state.actors.journals.find(Party(*place), *Identity.of(attempt.stored)[:2])
            kernel.require(journal is None, f"rows: {message} has succeeded, but still has its journal")

    def _take_effect(self, payment: Payment, attempt: Attempt) -> None:
        self._kernel.require(payment.effect is None, f"once: {payment} has a second effect")
        payment.effect = attempt

    # -- the operator -------------------------------------------------------------------------------------------------------------

    def busy_places(self) -> list[Place]:
        return [place for place, attempt in self._latest.items() if not attempt.has_ended]

    def failing_places(self) -> list[Place]:
        """Return those whose first message waits for another attempt."""
        actors = self.state.actors
        keys = [(name, head.key) for name, keys in actors.keyed.items() for head in keys.rows.listed("", "", True)]
        return keys + [(name, "") for name, actor in actors.items() if actor.retry is not None]

    def closed(self, root: Payment, fate: Fate) -> None:
        is_replaced = root.source == "timer" and self._timers.get(root.payee) != root.value
        self._kernel.require(fate is Fate.REQUEUED or is_replaced, f"timer: the letter of {root} is outdated, but nothing has replaced it")

    # -- the application ----------------------------------------------------------------------------------------------------------

    def begin_attempt(self, message: Payment, key: str, turn: Turn, process: str) -> Attempt:
        attempt = Attempt(self._world.number(), message, turn, turn.current, self._world.token, process)
        self._kernel.note("app", "attempt", (attempt.number, message, turn.token, self._world.plan_of(message)))
        self._attempts[attempt.number] = self._latest[message.payee] = attempt
        name, own_key = message.payee
        # A process learns of a pause a moment later, so only the grants of keys follow it exactly.
        if own_key and name in self._paused and attempt.stored.entry > self._paused[name]:
            self.report(f"pause: {message} has arrived during a pause, and runs")
        arrivals = {each.stored.seq for each in message.runs}
        for earlier in message.runs:
            if earlier.turn.token < turn.token:
                earlier.replaced_at = min(earlier.replaced_at, self._kernel.now)
        message.runs.append(attempt)
        if message.parent is not None:
            self._check_key(message, key)
            if arrivals and attempt.stored.seq not in arrivals:
                self._kernel.seen["callees run again" if message.parent.source else "callees of callees run again"] += 1
                if message.effect is not None:
                    self.report(f"once: {message} arrives again after its success")
                if message.has_letter and attempt.stored.asks:
                    self.report(f"once: {message} has left a letter, and its caller runs it again")
        return attempt

    def attempt_failed(self, attempt: Attempt, error: Exception) -> None:
        message = attempt.message
        if isinstance(error, HandlerFailed):
            message.is_final |= message.has_begun
            attempt.has_passed_on = error in attempt.errors.values()
            turn = attempt.turn.grant if message.payee[1] else attempt.turn.token
            self._refusals[message.payee, attempt.stored.seq, turn] = attempt
        else:
            self._kernel.seen["retries in place"] += message.has_worked

    def _check_key(self, payment: Payment, key: str) -> None:
        payment.key = payment.key or key
        if payment.key != key:
            self.report(f"key: {payment} has {key!r} after {payment.key!r}")
        if (other := self._uuids.setdefault(key.split()[1], payment)) is not payment:
            self.report(f"key: {payment} has the uuid of {other}")

    def begin_payment(self, attempt: Attempt, payment: Payment) -> None:
        self._kernel.note("app", "pays", (attempt.number, payment))
        attempt.message.has_begun = True
        attempt.asked.add(payment)
        if self._kernel.now > attempt.replaced_at + LONG_LOST:
            attempt.late.add(payment)
        self._kernel.seen["outcomes given again"] += payment.effect is not None
        for failed in () if attempt.has_ended else attempt.errors:
            failed.is_final = True

    def got_result(self, attempt: Attempt, payment: Payment, result: int) -> None:
        self._kernel.note("app", "has paid", (attempt.number, payment))
        attempt.paid.add(payment)
        # A method gets the result of its own step before that is stored.
        is_own_step = payment.payee is None and result == attempt.number
        if payment.effect is not self._attempts[result] and not is_own_step:
            self.report(f"reply: {payment} returns {result}, which is not stored")

    def got_error(self, attempt: Attempt, payment: Payment, error: Exception) -> None:
        self._kernel.note("app", "has error", (attempt.number, payment))
        attempt.errors[payment] = error
        if REFUSAL not in str(error):  # A skipped callee runs again, so no method may see the error of a skip.
            self.report(f"reply: {payment} gets {error!r}")

    def failed(self, payment: Payment) -> None:
        self._kernel.note("app", "fails", payment)
        self._kernel.seen["calls failed" if payment.payee else "steps failed"] += 1
        payment.failures -= 1
        for each in payment.lineage:
            each.futile = 0

    def begin_step(self, attempt: Attempt, step: Payment, key: str) -> None:
        self._kernel.note("app", "step", (attempt.number, step))
        self._check_key(step, key)
        if step in attempt.late:
            self.report(f"fence: {step} begins, although the attempt {attempt.number} has lost its turn long before")
        if step.postponed is not None:
            earlier, until = step.postponed
            is_known = earlier.turn is attempt.turn or (earlier.turn.token < attempt.turn.token and self._has_ended_in_order(earlier))
            if is_known and self._kernel.now < until:
                self.report(f"early: {step} runs {until - self._kernel.now:.3f} s before the end of its `Retry`")
        self._kernel.seen["steps after a change of their input"] += any(each.token != attempt.token for each in attempt.message.runs)
        for other in step.runs:
            self._kernel.seen["steps run again"] += 1
            # A paused process may begin its step after its successor has.
            first, second = sorted((other, attempt), key=lambda each: each.turn.token)
            if step.effect is first or first.turn is second.turn or self._has_ended_in_order(first):
                self.report(f"step: {step} runs again, although the attempt {first.number} has not lost its turn meanwhile")
        step.runs.append(attempt)

    def _has_ended_in_order(self, attempt: Attempt) -> bool:
        turn = attempt.turn
        is_stored = turn.call is CallPhase.IDLE and turn._batch is None and turn._storing is None
        return not attempt.has_lost_grace and (turn in self.handed_over or (is_stored and not turn.lost))

    def process_paused(self, process: str, stopped_by: float) -> None:
        """The pause outlasts the grace period of each stop that began by this time of the process's clock."""
        for attempt in self._attempts.values():
            if attempt.process == process and attempt.turn.phase is TurnPhase.CLOSING and not attempt.has_ended:
                attempt.has_lost_grace |= attempt.turn._closed_at <= stopped_by

    def end_step(self, attempt: Attempt, step: Payment) -> None:
        self._kernel.seen["steps that end during a stop"] += attempt.turn.phase is TurnPhase.CLOSING
        if step.failures:
            step.runs.remove(attempt)

    def postponed(self, attempt: Attempt, step: Payment, seconds: float) -> None:
        self._kernel.note("app", "postpones", (attempt.number, step, seconds))
        self._kernel.seen["steps postponed"] += 1
        step.postponements -= 1
        step.postponed = attempt, self._kernel.now + DRIFT * seconds
        step.runs.remove(attempt)

    def timer_changed(self, place: Place) -> None:
        if (latest := self._latest.get(place)) is not None and latest.message.source == "timer":
            self._kernel.seen["timers replaced during their call"] += not latest.message.effect and bool(latest.paid)

    def alerted(self, text: str, key: str) -> None:
        """Check an error that a turn logs."""
        self.report(f"alert: an actor {text}")

    def answered(self, process: str, place: Place, value: int, asks: bool, answer: Any) -> None:
        self.payments[value].is_confirmed = answer.error is None

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def unfinished(self) -> str:
        """Return what must still happen, or ""."""
        actors = self.state.actors
        for place in self._world.places:
            if mailbox := mailbox_of(self.state, place):
                return f"{place} has not handled {mailbox[0]}"
        for name in self._world.patterns:
            if position(self.state, name, f"{name}.x") <= len(self.topics[f"{name}.x"]):
                return f"{name} has not handled its topic"
        if any(timers.rows for timers in actors.timers.values()):
            return "timers are set"
        return "the outbox has rows" if actors.outbox else "letters wait" if self._world.operator.pending else ""

    def finish(self) -> None:
        kernel = self._kernel
        for payment in self.payments.values():
            kernel.require(payment.effect is not None or not payment.has_letter, f"money: the letter of {payment} is lost")
            # The caller of a payment with a letter has got its error, and the operator answers for its effect.
            received = {each for each in payment.children if (each.effect and not each.has_letter) or (each.payee is None and each.runs)}
            if payment.effect is not None and payment.payee is not None:
                kernel.require(payment.effect.paid == received, f"money: {payment} has booked {payment.effect.paid}, but paid {received}")
            elif payment.source:
                kernel.require(not payment.is_confirmed, f"money: {payment} is lost")
                # An outside caller has got the error, and its message has left no letter.
                kernel.require(payment.source == "ask" or not received, f"money: {payment} has paid {received}, and never ends")
        for value in filter(None, self._timers.values()):
            kernel.require(self.payments[value].effect is not None, f"timer: {self.payments[value]} is lost")
        actors = self.state.actors
        kernel.require(not any(actor.letter_bytes for actor in actors.values()), "rows: closed letters still count as open")
        tables = (*actors.journals.all_tables(), *actors.asks.kept.values(), *actors.asks.answers.values())
        tables += (actors.open_letters.numbers, *actors.open_letters.values())
        left = [row for table in tables for _, row in table.items()]
        left += [*actors.asks.open, *(place for actor in actors.values() for place in actor.begun)]
        kernel.require(not left, f"rows: all messages have ended, but {left} are left")

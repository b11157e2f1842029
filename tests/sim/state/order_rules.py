"""Checks that work which has begun is finished.

The model follows the stored commits, and what the application, the bank and the callers see. It never reads a journal or a verdict.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from coterie.actors.errors import AlreadyApplied, HandlerFailed
from coterie.actors.handler import Record
from coterie.proto.command import decode_command
from coterie.proto.dead_letter import ANSWERED, PREFIX
from coterie.state.codec import decode
from coterie.state.durable.commands import Checkpoint, KeyCommit
from coterie.state.durable.messages import Message
from coterie.state.durable.repairs import RetryActor
from tests.sim.state.actor_rules import RULES
from tests.sim.state.key_rules import Place
from tests.sim.state.step_rules import StepTruth

MEANT = "on purpose"  # the text of each deliberate error of the application has this
FUTILE = 4  # attempts that end in a way which should have ended their message. A lost turn excuses one, but hardly so many


class Fate(StrEnum):
    """How a message ends once nothing fails."""

    PAID = "paid"
    DECLINED = "declined"  # by the bank, so the order releases its goods
    SOLD_OUT = "sold out"  # the stock raises a deliberate error
    REGRETTED = "regretted"  # it pays, undoes everything, and raises a deliberate error
    CIRCULAR = "circular"  # it asks itself after a step
    # These begin nothing.
    INVALID = "invalid"  # a deliberate error
    BROKEN = "broken"  # an ask with an unexpected error in each attempt
    BLOATED = "bloated"  # a state that is too large in each attempt


@dataclass(eq=False, repr=False)
class Job:
    """An order, or its message to a stock."""

    value: int
    place: Place
    source: str  # "tell", "ask", "tick", or "order"
    fate: Fate = Fate.PAID
    reserve: Job | None = None
    release: Job | None = None
    faults: Counter[str] = field(default_factory=Counter)  # by point, those that are still to come
    spoiled: str = ""  # the step whose result can't be stored until an operator repairs it

    has_called: bool = False  # a step or an ask, whose beginning a lost turn may not have stored
    has_begun: bool = False  # the function of a step has run, or a callee has
    is_confirmed: bool = False  # to the sender of a tell
    keys: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))  # by step, those that have had an effect
    attempts: int = 0  # the highest number
    futile: set[int] = field(default_factory=set)  # the numbers of the attempts that should have been the last one
    spoiled_in: int = 0  # the latest attempt with a result that can't be stored
    is_parked: bool = False  # that failure is stored, and no operator has retried it
    booked: str = ""
    error: str = ""  # with which it has ended

    @property
    def is_ask(self) -> bool:
        return self.source in ("ask", "order")

    @property
    def has_ended(self) -> bool:
        return bool(self.booked or self.error)

    def __repr__(self) -> str:
        return f"<{self.value} to {self.place} from {self.source}, {self.fate}>"


def is_deliberate(error: str) -> bool:
    return MEANT in error or error.startswith("Deadlock")


class OrderTruth(StepTruth):
    """The committed history of all orders."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.jobs: dict[int, Job] = {}
        # Those that have had an attempt, by the number that their reply or their letter has.
        self._asks: dict[tuple[Place, int], Job] = {}
        self._tells: dict[tuple[Place, int], Job] = {}
        self._ledgers: defaultdict[Place, list[list[Any]]] = defaultdict(list)
        self._owners: dict[str, Job] = {}  # by idempotency key

    def _open(self, place: Place) -> list[Job]:
        """Return the jobs that must keep their place."""
        return [job for job in self.jobs.values() if job.place == place and job.has_begun and not job.has_ended]

    # -- the log ------------------------------------------------------------------------------------------------------------------

    def _append(self, index: int, topic: str, data: bytes, message_id: str | None, headers: dict[str, str] | None) -> None:
        self.topics[topic].append(Message(index, 0, topic, len(self.topics[topic]) + 1, self._world.wall(), data, headers))

    def _apply(self, record: bytes, new: bool) -> None:
        super()._apply(record, new)
        encoded = decode_command(record)
        if isinstance(command := decode(encoded.op, encoded.data), RetryActor):
            for job in self._open((command.actor, command.key)):
                self._kernel.seen["parked messages retried"] += job.is_parked
                job.is_parked = False

    def _stored(self, place: Place, commit: Checkpoint | KeyCommit) -> None:
        kernel = self._kernel
        errors = []
        for headers in [each.headers for each in commit.outputs if each[:2] == ("publish", RULES.letters)]:
            kernel.seen["dead letters"] += 1
            errors.append(headers[PREFIX + "reason"])
            job = (self._asks if ANSWERED in headers else self._tells).get((place, int(headers[PREFIX + "seq"])))
            kernel.require(job is not None, f"place: a message to {place} steps aside without a call, for {errors[-1]!r}")
            self._left_letter(job, errors[-1])
        for seq, reply in commit.replies.items():
            if reply.kind == "error" and (job := self._asks.get((place, seq))) is not None:
                errors.append(reply.data.decode())
                self._failed(job, errors[-1])
        if commit.state is not None:
            self._book(place, json.loads(commit.state)["jobs"])
        self._check_report(place, commit.notes.unused if commit.notes else "", errors)
        for job in self._open(place) if commit.error else ():
            kernel.seen["begun messages without their method"] += "has no method" in commit.error
            if job.spoiled_in and "has run, but its result can't be stored" in commit.error:
                kernel.seen["messages parked"] += 1
                job.is_parked = True

    def _check_report(self, place: Place, report: str, errors: list[str]) -> None:
        kernel = self._kernel
        has_deadlock = any(error.startswith("Deadlock") for error in errors)
        kernel.require(bool(report) or not has_deadlock, f"report: in {place}, a deadlock ends half-done work in silence")
        kernel.require(not report or has_deadlock, f"report: in {place}, {report}")

    def _left_letter(self, job: Job, error: str) -> None:
        # A step follows each error that an order passes on, so no ask may leave a letter.
        self._kernel.require(not job.is_ask, f"letter: {job} leaves one, for {error!r}")
        self._failed(job, error)

    def _failed(self, job: Job, error: str) -> None:
        kernel = self._kernel
        kernel.note("app", "ends", (job, error))
        if not is_deliberate(error):
            kernel.require(not job.has_begun, f"place: {job} has begun, and ends with {error!r}")
            kernel.require(job.is_ask or job.fate is Fate.BLOATED, f"place: {job} steps aside for {error!r}")
            if job.source == "order":  # it will run again
                kernel.seen["callees failed at once"] += 1
                return
        job.error = error

    def _book(self, place: Place, ledger: list[list[Any]]) -> None:
        before = self._ledgers[place]
        self._kernel.require(ledger[: len(before)] == before, f"money: {place} has lost bookings")
        self._ledgers[place] = ledger
        for value, outcome in ledger[len(before) :]:
            job = self.jobs[value]
            self._kernel.require(bool(outcome), f"undo: {place} has stored the change of a failed attempt at {job}")
            self._kernel.require(not job.has_ended, f"once: {job} has ended, and takes effect again")
            job.booked = outcome

    # -- the application ----------------------------------------------------------------------------------------------------------

    def begin_call(self, job: Job, record: Record, message: Message) -> None:
        kernel = self._kernel
        kernel.note("app", "attempt", (job, record.attempt))
        kernel.seen["calls of keys" if job.place[1] else "calls of named actors"] += 1
        if job.is_ask:
            self._asks[job.place, message.seq] = job
        else:
            self._tells[job.place, record.seq] = job
        kernel.seen["callees failed after their effect"] += job.source == "order" and job.has_begun and record.attempt > 1
        job.attempts = max(job.attempts, record.attempt)
        if job.is_ask and record.attempt > 1 and not job.has_called:
            self.report(f"block: {job} has begun nothing, and runs again in its place")

    def must_end(self, job: Job, attempt: int) -> None:
        job.futile.add(attempt)
        if len(job.futile) >= FUTILE:
            self.report(f"block: {job} runs again and again, although it can only end in one way")

    def run_step(self, job: Job, name: str, attempt: int) -> None:
        self._kernel.note("app", "step", (job, name))
        job.has_begun = True
        if job.is_parked and attempt > job.spoiled_in:  # a paused process may still be in an earlier attempt
            self.report(f"park: the step {name!r} of {job} runs before an operator's retry")

    def take_effect(self, job: Job, name: str, key: str) -> None:
        """Let an outside service act, unless it knows the idempotency key."""
        self._kernel.seen["payments that the bank has recognized"] += name == "charge" and key in job.keys[name]
        job.keys[name].add(key)
        if len(job.keys[name]) > 1:
            self.report(f"once: the step {name!r} of {job} has a second effect")
        if (owner := self._owners.setdefault(key, job)) is not job:
            self.report(f"money: {job} has the idempotency key of {owner}")

    def alerted(self, text: str, key: str) -> None:
        """Note an error that a turn logs. `_stored` checks the stored reports."""
        self._kernel.note("app", "alert", text)

    def answered(self, process: str, place: Place, value: int, asks: bool, answer: Any) -> None:
        kernel = self._kernel
        job = self.jobs[value]
        kernel.note(process, "answer", (job, answer.error))
        kernel.require(not isinstance(answer.error, AlreadyApplied), f"reply: {job} has none")
        if isinstance(answer.error, HandlerFailed):
            kernel.require(not job.booked, f"reply: {job} is booked, but its caller gets {answer.error!r}")
            kernel.require(job.has_ended or not job.has_begun, f"place: {job} has begun, and its caller gets {answer.error!r}")
        elif answer.error is not None:
            kernel.seen["ids repeated after a timeout"] += job.has_begun and not job.has_ended
            self._world.repeat(job)
        elif asks:
            kernel.seen["replies after a retry"] += job.attempts > 1
            kernel.require(json.loads(answer.get().data) == job.booked, f"reply: {job} returns what is not stored")
        else:
            job.is_confirmed = True

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        kernel = self._kernel
        for job in self.jobs.values():
            kernel.require(job.has_ended or not (job.has_begun or job.is_confirmed), f"place: {job} is gone, and has never ended")
            if job.source != "order":
                self._check_order(job)
        kernel.require(not self.state.actors.asks.open, "rows: all messages have ended, but asks are open")

    def _check_order(self, order: Job) -> None:
        kernel = self._kernel
        is_paid = order.booked == Fate.PAID
        paid = len(order.keys["charge"]) - len(order.keys["refund"])
        kernel.require(paid == is_paid, f"money: {order} has booked {order.booked!r}, and paid {paid} times")
        if order.reserve is not None and order.release is not None:
            taken = bool(order.reserve.booked) - bool(order.release.booked)
            picked = len(order.reserve.keys["move"]) - len(order.release.keys["move"])
            kernel.require(taken == is_paid, f"money: {order} has booked {order.booked!r}, and has {taken} from the stock")
            kernel.require(picked in (0, taken), f"money: {order} has {taken} from the stock, but {picked} from the warehouse")
        if order.has_begun:
            kernel.require(order.booked == order.fate or is_deliberate(order.error), f"place: {order} has ended with {order.error!r}")
            kernel.require(len(order.keys["log"]) == 1, f"money: {order} has left out its step in `finally`")
        kernel.seen[f"orders from {order.source}s"] += order.has_ended
        kernel.seen[f"orders {order.fate}"] += order.has_ended

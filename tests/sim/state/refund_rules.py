"""Checks that each order ends paid and shipped, or refunded and not shipped.

The model follows the stored commits, the answers of `cancel`, and what the application and the outside services see.
It never reads a journal.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

from coterie.actors.errors import CallCancelled, GaveUp
from coterie.state.commands import Command, Result, Stepped
from coterie.state.durable import findings
from coterie.state.durable.commands import Checkpoint, KeyCommit
from coterie.state.durable.repairs import CancelMessage, CancelOutcome
from tests.sim.state.key_rules import Place
from tests.sim.state.order_rules import Job, OrderTruth
from tests.sim.state.step_rules import DRIFT

OUTAGE = "the courier is down"
SHIPPED = "shipped"
REFUNDED = "refunded"


class Limit(StrEnum):
    """What can end the shipping of an order, apart from a cancel."""

    NONE = "nothing"
    GIVE_UP = "give_up_after"
    REFUSAL = "a step's deliberate error"
    TIMEOUT = "an ask's timeout"
    SCOPE = "asyncio.timeout"


class Attempt(NamedTuple):
    """Attempts sort in their order. A paused process may still run an earlier one."""

    token: int
    number: int


class Branch(NamedTuple):
    """The way on which an attempt has left the block that charges and ships."""

    point: str
    error: type[BaseException] | None


@dataclass(eq=False, repr=False)
class Errand(Job):
    """A message that lets a callee use an outside service for an order."""

    order: Any = None
    service: str = ""


@dataclass(eq=False, repr=False)
class Order(Job):
    limit: Limit = Limit.NONE
    seconds: float = 0.0  # of that limit
    tries: int = 0  # This number of `attempts` can replace `give_up_after`.
    undoes: bool = True  # If this is False, the order catches nothing.
    outage: str = ""  # each try to ship it "fails", "hangs", or "postpones" the step for an hour
    has_guard: bool = False  # it calls `refuse_cancel` before it ships
    shipping: Errand | None = None  # None: a step does it
    refunding: Errand | None = None

    balance: int = 0  # what the bank has taken
    parcels: int = 0
    is_revoked: bool | None = None  # the courier's answer

    has_receipt: bool = False  # the result of its charge is stored
    ships_since: float = math.inf
    failed_tries: int = 0  # The step that ships has raised so many errors.
    has_stored_outage: bool = False
    branch: tuple[Attempt, Branch] | None = None  # which all later attempts must take
    side: bool | None = None  # The answer of `patched` that work has followed.
    was_patched: bool = False  # Whether an attempt has got True from `patched`.
    has_reached_guard: bool = False
    has_passed_guard: bool = False
    is_removed: bool = False
    is_requested: bool = False
    must_be_cancelled: bool = False
    is_reported: bool = False

    def __repr__(self) -> str:
        traits = (
            self.limit,
            f"{self.seconds} s",
            not self.undoes and "no undo",
            self.outage,
            self.has_guard and "guard",
            self.shipping and "asks",
        )
        return f"<{self.value} to {self.place} from {self.source}, {', '.join(filter(None, traits))}>"


class RefundTruth(OrderTruth):
    """The committed history of all orders, and the books of the bank and the courier."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.by_ticket: dict[bytes, Order] = {}
        self.results: set[tuple[Place, str, int, str]] = set()  # Each stored result has its message's topic and `seq`, and its name.

    def _orders_at(self, place: Place) -> list[Order]:
        return [job for job in self.jobs.values() if isinstance(job, Order) and job.place == place]

    # -- the log ------------------------------------------------------------------------------------------------------------------

    def _applied(self, command: Command, result: Result) -> None:
        if isinstance(command, CancelMessage) and isinstance(result, Stepped):
            self._cancelled(self.by_ticket[command.ticket], CancelOutcome(result.text))

    def _cancelled(self, order: Order, outcome: CancelOutcome) -> None:
        kernel = self._kernel
        kernel.note("app", "cancel", (order, outcome))
        kernel.seen[f"cancels {outcome}"] += 1
        is_undoing = order.branch is not None and order.branch[1].error is not CallCancelled
        kernel.seen["cancels during an undo"] += is_undoing and not order.has_ended
        match outcome:
            case CancelOutcome.REMOVED:
                is_true = not (order.has_begun or order.booked)
                order.is_removed = True
            case CancelOutcome.REQUESTED:
                is_true = not (order.has_ended or order.is_removed or is_undoing or order.has_passed_guard)
                order.is_requested = True
                order.must_be_cancelled |= order.has_guard and not order.has_reached_guard
            case CancelOutcome.TOO_LATE:
                may_have_failure = order.limit is not Limit.NONE and order.ships_since < math.inf
                is_running = order.has_begun and not order.has_ended and not order.is_requested
                is_true = not order.is_removed and (not is_running or may_have_failure or order.has_reached_guard)
            case CancelOutcome.UNKNOWN:
                is_true = not (order.attempts or order.is_confirmed or order.is_removed)
        kernel.require(is_true, f"answer: the cancel of {order} answers {outcome}")

    def _stored(self, place: Place, commit: Checkpoint | KeyCommit) -> None:
        self._kernel.seen["changed paths"] += commit.error.startswith("PathChanged")
        self._kernel.seen["pauses outside the process"] += "is retried" in commit.error
        for order in self._orders_at(place):
            order.has_stored_outage |= f"{OUTAGE} for {order.value}." in commit.error
        super()._stored(place, commit)
        self.results.update((place, step.topic, step.seq, step.name) for step, _ in (commit.notes.results if commit.notes else ()))
        # A method gets the result before that is stored, so only the log can tell.
        if commit.notes and any(step.name == "charge" for step, _ in commit.notes.results):
            for order in self._orders_at(place):
                order.has_receipt |= order.has_begun and not order.has_ended and order.branch is None

    def _check_report(self, place: Place, report: str, errors: list[str]) -> None:
        if not report:
            return
        causes = [order for order in self._orders_at(place) if order.has_begun and order.is_requested and not order.undoes]
        self._kernel.require(findings.CANCELLED in report and bool(causes), f"report: in {place}, {report}")
        self._kernel.seen["half-done cancels reported"] += 1
        for order in causes:
            order.is_reported = True

    def _left_letter(self, job: Job, error: str) -> None:
        if isinstance(job, Order) and not job.undoes and error.startswith("GaveUp"):
            self._kernel.seen["letters of asks"] += job.is_ask
            job.is_reported = True
            self._failed(job, error)
        else:
            super()._left_letter(job, error)

    def _failed(self, job: Job, error: str) -> None:
        if isinstance(job, Order) and job.is_removed:
            return
        if isinstance(job, Order) and not job.undoes and error.startswith(("CallCancelled", "GaveUp")):
            job.error = error
        else:
            super()._failed(job, error)

    # -- the application ----------------------------------------------------------------------------------------------------------

    def took(self, order: Order, attempt: Attempt, branch: Branch, text: str = "") -> None:
        self._kernel.note("app", "branch", (order, attempt, branch, text))
        if order.branch is not None and attempt > order.branch[0]:
            self._kernel.seen[f"replays of {order.branch[1].error.__name__}"] += 1
        self._check_branch(order, attempt, branch)
        if branch.error is CallCancelled:
            self._kernel.seen[f"cancels at {branch.point}"] += 1
            if not order.is_requested or order.has_passed_guard:
                self.report(f"cancel: {order} is interrupted, although no cancel has come in time")
        if branch.error is GaveUp:
            self._kernel.seen["asks given up" if order.shipping else "steps given up"] += 1
            if self._kernel.now < order.ships_since + DRIFT * order.seconds:
                self.report(f"early: {order} gives up after {self._kernel.now - order.ships_since:.3f} s")
            if order.has_stored_outage and "its last error" not in text:
                self.report(f"text: {order} gives up without its last error")
        if branch.error in (GaveUp, CallCancelled):
            self.bind(order, attempt, branch)

    def bind(self, order: Order, attempt: Attempt, branch: Branch) -> None:
        """Note that a failure is final, or that work has followed it."""
        self._check_branch(order, attempt, branch)
        order.branch = order.branch or (attempt, branch)

    def _check_branch(self, order: Order, attempt: Attempt, branch: Branch) -> None:
        if order.branch is not None and attempt > order.branch[0] and branch != order.branch[1]:
            self.report(f"branch: {order} takes {branch} after {order.branch[1]}")

    def took_side(self, order: Order, is_new: bool) -> None:
        if order.side is None:
            order.side = is_new
        elif order.side != is_new:
            self.report(f"patch: {order} takes both sides")

    def run_step(self, job: Job, name: str, attempt: int) -> None:
        super().run_step(job, name, attempt)
        if isinstance(job, Order) and job.is_removed:
            self.report(f"removed: {job} runs the step {name!r}")

    def serve(self, order: Order, service: str) -> bool:
        """Let an outside service act once. It ignores work that arrives after its undo."""
        if service == "charge" and not order.keys["refund"]:
            order.balance = 1
        elif service == "refund":
            order.balance = 0
        elif service == "ship":
            self._kernel.seen["successes after an undo"] += bool(order.is_revoked)
            order.parcels = 0 if order.is_revoked else 1
        elif service == "revoke":
            if order.is_revoked is None:
                order.is_revoked = not order.parcels or self._kernel.chance(0.7)
                self._kernel.seen["parcels beyond recall"] += not order.is_revoked
            order.parcels *= not order.is_revoked
            return order.is_revoked
        return True

    def answered(self, process: str, place: Place, value: int, asks: bool, answer: Any) -> None:
        order = self.jobs[value]
        if isinstance(answer.error, CallCancelled):
            self._kernel.seen["callers of removed messages"] += order.is_removed
            self._kernel.require(order.is_removed or order.is_requested, f"cancel: the caller of {order} gets {answer.error!r}")
        super().answered(process, place, value, asks, answer)

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        for job in self.jobs.values():
            if isinstance(job, Order):
                self._check_order(job)
        self._kernel.require(not self.state.actors.asks.open, "rows: all messages have ended, but asks are open")

    def _check_order(self, order: Order) -> None:
        kernel = self._kernel
        kernel.require(not (order.is_removed and order.booked), f"removed: {order} is booked")
        kernel.require(not (order.must_be_cancelled and order.parcels), f"cancel: {order} has passed its guard after a cancel")
        if not order.undoes and order.branch is not None:  # nothing undoes its work, so an operator must
            is_half_done = order.has_receipt or order.branch[1].point != "charge"
            kernel.require(order.is_reported or not is_half_done, f"report: {order} ends half done, in silence")
            return
        is_accepted = (order.has_begun or order.is_confirmed) and not order.is_removed
        kernel.require(bool(order.booked) or not is_accepted, f"place: {order} is gone, with {order.error!r}")
        books = f"has booked {order.booked!r}, paid {order.balance}, and got {order.parcels} parcels"
        kernel.require(order.balance == order.parcels == (order.booked == SHIPPED), f"money: {order} {books}")
        kernel.seen[f"orders {order.booked}"] += 1
        kernel.seen[f"orders from {order.source}s"] += order.has_ended
        if order.branch is not None:
            kernel.seen[f"refunds after {order.branch[1].error.__name__}"] += order.booked == REFUNDED

"""Checks the promises of sleeps, signals, cancels and shown values.

The model follows the commands in the log, the mailboxes, and what the methods see. It reads the node's waits only to find one that oversleeps.
"""

from __future__ import annotations

import itertools
import json
import math
from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final

from coterie.actors.errors import AlreadyApplied, HandlerFailed
from coterie.state.commands import Command, Result, Stepped
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import Checkpoint, FireTimers, KeyCommit
from coterie.state.durable.journal_values import TIMED_WAITS, EventKind, Got, NodeWait
from coterie.state.durable.messages import Message
from coterie.state.durable.repairs import CancelMessage, CancelOutcome, SignalMessage, SignalOutcome
from coterie.state.durable.tombstones import removed_at
from tests.sim.state.key_rules import Place, mailbox_of
from tests.sim.state.step_rules import StepTruth
from tests.sim.state.wait_tasks import Charge, ChargeChecks
from tests.sim.waiting import Begun, Moment, Stored, expected_value, has_news, is_away, leftovers, take_signal

Diary = list[list[Any]]  # Each stage of an attempt adds its outcome and `self.node.now()`.
END: Final = 1000  # A call shows the number of each stage, and this number at its end.


class Kind(Enum):
    SLEEP = auto()
    WAIT_FOR = auto()
    STEP = auto()
    ASK = auto()
    SIGNAL = auto()
    CANCEL = auto()
    TASK = auto()
    REFUSE_CANCEL = auto()
    ALLOW_CANCEL = auto()


@dataclass(eq=False)
class Act:
    """One wait in the plan of a message."""

    kind: Kind
    name: str
    seconds: float | None = None  # The duration or the timeout.
    other: Case | None = None  # The callee's message, or the target of a signal or a cancel.
    value: int | str = 0  # The value that a signal sends.
    signal_id: str = ""
    failures: int = 0  # The failures of a step that are still to come.
    hangs: int = 0  # So many further tries of a step outlast its `attempt_timeout`, which is in `seconds`.
    declines: bool = False  # Whether a step ends with a deliberate error.
    charge: Charge | None = None
    invites_cancel: bool = False  # Whether somebody may cancel the message during this sleep.
    accepts_cancel: bool = False  # Whether this sleep directly follows `allow_cancel`.
    has_started: bool = False  # Whether some attempt has reached it.
    is_over: bool = False  # Whether some attempt has got past its stage.


@dataclass(eq=False)
class Stage:
    """Some acts that run at once. In a race, the first one to end stops the others."""

    acts: list[Act]
    is_race: bool = False


@dataclass(eq=False, repr=False)
class Case:
    """A message, with its plan and with what the model knows about it."""

    value: int
    place: Place
    plan: list[Stage] = field(default_factory=list)
    undo: list[Stage] = field(default_factory=list)  # These stages follow `CallCancelled`.
    failures: int = 0  # So many further attempts fail at their end.
    held_for: Act | None = None  # Its signals are held back until this ask of its caller is over.
    shows: bool = False

    has_arrived: bool = False
    seq: int = 0
    is_removed: bool = False
    has_worked: bool = False
    booked: Diary | None = None
    bound: Diary = field(default_factory=list)  # The longest diary that work has followed.
    ids: set[bytes] = field(default_factory=set)  # The ids of its stored node waits.
    # These hold the beginnings and the signals by name, and the results by name and occurrence.
    begun: defaultdict[str, list[Begun]] = field(default_factory=lambda: defaultdict(list))
    signals: defaultdict[str, list[Stored]] = field(default_factory=lambda: defaultdict(list))
    results: dict[tuple[str, int], object] = field(default_factory=dict)

    @property
    def has_ended(self) -> bool:
        return self.is_removed or self.booked is not None

    @property
    def acts(self) -> list[Act]:
        return [act for stage in self.plan for act in stage.acts]

    @property
    def stages(self) -> list[Stage]:
        return [*self.plan, *self.undo]

    def stage_of(self, name: str) -> int:
        """Return the number of the first stage that has an act with this name."""
        return next(number for number, stage in enumerate(self.stages) if any(act.name == name for act in stage.acts))

    def __repr__(self) -> str:
        return f"<{self.value} to {self.place}>"


def labels_for(stage: int) -> dict[str, str]:
    return {"stage": str(stage), "parity": str(stage % 2)}


class WaitTruth(StepTruth):
    """The committed history of all cases."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.cases: dict[int, Case] = {}
        self.by_ticket: dict[bytes, Case] = {}
        self._by_seq: dict[tuple[Place, int], Case] = {}
        self._waiting: set[Case] = set()  # The cases in the mailboxes, after the previous command.
        self._left: dict[Place, Got] = {}  # The waits for which each key has last left its process.
        self._fired: list[int] = []  # The times of all `FireTimers`.
        self._ranks = itertools.count()
        self._shown: dict[Place, tuple[int, int]] = {}  # The `seq` and the stage that each place has last shown.
        self.tasks: ChargeChecks = ChargeChecks(world)

    def _moment(self) -> Moment:
        return Moment(next(self._ranks), self.state.actors.clock.milliseconds)

    # -- the log ------------------------------------------------------------------------------------------------------------------

    def _append(self, index: int, topic: str, data: bytes, message_id: str | None, headers: dict[str, str] | None) -> None:
        self._kernel.fail(f"once: {data!r} has become a dead letter: {headers}")

    def _apply(self, record: bytes, new: bool) -> None:
        before = self.state
        super()._apply(record, new)
        actors = self.state.actors
        self._kernel.seen["snapshots with open waits"] += self.state is not before and any(actors.waits.values())
        self._waiting.clear()
        for place in self._world.places:
            for message in mailbox_of(self.state, place) if place[0] in actors else ():
                self._note_mail(place, message)
        for place, waiting in self._left.items():
            if is_away(actors, Party(*place)) and has_news(actors, Party(*place), waiting):
                self._kernel.fail(f"asleep: {place} stays away, although its call can continue")

    def _note_mail(self, place: Place, message: Message) -> None:
        if removed_at(message):
            case = self._by_seq[place, message.seq]
            self._kernel.seen["messages removed"] += not case.is_removed
            case.is_removed = True
            return
        case = self.cases[int(message.data)]
        if (place, message.seq) not in self._by_seq:
            self._kernel.require(not case.has_arrived, f"once: {case} arrives again")
            self._by_seq[place, message.seq] = case
            case.has_arrived = True
            case.seq = message.seq
        self._waiting.add(case)

    def _applied(self, command: Command, result: Result) -> None:
        if isinstance(command, FireTimers):
            self._fired.append(self.state.actors.clock.milliseconds)
        elif isinstance(command, SignalMessage):
            self._kernel.require(isinstance(result, Stepped), f"answer: {command} gets {result}")
            self._kernel.seen[f"signals {result.text}"] += 1
            self._take_signal(self.by_ticket[command.ticket], command.name, command.id, command.data, SignalOutcome(result.text))
        elif isinstance(command, CancelMessage) and isinstance(result, Stepped):
            self._check_cancel(self.by_ticket[command.ticket], result.text)

    def _check_cancel(self, case: Case, answer: str) -> None:
        allowing = {act.name for act in case.acts if act.accepts_cancel}
        if any(each.name in allowing for each in self.state.actors.waits.of(Party(*case.place))):
            self._kernel.seen["cancels after allow_cancel"] += 1
            self._kernel.require(answer == CancelOutcome.REQUESTED, f"allowed: {case} waits after allow_cancel, but a cancel is {answer}")
        self._kernel.seen["cancels refused"] += answer == CancelOutcome.TOO_LATE and case in self._waiting

    def _take_signal(self, case: Case, name: str, signal_id: str, data: bytes, answer: SignalOutcome) -> None:
        kernel = self._kernel
        signals = case.signals[name]
        rivals = [each for each in signals if each.id == signal_id]
        has_value = any(isinstance(each.value, int) for each in rivals)
        if case not in self._waiting:
            kernel.require(answer is not SignalOutcome.STORED, f"answer: {case} is in no mailbox, but has stored a signal")
            return
        signal = Stored(self._moment(), json.loads(data), signal_id)
        kernel.seen["values replaced"] += answer is SignalOutcome.STORED and bool(rivals) and not (has_value or self._drops_unfit(case))
        is_right = take_signal(signals, signal, answer, self._drops_unfit(case))
        kernel.require(is_right, f"answer: {case} waits with {signals}, but its signal {signal} is {answer}")
        kernel.seen["early signals"] += not case.begun[name]
        kernel.seen["late signals"] += any(each.due <= signal.at.time for each in case.begun[name])
        kernel.seen["double signals"] += has_value
        kernel.seen["unfit signals"] += isinstance(signal.value, str)

    def _drops_unfit(self, case: Case) -> bool:
        return self._world.options[case.place[0]].unfit == "letter"

    def _stored(self, place: Place, commit: Checkpoint | KeyCommit) -> None:
        seen = self._kernel.seen
        self._note_shown(place)
        if commit.state is not None:
            self._book(place, json.loads(commit.state))
        for wait in commit.notes.waits if commit.notes else ():
            self._begin(self._by_seq[place, wait.seq], wait, commit.notes.signal_ids.get(wait.id, ""))
        if commit.notes is None or (waiting := commit.notes.waiting) is None:
            return
        if isinstance(commit, KeyCommit) and commit.ending:
            self._left[place] = waiting
            seen["calls that left"] += 1
            seen["callers that left"] += bool(list(self.state.actors.asks.edges(Party(*place))))
            seen["outcomes while leaving"] += not is_away(self.state.actors, Party(*place))
        else:
            seen["calls that stayed"] += 1

    def _note_shown(self, place: Place) -> None:
        """Check that a place shows no earlier stage again, and that only its present labels find it."""
        kernel = self._kernel
        name, key = place
        values = self.state.actors.shown[name]
        if (shown := values.get(key)) is None:
            kernel.require(place not in self._shown, f"taken back: {place} has lost its shown value")
            return
        value, stage = json.loads(shown.data)
        progress = self.cases[value].seq, stage
        before = self._shown.get(place, (0, 0))
        kernel.require(progress >= before, f"taken back: {place} shows {progress} after {before}")
        kernel.seen["values shown"] += progress > before
        self._shown[place] = progress
        for seq, number in {before, progress} if key else ():
            is_found = key in values.find(labels_for(number), "", "", 100)[0]
            kernel.require(
                is_found == (number == stage), f"labels: {place} shows {progress}, and those of {seq, number} find it: {is_found}"
            )

    def _check_shown(self, case: Case, stage: int) -> None:
        shown = self._shown.get(case.place, (0, 0))
        self._kernel.require(not case.shows or shown >= (case.seq, stage), f"unshown: {case} is at the stage {stage}, but shows {shown}")

    def _begin(self, case: Case, wait: NodeWait, signal_id: str) -> None:
        seen = self._kernel.seen
        if wait.id in case.ids:
            seen["waits begun again"] += 1
            for each in (each for each in self.state.actors.waits.of(Party(*case.place)) if each.id == wait.id):
                self._kernel.require(each.due <= case.begun[wait.name][-1].due, f"late: {each} has lost its first due time")
            return
        case.ids.add(wait.id)
        if wait.dropped:
            seen["values dropped"] += 1
        elif wait.kind in TIMED_WAITS:
            case.begun[wait.name].append(Begun.of(wait, self._moment()))
            self._check_shown(case, case.stage_of(wait.name))
            self.check_charges(case, wait.name)
        else:
            seen[f"{wait.kind}s of actors"] += 1
            if wait.kind is EventKind.SIGNAL:
                answer = SignalOutcome(self.state.actors.asks.outcome(Party(*case.place), wait.id, b"").data.decode())
                self._take_signal(self.by_ticket[wait.target.ticket], wait.name, signal_id, wait.target.data, answer)

    def _book(self, place: Place, ledger: list[tuple[int, Diary]]) -> None:
        kernel = self._kernel
        before = self._booked[place]
        self._booked[place] = [value for value, _ in ledger]
        kernel.require(self._booked[place][: len(before)] == before, f"once: {place} has lost bookings")
        for value, diary in ledger[len(before) :]:
            case = self.cases[value]
            kernel.require(not case.has_ended, f"once: {case} ends again")
            kernel.require(diary[: len(case.bound)] == case.bound, f"replay: {case} ends with {diary}, after work on {case.bound}")
            kernel.seen["messages ended"] += 1
            self._check_shown(case, END)
            case.booked = diary
            self._waiting.discard(case)

    # -- the application ----------------------------------------------------------------------------------------------------------

    def work_follows(self, case: Case, diary: Diary) -> None:
        """Check what an attempt has seen before the function of a step."""
        case.has_worked = True
        shorter, case.bound = sorted((case.bound, diary), key=len)
        if case.bound[: len(shorter)] != shorter:
            self.report(f"replay: {case} works on both {shorter} and {case.bound}")

    def check_charges(self, case: Case, name: str) -> None:
        """Check that no task of an earlier stage waits or runs when an act begins."""
        for stage in case.stages[: case.stage_of(name)]:
            for act in stage.acts:
                if act.charge is not None and act.charge.may_pay:
                    self.report(f"overtaken: {name} of {case} begins beside {act.charge}")

    def got(self, case: Case, act: Act, occurrence: int, taken: int, result: object, now: int) -> None:
        """Check the result of a node wait.

        Args:
            occurrence, taken: The numbers of the attempt's earlier waits with this name, and of their values.
            now: `self.node.now()` in milliseconds.
        """
        if (first := case.results.setdefault((act.name, occurrence), result)) != result:
            self.report(f"replay: {act.name} of {case} gives {result!r} after {first!r}")
        if act.other is not None:
            return
        begun = case.begun[act.name][occurrence]
        if act.kind is Kind.SLEEP:
            self._kernel.seen["sleeps"] += 1
        else:
            kind = "further values" if taken else "values after a timeout" if occurrence else "values"
            self._kernel.seen["timeouts" if result is None else kind] += 1
        if result != expected_value(begun, case.signals[act.name], self._drops_unfit(case), taken):
            self.report(f"signal: {act.name} of {case} gives {result!r} after {taken} values, for {begun} and {case.signals[act.name]}")
        if result is None and min(now, self._world.wall() * 1000 + 1) < begun.due:
            self.report(f"early: {act.name} of {case} is due at {begun.due}, but has ended at {now}")

    def slept(self, case: Case, act: Act, now: int) -> None:
        """Check that a sleep without other branches has ended with the first chance."""
        (begun,) = case.begun[act.name]
        place = bisect_left(self._fired, begun.due)
        if now > (self._fired[place] if place < len(self._fired) else math.inf):
            self.report(f"late: {act.name} of {case} is due at {begun.due}, but has ended at {now}")

    def alerted(self, text: str, key: str) -> None:
        if "has dropped" not in text:
            self.report(f"alert: an actor {text}")

    def answered(self, process: str, place: Place, value: int, asks: bool, answer: Any) -> None:
        case = self.cases[value]
        if answer.error is None:
            self._kernel.require(case.booked is not None if asks else case.has_arrived, f"reply: that for {case} comes too soon")
        elif isinstance(answer.error, HandlerFailed | AlreadyApplied):
            self._kernel.require(case.is_removed, f"reply: {case} gets {answer.error!r}")

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def unfinished(self) -> str:
        unended = [*sorted(self._waiting, key=lambda case: case.value), *map(self.tasks.of, self.tasks.open.values())]
        return f"{unended} have not ended" if unended else ""

    def finish(self) -> None:
        kernel = self._kernel
        for case in self.cases.values():
            kernel.require(case.has_ended == case.has_arrived, f"once: {case} is gone, and has never ended")
            kernel.require(not (case.is_removed and (case.has_worked or case.ids)), f"once: {case} has begun, but was removed")
        left = leftovers(self.state.actors)
        kernel.require(not left, f"rows: all messages have ended, but {left} remain")
        kernel.require(not self.state.actors.asks.open, "rows: all messages have ended, but asks are open")

"""Deliberate bugs that the `waits` world must find. The small programs use them too."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coterie.durable.call.call import WaitControls
from coterie.durable.call.node_waits import NodeWaitRun
from coterie.durable.call.steps import StepRun, WaitLimits
from coterie.durable.turns.asks import NodeWaitStart
from coterie.durable.turns.cancel_gate import CancelGate
from coterie.durable.turns.showing import Showing
from coterie.durable.turns.task_tries import TaskWaits
from coterie.durable.turns.tracked_wait import Tracked
from coterie.durable.turns.wait_tries import RetriedWaits
from coterie.durable.turns.waits import Waits
from coterie.state.durable import task_steps
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import EventKind, NodeWait
from coterie.state.durable.journals import Journals
from coterie.state.durable.messages import Output
from coterie.state.durable.node_waits import NodeWaits, OpenWait
from coterie.state.durable.shown import Shown
from coterie.state.durable.shown_values import ShownValues, label_rows
from coterie.state.durable.signals import Signal, Signals
from tests.sim.state.bugs import Patch


def leaving_misses_an_outcome() -> Patch:
    """The rule that lets a key leave doesn't look for outcomes that have just arrived."""
    return Journals, "has_outcome", lambda *_: False


def due_time_restarts() -> Patch:
    """An open sleep begins anew in each attempt."""
    real = NodeWaits.begin

    def begin(self: NodeWaits, party: Party, wait: NodeWait, *args: Any) -> None:
        for each in [each for each in self.of(party) if each.id == wait.id and each.kind is EventKind.SLEEP]:
            self.close(party.actor, each)
            self.open(party.actor, each._replace(due=self._clock.milliseconds + wait.milliseconds))
        real(self, party, wait, *args)

    return NodeWaits, "begin", begin


def wait_ends_early() -> Patch:
    """The node ends each wait 20 ms before its time."""
    real = NodeWaits.open

    def open_early(self: NodeWaits, actor: str, wait: OpenWait) -> None:
        real(self, actor, wait._replace(due=wait.due and wait.due - 20))

    return NodeWaits, "open", open_early


def late_signal_counts() -> Patch:
    """A signal counts whenever it has come, if no timeout is stored yet."""
    return Signals, "first", _first_signal(lambda signal: signal._replace(time=0))


def timely_signal_is_late() -> Patch:
    """A signal counts only if it has come a minute before the timeout."""
    return Signals, "first", _first_signal(lambda signal: signal._replace(time=signal.time + 60_000))


def _first_signal(change: Callable[[Signal], Signal]) -> Callable[..., Signal | None]:
    real = Signals.first

    def first(*args: Any) -> Signal | None:
        signal = real(*args)
        return signal and change(signal)

    return first


def unfit_value_is_dropped() -> Patch:
    """Each class drops a value that doesn't fit, so that its wait can time out."""
    real = NodeWaitRun._read_outcome

    def read_outcome(self: NodeWaitRun, wait: NodeWaitStart, controls: WaitControls) -> object:
        wait.drops_unfit = True
        return real(self, wait, controls)

    return NodeWaitRun, "_read_outcome", read_outcome


def now_moves_in_a_replay() -> Patch:
    """`now` is a millisecond later when an attempt replays the value of a signal."""

    def note_end(self: NodeWaitStart, outcome: Output) -> None:
        real(self, outcome)
        self.ended_after += self.was_used

    real = NodeWaitStart.note_end
    return NodeWaitStart, "note_end", note_end


def signals_outlast_their_message() -> Patch:
    """The end of a message leaves its signals behind."""
    return Signals, "forget", lambda *_: None


def taken_value_stays() -> Patch:
    """A wait leaves its value in the queue, so the next wait gets it too."""
    return Signals, "take", lambda *_: None


def wait_takes_two_values() -> Patch:
    """A wait also removes the value behind its own."""
    real = Signals.take

    def take(self: Signals, actor: str, row: bytes, name: str, outcome: Output) -> None:
        real(self, actor, row, name, outcome)
        if (following := self.first(actor, row, name)) is not None:
            self[actor].remove(following.row)

    return Signals, "take", take


def allow_cancel_lifts_nothing() -> Patch:
    return CancelGate, "lift", lambda *_: None


def allow_cancel_lifts_later_refusals() -> Patch:
    """Once a call has lifted a failure, it lifts all further ones."""
    real = CancelGate.note_ended

    def note_ended(self: CancelGate, wait: Tracked) -> None:
        real(self, wait)
        if self._lifts:
            self.lift(())

    return CancelGate, "note_ended", note_ended


def replay_shows_again() -> Patch:
    """`show` stores its value at once, also in a replay."""

    def show(self: Waits, shown: Shown) -> None:
        self._turn.batch().notes().shown = shown

    return Waits, "show", show


def shown_value_waits_for_its_patience() -> Patch:
    """The next wait doesn't take a shown value along."""
    real = Showing.store
    return Showing, "store", lambda self: real(self) if self.is_due else None


def old_labels_stay() -> Patch:
    """The index keeps the labels that a `show` has replaced."""
    real = ShownValues.put

    def put(self: ShownValues, key: str, shown: Shown) -> None:
        old = label_rows(key, (self.get(key) or shown).labels) - label_rows(key, shown.labels)
        real(self, key, shown)
        for row in sorted(old):
            self.index.add(row, key)

    return ShownValues, "put", put


def attempt_timeout_is_ignored() -> Patch:
    real = StepRun.__init__

    def init(self: StepRun, *args: Any) -> None:
        real(self, *(each._replace(attempt_timeout=None) if isinstance(each, WaitLimits) else each for each in args))

    return StepRun, "__init__", init


def uncounted_try_is_enqueued_again() -> Patch:
    """A task's failure has the number of the previous try, so the call never counts it."""
    real = task_steps._failure
    return task_steps, "_failure", lambda wait, *args: real(wait._replace(after=wait.after - 1), *args)


def step_ends_before_its_task() -> Patch:
    """A cancel or `give_up_after` raises at once, although the task still runs."""
    return TaskWaits, "_end_for_good", RetriedWaits._end_for_good


def work_overtakes_a_stopped_task() -> Patch:
    """Further waits begin although the task of a cancelled step still runs."""
    return TaskWaits, "_note_stopped", lambda *_: None


# This maps each bug to the rule that it breaks.
BROKEN: dict[Callable[[], Patch], str] = {
    leaving_misses_an_outcome: "asleep",
    due_time_restarts: "late",
    wait_ends_early: "early",
    late_signal_counts: "signal",
    timely_signal_is_late: "signal",
    unfit_value_is_dropped: "signal",
    now_moves_in_a_replay: "replay",
    signals_outlast_their_message: "rows",
    taken_value_stays: "signal",
    wait_takes_two_values: "signal",
    allow_cancel_lifts_nothing: "allowed",
    allow_cancel_lifts_later_refusals: "refused",
    replay_shows_again: "taken back",
    shown_value_waits_for_its_patience: "unshown",
    old_labels_stay: "labels",
    attempt_timeout_is_ignored: "timeout",
    uncounted_try_is_enqueued_again: "twice",
    step_ends_before_its_task: "denied",
    work_overtakes_a_stopped_task: "overtaken",
}
WAIT_BUGS = {bug.__name__: bug for bug in BROKEN}

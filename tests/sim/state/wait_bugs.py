"""Deliberate bugs that the `waits` world must find. The small programs use them too."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coterie.durable.call.call import WaitControls
from coterie.durable.call.node_waits import NodeWaitRun
from coterie.durable.turns.asks import NodeWaitStart
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import EventKind, NodeWait
from coterie.state.durable.journals import Journals
from coterie.state.durable.messages import Output
from coterie.state.durable.node_waits import NodeWaits, OpenWait
from coterie.state.durable.signals import Signal, Signals
from tests.sim.state.bugs import Patch


def leaving_misses_an_outcome() -> Patch:
    """The rule that lets a key leave doesn't look for outcomes that have just arrived."""
    return Journals, "has_outcome", lambda *_: False


def due_time_restarts() -> Patch:
    """An open sleep begins anew in each attempt."""
    real = NodeWaits.begin

    def begin(self: NodeWaits, party: Party, wait: NodeWait, digest: bytes) -> None:
        for each in [each for each in self.of(party) if each.id == wait.id and each.kind is EventKind.SLEEP]:
            self._close(party.actor, each)
            self._open(party.actor, each._replace(due=self._clock.milliseconds + wait.milliseconds))
        real(self, party, wait, digest)

    return NodeWaits, "begin", begin


def wait_ends_early() -> Patch:
    """The node ends each wait 20 ms before its time."""
    real = NodeWaits._open

    def open_early(self: NodeWaits, actor: str, wait: OpenWait) -> None:
        real(self, actor, wait._replace(due=wait.due and wait.due - 20))

    return NodeWaits, "_open", open_early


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
}
WAIT_BUGS = {bug.__name__: bug for bug in BROKEN}

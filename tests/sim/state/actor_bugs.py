"""Deliberate bugs that the `actors` world must find."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from coterie.actors.messages import Publish
from coterie.durable.turns.turn import Turn
from coterie.state.durable import checkpoints
from coterie.state.durable.messages import Output
from coterie.state.durable.outbox import OutboxSender
from coterie.state.durable.outputs import Outgoing, Outputs
from coterie.state.durable.table import ActorTable
from tests.sim.state.bugs import Patch


def sending_before_the_commit() -> Patch:
    """A turn publishes its records at once, and not with its checkpoint."""
    original = Turn._send

    def send(self: Turn, outputs: Sequence[Output]) -> None:
        for output in outputs:
            if output.kind == "publish":
                self._ports.ask(Publish(output.target, output.data))
            else:
                original(self, [output])

    return Turn, "_send", send


def storing_without_the_token() -> Patch:
    """The cluster accepts any checkpoint that builds on the current state."""
    return checkpoints, "_may_store", lambda table, actor, command: command.follows == actor.revision


def outbox_resent_without_its_barrier() -> Patch:
    """The leader sends rows again while their earlier entry can still be applied."""
    original = OutboxSender.send

    def send(self: OutboxSender, table: ActorTable, now: float) -> None:
        self._awaited = None
        original(self, table, now)

    return OutboxSender, "send", send


def newest_message_first() -> Patch:
    """A turn takes the messages of a page from its end."""
    original = Turn.take
    return Turn, "take", lambda self: self._messages.reverse() or original(self)


def reply_overtakes_the_outbox() -> Patch:
    """A caller gets its reply before the records of its message are in the log."""
    original = Outputs._queue

    def queue(self: Outputs, row: Outgoing) -> int:
        if row.output.kind != "reply":
            return original(self, row)
        self._deliver(row)
        return self._table[row.actor].last_output

    return Outputs, "_queue", queue


# {bug: (the rule that it breaks, faults with which a run finds it soon)}
BROKEN: dict[Callable[[], Patch], tuple[str, tuple[str, ...]]] = {
    sending_before_the_commit: ("early output", ("kill",)),
    storing_without_the_token: ("turn", ("break_lock", "lag")),
    outbox_resent_without_its_barrier: ("output twice", ("transfer", "lag")),
    newest_message_first: ("order", ("kill",)),
    reply_overtakes_the_outbox: ("reply", ("transfer",)),
}
ACTOR_BUGS = {bug.__name__: bug for bug in BROKEN}

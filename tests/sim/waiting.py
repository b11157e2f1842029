"""The rules of sleeps and signals that the `waits` world and the small programs share.

The expected outcome of a wait follows only from the commands in the log.
"""

from __future__ import annotations

import json
import math
from typing import NamedTuple

from coterie.proto.call_digests import call_digest
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import Got, NodeWait
from coterie.state.durable.messages import Identity
from coterie.state.durable.repairs import SignalMessage, SignalOutcome
from coterie.state.durable.table import ActorTable


class Moment(NamedTuple):
    """When the node has applied something."""

    rank: int  # The ranks order the events of one millisecond.
    time: int  # The Unix time in milliseconds.


class Begun(NamedTuple):
    """The first stored beginning of a sleep or a `wait_for`."""

    at: Moment
    due: float  # The Unix time in milliseconds. It is infinite without a timeout.

    @classmethod
    def of(cls, wait: NodeWait, at: Moment) -> Begun:
        return cls(at, math.inf if wait.milliseconds is None else at.time + wait.milliseconds)


class Stored(NamedTuple):
    """A signal that the node has stored. Only an integer fits."""

    at: Moment
    value: int | str
    id: str = ""


def signal_for(party: Party, ticket: bytes, name: str, value: int | str, signal_id: str = "") -> SignalMessage:
    data = json.dumps(value).encode()
    return SignalMessage(*party, name, data, ticket=ticket, digest=call_digest(data), id=signal_id)


def take_signal(signals: list[Stored], signal: Stored, answer: str, drops_unfit: bool) -> bool:
    """Add a signal of a waiting message to the queue of its name. Returns whether its answer is right."""
    latest = next((each for each in reversed(signals) if each.id == signal.id), None)
    if answer != SignalOutcome.STORED:
        return answer == SignalOutcome.CONFLICT and latest is not None and latest.value != signal.value
    if latest is not None and isinstance(latest.value, int):
        return latest.value == signal.value
    if latest is None or drops_unfit:
        signals.append(signal)
    else:  # A value that replaces an unfit one counts as having arrived with it.
        signals[signals.index(latest)] = signal._replace(at=latest.at)
    return True


def expected_value(begun: Begun, signals: list[Stored], drops_unfit: bool, taken: int = 0) -> int | str | None:
    """Return the result of a `wait_for`, after earlier waits have `taken` some values.

    The result is an unfit value if the wait must not end.
    """
    queue = [each for each in signals if isinstance(each.value, int) or not drops_unfit]
    if len(queue) <= taken:
        return None
    at, value, _ = queue[taken]
    return value if at.rank < begun.at.rank or at.time < begun.due else None


def is_away(table: ActorTable, party: Party) -> bool:
    head = table.keyed[party.actor].rows.find(party.key)
    return head is not None and head.is_away


def has_news(table: ActorTable, party: Party, waiting: Got) -> bool:
    """Return whether a call must continue, because of an outcome or a cancel."""
    row = journal_key(party.key, waiting.topic, waiting.seq)
    has_outcome = any(entry.size and entry.id in waiting.ids for entry in table.journals.entries(party.actor, row))
    rows = table.keyed[party.actor].rows
    first = next(rows.messages(rows.head(party.key))).message
    # A call that has asked its task to stop has acted on its cancel, and must wait for that task.
    stops_task = any(each.key == party.key and each.kind == "step" and each.digest for each in table.waits[party.actor])
    return has_outcome or (table.journals.is_cancel_pending(party, Identity.of(first)) and not stops_task)


def leftovers(table: ActorTable) -> list[object]:
    """Return the open waits, signals and due times, of which an idle cluster has none."""
    tables = [*table.waits.values(), *table.signals.values(), *(timers.due for timers in table.timers.values())]
    return [row for rows in tables for _, row in rows.items()]

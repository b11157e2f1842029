"""The records that this node's handlers and the cluster's positions need.

The shared state reports the positions of actors and of functions with `each="cluster"`. It applies its commands later than the buffer
writer gets the records around them, so the records that it can't have considered yet count as needed too.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import attrs

from coterie.actors.buffer.budgets import Owner, Position
from coterie.actors.buffer.contract import UNBOUNDED, StoredBatch
from coterie.actors.buffer.messages import Need
from coterie.actors.buffer.patterns import PatternIndex
from coterie.proto.command import STATE_TOPIC


@attrs.define(eq=False)
class _Receiver:
    name: str
    cursors: dict[str, int] = attrs.field(factory=dict)
    default: int = 1  # A matching topic that is not in `cursors` has this cursor.
    until: float = math.inf  # From this monotonic time on, the receiver needs no records, unless it `holds` them.
    holds: bool = False


@attrs.define
class _Unconsidered:
    """The records that have followed some commands, of which `command` is the last."""

    command: int
    firsts: dict[str, int] = attrs.field(factory=dict)


class ClusterNeeds:
    """Only the buffer writer uses this."""

    def __init__(self) -> None:
        self._receivers: dict[str, _Receiver] = {}
        self._by_topic: PatternIndex[_Receiver] = PatternIndex()
        self._applied = 0  # The receivers' positions include the commands up to this index.
        self._awaited = 0  # All records count as needed until `_applied` reaches this command index.
        # This list has at most two items. Only the second takes further commands, so the first ends even under steady load.
        self._unconsidered: list[_Unconsidered] = []

    def await_command(self, command: int) -> None:
        """Keep all records until the positions include a command."""
        self._awaited = command

    def arrived(self, batches: Iterable[StoredBatch]) -> None:
        """Note new batches, in the order of the log."""
        pending = self._unconsidered
        for topic, first_seq, count, _, _ in batches:
            if topic != STATE_TOPIC:
                if pending:
                    pending[-1].firsts.setdefault(topic, first_seq)
            elif len(pending) == 2:
                pending[-1].command = max(pending[-1].command, first_seq + count - 1)
            elif first_seq + count - 1 > self._applied:
                pending.append(_Unconsidered(first_seq + count - 1))

    def applied(self, command: int) -> None:
        """Note that the positions include a command."""
        self._applied = command
        self._unconsidered = [each for each in self._unconsidered if each.command > command]

    def change(self, name: str, need: Need | None, deadline: float) -> None:
        """Take a change. Without a process or a hold, a receiver ends at `deadline`."""
        if need is None:
            if (ended := self._receivers.pop(name, None)) is not None:
                self._by_topic.discard(ended)
            return
        receiver = self._receivers.setdefault(name, _Receiver(name))
        if need.anew:
            receiver.cursors.clear()
        receiver.cursors.update(need.cursors)
        receiver.default = 1 if need.topics else UNBOUNDED
        is_forgotten = receiver.holds and not need.holds
        receiver.until = math.inf if need.present else min(receiver.until, 0.0 if is_forgotten else deadline)
        receiver.holds = need.holds
        self._by_topic.set(receiver, need.topics or "*")

    def first(self, topic: str, now: float) -> int:
        """Return the first needed record of a topic, or `UNBOUNDED`."""
        if self._applied < self._awaited:
            return 1
        needed = [each.cursors.get(topic, each.default) for each in self._by_topic.matching(topic) if each.holds or now < each.until]
        return min([*needed, self.first_unconsidered(topic)])

    def first_unconsidered(self, topic: str) -> int:
        """Return the first record that is newer than the positions, or `UNBOUNDED`."""
        if self._applied < self._awaited:
            return 1
        return min((each.firsts[topic] for each in self._unconsidered if topic in each.firsts), default=UNBOUNDED)

    def first_held(self, topic: str) -> int:
        """Return the first record that must stay even on a full disk, or `UNBOUNDED`."""
        # A position that has just begun to hold may need the records that the shared state has not considered yet.
        return min([self.first_unconsidered(topic), *(cursor for _, cursor in self.holders(topic))])

    def holders(self, topic: str) -> list[tuple[Position, int]]:
        """Return the positions that hold a topic, each with its next record."""
        return [
            (Position(Owner.CLUSTER, each.name, each.until == math.inf), each.cursors.get(topic, each.default))
            for each in self._by_topic.matching(topic)
            if each.holds
        ]


@attrs.define(eq=False)
class _Handler:
    name: str
    # The handler needs all records from its cursors on until this monotonic time. It is math.inf while the handler is registered.
    until: float = 0.0
    cursors: dict[str, int] = attrs.field(factory=dict)


class LocalNeeds:
    """The positions of this node's handlers. Only the buffer writer uses this.

    The main handler has the name "". The buffer stores its cursors, so the methods take its cursor as `main`.
    """

    def __init__(self) -> None:
        self._handlers: dict[str, _Handler] = {}
        self._by_topic: PatternIndex[_Handler] = PatternIndex()
        self._holding: PatternIndex[_Handler] = PatternIndex()  # These handlers hold their records within the budget after `until`.

    def _handler(self, name: str) -> _Handler:
        return self._handlers.get(name) or self._handlers.setdefault(name, _Handler(name))

    def moved(self, name: str, cursors: Mapping[str, int]) -> None:
        self._handler(name).cursors.update(cursors)

    def need(self, name: str, topics: str, until: float) -> None:
        """Keep all records that a handler has not handled, until a monotonic time."""
        self._handler(name).until = until
        self._by_topic.set(self._handler(name), topics)

    def hold(self, name: str, topics: str | None) -> None:
        """Set the topics that a handler holds after its end. None: it holds none."""
        handler = self._handler(name)
        if topics is not None:
            self._holding.set(handler, topics)
            return
        self._holding.discard(handler)
        if handler.until != math.inf:
            handler.until = 0.0

    def first(self, topic: str, main: int, now: float) -> int:
        """Return the first record that a current handler needs, or `UNBOUNDED`."""
        return min((_cursor(each, topic, main) for each in self._by_topic.matching(topic) if now < each.until), default=UNBOUNDED)

    def holders(self, topic: str, main: int) -> list[tuple[Position, int]]:
        """Return the positions that hold a topic, each with its next record."""
        return [
            (Position(Owner.NODE, each.name, each.until == math.inf), _cursor(each, topic, main)) for each in self._holding.matching(topic)
        ]


def _cursor(handler: _Handler, topic: str, main: int) -> int:
    return handler.cursors.get(topic, 1) if handler.name else main

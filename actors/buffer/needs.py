"""The records that actors and functions with `each="cluster"` need on every node.

The shared state reports their positions. It applies its commands later than the buffer writer gets the records around them, so the
records that it can't have considered yet count as needed too.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import attrs

from coterie.actors.buffer.contract import UNBOUNDED, StoredBatch
from coterie.actors.buffer.messages import Need
from coterie.actors.buffer.patterns import PatternIndex
from coterie.proto.command import STATE_TOPIC


@attrs.define(eq=False)
class _Receiver:
    cursors: dict[str, int] = attrs.field(factory=dict)
    default: int = 1  # A matching topic that is not in `cursors` has this cursor.
    until: float = math.inf  # From this monotonic time on, the receiver needs no records.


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
        """Take a change. A receiver that no process has needs nothing after `deadline`."""
        if need is None:
            if (ended := self._receivers.pop(name, None)) is not None:
                self._by_topic.discard(ended)
            return
        receiver = self._receivers.setdefault(name, _Receiver())
        if need.anew:
            receiver.cursors.clear()
        receiver.cursors.update(need.cursors)
        receiver.default = 1 if need.topics else UNBOUNDED
        receiver.until = math.inf if need.present else min(receiver.until, deadline)
        self._by_topic.set(receiver, need.topics or "*")

    def first(self, topic: str, now: float) -> int:
        """Return the first needed record of a topic, or `UNBOUNDED`."""
        if self._applied < self._awaited:
            return 1
        needed = [each.cursors.get(topic, each.default) for each in self._by_topic.matching(topic) if now < each.until]
        needed += [each.firsts[topic] for each in self._unconsidered if topic in each.firsts]
        return min(needed, default=UNBOUNDED)

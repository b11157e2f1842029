"""A model of the workers of 0.11.0, for classes without options or with `finish=True`.

Such a worker announces format 14, and writes entries, results, `got` notes and marks, but no path. The model is today's engine with
those ids and notes. It only begins such journals, and leaves each later attempt to the adoption.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import attrs
import msgspec

from coterie.actors.runtime import LightFuture
from coterie.durable.turns import turn
from coterie.durable.turns.asks import Asked
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.path_recorder import Recorder
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.tracked_wait import Tracked
from coterie.durable.turns.wait_names import WaitNames
from coterie.durable.turns.waits import Waits
from coterie.proto.formats import FORMAT_14
from coterie.proto.packing import pack
from coterie.state.codec import decode, encode
from coterie.state.durable.commands import Checkpoint, KeyCommits
from coterie.state.durable.journal_values import EventKind, Got, Mark, MarkedAsk, MarkKind, Tries
from coterie.state.durable.messages import Identity, Output, key_in
from coterie.state.tables import text_key
from tests.sim.state.order_world import OrderHost
from tests.sim.state.refund_actors import Version
from tests.sim.state.refund_world import RefundProcess

EARLIER = "a host with 0.11.0"  # The turns of an earlier worker have this as the name of their host.


class _EarlierNames(WaitNames):
    """Numbers the asks of each callee and method."""

    def __init__(self, call: tuple[str, ...], cursor: Cursor) -> None:
        super().__init__(call, cursor)
        self._asks: Counter[tuple[str, str, str]] = Counter()

    def _of_ask(self, wait: Asked) -> bytes:
        kind = wait.ask.actor, key_in(wait.ask.mail.headers), wait.name
        self._asks[kind] += 1
        wait.ask = wait.ask._replace(id=text_key(*self._call, *kind, str(self._asks[kind])))
        return wait.ask.id


class _EarlierRecorder(Recorder):
    """Stores the order of the outcomes as `got` notes. Only `finish=True` stores marks."""

    def __init__(self, world: Any, waiter: Any, around: Surroundings, message: Identity, began: float) -> None:
        super().__init__(waiter.batch, around.ports.now, message, began, is_quick=False)
        self._world = world
        self._message = (around.actor, waiter.key), waiter.current.seq
        self._mark_ids: dict[bytes, bytes] = {}  # The id of each stored mark, by the id of its wait.

    def store_mark(self, mark: Mark) -> None:
        self._mark_ids[mark.wait] = mark.id
        super().store_mark(mark)

    def keep_refusal(self, ask: bytes) -> None:
        """Store nothing, since format 14 has no such note."""

    def bind(self) -> None:
        unstored = set()
        for mark in self._marks:
            if self._world.has_finish:
                self.store_mark(mark)
                continue
            unstored.add(mark.wait)
            if mark.ask is not None:
                self._refusals.append(mark.wait)
                self._world.truth.stopped_asks[self._message].add(mark.wait)
            else:
                self._world.truth.may_stop.add(self._message)
        ended = [each.wait for each in self._events if each.kind is EventKind.ENDED and each.wait not in unstored]
        got = [self._mark_ids.get(wait, wait) for wait in ended]
        self._batch().notes().got += [Got(self._topic, self._seq, got, False), Got(self._topic, self._seq, self._refusals, True)]
        self._events = []
        self._marks = []
        self._refusals = []


class _EarlierWaits(Waits):
    only_waits = False  # Such a call stays in its process while it waits.

    def _store(self, tries: Tries | None = None, **notes: object) -> None:
        """Store only the last error of a wait with `give_up_after`, in its clock."""
        if tries is not None and self._open[tries.wait].start.give_up_after is not None:
            clock = text_key(tries.wait.hex(), "clock", "0")
            self._turn.batch().add_mark(Mark(clock, self._message.topic, self._message.seq, MarkKind.CLOCK, tries.wait, tries.error))

    def _mark(self, wait: Tracked, kind: MarkKind, outcome: Output | None) -> Mark:
        start = wait.start
        mark = super()._mark(wait, kind, outcome)._replace(id=text_key(wait.id.hex(), "failure", "0"))
        if isinstance(start, Asked):
            return mark._replace(ask=MarkedAsk(start.ask.actor, key_in(start.ask.mail.headers), start.ask.digest, start.meaning))
        return mark


@contextmanager
def earlier_rules(world: Any) -> Iterator[None]:
    """Let the earlier workers use their rules for each message that has no path."""

    def new_waits(waiter: Any, around: Surroundings, message: Identity, call: tuple[str, ...], cursor: Cursor, *rest: Any) -> Waits:
        if around.node == EARLIER and cursor.is_adopted:
            world.truth.report(f"format: an earlier worker runs the adopted message {message}")
        if around.node != EARLIER or cursor.entries:
            return Waits(waiter, around, message, call, cursor, *rest)
        world.kernel.seen["journals with finish" if world.has_finish else "journals without options"] += 1
        waits = _EarlierWaits(waiter, around, message, call, cursor, *rest)
        waits._names = _EarlierNames(call, cursor)
        waits._recorder = _EarlierRecorder(world, waiter, around, message, rest[0])
        return waits

    # The name `Waits` is replaced only during this method, because `isinstance` needs the class elsewhere.
    original = turn.Turn._new_waits

    def with_rules(self: turn.Turn, *args: Any) -> Any:
        with mock.patch.object(turn, "Waits", new_waits):
            return original(self, *args)

    with mock.patch.object(turn.Turn, "_new_waits", with_rules):
        yield


class EarlierHost(OrderHost):
    has_format_15 = False

    def __init__(self, process: Any, name: str) -> None:
        super().__init__(process, name)
        self.link.node = EARLIER
        self.link.ask = self._send

    def _send(self, message: Any, block: bool = False) -> LightFuture:
        """Send a request. A commit announces format 14."""
        if getattr(message, "op", "") == "batch":
            command = decode(*msgspec.msgpack.decode(message.data)[0], FORMAT_14)
            if isinstance(command, Checkpoint | KeyCommits):
                message = attrs.evolve(message, data=pack([encode(command._replace(reads=FORMAT_14, finish=self._world.has_finish))]))
        return self._process.ask(message)


class AdoptionProcess(RefundProcess):
    """A process whose shop has the original version runs 0.11.0."""

    def _add(self, name: str, host: Any) -> None:
        super()._add(name, EarlierHost if self.version is Version.ORIGINAL else host)

"""A real `KeyWorker`, whose calls change and read rows at random.

A call is a generator that yields each read, so that anything can happen meanwhile.
"""

from __future__ import annotations

from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from coterie import RejectRecord
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.durable.call.call import ActorCall, Inbox
from coterie.durable.call.call_rows import CallRows
from coterie.durable.call.rows import OwnRows, Reading
from coterie.durable.turns.asks import Abandoned
from coterie.durable.turns.key_turn import KeyTurn, RowRead
from coterie.durable.turns.key_worker import KeyWorker, Terms
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.turn import Effects
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.state.commands import Acquire
from coterie.state.durable.messages import KEYS
from coterie.state.durable.row_queries import RowRange
from coterie.state.messages import DeliveryRules
from tests.sim.rows.model import ACTOR, CODECS, ENTRIES, Book
from tests.sim.rows.nodes import Alarm, Connection

if TYPE_CHECKING:
    from tests.sim.rows.world import RowWorld

TEXTS: Final = ("", "\0", "a", "a\0", "ab", "b", "é", "\uffff", "\U0010ffff")
WEIGHTS: Final = {"appends": 30, "puts": 12, "deletes": 14, "clears": 2, "gets": 10, "ranges": 16}


class Worker:
    def __init__(self, world: RowWorld) -> None:
        self._world = world
        self._kernel = world.kernel
        self.lock = f"{KEYS}{world.number()}"
        world.do(Acquire(self.lock, "n1", self.lock, 1, 10))
        self._connection = Connection(world, self._flush)
        self._alarm = Alarm(world.kernel, self._flush)
        around = Surroundings(ACTOR, "n1", DeliveryRules(), self._connection.ports)
        self.core = KeyWorker(around, Terms(self.lock, world.state.revision, 2), lambda *_: False, lambda _: None)
        self._flush()

    def _flush(self) -> None:
        self.core.flush()
        while self.core.has_work:
            self._resume(Context(), self._run(self.core.take()))
        self._alarm.set(self.core.wake_at)

    def _resume(self, context: Context, calls: Reading[None], _: object = None) -> None:
        if (awaited := context.run(next, calls, None)) is not None:
            self._connection.when_done(awaited, partial(self._resume, context, calls))

    def _run(self, turn: KeyTurn) -> Reading[None]:
        kernel = self._kernel
        book = self._world.books[turn.state]
        while turn.accepts and turn.has_message:
            turn.take()
            kernel.seen["calls after changes of their turn"] += bool(turn.row_changes)
            call = Call(self._world, turn, book)
            yield succeeded()
            try:
                for action in kernel.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=kernel.random.randint(1, 7)):
                    yield from call.act(action)
            except Abandoned:
                kernel.seen["failed reads"] += 1
                if kernel.chance(0.5):  # it swallows the error. Its state names no book, so it must not be stored
                    turn.succeeded(Effects(b"0"))
                break
            if kernel.chance(0.08):
                kernel.seen["calls failed"] += 1
                turn.failed(RejectRecord("planned"))
            elif kernel.chance(0.03):
                kernel.seen["keys deleted by a call"] += 1
                turn.succeeded(Effects(deletes=True))
            else:
                state = str(call.number).encode()
                book = self._world.books[state] = call.book
                turn.succeeded(Effects(state, rows=tuple(call.rows.changes.values())))
        self.core.done(turn)


class Call:
    """Does the same to the real rows and to its book. It is the `RowKeeper` of those rows."""

    def __init__(self, world: RowWorld, turn: KeyTurn, book: Book) -> None:
        self._world = world
        self._random = world.kernel.random
        self.stored_rows = turn
        self.number = world.number()
        self.book = book.copy_for(self.number)
        self._call = ActorCall(Call, Inbox(), turn.key, True, lambda _: None)
        self.rows = self._call.rows = CallRows(self)
        CURRENT_CALL.set(self._call)

    def read_rows(self, call: CallRows, wanted: RowRange) -> RowRead:
        read: RowRead = LightFuture()
        self.stored_rows.read_rows(wanted, read)
        return read

    def _any_id(self, name: str) -> Any:
        if self.book.rows[name] and self._random.random() < 0.6:
            return self._random.choice(list(self.book.rows[name]))
        return self._random.randint(-2, self.book.last + 2) if name == ENTRIES else self._random.choice(TEXTS)

    def act(self, action: str) -> Reading[None]:
        book = self.book
        name = ENTRIES if action == "appends" else self._random.choice(list(CODECS))
        codec = CODECS[name]
        own = OwnRows(codec, name, self._call.inbox)
        row = self._any_id(name)
        value = self._world.number()
        self._world.kernel.seen[action] += 1
        self._world.kernel.note(self.stored_rows.key, action, (self.number, name, row, value))
        match action:
            case "appends":
                book.last += 1
                book.rows[name][book.last] = value
                self._compare(own.append(value), book.last)
            case "puts":
                own.put(row, value)
                book.rows[name][row] = value
                book.last = max(book.last, row) if name == ENTRIES else book.last
            case "deletes":
                own.delete(row)
                book.rows[name].pop(row, None)
            case "clears":
                own.clear()
                book.rows[name].clear()
                book.era = self.number if name == ENTRIES else book.era
            case "gets":
                self._compare((yield from own._get(self._call, codec.encode_id(row))), book.rows[name].get(row))
            case "ranges":
                choice = self._random.choice
                bounds = choice((None, row)), choice((None, self._any_id(name))), choice((False, True))
                limit = choice((0, 1, 2, 5, 1000))
                self._compare((yield from own._items(self._call, codec.range_of(*bounds), limit)), book.items(name, *bounds)[:limit])

    def _compare(self, found: object, expected: object) -> None:
        if found != expected:
            self._world.kernel.fail(f"reads: the call {self.number} got {found} instead of {expected}")

"""Keeps the signals of each message until that message ends. Pure code.

Signals lie outside the journal, so a signal neither begins a message nor makes `cancel` too late. Each name is a queue. A wait gets its
first value, but takes it only with the event that ends the wait in the path, so the loser of a race takes nothing. Only the process knows
the type, so a value stays until a process reports that it doesn't fit. Before format 15, no wait took a value.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from coterie.proto.formats import FORMAT_15
from coterie.proto.record_batch import CLASS_HEADER
from coterie.state.durable.asks import Party
from coterie.state.durable.grants import Clock
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import ENDED_AT, SIGNAL_ID, SignalFit
from coterie.state.durable.messages import MAX_SIGNAL_TOTAL, MAX_SIGNALS, Output
from coterie.state.durable.repairs import SignalMessage, SignalOutcome
from coterie.state.table_kinds import Copied, Kind, Scope
from coterie.state.tables import END, Table, Tables, number_key, pack, text_key

_TAKEN: Final = b"\xff" * 16  # This puts the taken signals of a message behind the others, so that a scan of its queues skips them.


class Signal(NamedTuple):
    """One value for a `wait_for`."""

    key: str
    topic: str  # `topic` and `seq` come from the `Identity` of the message.
    seq: int
    name: str
    number: int  # The numbers order the signals of a message that are not yet taken. They begin at 1.
    time: int  # The Unix time of the arrival, in milliseconds.
    data: bytes
    cls: str  # The name of the value's class, or "" for plain data.
    # A value is "taken" once work has followed it, and then has only a hash as its data. Before format 15, it became "used" instead.
    # An "unfit" one doesn't fit its type, and the next value with its id replaces it. A "dropped" one didn't fit either, and stays without
    # data, so that it counts towards the limit.
    fate: Literal["stored", "used", "taken", "unfit", "dropped"] = "stored"
    digest: bytes = b""  # See `SignalMessage` for this field and the next.
    id: str = ""

    @property
    def row(self) -> bytes:
        place = journal_key(self.key, self.topic, self.seq)
        if self.fate == "taken":  # Values from before format 15 share the id "".
            return _taken_prefix(place, self.name, self.id) + text_key(self.data.hex(), self.cls)[:8]
        return place + text_key(self.name) + number_key(self.number)

    def is_repeated_by(self, command: SignalMessage) -> bool:
        if self.fate == "unfit":  # An equal value may fit in another form, such as 1 in place of 1.0.
            return (self.data, self.cls) == (command.data, command.cls)
        data = _hash_of(command.data) if self.fate == "taken" else command.data
        is_equal = self.data == data or (bool(self.digest) and self.digest == command.digest)
        return is_equal and (self.cls == command.cls or not (self.cls and command.cls))  # An operator's JSON names no class.


def _taken_prefix(row: bytes, name: str, signal_id: str) -> bytes:
    return row + _TAKEN + text_key(name, signal_id)[:12]


def _hash_of(data: bytes) -> bytes:
    return text_key(data.hex())


def value_key(outcome: Output) -> bytes:
    """Return 16 bytes that stand for the value in the outcome of a `wait_for`."""
    return text_key(outcome.data.hex(), (outcome.headers or {}).get(CLASS_HEADER, ""))


def pack_with_digest(row: tuple[object, ...]) -> bytes:
    """Encode a row that ends with a digest and an id, which format 14 lacks."""
    return pack(row if row[-1] else row[:-1] if row[-2] else row[:-2])


# This table holds the signals of an actor's messages and dead letters, each under its `row`.
SIGNALS: Final = Kind[Signal](b"wS", pack_with_digest, msgspec.msgpack.Decoder(Signal).decode, scope=Scope.ACTOR, salvage=Copied("signals"))


class Signals(dict[str, Table[Signal]]):
    """The signals of all actors. A `row` is the `journal_key` of a message."""

    def __init__(self, tables: Tables, clock: Clock) -> None:
        super().__init__()
        self._clock = clock
        self._tables = tables

    def add_actor(self, name: str) -> None:
        self[name] = self._tables.open(SIGNALS, text_key(name))

    def of(self, actor: str, row: bytes, name: str = "") -> list[Signal]:
        """Return the signals of a message, or of one name, that are not yet taken."""
        prefix = row + text_key(name) if name else row
        signals = [each for _, each in self[actor].items(prefix, prefix + END if name else row + _TAKEN)] if self[actor] else []
        return sorted(signals, key=lambda each: each.number)

    def first(self, actor: str, row: bytes, name: str) -> Signal | None:
        """Return the value that a `wait_for` gets."""
        passed = ("dropped", "used") if self._clock.format >= FORMAT_15 else ("dropped",)
        queue = self[actor].items(row + text_key(name), row + text_key(name) + END) if self[actor] else ()
        return next((each for _, each in queue if each.fate not in passed), None)

    def add(self, party: Party, topic: str, seq: int, command: SignalMessage, now: int) -> SignalOutcome | str:
        """Store a signal, unless its id has a value. Returns the answer, or a refusal."""
        row = journal_key(party.key, topic, seq)
        others = self.of(party.actor, row)
        prefix = _taken_prefix(row, command.name, command.id)
        rivals = [each for each in self._rivals(others, command.name) if each.id == command.id]
        rivals += [each for _, each in self[party.actor].items(prefix, prefix + END)]
        if any(each.is_repeated_by(command) for each in rivals):
            return SignalOutcome.STORED
        unfit = next((each for each in rivals if each.fate == "unfit"), None)
        if rivals and unfit is None:
            return SignalOutcome.CONFLICT if command.digest else SignalOutcome.TOO_LATE  # A sender of 0.11.0 can't read "conflict".
        return self._store(party, topic, seq, command, now, others, unfit)

    def add_before_15(self, party: Party, topic: str, seq: int, command: SignalMessage, now: int) -> SignalOutcome | str:
        """Like `add`, but keep a further value in case the first one is dropped."""
        others = self.of(party.actor, journal_key(party.key, topic, seq))
        rivals = self._rivals(others, command.name)
        if any((each.data, each.cls) == (command.data, command.cls) for each in rivals):
            return SignalOutcome.STORED
        if any(each.fate == "used" for each in rivals):
            return SignalOutcome.TOO_LATE
        return self._store(party, topic, seq, command._replace(digest=b"", id=""), now, others, None)

    @staticmethod
    def _rivals(signals: list[Signal], name: str) -> list[Signal]:
        return [each for each in signals if each.name == name and each.fate != "dropped"]

    def _store(
        self, party: Party, topic: str, seq: int, command: SignalMessage, now: int, others: list[Signal], unfit: Signal | None
    ) -> SignalOutcome | str:
        others = [each for each in others if each is not unfit]
        if len(others) >= MAX_SIGNALS:
            return f"the message has got {MAX_SIGNALS:,} signals, which is the limit; send a stream of events as messages"
        if (size := len(command.data) + sum(len(each.data) for each in others)) > MAX_SIGNAL_TOTAL:
            return f"the signals of the message would have {size:,} bytes, and the limit is {MAX_SIGNAL_TOTAL:,}; send ids in place of data"
        number = _next_number(others)
        signal = Signal(party.key, topic, seq, command.name, number, now, command.data, command.cls, digest=command.digest, id=command.id)
        if unfit is None:
            self[party.actor].add(signal.row, signal)
        else:
            self._replace(party.actor, unfit, signal)
        return SignalOutcome.STORED

    def _replace(self, actor: str, unfit: Signal, signal: Signal) -> None:
        """Give a value the place and the time of an unfit one."""
        self[actor].replace(unfit.row, signal._replace(number=unfit.number, time=unfit.time))

    def note_fit(self, party: Party, fit: SignalFit, name: str, outcome: Output) -> None:
        """Store whether the value in the outcome of a `wait_for` can be replaced."""
        rows = self[party.actor]
        others = self.of(party.actor, journal_key(party.key, fit.topic, fit.seq))
        rivals = self._rivals(others, name)
        value = outcome.data, (outcome.headers or {}).get(CLASS_HEADER, "")
        if not rivals:  # A dead letter from before format 15 has kept its outcomes, but lost its signals.
            time = int((outcome.headers or {}).get(ENDED_AT, 0))
            rivals = [Signal(party.key, fit.topic, fit.seq, name, _next_number(others), time, *value)]
            rows.add(rivals[0].row, rivals[0])
        first = self.first(party.actor, journal_key(party.key, fit.topic, fit.seq), name)
        if first is None or (first.data, first.cls) != value:
            return
        later = [each for each in rivals if each.number > first.number and each.id == first.id]
        if fit.is_unfit and later:  # This value was stored before format 15.
            rows.remove(later[0].row)
            self._replace(party.actor, first, later[0])
        else:
            rows.replace(first.row, first._replace(fate="unfit" if fit.is_unfit else "stored"))

    def backdate(self, actor: str, row: bytes, name: str, latest: int) -> None:
        """Let the stored signals of a name count as having arrived by that time."""
        for signal in self.of(actor, row, name):
            if signal.time > latest:
                self[actor].replace(signal.row, signal._replace(time=latest))

    def note_used(self, actor: str, row: bytes, name: str) -> None:
        if (signal := self.first(actor, row, name)) is not None:
            self[actor].replace(signal.row, signal._replace(fate="used"))

    def take(self, actor: str, row: bytes, name: str, outcome: Output) -> None:
        """Remove the value in the outcome of a `wait_for` from its queue, if it is there."""
        signal = self.first(actor, row, name)
        if signal is not None and (signal.data, signal.id) == (outcome.data, (outcome.headers or {}).get(SIGNAL_ID, "")):
            self[actor].remove(signal.row)
            taken = signal._replace(data=_hash_of(signal.data), fate="taken")
            if self[actor].get(taken.row) is None:
                self[actor].add(taken.row, taken)

    def drop(self, actor: str, row: bytes, name: str, number: int, data: bytes) -> None:
        # After a requeue, the numbers begin again, so another value may have this one.
        if (signal := self[actor].get(row + text_key(name) + number_key(number))) is not None and signal.data == data:
            self[actor].replace(signal.row, signal._replace(data=b"", cls="", fate="dropped", digest=b""))

    def forget(self, actor: str, row: bytes) -> None:
        """Remove the signals of a message that can't run again."""
        for key in [key for key, _ in self[actor].items(row, row + END)] if self.get(actor) else ():
            self[actor].remove(key)

    def drop_some(self, actor: str, most: int, most_bytes: int) -> int:
        """Remove some signals of a deleted actor. Returns how many are left."""
        while self[actor] and most > 0 and most_bytes >= 0:
            most_bytes -= self[actor].remove_first()
            most -= 1
        return len(self[actor])


def _next_number(signals: list[Signal]) -> int:
    return signals[-1].number + 1 if signals else 1

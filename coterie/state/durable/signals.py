"""Keeps the signals of each message until that message ends. Pure code.

Signals lie outside the journal, so a signal neither begins a message nor makes `cancel` too late. No wait consumes a value. Only the
process knows the type, so a name keeps its value until a process reports that it doesn't fit. Before format 15, further values queued
behind the first one.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from coterie.proto.record_batch import CLASS_HEADER
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import ENDED_AT, SignalFit
from coterie.state.durable.messages import MAX_SIGNAL_TOTAL, MAX_SIGNALS, Output
from coterie.state.durable.repairs import SignalMessage, SignalOutcome
from coterie.state.table_kinds import Copied, Kind, Scope
from coterie.state.tables import END, Table, Tables, number_key, pack, text_key


class Signal(NamedTuple):
    """One value for a `wait_for`."""

    key: str
    topic: str  # `topic` and `seq` come from the `Identity` of the message.
    seq: int
    name: str
    number: int  # The signals of a message are numbered from 1, in the order of their arrival.
    time: int  # The Unix time of the arrival, in milliseconds.
    data: bytes
    cls: str  # The name of the value's class, or "" for plain data.
    # A value is "used" once work has followed it. An "unfit" one doesn't fit its type, and the next value replaces it. A "dropped" one
    # didn't fit either, and stays without data, so that it counts towards the limit.
    fate: Literal["stored", "used", "unfit", "dropped"] = "stored"
    digest: bytes = b""  # See `SignalMessage`.

    @property
    def row(self) -> bytes:
        return journal_key(self.key, self.topic, self.seq) + text_key(self.name) + number_key(self.number)

    def is_repeated_by(self, command: SignalMessage) -> bool:
        if self.fate == "unfit":  # An equal value may fit in another form, such as 1 in place of 1.0.
            return (self.data, self.cls) == (command.data, command.cls)
        is_equal = self.data == command.data or (bool(self.digest) and self.digest == command.digest)
        return is_equal and (self.cls == command.cls or not (self.cls and command.cls))  # An operator's JSON names no class.


def value_key(outcome: Output) -> bytes:
    """Return 16 bytes that stand for the value in the outcome of a `wait_for`."""
    return text_key(outcome.data.hex(), (outcome.headers or {}).get(CLASS_HEADER, ""))


def pack_with_digest(row: tuple[object, ...]) -> bytes:
    """Encode a row that ends with a digest. Without one, it is as in format 14."""
    return pack(row if row[-1] else row[:-1])


# This table holds the signals of an actor's waiting messages, each under its `row`.
SIGNALS: Final = Kind[Signal](b"wS", pack_with_digest, msgspec.msgpack.Decoder(Signal).decode, scope=Scope.ACTOR, salvage=Copied("signals"))


class Signals(dict[str, Table[Signal]]):
    """The signals of all actors. A `row` is the `journal_key` of a message."""

    def __init__(self, tables: Tables) -> None:
        super().__init__()
        self._tables = tables

    def add_actor(self, name: str) -> None:
        self[name] = self._tables.open(SIGNALS, text_key(name))

    def of(self, actor: str, row: bytes, name: str = "") -> list[Signal]:
        """Return the signals of a message, or those with one name, oldest first."""
        prefix = row + text_key(name) if name else row
        signals = [each for _, each in self[actor].items(prefix, prefix + END)] if self[actor] else []
        return sorted(signals, key=lambda each: each.number)

    def first(self, actor: str, row: bytes, name: str) -> Signal | None:
        """Return the value that a `wait_for` gets."""
        return next((each for each in self.of(actor, row, name) if each.fate != "dropped"), None)

    def add(self, party: Party, topic: str, seq: int, command: SignalMessage, now: int) -> SignalOutcome | str:
        """Store a signal, unless its name has a value. Returns the answer, or a refusal."""
        others = self.of(party.actor, journal_key(party.key, topic, seq))
        rivals = self._rivals(others, command.name)
        if any(each.is_repeated_by(command) for each in rivals):
            return SignalOutcome.STORED
        if rivals and rivals[0].fate != "unfit":
            return SignalOutcome.CONFLICT if command.digest else SignalOutcome.TOO_LATE  # A sender of 0.11.0 can't read "conflict".
        return self._store(party, topic, seq, command, now, others, rivals[0] if rivals else None)

    def add_before_15(self, party: Party, topic: str, seq: int, command: SignalMessage, now: int) -> SignalOutcome | str:
        """Like `add`, but keep a further value in case the first one is dropped."""
        others = self.of(party.actor, journal_key(party.key, topic, seq))
        rivals = self._rivals(others, command.name)
        if any((each.data, each.cls) == (command.data, command.cls) for each in rivals):
            return SignalOutcome.STORED
        if any(each.fate == "used" for each in rivals):
            return SignalOutcome.TOO_LATE
        return self._store(party, topic, seq, command._replace(digest=b""), now, others, None)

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
        signal = Signal(party.key, topic, seq, command.name, _next_number(others), now, command.data, command.cls, digest=command.digest)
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
        if not rivals:  # A dead letter keeps its outcomes, but loses its signals.
            time = int((outcome.headers or {}).get(ENDED_AT, 0))
            rivals = [Signal(party.key, fit.topic, fit.seq, name, _next_number(others), time, *value)]
            rows.add(rivals[0].row, rivals[0])
        first, *later = rivals
        if (first.data, first.cls) != value or first.fate == "used":
            return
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

    def drop(self, actor: str, row: bytes, name: str, number: int, data: bytes) -> None:
        # After a requeue, the numbers begin again, so another value may have this one.
        if (signal := self[actor].get(row + text_key(name) + number_key(number))) is not None and signal.data == data:
            self[actor].replace(signal.row, signal._replace(data=b"", cls="", fate="dropped", digest=b""))

    def forget(self, actor: str, row: bytes) -> None:
        """Remove the signals of a message that has ended."""
        for signal in self.of(actor, row):
            self[actor].remove(signal.row)

    def drop_some(self, actor: str, most: int, most_bytes: int) -> int:
        """Remove some signals of a deleted actor. Returns how many are left."""
        while self[actor] and most > 0 and most_bytes >= 0:
            most_bytes -= self[actor].remove_first()
            most -= 1
        return len(self[actor])


def _next_number(signals: list[Signal]) -> int:
    return signals[-1].number + 1 if signals else 1

"""Keeps the signals of each message until that message ends. Pure code.

Signals lie outside the journal, so a signal neither begins a message nor makes `cancel` too late. No wait consumes a value. Only the
process knows the type, so a `wait_for` gets the first value that no process has dropped.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.messages import MAX_SIGNAL_TOTAL, MAX_SIGNALS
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
    # A value is "used" once work has followed it. A "dropped" one didn't fit its type, and stays without data, so that it counts towards
    # the limit.
    fate: Literal["stored", "used", "dropped"] = "stored"

    @property
    def row(self) -> bytes:
        return journal_key(self.key, self.topic, self.seq) + text_key(self.name) + number_key(self.number)


# This table holds the signals of an actor's waiting messages, each under its `row`.
SIGNALS: Final = Kind[Signal](b"wS", pack, msgspec.msgpack.Decoder(Signal).decode, scope=Scope.ACTOR, salvage=Copied("signals"))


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
        """Store a signal, unless it is a repeat. Returns the answer, or a refusal."""
        others = self.of(party.actor, journal_key(party.key, topic, seq))
        rivals = [each for each in others if each.name == command.name and each.fate != "dropped"]
        if any((each.data, each.cls) == (command.data, command.cls) for each in rivals):
            return SignalOutcome.STORED
        if any(each.fate == "used" for each in rivals):
            return SignalOutcome.TOO_LATE
        if len(others) >= MAX_SIGNALS:
            return f"the message has got {MAX_SIGNALS:,} signals, which is the limit; send a stream of events as messages"
        if (size := len(command.data) + sum(len(each.data) for each in others)) > MAX_SIGNAL_TOTAL:
            return f"the signals of the message would have {size:,} bytes, and the limit is {MAX_SIGNAL_TOTAL:,}; send ids in place of data"
        number = others[-1].number + 1 if others else 1
        signal = Signal(party.key, topic, seq, command.name, number, now, command.data, command.cls)
        self[party.actor].add(signal.row, signal)
        return SignalOutcome.STORED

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
            self[actor].replace(signal.row, signal._replace(data=b"", cls="", fate="dropped"))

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

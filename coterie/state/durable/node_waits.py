"""The rules for sleeps, waits for signals, and an actor's signals and cancels.

Pure code. These are *node waits*, since the node gives them their outcomes, with or without a worker. Each has an entry in its message's
journal. Until it has an outcome it is *open*: it has a row here, and is filed among the timers if it has a due time.
A timeout counts only after `Schedule.held_until`, because the disks may have refused its signal.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

import msgspec

from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.proto.record_batch import CLASS_HEADER
from coterie.state.commands import Refused, Result, Stepped
from coterie.state.durable.asks import Asks, Party
from coterie.state.durable.grants import Clock
from coterie.state.durable.journal_entries import Entry, journal_key
from coterie.state.durable.journal_values import (
    DROPPED,
    ENDED_AT,
    SIGNAL_ID,
    SIGNALLED,
    TIMED_WAITS,
    UNFIT,
    EventKind,
    NodeWait,
    PathNote,
    SignalFit,
    Target,
    kind_of_wait,
)
from coterie.state.durable.journals import Journals
from coterie.state.durable.messages import REFUSED, Identity, Output
from coterie.state.durable.repairs import CancelMessage, SignalMessage
from coterie.state.durable.schedule import Schedule
from coterie.state.durable.signals import Signal, Signals, pack_with_digest, value_key
from coterie.state.durable.timers import NEVER, Due, Timers
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import END, Table, Tables, number_key, text_key

# An actor's signal or cancel searches this many messages of a mailbox in one command. The leader's next commands continue the search.
SEARCH_STEP: Final = 128
_NUMBER: Final = "\x1fn"  # This header of an outcome has the number of its signal.


class OpenWait(NamedTuple):
    """A node wait without an outcome. Times are Unix milliseconds."""

    key: str
    topic: str  # `topic` and `seq` come from the `Identity` of the waiting message.
    seq: int
    id: bytes
    kind: EventKind
    name: str
    since: int
    due: int  # The time at which a sleep ends, a timeout expires, or a search continues. It is 0 if the wait has no limit.
    target: Target | None = None
    after: int = 0  # The search for the target continues after this position in its mailbox. A step has its `TaskTry.number` here.
    digest: bytes = b""  # The `SignalMessage.digest` of an actor's signal.
    signal_id: str = ""  # Its `SignalMessage.id`.

    @property
    def row(self) -> bytes:
        return _prefix(self.key, self.kind, self.name) + self.id

    @property
    def filed(self) -> Due:
        return Due(self.due, self.key, "", wait=self.row)


# This table holds the open waits of an actor, each under its `row`.
OPEN_WAITS: Final = Kind[OpenWait](b"wO", pack_with_digest, msgspec.msgpack.Decoder(OpenWait).decode, scope=Scope.ACTOR, salvage=REBUILT)


def _prefix(key: str, kind: EventKind, name: str) -> bytes:
    return text_key(key) + text_key(kind.value, name)


def due_of(entry: Entry) -> int:
    """Return the due time of a sleep or a `wait_for` by its entry, or 0."""
    return int.from_bytes(entry.digest)


# This function applies an actor's signal or cancel like the command of an outside sender.
Reach = Callable[[CancelMessage | SignalMessage], Result]


class Actors(Protocol):
    """The part of the `ActorTable` that node waits read and change."""

    clock: Clock
    asks: Asks
    journals: Journals
    signals: Signals
    timers: dict[str, Timers]
    schedule: Schedule

    def end_pause(self, party: Party) -> None: ...


class NodeWaits(dict[str, Table[OpenWait]]):
    """The open waits of all actors."""

    def __init__(self, tables: Tables, table: Actors, reach: Reach) -> None:
        super().__init__()
        self._reach = reach
        self._tables = tables
        self._table = table
        self._clock = table.clock
        self._journals = table.journals
        self._journals.on_stop = self._stop
        # `task_steps` has the rules for the open waits of the kind STEP.
        self.on_task_stop: Callable[[str, OpenWait], object] = self.close
        self.on_task_due: Callable[[str, OpenWait], object] = self.open

    def add_actor(self, name: str) -> None:
        self[name] = self._tables.open(OPEN_WAITS, text_key(name))

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def of(self, party: Party, kinds: Container[EventKind] = TIMED_WAITS) -> Iterator[OpenWait]:
        """Yield the open waits of a key or a named actor, by default the timed ones."""
        return (each for each in self._with_prefix(party.actor, text_key(party.key)) if each.kind in kinds)

    def may_await_signal(self, actor: str, wait: OpenWait) -> bool:
        """Return whether a wait is a `wait_for`, or a sleep that may race against one."""
        if wait.kind is EventKind.SLEEP:
            return any(each.kind is EventKind.WAIT_FOR for each in self.of(Party(actor, wait.key)))
        return wait.kind is EventKind.WAIT_FOR

    def _is_in_time(self, due: int, time: int) -> bool:
        """Return whether a time comes before the timeout of a `wait_for`."""
        return not due or time < max(due, self._table.schedule.held_until)

    def _with_prefix(self, actor: str, prefix: bytes) -> Iterator[OpenWait]:
        rows = self.get(actor)
        return (each for _, each in rows.items(prefix, prefix + END)) if rows else iter(())

    # -- commits ----------------------------------------------------------------------------------------------------------------

    def take_paths(self, party: Party, notes: Sequence[PathNote]) -> None:
        """Take the signals that the method has used from their queues."""
        for note in notes if self._table.signals[party.actor] else ():
            for event in note.events:
                if event.kind is not EventKind.ENDED or not event.label:
                    continue
                row = journal_key(party.key, note.topic, note.seq)
                entry = self._journals[party.actor].entries.get(row + event.wait)
                if self._clock.format < FORMAT_15:
                    self._table.signals.note_used(party.actor, row, event.label)
                elif entry is not None and (outcome := self._value_of(party, row, entry)) is not None:
                    self._table.signals.take(party.actor, row, entry.label, outcome)

    def begin(self, party: Party, wait: NodeWait, digest: bytes = b"", signal_id: str = "") -> None:
        """Open a wait. One that has begun before keeps its due time, and its outcome."""
        if self._clock.format < FORMAT_14 or not wait.seq or (wait.kind not in TIMED_WAITS and wait.target is None):
            return
        now = self._clock.milliseconds
        row = journal_key(party.key, wait.topic, wait.seq)
        entries = self._journals[party.actor].entries
        first = entries.get(row + wait.id)
        if first is None and wait.dropped:
            first = self._drop_value(party, row, wait)
        if first is not None:
            since, due = round(first.since * 1000), due_of(first)
        else:
            since, due = now, wait.at if wait.milliseconds is None else max(1, now + wait.milliseconds)
        entry = Entry(wait.id, number_key(due), wait.kind.encode(), label=wait.name, since=since / 1000)
        opened = OpenWait(party.key, wait.topic, wait.seq, wait.id, wait.kind, wait.name, since, due, wait.target)
        if self._clock.format >= FORMAT_15:
            opened = opened._replace(digest=digest, signal_id=signal_id)
        if self[party.actor].get(opened.row) is not None or not self._journals.begin_wait(party, wait.topic, wait.seq, entry):
            return
        # A value that was there before the first beginning counts whatever the clocks say, also behind a value that doesn't fit.
        if first is None and due and wait.kind is EventKind.WAIT_FOR:
            self._table.signals.backdate(party.actor, row, wait.name, due - 1)
        signal = self._table.signals.first(party.actor, row, wait.name) if wait.kind is EventKind.WAIT_FOR else None
        if wait.target is not None:
            self._search(party.actor, opened)
        elif signal is not None and self._is_in_time(due, signal.time):
            self._end(party.actor, opened, outcome_for(signal))
        elif 0 < due <= now and not self._is_held(party.actor, opened):
            self._end(party.actor, opened, Output("reply", "", b""))
        else:
            self.open(party.actor, opened)

    def _drop_value(self, party: Party, row: bytes, wait: NodeWait) -> Entry | None:
        """Discard the value of the wait that this one continues. Returns that entry."""
        kept = self._table.asks.kept[party.actor]
        entry = self._journals[party.actor].entries.get(row + wait.dropped)
        answer = kept.get(row[:16] + wait.dropped)
        if entry is None or answer is None or kind_of_wait(entry) is not EventKind.WAIT_FOR:
            return None
        number = (answer.reply.headers or {}).get(_NUMBER, "0")
        self._table.signals.drop(party.actor, row, entry.label, int(number) if number.isdecimal() else 0, answer.reply.data)
        # Each later attempt must pass this value too, even if a deploy has changed the type since.
        kept.replace(row[:16] + wait.dropped, answer._replace(reply=Output("reply", DROPPED, b"")))
        return entry

    # -- values that don't fit --------------------------------------------------------------------------------------------------

    def take_fit(self, party: Party, fit: SignalFit) -> None:
        """Let a further signal replace the value of a `wait_for`, or no longer."""
        row = journal_key(party.key, fit.topic, fit.seq)
        entry = self._journals[party.actor].entries.get(row + fit.wait)
        if self._clock.format < FORMAT_15 or entry is None or (outcome := self._value_of(party, row, entry)) is None:
            return
        if value_key(outcome) == fit.value:
            self._table.signals.note_fit(party, fit, entry.label, outcome)
            self._renew_outcome(party, row, entry, outcome)
        elif fit.is_unfit:  # The value was replaced during the attempt that has just failed.
            self._table.end_pause(party)

    def replace_unfit(self, party: Party, row: bytes, name: str) -> None:
        """Give the current value of a name to the waits whose value doesn't fit."""
        for entry in [each for each in self._journals.entries(party.actor, row) if each.label == name]:
            if (outcome := self._value_of(party, row, entry)) is not None and UNFIT in (outcome.headers or ()):
                self._renew_outcome(party, row, entry, outcome)

    def _value_of(self, party: Party, row: bytes, entry: Entry) -> Output | None:
        """Return the outcome of an entry, if it is a `wait_for` with a value."""
        answer = self._table.asks.kept[party.actor].get(row[:16] + entry.id) if kind_of_wait(entry) is EventKind.WAIT_FOR else None
        return answer.reply if answer is not None and answer.reply.target == SIGNALLED else None

    def _renew_outcome(self, party: Party, row: bytes, entry: Entry, before: Output) -> None:
        # The outcome is changed in place, so that neither the timeout nor a sleep that races against the wait can overtake it.
        signal = self._table.signals.first(party.actor, row, entry.label)
        if signal is None:
            return
        outcome = outcome_for(signal)
        is_replaced = value_key(outcome) != value_key(before)
        if is_replaced or (UNFIT in (before.headers or ())) != (signal.fate == "unfit"):
            outcome = outcome._replace(headers=(outcome.headers or {}) | {ENDED_AT: str(self._clock.milliseconds)})
            self._journals.change_outcome(party, row, entry, outcome)
        if is_replaced:
            self._table.end_pause(party)

    # -- open waits -------------------------------------------------------------------------------------------------------------

    def open(self, actor: str, wait: OpenWait) -> None:
        self[actor].add(wait.row, wait)
        if wait.due:
            self._table.timers[actor].file(wait.filed)
            self._table.schedule.expect(wait.due)

    def close(self, actor: str, wait: OpenWait) -> None:
        self[actor].remove(wait.row)
        if wait.due:
            self._table.timers[actor].unfile(wait.filed)

    def _stop(self, party: Party, entry: Entry) -> None:
        """Close the wait of an entry if it is open, and give it no outcome."""
        kind = kind_of_wait(entry) or EventKind.STEP
        if (rows := self[party.actor]) and (wait := rows.get(_prefix(party.key, kind, entry.label) + entry.id)) is not None:
            (self.on_task_stop if kind is EventKind.STEP else self.close)(party.actor, wait)

    def _end(self, actor: str, wait: OpenWait, outcome: Output) -> None:
        """Give its outcome to a wait that is not open."""
        if wait.kind in TIMED_WAITS:
            # The clock of this command's node may be behind the one that has set the due time.
            ended_at = max(self._clock.milliseconds, wait.since if outcome.target else wait.due)
            outcome = outcome._replace(headers=(outcome.headers or {}) | {ENDED_AT: str(ended_at)})
        self._journals.end_wait(Party(actor, wait.key), wait.topic, wait.seq, wait.id, outcome)

    def fire(self, actor: str, due: Due) -> None:
        """Continue a wait whose `Due` has just been taken."""
        wait = self[actor][due.wait]
        self[actor].remove(due.wait)
        if wait.target is not None:
            self._search(actor, wait)
        elif wait.kind is EventKind.STEP:
            self.on_task_due(actor, wait)
        elif self._is_held(actor, wait):
            self._postpone(actor, wait)
        else:
            self._end(actor, wait, Output("reply", "", b""))

    def _is_held(self, actor: str, wait: OpenWait) -> bool:
        return self._clock.milliseconds < self._table.schedule.held_until and self.may_await_signal(actor, wait)

    def _postpone(self, actor: str, wait: OpenWait) -> None:
        if (until := self._table.schedule.held_until) != NEVER:
            # Each further wait of a call is due a millisecond later, so that its waits keep their order.
            wait = wait._replace(due=until + sum(each.due >= until for each in self.of(Party(actor, wait.key))))
            entries = self._journals[actor].entries
            row = journal_key(wait.key, wait.topic, wait.seq) + wait.id
            entries.replace(row, msgspec.structs.replace(entries[row], digest=number_key(wait.due)))
        self.open(actor, wait)

    def take_signal(self, party: Party, identity: Identity, name: str) -> None:
        """End the open waits for a name. One that is overdue gets its timeout."""
        signal = self._table.signals.first(party.actor, journal_key(party.key, identity.topic, identity.seq), name)
        for wait in list(self._with_prefix(party.actor, _prefix(party.key, EventKind.WAIT_FOR, name))):
            if signal is not None and (wait.topic, wait.seq) == identity[:2]:
                self.close(party.actor, wait)
                self._end(party.actor, wait, outcome_for(signal) if self._is_in_time(wait.due, signal.time) else Output("reply", "", b""))

    def _search(self, actor: str, wait: OpenWait) -> None:
        """Take one step of an actor's signal or cancel, whose wait is not open."""
        to = wait.target
        assert to is not None
        if wait.kind is EventKind.CANCEL:
            result = self._reach(CancelMessage(to.actor, to.key, to.ticket, "", wait.after, SEARCH_STEP))
        else:
            signal = SignalMessage(to.actor, to.key, wait.name, to.data, to.cls, to.ticket, "", wait.after, SEARCH_STEP, wait.digest)
            result = self._reach(signal._replace(id=wait.signal_id))
        if isinstance(result, Refused):
            self._end(actor, wait, Output("error", REFUSED, result.text.encode()))
            return
        assert isinstance(result, Stepped)
        if isinstance(result.next, int):  # The next step is due a moment later, so that it belongs to another command.
            self.open(actor, wait._replace(due=self._clock.milliseconds + 1, after=result.next))
        else:
            self._end(actor, wait, Output("reply", "", result.text.encode()))


def outcome_for(signal: Signal) -> Output:
    headers = {_NUMBER: str(signal.number)} | ({CLASS_HEADER: signal.cls} if signal.cls else {})
    headers |= {SIGNAL_ID: signal.id} if signal.id else {}
    return Output("reply", SIGNALLED, signal.data, headers | ({UNFIT: "1"} if signal.fate == "unfit" else {}))

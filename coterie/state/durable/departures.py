"""Lets an operator accept the new path of strict messages. Pure code.

Equal departures have the same id, which is a digest of all that `coterie actors paths` shows of them.
So an operator who names an id can't waive an event that the listing has not shown.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from coterie.state.commands import Refused, Result, Stepped
from coterie.state.durable import paths
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import Journal
from coterie.state.durable.journal_values import Departure, EventKind, Mark, MarkKind, Notes, PathEvent, PathNote, mark_of
from coterie.state.durable.messages import Identity, Message
from coterie.state.durable.repairs import AcceptPath
from coterie.state.durable.row_imports import misaddressed
from coterie.state.durable.table import ActorTable
from coterie.state.tables import END, pack, text_key

# These limits are part of the protocol.
ID_BYTES: Final = 6
NAMED_EVENTS: Final = 5  # A finding in the history names at most this many of the waived events.
MESSAGE_WORK: Final = 16  # Examining a message that has left its path counts as this many rows, besides its events.
STEP_BYTES: Final = 4 << 20  # One command or read stops once the messages that it has read have this many bytes.

STOPPED: Final = "stopped"


class ShownEvent(NamedTuple):
    """An event without the id of its wait, so that it is equal in different messages."""

    kind: str  # This is the value of an `EventKind`, or `STOPPED` for the end of a wait that the method has stopped.
    label: str
    callee: str


class Departed(NamedTuple):
    """The first message of a mailbox, whose latest attempt has left its path."""

    party: Party
    row: bytes
    journal: Journal
    departure: Departure
    stopped: frozenset[bytes]  # The ids of the waits that an earlier attempt has stopped, and whose end the departure expects.

    def shown(self, event: PathEvent) -> ShownEvent:
        is_stop = event.kind is EventKind.ENDED and event.wait in self.stopped
        return ShownEvent(STOPPED if is_stop else event.kind.value, event.label, event.callee)

    @property
    def id(self) -> str:
        # We sort the events, since the branches of two messages may have begun in different orders.
        sides = [sorted(map(self.shown, events)) for events in (self.departure.expected, self.departure.instead)]
        return text_key(pack(sides).hex())[:ID_BYTES].hex()


class Scan:
    """One bounded step through the journals of an actor, or of one key.

    Attributes:
        next: The `after` of the next step, or None once the scan has reached the end.
        work: The number of rows that the step has read. The caller adds its own.
    """

    def __init__(self, table: ActorTable, actor: str, key: str, after: str, most: int) -> None:
        self._table = table
        self._actor = actor
        self._most = most
        self._bytes = 0
        prefix = text_key(key) if key else b""
        rows = table.journals[actor].journals.items(max(prefix, bytes.fromhex(after) + b"\0" if after else b""), prefix + END)
        # We copy the rows, because the caller may change the table during the scan.
        self._rows = list(islice(rows, most + 1))
        self.next: str | None = None
        self.work = 0

    def journals(self) -> Iterator[tuple[bytes, Journal]]:
        for place, (row, journal) in enumerate(self._rows, 1):
            yield row, journal
            self.work += 1
            if (self.work >= self._most or self._bytes >= STEP_BYTES) and place < len(self._rows):
                self.next = row.hex()
                return

    def departed(self) -> Iterator[Departed]:
        entries = self._table.journals[self._actor].entries
        for row, journal in self.journals():
            if not journal.waits or journal.key is None or not (departure := paths.read_departure(entries, row)).expected:
                continue
            self.work += MESSAGE_WORK + len(departure.expected) + len(departure.instead)
            if self._is_first(journal):
                ends = [event.wait for event in departure.expected if event.kind is EventKind.ENDED]
                marks = {wait: entries.get(row + paths.failure_id(wait)) for wait in ends}
                stopped = frozenset(wait for wait, mark in marks.items() if mark is not None and mark_of(mark) is MarkKind.INTERRUPTED)
                yield Departed(Party(self._actor, journal.key), row, journal, departure, stopped)

    def _is_first(self, journal: Journal) -> bool:
        """Return False for a requeued letter that waits behind another message."""
        actor = self._table[self._actor]
        if actor.topics:  # These rules can't see the first record of a topic, but no message runs before a begun message has ended.
            return not actor.begun or (journal.topic, journal.seq) in actor.begun
        return self.message_of(journal) is not None

    def message_of(self, journal: Journal) -> Message | None:
        """Return the message of a journal if it is the first in its mailbox."""
        if not journal.waits or journal.key is None or (first := self._table.first_mail(Party(self._actor, journal.key))) is None:
            return None
        self._bytes += len(first.data or b"")
        return first if Identity.of(first)[:2] == (journal.topic, journal.seq) else None


def why_unknown(table: ActorTable, actor: str, key: str) -> str:
    """Return why an actor or its key can't be scanned, or "". No key means all keys."""
    return misaddressed(table, actor, key) if key or actor not in table else ""


def accept_path(table: ActorTable, command: AcceptPath, index: int) -> Result:
    if refusal := why_unknown(table, command.actor, command.key):
        return Refused(refusal)
    scan = Scan(table, command.actor, command.key, command.after, command.most)
    count = 0
    for departed in scan.departed():
        if departed.id == command.path:
            _waive(table, departed)
            _run_again(table, departed.party, index)
            count += 1
    return Stepped({"accepted": count}, scan.next)


def _waive(table: ActorTable, departed: Departed) -> None:
    party = departed.party
    topic = departed.journal.topic
    seq = departed.journal.seq
    expected = departed.departure.expected
    events = [PathEvent(EventKind.FORGOTTEN if each.kind is EventKind.ENDED else EventKind.WAIVED, each.wait) for each in expected]
    # A wait that the method no longer stops must be free to get its real outcome.
    marks = [Mark(paths.failure_id(wait), topic, seq, None, wait) for wait in sorted(departed.stopped)]
    note = PathNote(topic, seq, events, departure=Departure(departed.departure.number))
    table.journals.take_notes(party, Notes(marks=marks, paths=[note]))
    for event in expected:
        if event.kind is EventKind.ASK:  # The callee continues, but nobody waits for it, so it must not count towards a deadlock.
            table.asks.withdraw(party, event.wait)
    names = [("the end of " if each.kind is EventKind.ENDED else "") + paths.describe_event(each) for each in expected[:NAMED_EVENTS]]
    others = f" and {len(expected) - len(names)} more" if len(expected) > len(names) else ""
    finding = f"an operator has accepted the path {departed.id}, which leaves out {', '.join(names)}{others}"
    table.histories.note_acceptance(party, topic, seq, finding)


def _run_again(table: ActorTable, party: Party, index: int) -> None:
    """End the pause of a message, and fence an attempt that has read the old journal."""
    actor = table[party.actor]
    if (keys := table.keyed.get(party.actor)) is None:
        table.end_turn(actor)
        return
    if party.key in keys.grants:
        table.notify(actor)
        actor.fenced = index
    keys.restart(keys.rows.head(party.key))
    table.stirred[party.actor] = None

"""Salvages the journals of messages.

A journal, its entries and their outcomes repeat each other, so a lost journal or entry can be built again. A lost answer becomes an error,
and a step without its result counts as one that was running at a crash. A strict path that has lost events gets their beginnings back.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from typing import Final, TypeVar

from coterie.node.maintenance.salvage.letters import OldLetters
from coterie.node.maintenance.salvage.losses import Loss
from coterie.node.maintenance.salvage.part import Remains
from coterie.node.maintenance.salvage.waits import NO_OUTCOME, OldWaits, entry_for, intact_waits
from coterie.proto.formats import FORMAT_14
from coterie.state.durable import paths
from coterie.state.durable.asks import KEPT, Answer, Origin, Party
from coterie.state.durable.journal_entries import ENTRIES, JOURNALS, LETTERS, ORPHANS, Entry, Journal, journal_key
from coterie.state.durable.journal_values import MarkKind, PathNote, kind_of_wait, mark_of
from coterie.state.durable.messages import TICKS, Ask, Identity, Output, size_of
from coterie.state.durable.table import ActorTable
from coterie.state.table_kinds import Kind
from coterie.state.tables import END, Table, number_key, text_key

V = TypeVar("V")

_DIGEST: Final = 16  # This is the size in bytes of the key's digest that begins a row, and of the id that ends an entry's row.
_Row = tuple[str, bytes]  # The pair holds an actor, and a key in one of its tables.


class OldJournals:
    """Call `load` before any ask gets an answer, and `finish` after the last one has.

    Args:
        error: Stands for a lost answer.

    Attributes:
        damaged: The actors that have lost a journal or an entry.
    """

    def __init__(self, old: Remains, actors: ActorTable, letters: OldLetters, waits: OldWaits, error: Output) -> None:
        self._old = old
        self._actors = actors
        self._journals = actors.journals
        self._letters = letters
        self._waits = waits
        self._error = error
        self._rebuilt: dict[_Row, Journal] = {}
        self._losses: dict[_Row, str] = {}  # This dict describes the loss of each entry. A loss matters only while its entry exists.
        self._untraced: Counter[str] = Counter()  # This counts, for each actor, the outcomes that are lost together with their entries.
        self._unexplained: Counter[str] = Counter()  # These lost entries have left no trace, and may have been parts of strict paths.
        self.damaged: set[str] = set()

    def load(self) -> Iterator[None]:
        for name, rows in self._journals.items():
            kept = self._actors.asks.kept[name]
            yield from self._copy(JOURNALS, rows.journals)
            yield from self._copy(ENTRIES, rows.entries)
            yield from self._copy(KEPT, kept)
            if self._missing(rows.journals) or self._missing(rows.entries):
                self.damaged.add(name)
                yield from self._rebuild(name)
                self._unexplained[name] = self._missing(rows.entries)
            self._untraced[name] = self._missing(kept)
            yield from self._check_entries(name)
        yield from self._copy(ORPHANS, self._journals.orphans)
        self._find_owners()
        for name, rows in self._journals.items():
            for row, body in self._old.rows(rows.journals.prefix):
                self._index(name, row, JOURNALS.decode(body))
                yield
        for (name, row), journal in self._rebuilt.items():
            self._index(name, row, journal)
        for name in +self._unexplained:
            for row, journal in list(self._journals[name].journals.items()):
                self._mend_path(name, row, journal)
                yield

    def _copy(self, kind: Kind[V], table: Table[V]) -> Iterator[None]:
        for row, body in self._old.rows(table.prefix):
            table.add(row, kind.decode(body))
            yield

    def _missing(self, table: Table[V]) -> int:
        return self._old.counts.get(table.prefix, 0) - len(table)

    # -- lost rows --------------------------------------------------------------------------------------------------------------

    def _rebuild(self, name: str) -> Iterator[None]:
        """Add the journals and entries that outcomes, open waits and the actor name."""
        entries = self._journals[name].entries
        for topic, seq in self._actors[name].begun:
            self._ensure(name, journal_key("", topic, seq), topic, "")
        for ask in (ask for caller, asks in self._actors.asks.open.items() if caller.actor == name for ask in asks.values()):
            if ask.origin.seq:
                row = journal_key(ask.caller.key, ask.origin.topic, ask.origin.seq)
                self._ensure(name, row, ask.origin.topic, ask.caller.key)
                if entries.get(row + ask.id) is None:
                    entries.add(row + ask.id, Entry(ask.id, ask.digest, b"", ask.callee, ask.label or ""))
        for wait in intact_waits(self._old, name):
            row = journal_key(wait.key, wait.topic, wait.seq)
            self._ensure(name, row, wait.topic, wait.key)
            if entries.get(row + wait.id) is None:
                entries.add(row + wait.id, entry_for(wait))
            yield
        for key, body in self._old.rows(KEPT.letter + text_key(name)):
            origin, digest, reply = KEPT.decode(body)
            row = key[:_DIGEST] + text_key(origin.topic) + number_key(origin.seq)
            self._ensure(name, row, origin.topic)
            kind = reply.target if reply.target in list(MarkKind) else ""  # The outcome of a mark repeats the mark's kind.
            entry = Entry(key[_DIGEST:], digest, kind.encode(), size=size_of(reply))
            if entries.get(row + entry.id) is None:
                entries.add(row + entry.id, entry)
                self._losses[name, row + entry.id] = (
                    "an outcome has lost its name and its order; if it is an error, a requeue gets it again"
                )
            yield

    def _ensure(self, name: str, row: bytes, topic: str, key: str | None = None) -> None:
        journals = self._journals[name].journals
        if journals.get(row) is None:
            journal = Journal(topic, int.from_bytes(row[-8:]), is_new=True, key=key)
            journals.add(row, journal)
            self._rebuilt[name, row] = journal

    def _check_entries(self, name: str) -> Iterator[None]:
        """Give each intact entry its journal and its outcome."""
        rows = self._journals[name]
        kept = self._actors.asks.kept[name]
        for key, body in self._old.rows(rows.entries.prefix):
            entry = ENTRIES.decode(body)
            row = key[:-_DIGEST]
            if row[_DIGEST:].startswith(text_key("")):
                self._ensure(name, row, "")
            # Nothing names the topic of this entry's letter, so a requeue of that letter won't run.
            if (journal := rows.journals.get(row)) is None:
                rows.entries.remove(key)
                self._untraced[name] += not entry.size
            elif entry.size and kept.get(row[:_DIGEST] + entry.id) is None:
                self._untraced[name] -= 1
                if (kind := mark_of(entry)) is not None:
                    outcome = Output(
                        "reply" if kind is MarkKind.GUARD else "error", kind.value, b"damage on a disk has destroyed this error"
                    )
                    kept.add(row[:_DIGEST] + entry.id, Answer(Origin(journal.topic, journal.seq, 0), b"", outcome))
                    effect = "so its message is stuck until you skip it" if kind is MarkKind.RAISED else "but that failure stays"
                    self._losses[name, key] = f"the error of {entry.label!r} is lost, {effect}"
                elif (wait := kind_of_wait(entry)) is not None:
                    outcome = self._waits.outcome_of(name, row, entry)
                    kept.add(row[:_DIGEST] + entry.id, Answer(Origin(journal.topic, journal.seq, 0), b"", outcome))
                    if outcome is NO_OUTCOME:
                        what = f"the {wait.value} {entry.label!r}" if entry.label else f"a {wait.value}"
                        self._losses[name, key] = f"the outcome of {what} is lost, so its message is stuck until you skip it"
                elif entry.callee is None and entry.label:
                    entry.size = entry.arrived = entry.got = 0
                    self._losses[name, key] = f"the result of the step {entry.label!r} is lost, so that step runs again with its message"
                else:
                    kept.add(row[:_DIGEST] + entry.id, Answer(Origin(journal.topic, journal.seq, 0), entry.digest, self._error))
                    callee = f"the actor {entry.callee}" if entry.callee else "an actor"
                    self._losses[name, key] = f"the answer of {callee} is lost, so that ask raises, and may have had its effect"
                rows.entries.replace(key, entry)
            yield

    def _mend_path(self, name: str, row: bytes, journal: Journal) -> None:
        """Give a strict path the beginnings of all waits that its journal has."""
        rows = self._journals[name]
        entries = sorted(self._journals.entries(name, row), key=lambda entry: entry.begun)
        if MarkKind.PATH not in map(mark_of, entries):
            return
        events = paths.read_path(entries, 0.0, is_cancelled=False, is_too_late=False).events
        begun = {event.wait for event in events if event.kind in paths.BEGINNINGS}
        # Without its beginning, a wait would count as new, and would run again despite its stored outcome.
        lost = [paths.beginning_of(each, each.id) for each in entries if not mark_of(each) and each.id not in begun]
        if not lost:
            return
        journal.count += 1
        rows.journals.replace(row, journal)
        paths.store_note(rows.entries, row, PathNote(journal.topic, journal.seq, lost), journal.count, time.time())
        self._unexplained[name] -= 1
        self._losses[name, row + paths.FIRST_ID] = (
            "a message has lost the order of some outcomes, and perhaps its patches, so it may stop with PathChanged; "
            "check its effects before you accept its path"
        )

    def _find_owners(self) -> None:
        """Complete the rebuilt journals from their entries, letters and callers."""
        for name, rows in self._journals.items() if self._rebuilt else ():
            for key, body in self._old.rows(rows.letters.prefix):
                if (journal := self._rebuilt.get((name, LETTERS.decode(body)))) is not None:
                    journal.letter_at = int.from_bytes(key[:8])
            for key, entry in rows.entries.items():
                if (held := _held_by(entry)) in self._rebuilt:
                    self._rebuilt[held].holders.append(text_key(name) + key)
        for (name, row), journal in self._rebuilt.items():
            # In doubt, a journal counts as waiting, since `finish` looks for its message before it frees anything.
            journal.waits = not (journal.letter_at or (name, row) in self._letters.journals)
            for entry in self._journals.entries(name, row):
                journal.count = max(journal.count, entry.begun, entry.arrived, entry.got)
                journal.round = max(journal.round, entry.round)
                journal.has_steps |= entry.callee is None
            journal.round += not journal.waits

    def _index(self, name: str, row: bytes, journal: Journal) -> None:
        """Save a journal with the owners that it still has."""
        journal.holders = [holder for holder in journal.holders if self._old.get(ENTRIES.letter + holder) is not None]
        has_owner = journal.waits or journal.holders or journal.letter_at or (name, row) in self._letters.journals
        if not has_owner and name in self._letters.lost:  # The copy of a lost letter may still need this journal.
            journal.letter_at = int(time.time() * 1000)
        self._journals[name].journals.replace(row, journal)
        if journal.letter_at:
            self._journals[name].letters.add(number_key(journal.letter_at) + row, row)
        elif not has_owner:
            self._abandon(name, row)

    def _abandon(self, name: str, row: bytes) -> None:
        if self._journals.orphans.get(text_key(name) + row) is None:
            self._journals.orphans.add(text_key(name) + row, (name, row))

    # -- later commands ---------------------------------------------------------------------------------------------------------

    def is_doubtful(self, caller: Party, ask: Ask) -> bool:
        """Return whether a lost row may have decided if this ask sends a message."""
        if caller.actor not in self.damaged or ask.id in self._actors.asks.open.get(caller, ()):
            return False
        outcome = self._actors.asks.outcome(caller, ask.id, ask.digest)
        return self._untraced[caller.actor] > 0 if outcome is None else outcome.kind == "error"

    def finish(self) -> Iterator[Loss]:
        for name, rows in self._journals.items():
            for row, journal in [each for each in rows.journals.items() if self._lacks_message(name, *each)]:
                journal.waits = False
                journal.round += 1
                rows.journals.replace(row, journal)
                if not journal.holders:
                    self._abandon(name, row)
                    text = "a lost message or letter had begun asks or steps; if you send it anew, it repeats them"
                    yield Loss("outcomes", name, journal.key or "", text)
        self._journals.sweep(1 << 62)  # All journals are swept at once, since their open asks could form a cycle.
        for (name, key), text in self._losses.items():
            if name in self._journals and self._journals[name].entries.get(key) is not None:
                yield Loss("outcomes", name, self._journals[name].journals[key[:-_DIGEST]].key or "", text)
        for name, count in (+self._untraced).items():
            yield Loss("outcomes", name, "", f"asks or steps are lost with their names, so a message may repeat their effects: {count}")
        for name, count in (+self._unexplained).items():
            if self._actors.format >= FORMAT_14 and name in self._actors and self._actors[name].finish:
                text = (
                    "entries of journals are lost, so a message may take another path unnoticed; finish begun messages with unchanged code"
                )
                yield Loss("outcomes", name, "", f"{text}: {count}")

    def _lacks_message(self, name: str, row: bytes, journal: Journal) -> bool:
        if not journal.waits or (journal.topic and not journal.topic.startswith(TICKS)):
            return False
        messages = self._actors.waiting_mail(name)
        if (keys := self._actors.keyed.get(name)) is not None:
            messages = (waiting.message for _, waiting in keys.rows.mail.items(row[:_DIGEST], row[:_DIGEST] + END))
        return not any(each.data is not None and Identity.of(each)[:2] == (journal.topic, journal.seq) for each in messages)


def _held_by(entry: Entry) -> _Row:
    """Return the journal of an entry's failed callee, or an empty row."""
    if entry.callee is None or entry.failure is None or entry.failure.identity is None:
        return "", b""
    return entry.callee.actor, journal_key(entry.callee.key, *entry.failure.identity[:2])

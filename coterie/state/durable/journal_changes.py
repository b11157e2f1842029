"""Keeps the latest steps of a journal in memory, instead of in rows. Pure code.

Most journals are freed before anybody reads them, so their rows are never written. Any other use of a key's journals, and each
commit or snapshot of the state, writes the rows first (`Table.deferred`). So no rule, read or stored format can tell the difference.
"""

from __future__ import annotations

from zlib import crc32

from coterie.state.durable.asks import Answer
from coterie.state.durable.journal_entries import Entry, Journal, JournalRows
from coterie.state.table_kinds import DIGEST_BYTES
from coterie.state.tables import ROW_WEIGHT, Table, Tables, pack


class JournalChanges:
    """The changes of one journal that its tables lack.

    Any use of the tables for the same key may write the changes. Don't use this object after that.

    Attributes:
        is_written: Whether the tables have an earlier version of the journal.
        entries, outcomes: The changed entries and the new outcomes, by their ids.
    """

    __slots__ = ("_kept", "_replaced", "_row", "_rows", "_tables", "_weight", "entries", "is_written", "journal", "outcomes")

    def __init__(self, tables: Tables, rows: JournalRows, kept: Table[Answer], row: bytes, journal: Journal, is_written: bool) -> None:
        self._tables = tables
        self._rows = rows
        self._kept = kept
        self._row = row
        self.journal = journal
        self.is_written = is_written
        self.entries: dict[bytes, Entry] = {}
        self.outcomes: dict[bytes, Answer] = {}
        self._replaced: set[bytes] = set()  # The ids of the changed entries that have a row.
        self._weight = 0  # The share of these changes in `Tables.weight`, which bounds their memory too.

    def get(self, entry_id: bytes) -> Entry | None:
        entry = self.entries.get(entry_id)
        return self._rows.entries.get(self._row + entry_id, writes_deferred=False) if entry is None and self.is_written else entry

    def put(self, entry: Entry, outcome: Answer | None = None) -> None:
        """Add or replace an entry, and add its outcome."""
        if self.is_written and entry.id not in self.entries and self.get(entry.id) is not None:
            self._replaced.add(entry.id)
        self.entries[entry.id] = entry
        if outcome is not None:
            self.outcomes[entry.id] = outcome
        # Replicas write the rows at different times, or never. So their digests count the change now, and leave out `write`.
        data = pack((self._rows.entries.prefix, self._row, self.journal, entry, outcome))
        self._tables.written += crc32(data)
        weight = ROW_WEIGHT + len(data)
        self._weight += weight
        self._tables.weight += weight

    def write(self) -> None:
        """Turn the changes into rows. It reads no disk, so it can't fail halfway."""
        journals, entries, _ = self._rows
        written = self._tables.written
        (journals.replace if self.is_written else journals.add)(self._row, self.journal)
        for entry_id, entry in self.entries.items():
            (entries.replace if entry_id in self._replaced else entries.add)(self._row + entry_id, entry)
        for entry_id, outcome in self.outcomes.items():
            self._kept.add(self._row[:DIGEST_BYTES] + entry_id, outcome)
        self._tables.written = written
        self._tables.weight -= self._weight

    def discard(self) -> list[Entry]:
        """Remove a journal that has no rows. Returns its entries, ordered like rows."""
        journals, entries, _ = self._rows
        group = self._row[:DIGEST_BYTES]
        del journals.deferred[group][self._row]
        if not journals.deferred[group]:
            del journals.deferred[group]
        journals.note_removed([self._row])
        entries.note_removed([self._row + each for each in self.entries])
        self._kept.note_removed([group + each for each in self.outcomes])
        self._tables.weight -= self._weight
        return [self.entries[each] for each in sorted(self.entries)]


class ChangedJournals:
    """The `JournalChanges` of one actor. No method here writes rows."""

    def __init__(self, tables: Tables, rows: JournalRows, kept: Table[Answer]) -> None:
        self._tables = tables
        self._rows = rows
        self._kept = kept
        # This maps the digest of each key to the changes of its journals, by their rows.
        self._groups: dict[bytes, dict[bytes, JournalChanges]] = {}
        rows.journals.deferred = rows.entries.deferred = kept.deferred = self._groups

    def find(self, row: bytes) -> JournalChanges | None:
        """Return the object that takes the changes of a journal, if the journal exists."""
        if (changes := self._groups.get(row[:DIGEST_BYTES], {}).get(row)) is not None:
            return changes
        journal = self._rows.journals.get(row, writes_deferred=False)
        return None if journal is None else self.add(row, journal, is_written=True)

    def add(self, row: bytes, journal: Journal, is_written: bool = False) -> JournalChanges:
        changes = JournalChanges(self._tables, self._rows, self._kept, row, journal, is_written)
        self._groups.setdefault(row[:DIGEST_BYTES], {})[row] = changes
        return changes

    def has_entry(self, row: bytes, entry_id: bytes) -> bool:
        return (changes := self.find(row)) is not None and changes.get(entry_id) is not None

    def has_outcome(self, row: bytes, entry_id: bytes) -> bool:
        """Return whether any journal of the same key has an outcome with this id."""
        for changes in self._groups.get(row[:DIGEST_BYTES], {}).values():
            if entry_id in changes.outcomes:
                return True
        return self._kept.get(row[:DIGEST_BYTES] + entry_id, writes_deferred=False) is not None

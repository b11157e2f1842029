"""Checks the rows of the shared state against their indexes and stored counts.

The declarations in `state.table_kinds` give the checks of single tables. This module adds the references between tables.
See docs/internals/formats.md, from "Tables" on. A reference costs one look-up, so memory doesn't grow with the rows.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import msgpack
import msgspec

from coterie.actors.buffer.format import KEY_SHARED, block_key, unpack_document, unpack_rows_head, unpack_state
from coterie.actors.disk.lmdb_format import META, unpack_sealed, unseal
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.node.maintenance import row_check, wait_check
from coterie.node.maintenance.findings import Reporter
from coterie.node.maintenance.stored_rows import StoredRows
from coterie.proto.command_state import CHUNKS, decode_block
from coterie.proto.errors import WireError

# Importing `state` loads the declarations of all tables.
from coterie.state import state as _state  # noqa: F401
from coterie.state.durable import asks, journal_entries, letters, mailbox, node_waits, receipts, shown_values, timers
from coterie.state.durable import key_tables as key_rows
from coterie.state.durable.key_tables import mail_key, row_key
from coterie.state.durable.keys import decode_row
from coterie.state.durable.letters import FATES, FATES_IN_ROW, NUMBERS, OPEN_LETTERS, Fate
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.table import NAMED_STATES
from coterie.state.durable.timers import Due, due_key, timer_key
from coterie.state.map_tables import MAP_ROWS
from coterie.state.remembered_ids import ENDS, IDS
from coterie.state.stores import entries
from coterie.state.stores.entries import ttl_class
from coterie.state.table_kinds import KINDS, Kind, Scope, kind_at, prefix_of, table_name
from coterie.state.tables import number_key, pack, text_key, time_key, unpack
from coterie.state.tasks import arguments, lines, records
from coterie.state.tasks.commands import TaskRecord

_DELAYED: Final = b"\xf1"
_ID: Final = TaskRecord.__struct_fields__.index("id")
_UNDECODABLE: Final = (ValueError, TypeError, LookupError, WireError, msgspec.DecodeError, msgpack.UnpackException)


Targets = Iterator[tuple[bytes, bytes | None]]  # Each pair holds a key that a row needs, and its value if the row determines it.


class References:
    """The stored state of one transaction.

    Args:
        seconds: After this time, it leaves out the sums over the rows of a key or a class.

    Attributes:
        table: LMDB's table with the rows. None if there is none, or if the state is unreadable, which other checks report.
    """

    def __init__(self, view: LmdbView, report: Reporter, seconds: float = math.inf) -> None:
        self._view = view
        self._report = report
        self.table: str | None = None
        self._rows = 0
        self._counts: dict[bytes, int] = {}
        self._stores: dict[bytes, str] = {}
        self._in_memory: set[str] = set()  # These tasks have no row.
        self._last_letter = 0
        # For each table, this is the stored sum of bytes, less the bytes of the letters checked so far.
        self._letter_bytes: Counter[bytes] = Counter()
        self._checked: Counter[bytes] = Counter()  # This counts the checked rows of letters and fates, by table.
        self._open_fates = 0  # The checked rows of fates show this many open letters.
        self._unknown: set[str] = set()  # These tables were already reported as unknown.
        self._counters: dict[bytes, key_rows.Counters] = {}  # The key is the digest of the actor's class.
        self._callers: set[bytes] = set()  # This set holds the digests of the actor and the key of each caller with an open ask.
        try:
            self._load(view.get(META, KEY_SHARED) or b"")
        except _UNDECODABLE:
            self.table = None
        rows = StoredRows(view, self.table or "", seconds)
        self._row_check = row_check.RowCheck(rows, report)
        self._wait_check = wait_check.WaitCheck(rows, report, self._callers)

    def _load(self, sealed: bytes) -> None:
        head = unpack_sealed(KEY_SHARED, sealed, unpack_rows_head)
        if head is None:
            if any(kind == "tables" for kind, *_ in islice(self._state(sealed), 3)):  # At most two rows come before the row "tables".
                self._report.damage("state", "the shared state has tables, but its head names no rows")
            return
        self._rows = head.rows
        for kind, *row in self._state(sealed):
            if kind == "tables":
                self.table = head.table
                self._counts = dict(row[0])
            elif kind == "store_tables":
                self._stores = {text_key(name): name for name, *_ in row[0]}
            elif kind == "tasks_in_memory":
                self._in_memory.update(task[_ID] for task in unpack(row[0]))
            elif kind == "actors_11":
                self._last_letter = row[1]
            elif kind == "actor_keys":
                self._counters[text_key(row[0])] = decode_row(row[1])[0]
            elif kind == "actor_asks":
                self._callers.update(text_key(actor) + text_key(key) for (actor, key), *_ in unpack(row[0]))
            elif kind == "actor":
                actor = msgspec.msgpack.decode(row[0], type=ActorRecord)
                self._letter_bytes[OPEN_LETTERS.letter + text_key(actor.name)] = actor.letter_bytes

    def _state(self, sealed: bytes) -> Iterator[Any]:
        head = unpack_sealed(KEY_SHARED, sealed, unpack_state)
        unpacker = msgpack.Unpacker(max_buffer_size=0)
        for number in range(head.blocks):
            key = block_key(head.index, number)
            kind, chunks = decode_block(unpack_sealed(key, self._view.get("shared", key) or b"", unpack_document))
            for chunk in chunks if kind == CHUNKS else ():
                unpacker.feed(chunk)
                yield from unpacker

    def check_row(self, key: bytes, body: bytes) -> None:
        """Check that an intact row can be decoded, and that its targets exist."""
        if self.table is None:
            return
        if (kind := kind_at(key)) is None:
            self._report_unknown(key)
            return
        try:
            row = kind.decode(body)
            targets = list(self._targets(kind, key, row))
            self._check_letters(self.table, key, body)
            if kind in row_check.CHECKED:
                self._row_check.check_row(kind, key, row)
            if kind in wait_check.CHECKED:
                self._wait_check.check_row(kind, key, row)
        except _UNDECODABLE:
            self._report.damage("reference", f"a row of {table_name(key)} can't be decoded")
            return
        for target, expected in targets:
            value = self._view.get(self.table, target)
            if value is None:
                self._report.damage("reference", f"a row of {table_name(key)} refers to a missing row of {table_name(target)}")
            elif expected is not None and unseal(target, value) not in (expected, None):
                # A wrong checksum is ignored here, because the scan reports it.
                self._report.damage("reference", f"a row of {table_name(key)} contradicts its row of {table_name(target)}")

    def _report_unknown(self, key: bytes) -> None:
        if (name := table_name(key)) not in self._unknown:
            self._unknown.add(name)
            self._report.damage(
                "unknown table", f"the shared state has {name}", "Keep the files, and use the version of coterie that wrote them"
            )

    def _check_letters(self, table: str, key: bytes, body: bytes) -> None:
        """Check what keeps a letter from being requeued twice."""
        if key.startswith(FATES.letter):
            fates = FATES.decode(body)
            if len(fates) != FATES_IN_ROW or max(fates) > max(Fate):
                raise ValueError("these are no fates")
            self._checked[FATES.letter] += 1
            self._open_fates += fates.count(Fate.OPEN)
        elif key.startswith(OPEN_LETTERS.letter):
            letter = OPEN_LETTERS.decode(body)
            self._checked[prefix_of(key)] += 1
            self._letter_bytes[prefix_of(key)] -= letter.size
            row = _fates_key(letter.id)
            sealed = self._view.get(table, row)
            stored = sealed and unseal(row, sealed)
            if stored and FATES.decode(stored)[letter.id % FATES_IN_ROW] != Fate.OPEN:
                self._report.damage("reference", f"a row of {table_name(key)} contradicts its row of {table_name(row)}")
            if letter.id > self._last_letter:
                self._report.damage(
                    "reference", f"a row of {table_name(key)} has the id {letter.id}, but the last one is {self._last_letter}"
                )

    def _targets(self, kind: Kind[Any], key: bytes, row: Any) -> Targets:
        if kind.scope is Scope.OTHER:
            yield from self._targets_of_tasks(kind, key, row)
            yield from self._targets_of_stores(kind, key, row)
            return
        if kind.scope is Scope.ACTOR:
            yield NAMED_STATES.letter + kind.actor_in(key), None
        yield from _targets_of_ids(kind, key, row)
        yield from _targets_of_mail(kind, row)
        yield from _targets_of_keys(kind, key, row)
        yield from _targets_of_journals(kind, key, row)

    def _targets_of_tasks(self, kind: Kind[Any], key: bytes, row: Any) -> Targets:
        match kind:
            case records.TASKS:
                yield records.PLACES.letter + row.id.encode(), key
                if isinstance(row.arguments, arguments.Unread):
                    yield arguments.ARGUMENTS.letter + row.id.encode(), None
            case records.PLACES:
                yield row, None
            case arguments.ARGUMENTS:
                yield from self._task(key[1:].decode())
            case records.DUE:
                yield records.TASKS.letter + prefix_of(key)[1:] + _DELAYED + number_key(row[1]), None
            case records.EXPIRING:
                yield from self._task(row[1])
            case records.TROUBLED:
                yield from self._task(row)
            case lines.ENDS:
                yield from ((lines.LINKS.letter + number_key(turn), None) for turn in row)
            case lines.LINKS:
                task_id, *turns = row
                yield from self._task(task_id)
                yield from ((lines.LINKS.letter + number_key(turn), None) for turn in turns if turn)

    def _targets_of_stores(self, kind: Kind[Any], key: bytes, row: Any) -> Targets:
        match kind:
            case entries.VALUE_ROWS | entries.GROUP_ROWS:
                place = pack((kind is entries.VALUE_ROWS, row.revision))
                yield entries.PLACES.letter + text_key(self._stores[prefix_of(key)[1:]], row.key), place
                if row.ttl is not None:
                    yield entries.EXPIRING.letter + ttl_class(row.ttl).to_bytes(2) + number_key(row.revision), None
            case entries.EXPIRING:
                store = row[0]
                yield store[0].encode() + text_key(store[1:]) + key.removeprefix(prefix_of(key)), None

    def _task(self, task_id: str) -> Iterator[tuple[bytes, None]]:
        if task_id not in self._in_memory:
            yield records.PLACES.letter + task_id.encode(), None

    def check_counts(self, found: Counter[bytes]) -> None:
        """Compare the numbers of all rows, by `prefix_of`, with the stored state."""
        if self.table is None:
            return
        if found.total() != self._rows:
            self._report.damage("row", f"the shared state has {found.total()} rows, but its head says {self._rows}")
        totals: Counter[Kind[Any]] = Counter()
        for prefix in sorted({*found, *self._counts} - {MAP_ROWS.letter}):
            if (kind := kind_at(prefix)) is None:
                self._report_unknown(prefix)
                continue
            totals[kind] += found[prefix]
            if found[prefix] != (stored := self._counts.get(prefix, 0)):
                self._report.damage("count", f"{table_name(prefix)} has {found[prefix]} rows, but the shared state has counted {stored}")
        for index in KINDS.values():
            if index.index_of and totals[index] != (rows := sum(totals[each] for each in index.index_of)):
                self._report.damage("count", f"{table_name(index.letter)} has {totals[index]} rows, but is the index of {rows}")
        for actor, counters in self._counters.items():
            self._row_check.check_counters(actor, counters)
        # The sums say nothing unless this object has decoded all of their rows.
        if all(self._checked[prefix] == found[prefix] for prefix in (FATES.letter, *self._letter_bytes)):
            name = table_name(OPEN_LETTERS.letter)
            if self._open_fates != totals[OPEN_LETTERS]:
                self._report.damage("count", f"{name} has {totals[OPEN_LETTERS]} rows, but {self._open_fates} letters are open")
            if any(self._letter_bytes.values()):
                self._report.damage("count", f"the letters in {name} have another size than their actor has counted")


def _targets_of_ids(kind: Kind[Any], key: bytes, row: Any) -> Targets:
    """Yield the other row of a remembered id."""
    name = prefix_of(key).removeprefix(kind.letter)
    if kind is IDS:
        yield ENDS.letter + name + time_key(row.until) + key[kind.prefix_bytes :], None
    elif kind is ENDS:
        yield IDS.letter + name + row[1], None


def _targets_of_mail(kind: Kind[Any], row: Any) -> Targets:
    """Yield the targets of the rows of messages, tickets and letters."""
    match kind:
        case mailbox.NAMED_MAIL | key_rows.MAIL:
            if row.ticket:
                yield receipts.TICKETS.letter + row.ticket, None
        case receipts.EXPIRING:
            yield receipts.TICKETS.letter + row[1], None
        case letters.OPEN_LETTERS:
            yield _fates_key(row.id), None
            if row.number:
                yield NUMBERS.letter + number_key(row.number), NUMBERS.encode((row.actor, row.id))
        case letters.NUMBERS:
            name, letter_id = row
            yield OPEN_LETTERS.letter + text_key(name) + number_key(letter_id), None


def _targets_of_keys(kind: Kind[Any], key: bytes, row: Any) -> Targets:
    """Yield the targets of keys and timers. `timers.FAILED` may outlast both."""
    actor = kind.actor_in(key)
    match kind:
        case key_rows.HEADS:
            yield from _targets_of_head(actor, row)
        case key_rows.STATES | key_rows.STUCK:
            yield key_rows.HEADS.letter + key[1:], None
        case key_rows.LINES:
            yield key_rows.HEADS.letter + actor + row_key(row.key), None
        case shown_values.SHOWN if row.key:
            yield key_rows.HEADS.letter + actor + row_key(row.key), None
            yield from ((shown_values.LABELS.letter + actor + each, None) for each in shown_values.label_rows(row.key, row.shown.labels))
        case shown_values.LABELS:
            yield shown_values.SHOWN.letter + actor + text_key(row), None
        case timers.TIMERS:
            if row.key:
                yield key_rows.HEADS.letter + actor + row_key(row.key), None
            if not row.seq:
                due = Due(row.filed, row.key, row.name)
                yield timers.DUE.letter + actor + due_key(due), timers.DUE.encode(due)
            elif not row.key:
                yield mailbox.NAMED_MAIL.letter + actor + number_key(row.seq), None
        case timers.DUE:
            if row.wait:
                yield node_waits.OPEN_WAITS.letter + actor + row.wait, None
            elif row.name:
                yield timers.TIMERS.letter + actor + timer_key(row.key, row.name), None
            else:
                yield key_rows.HEADS.letter + actor + row_key(row.key), None


def _targets_of_head(actor: bytes, head: key_rows.Head) -> Targets:
    if head.version:
        yield key_rows.STATES.letter + actor + row_key(head.key), None
    if head.shows:
        yield shown_values.SHOWN.letter + actor + text_key(head.key), None
    if head.error:
        yield key_rows.STUCK.letter + actor + row_key(head.key), pack(head.key)
    if head.waiting:
        yield from ((key_rows.MAIL.letter + actor + mail_key(head.key, position), None) for position in {head.handled + 1, head.received})
    if head.place:
        yield key_rows.LINES.letter + actor + number_key(head.line) + number_key(head.place), None
    if head.retry_at:
        yield timers.DUE.letter + actor + due_key(Due(head.retry_at, head.key, "")), None


def _targets_of_journals(kind: Kind[Any], key: bytes, row: Any) -> Targets:
    """Yield the targets of journals. A row of `ORPHANS` may outlast its own."""
    actor = kind.actor_in(key)
    party = key[1:33]  # These bytes are the digests of the actor and of its key.
    match kind:
        case journal_entries.JOURNALS:
            if row.letter_at:
                yield journal_entries.LETTERS.letter + actor + number_key(row.letter_at) + key[17:], pack(key[17:])
        case journal_entries.ENTRIES:
            yield journal_entries.JOURNALS.letter + key[1:].removesuffix(row.id), None
            if row.size:
                yield asks.KEPT.letter + party + row.id, None
        case journal_entries.LETTERS:
            yield journal_entries.JOURNALS.letter + actor + row, None
        case node_waits.OPEN_WAITS:
            yield journal_entries.ENTRIES.letter + actor + journal_entries.journal_key(row.key, row.topic, row.seq) + row.id, None
            if row.due:
                yield timers.DUE.letter + actor + due_key(row.filed), timers.DUE.encode(row.filed)
        case asks.KEPT:
            yield journal_entries.ENTRIES.letter + party + text_key(row.origin.topic) + number_key(row.origin.seq) + key[33:], None


def _fates_key(letter_id: int) -> bytes:
    return FATES.letter + number_key(letter_id // FATES_IN_ROW)

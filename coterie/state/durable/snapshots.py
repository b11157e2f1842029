"""Turns the actors into the rows of a snapshot, and loads such rows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from coterie.proto.command import UnknownCommand
from coterie.proto.formats import FORMAT_10, FORMAT_11, NEWEST_FORMAT
from coterie.state.durable import key_tables as key_rows
from coterie.state.durable.calls import Calls
from coterie.state.durable.history_tables import Draft, draft_row
from coterie.state.durable.keys import decode_row
from coterie.state.durable.outputs import Unkept
from coterie.state.durable.receipts import Counters, Labelled, ticket_row
from coterie.state.durable.replies import ActorRecord, fields_in
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import Due, Timer, TimerCounts, due_row, timer_row
from coterie.state.durable.user_rows import RETIRED
from coterie.state.table_kinds import Scope
from coterie.state.tables import Table, Tables, pack

ACTOR_ROWS: Final = frozenset(
    {"actors", "actors_10", "actors_11", "format", "actor", "actor_keys", "actor_asks", "actor_calls", "actor_row"}
)


class ActorSnapshots:
    def __init__(self, actors: ActorTable, tables: Tables) -> None:
        self._actors = actors
        self._tables = tables

    def rows_beside_tables(self) -> list[tuple[Any, ...]]:
        actors = self._actors
        return [
            ("actors", actors.sent, actors.receipts.row()),
            # Earlier versions refuse the next two rows, so each is written only from its format on.
            *([("actors_10", actors.numbered, pack(sorted(actors.unkept.items())))] if actors.format >= FORMAT_10 else []),
            *([("actors_11", actors.schedule.row(), actors.open_letters.last_id)] if actors.format >= FORMAT_11 else []),
            *([("format", actors.format)] if actors.format > FORMAT_11 else []),
            *(("actor", pack(fields_in(actors.format, actor, "retry", "asks_accepted", "reads", "born"))) for actor in actors.values()),
            *(
                ("actor_calls", name, pack((actors.calls[name], actors.timers[name].counts)))
                for name in actors
                if actors.format >= FORMAT_11
            ),
            *(("actor_keys", name, keys.row()) for name, keys in actors.keyed.items()),
            *([("actor_asks", actors.asks.row())] if actors.asks.open else []),
        ]

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return all rows, on the terms of `Table.items_for_snapshot`."""
        tables = [(table.prefix, table.items_for_snapshot()) for table in self._all_tables()]
        head = self.rows_beside_tables()
        rows = (("actor_row", prefix, key, _plain(value)) for prefix, items in tables for key, value in items)
        return (row for part in (head, rows) for row in part)

    def _all_tables(self) -> list[Table[Any]]:
        actors = self._actors
        receipts = actors.receipts
        # The digests of formats up to 12 depend on the order of this list. New tables need no entry here.
        first: list[Table[Any]] = [
            *(actors.marks, actors.states, actors.outbox, receipts.tickets, receipts.expiring, receipts.replies, receipts.plain),
            *(mailbox.rows for mailbox in actors.mailboxes.values()),
            *actors.asks.answers.values(),
            *actors.asks.kept.values(),
            *actors.journals.all_tables(),
            *actors.open_letters.all_tables(),
            *(table for timers in actors.timers.values() for table in (timers.rows, timers.due, timers.failed)),
            *(table for keys in actors.keyed.values() for table in keys.rows.all_tables()),
        ]
        return list(dict.fromkeys([*first, *self._tables.with_rows(Scope.ACTOR, Scope.ALL_ACTORS)]))

    def load(self, kind: str, row: list[Any]) -> None:
        actors = self._actors
        if kind == "actors":
            actors.sent = row[0]
            actors.receipts.counters = msgspec.msgpack.decode(row[1], type=Counters)
        elif kind == "actors_10":
            actors.clock.format = FORMAT_10
            actors.numbered = row[0]
            actors.unkept = dict(msgspec.msgpack.decode(row[1], type=list[tuple[str, Unkept]]))
        elif kind == "actors_11":
            actors.clock.format = FORMAT_11
            actors.schedule.load(row[0])
            actors.open_letters.last_id = row[1]
        elif kind == "format":
            if row[0] > NEWEST_FORMAT:
                raise UnknownCommand(f"shared state: the snapshot has format {row[0]}; this version knows {NEWEST_FORMAT}")
            actors.clock.format = row[0]
        elif kind == "actor":
            actors.add(msgspec.msgpack.decode(row[0], type=ActorRecord))
        elif kind == "actor_keys":
            counters, *rest = decode_row(row[1])
            actors.add_keys(row[0], counters).load(*rest)
        elif kind == "actor_calls":
            name = row[0]
            actors.calls[name], actors.timers[name].counts = msgspec.msgpack.decode(row[1], type=tuple[Calls, TimerCounts])
            if actors.timers[name].counts.uncounted is not None:
                actors.uncounted.add(name)
        elif kind == "actor_asks":
            actors.asks.load(row[0])
        else:
            prefix, key, value = row
            table = self._tables.at(prefix)
            table.add(key, value)
            # The snapshot has deleted rows that still await removal. Their class was loaded before them, so it is only now marked for
            # `ReviewActors`, which removes them.
            if table.kind is RETIRED and len(table) == 1:
                actors.unreviewed.update(name for name, keys in actors.keyed.items() if keys.rows.user.retired)


def _plain(value: object) -> object:
    """Return a row in a form that msgpack takes, and that its table encodes alike."""
    if isinstance(value, Due):
        return due_row(value)
    if isinstance(value, Labelled):
        return ticket_row(value)
    if isinstance(value, Draft):
        return draft_row(value)
    if isinstance(value, Timer):
        return timer_row(value)
    if isinstance(value, key_rows.Head):
        return key_rows.head_row(value)
    return msgspec.structs.astuple(value) if isinstance(value, msgspec.Struct) else value

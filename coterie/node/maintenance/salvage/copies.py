"""Salvages the tables that are declared as `Copied`, and refuses unknown ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from coterie.actors.buffer.storage import Row
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.part import Part, Remains
from coterie.state.commands import Command
from coterie.state.remembered_ids import ENDS, IDS, MESSAGES, TASKS, RememberedIds
from coterie.state.state import SharedState
from coterie.state.table_kinds import Copied, kind_at, table_name
from coterie.state.tables import text_key


def declared_rows(rows: Iterable[Row]) -> Iterator[Row]:
    """Yield all these rows. Raises Unsalvageable at one of an unknown table."""
    for row in rows:
        if kind_at(row[0]) is None:
            raise _unknown(row[0])
        yield row


def _unknown(key: bytes) -> Unsalvageable:
    return Unsalvageable(f"the shared state has {table_name(key)}, which a repair would drop. Use the version of coterie that wrote it")


class Copies(Part):
    """It loads first, so that the other parts can compare their rows with the copies."""

    def __init__(self, old: Remains, state: SharedState) -> None:
        super().__init__(old, state)
        self._losses: list[Loss] = []

    def load(self) -> Iterator[None]:
        actors = {text_key(name): name for name in self._state.actors}
        for prefix, count in self._old.counts.items():
            if (kind := kind_at(prefix)) is None:
                raise _unknown(prefix)
            if not isinstance(kind.salvage, Copied):
                continue
            table = self._state.tables.at(prefix)
            for key, body in self._old.rows(prefix):
                table.add(key, kind.decode(body))
                yield
            if len(table) < count:
                actor = actors.get(kind.actor_in(prefix), "")
                self._losses.append(Loss(kind.salvage.title, actor, "", f"rows are lost: {count - len(table)}"))
        yield from self._index_histories()
        letters = self._state.actors.function_letters
        for _, body in self._old.rows(letters.rows.prefix):
            letters.index(letters.rows.kind.decode(body))
            yield
        yield from self._mend_ids()

    def _mend_ids(self) -> Iterator[None]:
        """Keep each remembered id of which one row is intact, so that no repeat runs."""
        for name in (MESSAGES, TASKS):
            ids = RememberedIds(self._state.tables, name)
            for key, body in self._old.rows(IDS.letter + name):
                ids.mend(key, IDS.decode(body).until)
                yield
            for _, body in self._old.rows(ENDS.letter + name):
                until, key = ENDS.decode(body)
                ids.mend(key, until)
                yield

    def _index_histories(self) -> Iterator[None]:
        """Index the intact records anew, so that an erasure finds them all."""
        for rows in self._state.actors.histories.values():
            rows.actor.history_bytes = 0
            for table in (rows.records, rows.suspects):
                for _, body in self._old.rows(table.prefix):
                    rows.count(table, table.kind.decode(body))
                    yield

    def screen(self, command: Command) -> Command:
        return command

    def finish(self) -> Iterator[Loss]:
        return iter(self._losses)

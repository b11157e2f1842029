"""Deliberate bugs that the `rows` world must find."""

from __future__ import annotations

from msgspec.structs import replace

from coterie.durable.call.call_rows import CallRows
from coterie.durable.following.positions import NextRead
from coterie.durable.turns.key_turn import KeyTurn
from coterie.state.durable import news, row_queries
from coterie.state.durable.followed import Followed
from coterie.state.durable.key_tables import KeyRows
from coterie.state.durable.user_rows import UserRows
from coterie.state.messages import StateRead
from coterie.state.tables import pack
from tests.sim.state.bugs import Patch


def rows_are_read_without_the_grant() -> Patch:
    """A node answers a call although it lags, or has a later turn."""
    original = row_queries.answer
    return row_queries, "answer", lambda table, query: original(table, replace(query, token=0))


def call_misses_the_rows_of_its_turn() -> Patch:
    """A call expects the node to have the changes of the previous call."""
    return CallRows, "layers", lambda self, name: [self.changes[name]] if name in self.changes else []


def failed_read_finds_no_rows() -> Patch:
    """A call continues with an empty page after a read has failed."""

    def obstruct(self, obstacle, read) -> None:
        self._reads.remove(read)
        read.set(row_queries.RowPage())

    return KeyTurn, "obstruct", obstruct


def clear_keeps_stored_rows() -> Patch:
    """The rules ignore a `clear`."""
    original = KeyRows.change_rows
    return KeyRows, "change_rows", lambda self, head, changes, stamp: original(self, head, replace(changes, clears=False), stamp)


def retired_rows_stay() -> Patch:
    """Nothing remembers a retired space."""
    return UserRows, "retire", lambda self, space: self.owners.remove(space)


def cursor_is_only_a_number() -> Patch:
    """A follower doesn't notice that its rows have begun anew."""
    return news, "_digest", lambda data: "0" * 2 * news.MARK_BYTES


def follower_trusts_a_lagging_node() -> Patch:
    """No quorum confirms the reads of followers."""
    return NextRead, "request", property(lambda self: StateRead(news.QUERY, pack(self.query), self.timeout, "local"))


def commit_wakes_no_follower() -> Patch:
    """A waiting read ends only at its deadline."""
    return Followed, "note_change", lambda self, actor, key: None


# The promise that each one breaks
BROKEN = {
    rows_are_read_without_the_grant: "reads",
    call_misses_the_rows_of_its_turn: "reads",
    failed_read_finds_no_rows: "reads",
    clear_keeps_stored_rows: "stored",
    retired_rows_stay: "sweep",
    cursor_is_only_a_number: "followers",
    follower_trusts_a_lagging_node: "followers",
    commit_wakes_no_follower: "progress",
}
ROW_BUGS = {bug.__name__: bug for bug in BROKEN}

"""Rows, keys, followers and watches for the test helpers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any
from uuid import UUID

from msgspec.structs import replace

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.durable.call.rows import K, Reading, V
from coterie.durable.caller.followers import Follower
from coterie.durable.caller.key_pages import KeyPages
from coterie.durable.caller.rows import RowReader
from coterie.durable.following.positions import FollowedRow, Position, T_co
from coterie.durable.hints import Key
from coterie.durable.rows import Rows, codecs_for
from coterie.durable.testing.local_node import LocalNode
from coterie.durable.testing.local_runner import no_node
from coterie.state.durable import news
from coterie.state.durable.asks import Party
from coterie.state.durable.row_queries import QUERY, RowPage, RowQuery, RowRange, decode_row_page
from coterie.state.durable.row_values import RowChanges
from coterie.state.tables import pack

# A `Read` has the signature of `LocalNode.read`: it takes a query's name and its encoded arguments.
Read = Callable[[str, bytes], LightFuture[bytes]]
GivenRows = Mapping[Rows[Any, Any], Mapping[Any, object]]


def store_given(node: LocalNode, party: Party, cls: type, given: GivenRows) -> None:
    """Store the rows with which a key begins. Raises InvalidRequest."""
    if not party.key:
        raise InvalidRequest("only keys have rows; pass key=… too")
    stored = node.table.keyed[party.actor].rows
    head = stored.create(party.key)
    for declared, values in given.items():
        codec, _ = codecs_for(declared, cls)
        if not hasattr(values, "items"):
            raise InvalidRequest(f"the rows {codec.name!r} are a {type(values).__name__}; give a dict of ids and values")
        changes = RowChanges(
            codec.name, codec.is_text, {codec.encode_id(each): codec.encode_unloaded(value) for each, value in values.items()}
        )
        changes.last = 0 if codec.is_text else max([0, *values])
        stored.change_rows(head, changes, "given")
    stored.save(head)


class LocalFollower(Follower[T_co]):
    """Ends its loop where a real one would wait, since only the test sends messages."""

    def __init__(self, read: Read, position: Position[T_co]) -> None:
        super().__init__(no_node, position)
        self._ask_node = read

    def _advance(self) -> None:
        if not self._position.has_item:
            query = replace(self._position.next_read().query, wait=0.0)
            self._position.take(news.decode_news(self._ask_node(news.QUERY, pack(query)).get(timeout=0)))

    def __next__(self) -> T_co:
        self._advance()
        if self._is_closed or not self._position.has_item:
            raise StopIteration
        return self._position.pop()

    def _item(self) -> T_co:
        if not (self._is_closed or self._position.has_item):
            raise TimeoutError("nothing new has come, and local actors are idle between the test's calls; send a message first")
        return super()._item()


class LocalKeyPages(KeyPages):
    def __init__(self, read: Read, name: str | int | UUID, prefix: str, labels: Mapping[str, str] | None, after: Key | None) -> None:
        super().__init__(no_node, name, prefix, labels, after, 1.0)
        self._ask_node = read

    def _ask(self, op: str, data: bytes) -> LightFuture[bytes]:
        return self._ask_node(op, data)

    def _is_declared(self) -> bool:
        return False


class LocalRowReader(RowReader[K, V]):
    def __init__(self, read: Read, party: Party, cls: type | None, rows: Rows[K, V]) -> None:
        super().__init__(no_node, party, cls, rows, 1.0)
        self._ask_node = read

    def _page(self, wanted: RowRange) -> Reading[RowPage]:
        yield (read := self._ask_node(QUERY, pack(RowQuery(*self._party, wanted))))
        if (page := decode_row_page(read.get())).refusal:
            raise InvalidRequest(page.refusal)
        return page

    def follow(self, *, after: str | int | None = None) -> Follower[FollowedRow[V]]:
        return LocalFollower(self._ask_node, self._position(after))

"""Reads a page of a key's rows, for its own call or for anybody outside."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from coterie.state.durable.replies import unknown_actor, wrong_address
from coterie.state.durable.row_values import MAX_ROW_ID, Shelf
from coterie.state.durable.table import ActorTable
from coterie.state.durable.user_rows import TOP, UserRows, size_of_row

QUERY: Final = "rows"
PAGE_ROWS: Final = 1000
PAGE_BYTES: Final = 1 << 20  # A page ends with the row that takes its total to this many bytes.

_Bound = Annotated[bytes, msgspec.Meta(max_length=MAX_ROW_ID + 2)]


class RowRange(msgspec.Struct, array_like=True, frozen=True):
    """The first rows of one name with `low <= id < high`, or the last ones."""

    name: str
    low: _Bound = b""
    high: _Bound = TOP
    most: Annotated[int, msgspec.Meta(ge=1, le=PAGE_ROWS)] = PAGE_ROWS
    reverse: bool = False


class RowQuery(msgspec.Struct, array_like=True):
    actor: str
    key: str
    wanted: RowRange
    token: int = 0  # The fencing token of the reader's grant, or 0 if the reader is not a call of this key.


class RowPage(msgspec.Struct, array_like=True):
    rows: list[tuple[bytes, bytes]] = []
    more: bool = False  # This is true if the range may have further rows.
    shelves: dict[str, Shelf] = {}  # The summaries of all the key's collections of rows, by name.
    refusal: str = ""


decode_row_query: Final = msgspec.msgpack.Decoder(RowQuery).decode
decode_row_page: Final = msgspec.msgpack.Decoder(RowPage).decode


def answer(table: ActorTable, query: RowQuery) -> RowPage:
    if query.actor not in table:
        return RowPage(refusal=unknown_actor(query.actor))
    if (keys := table.keyed.get(query.actor)) is None:
        return RowPage(refusal=f'the actor {query.actor!r} has no keys, and so no rows; register a class with each="key"')
    if refusal := wrong_address(query.actor, True, query.key):
        return RowPage(refusal=refusal)
    # A node that knows the reader's grant has the changes of all earlier turns of the key, and of no later turn. The reader adds the
    # changes of its own turn, so this read needs no quorum.
    if query.token and ((grant := keys.grants.get(query.key)) is None or grant.token != query.token):
        return RowPage(refusal="its node is behind, or the key has gone to another process")
    head = keys.rows.find(query.key)
    page = RowPage(shelves={} if head is None else head.shelves)
    # A client's turn can outlast a `coterie recover` that has lost some of the key's rows.
    if query.token and any(shelf.is_damaged for shelf in page.shelves.values()):
        return RowPage(refusal="damage on a disk has destroyed some of them")
    if (shelf := page.shelves.get(query.wanted.name)) is not None and shelf.rows:
        _fill(page, keys.rows.user, shelf.space, query.wanted)
    return page


def first_pages(rows: UserRows, shelves: dict[str, Shelf], most: int, reverse: bool) -> dict[str, RowPage]:
    """Return a page for each name. Together they have the bytes of one page."""
    pages = {}
    room = PAGE_BYTES
    for name, shelf in sorted(shelves.items()):
        page = pages[name] = RowPage(more=room <= 0)
        if room > 0:
            _fill(page, rows, shelf.space, RowRange(name, most=most, reverse=reverse), room)
            room -= sum(size_of_row(*each) for each in page.rows)
    return pages


def _fill(page: RowPage, rows: UserRows, space: bytes, wanted: RowRange, room: int = PAGE_BYTES) -> None:
    if wanted.high == wanted.low + b"\0":  # The range has a single id. A direct look-up spares the table from sorting its unsaved changes.
        if (found := rows.rows.get(space + wanted.low)) is not None:
            page.rows.append((wanted.low, found))
        return
    size = 0
    for row, data in rows.between(space, wanted.low, wanted.high, wanted.reverse):
        page.rows.append((row, data))
        size += len(data)
        if len(page.rows) == wanted.most or size >= room:
            page.more = True
            return

"""The committed rows of a key, as `address.rows` returns them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic

from msgspec.structs import replace

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.durable.call.rows import K, Reading, V, afinish, check_limit, finish, rest_of
from coterie.durable.caller.followers import AsyncFollower, Follower
from coterie.durable.caller.sending import is_declared
from coterie.durable.encoding.rows import why_unreadable
from coterie.durable.following.positions import FollowedRow, RowPosition
from coterie.durable.rows import Rows, codecs_for
from coterie.sdk.link import Link, first_call
from coterie.sdk.payloads.numbering import numbering_at
from coterie.sdk.shared.number_checks import Numbers
from coterie.state.durable.asks import Party
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.row_queries import PAGE_ROWS, QUERY, RowPage, RowQuery, RowRange, decode_row_page
from coterie.state.durable.user_rows import read_id
from coterie.state.messages import StateRead
from coterie.state.tables import pack


class _RowReader(Generic[K, V]):
    def __init__(self, link: Callable[[], Link], party: Party, cls: type | None, rows: Rows[K, V], timeout: float) -> None:
        if not party.key:
            raise InvalidRequest(f"only keys have rows, and this address of {party.actor!r} has none; pass key=… to actor_named")
        self._link = link
        self._party = party
        self._timeout = timeout
        self._codec, self._declared = codecs_for(rows, cls)

    def _numbers(self) -> Numbers:
        return Numbers("actor", self._party.actor, numbering_at(self._codec.place, self._codec.hint, subclasses=True))

    def _page(self, wanted: RowRange) -> Reading[RowPage]:
        if (check := self._numbers().pending(self._link, self._timeout)) is not None:
            yield check
        link = first_call.within(self._timeout, self._link)
        yield (read := link.ask(StateRead(QUERY, pack(RowQuery(*self._party, wanted)), self._timeout), block=False))
        return self._checked(link, decode_row_page(read.get()))

    def _checked(self, link: Link, page: RowPage) -> RowPage:
        actor = self._party.actor
        if page.refusal and not (page.refusal == unknown_actor(actor) and is_declared(link, actor)):
            raise InvalidRequest(page.refusal)
        # The key may have rows that only newer code declares. Those matter only if the requested rows are missing, since that may mean a
        # rename.
        name = self._codec.name
        if why := why_unreadable({name: page.shelves[name]} if name in page.shelves else page.shelves, self._declared):
            raise UndecodablePayload(why)
        return page

    def _position(self, after: object) -> RowPosition:
        return RowPosition(self._party, self._codec, self._declared, after, self._timeout)

    def _get(self, row_id: K) -> Reading[V | None]:
        row = self._codec.encode_id(row_id)
        page = yield from self._page(RowRange(self._codec.name, row, row + b"\0", 1))
        return self._codec.load(*page.rows[0], only_reads=True) if page.rows else None

    def _items(self, whole: RowRange, limit: int) -> Reading[list[tuple[Any, V]]]:
        found: list[tuple[Any, V]] = []
        wanted = whole
        space = None
        while len(found) < limit:
            page = yield from self._page(replace(wanted, most=min(PAGE_ROWS, limit - len(found))))
            before = space
            space = page.shelves[whole.name].space if whole.name in page.shelves else None
            if found and space != before:  # The rows were cleared after the earlier pages were read, so the read starts again.
                found = []
                wanted = whole
                continue
            found += [(read_id(row), self._codec.load(row, data, only_reads=True)) for row, data in page.rows]
            if not page.more:
                break
            wanted = rest_of(wanted, page)
        return found


class RowReader(_RowReader[K, V]):
    """Reads the committed rows of one key, on the terms of `ActorAddress.state`."""

    def get(self, row_id: K) -> V | None:
        """Return a row, or None."""
        return finish(self._get(row_id))

    def items(
        self, *, after: K | None = None, before: K | None = None, limit: int | None = None, reverse: bool = False
    ) -> list[tuple[K, V]]:
        """Return ids and their rows. See `OwnRows.items` for the arguments.

        It reads up to 1,000 rows or about 1 MiB at one moment. The key may commit between two such pages.
        """
        return finish(self._items(self._codec.range_of(after, before, reverse), check_limit(limit)))

    def follow(self, *, after: str | int | None = None) -> Follower[FollowedRow[V]]:
        """Yield each appended row that still exists, once and in order, without end.

        Args:
            after: The `cursor` or the `id` of the last row that you have. None: begin with the first row.

        Raises:
            InvalidRequest: The ids are text, or `after` is no cursor of these rows.
            RowsReset: In the loop, if the rows were cleared, deleted, imported or restored since its position.
        """
        return Follower(self._link, self._position(after), self._numbers())


class AsyncRowReader(_RowReader[K, V]):
    """A `RowReader` with coroutines."""

    async def get(self, row_id: K) -> V | None:
        """Return a row, or None."""
        return await afinish(self._get(row_id))

    async def items(
        self, *, after: K | None = None, before: K | None = None, limit: int | None = None, reverse: bool = False
    ) -> list[tuple[K, V]]:
        """Return ids and their rows. See `RowReader.items`."""
        return await afinish(self._items(self._codec.range_of(after, before, reverse), check_limit(limit)))

    def follow(self, *, after: str | int | None = None) -> AsyncFollower[FollowedRow[V]]:
        """Yield each appended row to an `async for`. See `RowReader.follow`."""
        return AsyncFollower(self._link, self._position(after), self._numbers())

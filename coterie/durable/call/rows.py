"""The rows of a key as its calls see them, such as `self.entries`.

A call reads its own changes first, then those of its turn, and then its node. One generator serves threads and coroutines.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, Final, Never, TypeVar

from msgspec.structs import replace

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.actors.runtime import LightFuture
from coterie.durable.call.call import ActorCall, open_call
from coterie.durable.call.call_rows import CallRows
from coterie.durable.call.changed_rows import Row
from coterie.durable.encoding.rows import RowCodec
from coterie.durable.turns.key_turn import RowRead
from coterie.state.durable.row_queries import PAGE_ROWS, RowPage, RowRange
from coterie.state.durable.user_rows import read_id

K = TypeVar("K", bound=int | str)
V = TypeVar("V")
T = TypeVar("T")

SPARE_ROWS: Final = 4  # A read asks the node for so many further rows, since the call may have changed the first ones.

Reading = Generator[LightFuture[Any], None, T]  # A read of rows is a generator that yields each future for which it must wait.


def finish[T](reading: Reading[T]) -> T:
    try:
        while True:
            next(reading).get()
    except StopIteration as end:
        result: T = end.value
    return result


async def afinish[T](reading: Reading[T]) -> T:
    try:
        while True:
            await next(reading)
    except StopIteration as end:
        result: T = end.value
    return result


def check_limit(limit: object) -> int:
    if limit is None:
        return sys.maxsize
    if type(limit) is not int or limit < 0:
        raise InvalidRequest(f"limit={limit!r:.80}: give a whole number from 0, or None for all rows")
    return limit


def rest_of(wanted: RowRange, page: RowPage) -> RowRange:
    """Return the part of a range that follows a page."""
    last, _ = page.rows[-1]
    return replace(wanted, high=last) if wanted.reverse else replace(wanted, low=last + b"\0")


def _page_from(read: RowRead) -> Reading[RowPage]:
    yield read
    if isinstance(page := read.get(), BaseException):
        raise page
    return page


class _OwnRows[K: int | str, V]:
    def __init__(self, codec: RowCodec, attribute: str, inbox: object) -> None:
        self._codec = codec
        self._label = f"self.{attribute}"
        self._inbox = inbox

    def __bool__(self) -> Never:
        raise TypeError(f"{self._label} is neither true nor false; look for a row with {self._label}.items(limit=1)")

    @property
    def _call(self) -> ActorCall:
        return open_call(self._inbox, self._label)

    def put(self, row_id: K, value: V) -> None:
        """Add or replace a row, together with the current message. It never waits.

        Raises:
            InvalidRequest: The id or the value doesn't fit its type.
            PayloadTooLarge: The id has over 400 bytes, the value over 1 MiB, or the call's changes over 10 MiB.
            StateFull: The call's ask came from outside while the class was at its `row_budget`.
        """
        data = self._codec.encode(value)
        with self._call.changing_rows(self._label) as rows:
            self._call.check_write(self._label)
            rows.put(self._codec, row_id, value, data)

    def append(self: _OwnRows[int, V], value: V) -> int:
        """Like `put` with the next number, which it returns.

        The first one is 1. Neither `delete` nor `clear` frees a number.
        """
        if self._codec.is_text:
            raise InvalidRequest(f"{self._label} has ids of the type str, so it has no next one; use put(id, value)")
        data = self._codec.encode(value)
        with self._call.changing_rows(self._label) as rows:
            self._call.check_write(self._label)
            number = rows.last(self._codec.name) + 1
            rows.put(self._codec, number, value, data)
        return number

    def delete(self, row_id: K) -> None:
        """Remove a row if it exists, together with the current message."""
        with self._call.changing_rows(self._label) as rows:
            rows.delete(self._codec, row_id)

    def clear(self) -> None:
        """Remove all these rows of this key, together with the current message."""
        with self._call.changing_rows(self._label) as rows:
            rows.clear(self._codec)

    def _has_stored(self, rows: CallRows) -> bool:
        """Return whether the node has rows that the turn's changes have left."""
        shelf = rows.stored.shelves.get(self._codec.name)
        return shelf is not None and shelf.rows > 0 and not any(each.clears for each in rows.layers(self._codec.name))

    def _get(self, call: ActorCall, row: bytes) -> Reading[V | None]:
        page = None
        while True:  # The loop checks again after each wait for the node, since another task of the call may have changed the row.
            with call.using_rows(self._label) as rows:
                latest = next((each for each in reversed(rows.layers(self._codec.name)) if row in each.rows or each.clears), None)
                data = None if latest is None else latest.rows.get(row)
                if latest is not None or page is not None or not self._has_stored(rows):
                    break
            page = yield from _page_from(rows.keeper.read_rows(rows, RowRange(self._codec.name, row, row + b"\0", 1)))
        own = [] if data is None else [(row, data)]
        copies = yield from self._copies(call, rows, page.rows if page is not None and latest is None else own)
        return copies[0][1] if copies else None

    def _items(self, call: ActorCall, whole: RowRange, limit: int) -> Reading[list[tuple[K, V]]]:
        stored: list[Row] = []
        unread: RowRange | None = whole
        # Another task may change rows during a wait for the node. So the loop ends only directly after a look at the call's changes.
        while True:
            with call.using_rows(self._label) as rows:
                changed = rows.changed(whole.name)
                has_stored = self._has_stored(rows)
                stored = [each for each in stored if each[0] not in changed.ids] if has_stored else []
                unread = unread and changed.skip_hidden(unread)
                if not has_stored or unread is None or len(stored) >= limit:
                    own = changed.first(whole, limit)
                    break
            spare = min(len(changed.ids), SPARE_ROWS)
            while unread is not None and len(stored) < limit:
                wanted: RowRange = replace(unread, most=min(PAGE_ROWS, limit - len(stored) + spare))
                page = yield from _page_from(rows.keeper.read_rows(rows, wanted))
                with call.using_rows(self._label):
                    visible = changed.sift(wanted, page)
                    unread = changed.skip_hidden(rest_of(wanted, page)) if page.more else None
                stored += visible
                spare += len(page.rows) - len(visible)  # The pages double in size while they have only hidden rows.
        return (yield from self._copies(call, rows, sorted(stored + own, reverse=whole.reverse)[:limit]))

    def _copies(self, call: ActorCall, rows: CallRows, found: list[tuple[bytes, bytes]]) -> Reading[list[tuple[Any, V]]]:
        try:
            values = [(row, self._codec.load(row, data, only_reads=False)) for row, data in found]
        except UndecodablePayload as error:
            # The turn must learn of the error, because the call could catch it and treat the row as absent.
            yield from _page_from(rows.keeper.stop_for_row(rows, error))
            raise
        with call.using_rows(self._label):
            rows.make_room()
            for row, value in values:
                rows.lend(self._codec, row, value)
        return [(read_id(row), value) for row, value in values]


class OwnRows(_OwnRows[K, V]):
    """The rows of a `ClusterActor`, inside its calls. Reads see the call's changes."""

    def get(self, row_id: K) -> V | None:
        """Return a copy of a row, or None. A change of the copy needs a `put`."""
        return finish(self._get(self._call, self._codec.encode_id(row_id)))

    def items(
        self, *, after: K | None = None, before: K | None = None, limit: int | None = None, reverse: bool = False
    ) -> list[tuple[K, V]]:
        """Return ids and copies of their rows, in the order of the ids.

        Args:
            after: Only higher ids.
            before: Only lower ids.
            limit: The most rows. None: all, so they must fit into memory.
            reverse: Begin with the highest id.
        """
        return finish(self._items(self._call, self._codec.range_of(after, before, reverse), check_limit(limit)))


class AsyncOwnRows(_OwnRows[K, V]):
    """The rows of an `AsyncClusterActor`. It awaits reads, but no changes."""

    def get(self, row_id: K) -> Coroutine[Any, Any, V | None]:
        """See `OwnRows.get`."""
        return self._expect("get", partial(self._get, row=self._codec.encode_id(row_id)))

    def items(
        self, *, after: K | None = None, before: K | None = None, limit: int | None = None, reverse: bool = False
    ) -> Coroutine[Any, Any, list[tuple[K, V]]]:
        """See `OwnRows.items`."""
        return self._expect("items", partial(self._items, whole=self._codec.range_of(after, before, reverse), limit=check_limit(limit)))

    def _expect(self, method: str, reading: Callable[[ActorCall], Reading[T]]) -> Coroutine[Any, Any, T]:
        """Return a coroutine without which the call can't end."""

        async def read_rows() -> T:
            del rows.unawaited[reading]
            return await rows.order.read(lambda: afinish(reading(call)))

        call = self._call
        with call.using_rows(self._label) as rows:
            read = read_rows()
            rows.unawaited[reading] = f"{self._label}.{method}(…)", read
        return read

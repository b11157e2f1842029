"""The rows that one call has changed, and the copies that it has read."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Coroutine, Mapping
from typing import Any, Final, NamedTuple, Protocol

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, StateFull
from coterie.durable.call.changed_rows import ChangedRows
from coterie.durable.call.read_order import ReadOrder
from coterie.durable.encoding.failures import unstorable
from coterie.durable.encoding.rows import RowCodec
from coterie.durable.turns.key_turn import READ_AFTER_CALL, RowRead
from coterie.durable.turns.row_changes import size_of_change, size_of_changes
from coterie.state.durable.row_queries import RowRange
from coterie.state.durable.row_values import RowChanges, Shelf

MAX_CHANGED: Final = 10 << 20  # One call may change at most this many bytes of rows.
# To detect changes that lack a `put`, a call keeps up to this many bytes of the rows that it has read. With this limit, a scan needs no
# memory for all rows.
MAX_WATCHED: Final = 8 << 20
COPY_OVERHEAD: Final = 512  # Each watched copy of a row counts this many bytes besides its JSON.
_IMMUTABLE: Final = (int, str, bytes, float, bool, type(None))


class StoredRows(Protocol):
    """The rows of a key as its current call has found them."""

    @property
    def shelves(self) -> Mapping[str, Shelf]: ...
    @property
    def row_changes(self) -> Mapping[str, RowChanges]: ...


class RowKeeper(Protocol):
    """Connects the calls of a key with their turn. Any thread may use it."""

    @property
    def stored_rows(self) -> StoredRows: ...
    def read_rows(self, call: CallRows, wanted: RowRange) -> RowRead: ...
    def stop_for_row(self, call: CallRows, error: Exception) -> RowRead: ...


class _Copy(NamedTuple):
    codec: RowCodec
    row: bytes
    value: object
    before: bytes  # The result of `codec.glimpse` when the call got the value. A different result shows a change.

    @property
    def has_changed(self) -> bool:
        return self.codec.glimpse(self.value) != self.before


class CallRows:
    """The lock of its `ActorCall` guards it.

    Attributes:
        changes: By name. They follow those of `stored`.
        size: Of the changes in a command.
        unawaited: The reads of an async class that have not begun, by any token.
    """

    def __init__(self, keeper: RowKeeper, reached_budget: str = "") -> None:
        self.keeper = keeper
        self.stored = keeper.stored_rows
        self.changes: dict[str, RowChanges] = {}
        self._indexes: dict[str, ChangedRows] = {}  # A name has an index only once the call has read a range of its rows.
        self.size = 0
        self._is_open = True
        # The row budget, as text, if `check_budget` must refuse this call's additions. Otherwise this is empty.
        self._reached_budget = reached_budget
        self._was_refused = False
        self.unawaited: dict[object, tuple[str, Coroutine[Any, Any, object]]] = {}
        # Each event loop has its own order of reads, since a thread of the call may run its own loop.
        self._orders: dict[object, ReadOrder] = {}
        self._copies: OrderedDict[int, _Copy] = OrderedDict()  # The row values that the call has got, by their `id()`, oldest first.
        self._copies_of: dict[tuple[str, bytes], set[int]] = {}  # The keys of `_copies`, by the name of the rows and the encoded row id.
        self._watched = 0  # The bytes that `_copies` counts towards MAX_WATCHED.

    @property
    def order(self) -> ReadOrder:
        """That of the running event loop. Only the tasks of an async call may use it."""
        import asyncio

        loop = asyncio.get_running_loop()
        if loop not in self._orders:
            self._orders[loop] = ReadOrder()
        return self._orders[loop]

    def check_open(self) -> None:
        if not self._is_open:
            raise InvalidRequest(READ_AFTER_CALL)

    def layers(self, name: str) -> list[RowChanges]:
        """Return the changes that the node may lack, oldest first."""
        return [each[name] for each in (self.stored.row_changes, self.changes) if name in each]

    def changed(self, name: str) -> ChangedRows:
        """Return the index of `layers`. It follows the call's changes until a `clear`."""
        if name not in self._indexes:
            self._indexes[name] = ChangedRows(self.layers(name))
        return self._indexes[name]

    def last(self, name: str) -> int:
        """Return the highest number that these rows have ever had, or 0."""
        known = self.changes.get(name) or self.stored.row_changes.get(name) or self.stored.shelves.get(name)
        return 0 if known is None else known.last

    # -- the budget -------------------------------------------------------------------------------------------------------------

    def check_budget(self) -> None:
        """Raise StateFull if its ask came at the budget, and it has deleted nothing."""
        if self._reached_budget:
            self._was_refused = True
            raise StateFull(
                f"the rows of this class have reached their budget of {self._reached_budget} bytes, so an ask from outside must delete "
                "rows before it adds any, or begins a step or an ask; delete rows or keys, or raise the class's `row_budget`",
                reason="rows_full",
            )

    def note_deletion(self) -> None:
        # A call that deletes rows may go on despite a full budget, but not if the budget has already refused it. If such a call began a
        # step, the budget would no longer apply to its retry, which would miss the first refusal and take another branch.
        if not self._was_refused:
            self._reached_budget = ""

    # -- changes ----------------------------------------------------------------------------------------------------------------

    def _changes_of(self, codec: RowCodec) -> RowChanges:
        if codec.name not in self.changes:
            self.changes[codec.name] = RowChanges(codec.name, codec.is_text, {}, self.last(codec.name))
        return self.changes[codec.name]

    def _set(self, codec: RowCodec, row: bytes, data: bytes | None) -> RowChanges:
        changes = self._changes_of(codec)
        size = self.size + size_of_change(row, data) - (size_of_change(row, changes.rows[row]) if row in changes.rows else 0)
        if size > MAX_CHANGED:
            text = f"one call has changed {size:,} bytes of rows, and the limit is {MAX_CHANGED:,}; divide the work among messages"
            raise unstorable(PayloadTooLarge(text))
        self.size = size
        changes.rows[row] = data
        if codec.name in self._indexes:
            self._indexes[codec.name].note(row, data)
        return changes

    def _forget_copies(self, codec: RowCodec, row: bytes) -> None:
        for identity in tuple(self._copies_of.get((codec.name, row), ())):
            self._forget(identity)

    def put(self, codec: RowCodec, row_id: int | str, value: object, data: bytes) -> None:
        row = codec.encode_id(row_id)
        self.check_budget()
        is_copy = id(value) in self._copies
        changes = self._set(codec, row, data)
        if isinstance(row_id, int):
            changes.last = max(changes.last, int(row_id))
        if is_copy:  # The value stays watched, because a further change needs a further `put`. So does a change to another copy of the row.
            self.lend(codec, row, value)
        else:  # The new value may include the changes of any copy, so the row's copies are no longer watched.
            self._forget_copies(codec, row)

    def _has_had_rows(self, name: str) -> bool:
        return name in self.stored.shelves or bool(self.layers(name))

    def delete(self, codec: RowCodec, row_id: int | str) -> None:
        row = codec.encode_id(row_id)
        if self._has_had_rows(codec.name) and not (isinstance(row_id, int) and row_id > self.last(codec.name)):
            self._set(codec, row, None)
            self._forget_copies(codec, row)
            self.note_deletion()

    def clear(self, codec: RowCodec) -> None:
        if not self._has_had_rows(codec.name):  # There is nothing to clear, and recording a change would create the key.
            return
        changes = self._changes_of(codec)
        self.size -= size_of_changes([changes])
        changes.rows = {}
        changes.clears = True
        self._indexes.pop(codec.name, None)
        self.note_deletion()
        for identity in [identity for identity, each in self._copies.items() if each.codec is codec]:
            self._forget(identity)

    # -- mistakes ---------------------------------------------------------------------------------------------------------------

    def lend(self, codec: RowCodec, row: bytes, value: object) -> None:
        """Watch a copy that the call gets."""
        if type(value) in _IMMUTABLE:
            return
        if id(value) in self._copies:
            self._forget(id(value))
        copy = self._copies[id(value)] = _Copy(codec, row, value, codec.glimpse(value))
        self._copies_of.setdefault((codec.name, row), set()).add(id(value))
        self._watched += COPY_OVERHEAD + len(copy.before)

    def _forget(self, identity: int) -> None:
        copy = self._copies.pop(identity)
        self._watched -= COPY_OVERHEAD + len(copy.before)
        place = copy.codec.name, copy.row
        self._copies_of[place].remove(identity)
        if not self._copies_of[place]:
            del self._copies_of[place]

    def make_room(self) -> None:
        """Stop watching the oldest copies. One that has changed stays."""
        while self._watched > MAX_WATCHED:
            identity, oldest = next(iter(self._copies.items()))
            if oldest.has_changed:
                self._copies.move_to_end(identity)
                return
            self._forget(identity)

    def check_copies(self) -> None:
        """Raise InvalidRequest if the call has changed a copy without storing it."""
        for each in self._copies.values():
            if each.has_changed:
                remedy = "store it with put(id, value), or change a copy.deepcopy of it"
                raise unstorable(
                    InvalidRequest(f"the call has changed its copy of a row of {each.codec.name!r}, which stores nothing; {remedy}")
                )

    async def check_awaited(self) -> None:
        """Raise InvalidRequest if the call has taken a coroutine for a row."""
        import asyncio

        await asyncio.sleep(0)  # A read that was passed to a new task begins only in the next pass of the event loop.
        forgotten = {read: text for text, read in self.unawaited.values() if inspect.getcoroutinestate(read) == inspect.CORO_CREATED}
        for read in forgotten:
            read.close()
        if text := next(iter(forgotten.values()), ""):
            raise unstorable(InvalidRequest(f"the call has not awaited a read of its rows; in an async class, write `await {text}`"))

    def release(self) -> None:
        """End the call. A task that outlives it must not keep its copies."""
        self._is_open = False
        self._indexes.clear()
        self._copies.clear()
        self._copies_of.clear()
        self._watched = 0

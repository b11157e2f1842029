"""Remembers the commands of each session, so that a retry takes effect only once.

All decisions depend only on the log and on the handler's results. Therefore all nodes remember the same sessions and make the same
decisions.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import ClassVar, Final

import msgspec

from coterie.actors.disk.remedies import REPLACE
from coterie.actors.errors import StorageError
from coterie.proto.command_state import Row as PackedRow
from coterie.proto.command_state import row_blocks, unpack_row
from coterie.proto.errors import WireError
from coterie.proto.packing import pack

# These limits are part of the protocol, since nodes with other limits would make other decisions.
# Rows are limited by their number, not by their total size.
PER_SESSION: Final = 128  # Each session remembers at most this many results.
MAX_ROWS: Final = 65_536  # All sessions together remember at most this many results.
MAX_RESULT: Final = 4096  # A retry of a command whose result has more than this many bytes gets AlreadyApplied.
HISTORY: Final = 65_536  # `Sessions.at` can restore this many dropped rows.
STATE_ROWS: Final = 16_384  # All sessions of the shared state together remember at most this many results.


# A result is (True, the bytes that the handler returned), or (False, the text of its exception in UTF-8).
Result = tuple[bool, bytes]


# Each command needs a `Row`, a `Verdict` and a `Step`. Structs are quick to create, and the garbage collector doesn't scan them.
# Don't reorder the fields of `Row`: `Sessions.blocks` writes them into snapshots in this order.
class Row(msgspec.Struct, eq=False, gc=False, array_like=True):
    """A command of a session that was applied, with its result."""

    index: int
    session: str
    number: int
    result: Result | None = None  # The result is None if it is unknown or was too large.
    dropped: int = 0  # This is the index of the command at which this row was dropped, or 0 if it was not dropped.

    def settle(self, result: Result | None) -> None:
        """Store the handler's result, unless it is too large."""
        self.result = result if result is not None and len(result[1]) <= MAX_RESULT else None

    @classmethod
    def unpack(cls, values: PackedRow) -> Row:
        index, session, number, result, dropped = values
        return cls(index, session, number, None if result is None else tuple(result), dropped)

    def values(self) -> PackedRow:
        return [self.index, self.session, self.number, self.result, self.dropped]


class Verdict(msgspec.Struct, frozen=True, gc=False):
    """The decision about a command.

    Attributes:
        row: The row of the first attempt. None if the session or number has expired.
        again: Whether the command was applied before.
        more: The new rows of the further commands in a packed record.
    """

    row: Row | None
    again: bool
    more: Sequence[Row] = ()


EXPIRED: Final = Verdict(None, False)


class Sessions:
    """Remembers the results of commands, so that a retry gets the first result.

    - A session starts with number 1. If an unknown session uses another number, it has expired, and no node applies the command.
    - The `PER_SESSION` highest numbers of each session are remembered. A lower number has expired.
    - When there are more than `MAX_ROWS` results, the session that has had no new command for the longest time is forgotten.

    Dropped rows stay in a history for some time. A handler that stores its own state may be behind after a crash, and then gets some
    commands again. For these commands, `at` returns the sessions as they were at the first decision.

    Args:
        rows: Ordered by index. Dropped rows form the history.
        exact_from: The lowest index that `at` can return the sessions for.
    """

    max_rows: ClassVar[int] = MAX_ROWS
    max_history: ClassVar[int] = HISTORY

    def __init__(self, rows: Iterable[Row] = (), exact_from: int = 0) -> None:
        # The session that has had no new command for the longest time comes first.
        # In a plain dict, many removals make it slow to find the first key.
        self._sessions: OrderedDict[str, dict[int, Row]] = OrderedDict()
        self._count = 0
        self._history: deque[Row] = deque()
        self._exact_from = exact_from
        # These fields hold the changes since the last call of `changes`: rows that entered the history, and indexes of rows that left it.
        self._dropped: list[Row] = []
        self._gone: list[int] = []
        dropped = []
        for row in rows:
            if row.dropped:
                dropped.append(row)
            else:
                self._put(row)
        self._history.extend(sorted(dropped, key=lambda row: row.dropped))

    def __len__(self) -> int:
        return self._count

    def decide(self, index: int, session: str, number: int, more: int = 0) -> Verdict:
        """Decide whether to apply the command at `index`.

        For a new command, the caller must call `settle` on each row.

        Args:
            more: So many commands follow this one in a packed record. Each gets its own row, as if it had its own record. So a retry
                takes effect only once, although one node may pack it and another may not.
        """
        known = self._sessions.get(session)
        row = Row(index, session, number)
        further: Sequence[Row] = ()
        if known is None:
            if number != 1:
                return EXPIRED
            known = self._sessions[session] = {number: row}
            if more:
                further = [Row(index, session, each) for each in range(2, more + 2)]
                known.update(enumerate(further, 2))
            self._count += 1 + more
        else:
            if number in known:
                return Verdict(known[number], True)
            if len(known) >= PER_SESSION and number < min(known):
                return EXPIRED
            self._put(row)
            if len(known) > PER_SESSION:
                self._drop((known.pop(min(known)),), index)
        while self._count > self.max_rows:
            _, oldest = self._sessions.popitem(last=False)
            self._drop(oldest.values(), index)
        return Verdict(row, False, further)

    def find(self, session: str, number: int) -> Row | None:
        return self._sessions.get(session, {}).get(number)

    def remembers(self, after: int) -> bool:
        """Return True only if no session with a later command was forgotten."""
        if self._count <= max(0, self.max_rows - PER_SESSION):  # No session was forgotten, since that would have left more rows.
            return True
        oldest = next(iter(self._sessions.values()))  # Each forgotten session had its last command before that of the oldest session.
        return max(row.index for row in oldest.values()) <= after + 1

    def rows(self) -> Iterator[Row]:
        """Return the remembered rows, ordered by index."""
        return iter(sorted([row for known in self._sessions.values() for row in known.values()], key=attrgetter("index")))

    def at(self, index: int) -> Sessions | None:
        """Return the sessions as of command `index`, or None if the history is too short."""
        if index < self._exact_from:
            return None
        live = (row for row in self.rows() if row.index <= index)
        restored = (Row(row.index, row.session, row.number, row.result) for row in self._history if row.index <= index < row.dropped)
        dropped = (row for row in self._history if row.dropped <= index)
        return type(self)(sorted([*live, *restored, *dropped], key=lambda row: row.index), self._exact_from)

    def _put(self, row: Row) -> None:
        self._sessions.setdefault(row.session, {})[row.number] = row
        self._sessions.move_to_end(row.session)
        self._count += 1

    def _drop(self, rows: Collection[Row], index: int) -> None:
        self._count -= len(rows)
        if not self.max_history:
            self._exact_from = index
            return
        for row in rows:
            row.dropped = index
            self._dropped.append(row)
            self._history.append(row)
            if len(self._history) > self.max_history:
                gone = self._history.popleft()
                self._gone.append(gone.index)
                self._exact_from = gone.dropped

    # -- in the buffer and in snapshots ---------------------------------------------------------------------------------------

    def changes(self, settled: Iterable[Row]) -> dict[int, bytes | None]:
        """Return the changes since the last call: {index: row, or None to remove it}.

        Args:
            settled: Rows that have received their results since the last call.
        """
        rows: dict[int, bytes | None] = {row.index: pack(row.values()) for row in (*settled, *self._dropped)}
        rows.update(dict.fromkeys(self._gone))
        if rows:
            rows[0] = self._first_row()
        self.forget_changes()
        return rows

    def forget_changes(self) -> None:
        self._dropped.clear()
        self._gone.clear()

    def everything(self) -> dict[int, bytes | None]:
        """Return all rows as {index: row}, in the encoding of the buffer."""
        self.forget_changes()
        return {0: self._first_row(), **{row.index: pack(row.values()) for row in (*self._history, *self.rows())}}

    def _first_row(self) -> bytes:
        """Return the special row for index 0, which no command uses.

        It contains `exact_from`, and proves that the stored rows are complete.
        """
        return pack([0, "", self._exact_from, None, 0])

    @classmethod
    def load(cls, stored: list[tuple[int, bytes]], position: int) -> Sessions | None:
        """Return the sessions as of command `position`, from the buffer's rows.

        Returns:
            None if rows are missing.

        Raises:
            StorageError: A row is damaged.
        """
        if not stored or stored[0][0] != 0:
            return None
        try:
            exact_from = unpack_row(stored[0][1])[2]
            return cls((Row.unpack(unpack_row(data)) for _, data in stored[1:]), exact_from).at(position)
        except WireError as error:  # The row was valid when it was stored, so the storage is damaged.
            raise StorageError(f"a row of the commands' sessions in the buffer is damaged: {error}. {REPLACE}") from None

    def blocks(self) -> Iterator[bytes]:
        """Yield the first blocks of a snapshot of the handler's state."""
        yield from row_blocks(self.rows(), msgspec.msgpack.encode)


class StateSessions(Sessions):
    """The sessions of the shared state, where each request has its own session.

    Its handler never gets a command again, so it needs no history.
    """

    max_rows = STATE_ROWS
    max_history = 0

"""Remembers the tickets of messages, with their replies.

A ticket makes a repeated message harmless, and lets its caller find the reply on any node.
From format 12 on, replies with and without a `message_id` have a table and a budget each, so neither kind evicts the other.
"""

from __future__ import annotations

import heapq
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from coterie.proto.formats import FORMAT_12
from coterie.state.durable.grants import Clock
from coterie.state.durable.mailbox import PAGE_BYTES
from coterie.state.durable.messages import ID_TIME, Output, size_of
from coterie.state.remembered_ids import MESSAGES, RememberedIds
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Table, Tables, number_key, pack, text_key

WAITS: Final = -1
NO_REPLY: Final = 0
# The clock for tickets follows the times in the log, but advances by at most this many milliseconds for each command. So neither a jump of
# the wall clock nor the cluster's downtime can expire tickets early.
MAX_STEP: Final = 5000
# Only a message with a `message_id` has a `keep` of at least this many seconds. This value is part of the protocol.
ID_KEEP: Final = 660
MINUTE: Final = 60_000  # A minute has this many milliseconds.

# A ticket's row holds `WAITS`, `NO_REPLY`, or the number of its reply. From format 11 on, a new row also has the label of its message.
TicketRow = int | tuple[int, str]
TICKETS: Final = Kind[TicketRow](b"T", pack, msgspec.msgpack.Decoder(TicketRow).decode, scope=Scope.ALL_ACTORS, salvage=REBUILT)
# This table lists each ticket with its time of expiry, earliest first.
EXPIRING: Final = Kind[tuple[int, bytes]](b"X", scope=Scope.ALL_ACTORS, salvage=REBUILT)
# This table holds the stored replies by their number.
REPLIES: Final = Kind[tuple[int, Output]](
    b"R", pack, msgspec.msgpack.Decoder(tuple[int, Output]).decode, scope=Scope.ALL_ACTORS, salvage=REBUILT
)
# From format 12 on, new replies to messages without a `message_id` go into this table instead of `REPLIES`.
PLAIN: Final = Kind[tuple[int, Output]](b"P", pack, REPLIES.decode, scope=Scope.ALL_ACTORS, salvage=REBUILT)


class Settled(NamedTuple):
    """The message with this ticket is handled, or the ask with this id has an answer."""

    ticket: bytes


class Counters(msgspec.Struct, array_like=True):
    clock: int = 0  # The clock by which tickets expire, in milliseconds.
    time: int = 0  # The time of the log, in Unix milliseconds, when `clock` last moved.
    replies: int = 0
    size: int = 0  # The total size of `Receipts.replies` in bytes.
    # The limit in bytes for `size`, and separately for `plain_size`. Each checkpoint sets it. The default matters because a deletion may
    # answer callers before the first checkpoint.
    budget: int = 256 << 20
    # The following fields exist from format 12 on.
    plain_size: int = 0  # The total size of `Receipts.plain` in bytes.
    # Replies with a `message_id` are promised for ten minutes. `clock` lags while the cluster is down, so a stored reply may be far older
    # than that, and evicting such a reply breaks no promise.
    recent: dict[int, int] = {}  # This maps each recent minute of the log to the number of that minute's last reply with a `message_id`.
    aged: int = 0  # The replies up to this number have been kept for the promised ten minutes.
    evicted_at: float = 0.0  # The Unix time at which the budget last evicted a reply with a `message_id` before its ten minutes were over.


def number_in(row: TicketRow | None) -> int:
    return row[0] if isinstance(row, tuple) else row or NO_REPLY


@lru_cache(1024)
def owner_of(actor: str, key: str) -> str:
    """Return a text that stands for a key. Its replies have that as `message_id`."""
    return text_key(actor, key)[:8].hex()


class Receipts:
    """The tickets of all actors."""

    def __init__(self, tables: Tables, clock: Clock) -> None:
        self._clock = clock
        self.tickets = tables.open(TICKETS)
        self.expiring = tables.open(EXPIRING)
        self.replies = tables.open(REPLIES)
        self.plain = tables.open(PLAIN)
        self.remembered = RememberedIds(tables, MESSAGES)
        self.counters = Counters()
        # This is true if `expire` may have left expired tickets. It is only a hint for the leader, and no rule reads it.
        self.is_behind = False
        self._first_end = 0  # No ticket expires before this value of the clock. The value saves sorting the table, and changes no result.

    def row(self) -> bytes:
        """Return the counters for a snapshot, on nodes of all versions alike."""
        fields = msgspec.structs.astuple(self.counters)
        return pack(fields if self._clock.format >= FORMAT_12 else fields[: Counters.__struct_fields__.index("plain_size")])

    def knows(self, ticket: bytes) -> bool:
        return bool(ticket) and self.tickets.get(ticket) is not None

    def waits(self, ticket: bytes) -> bool:
        return number_in(self.tickets.get(ticket)) == WAITS

    def other_label(self, ticket: bytes, label: str) -> str | None:
        """Return the label with which a ticket was first used, if that differs."""
        row = self.tickets.get(ticket)
        return row[1] if isinstance(row, tuple) and row[1] != label else None

    def outcome(self, ticket: bytes) -> tuple[bool, Output | None]:
        """Return whether a ticket waits, and its reply if there still is one."""
        number = number_in(self.tickets.get(ticket))
        row = self.plain.get(number_key(number)) or self.replies.get(number_key(number)) if number > NO_REPLY else None
        return number == WAITS, None if row is None else row[1]

    def reply(self, ticket: bytes) -> Output | None:
        return self.outcome(ticket)[1]

    def add(self, ticket: bytes, label: str | None = None) -> None:
        if ticket:
            self.tickets.add(ticket, WAITS if label is None else (WAITS, label))

    def settle(self, ticket: bytes, keep: int, reply: Output | None) -> None:
        """Note that a message is handled, and forget that after `keep` seconds."""
        counters = self.counters
        end = counters.clock + keep * 1000
        self.expiring.add(number_key(end) + ticket, (end, ticket))
        self._first_end = min(self._first_end, end)
        number = NO_REPLY if reply is None else self._add_reply(reply, has_id=keep >= ID_KEEP)
        row = self.tickets.get(ticket)
        self.tickets.replace(ticket, (number, row[1]) if isinstance(row, tuple) else number)

    def _add_reply(self, reply: Output, has_id: bool) -> int:
        counters = self.counters
        counters.replies += 1
        is_separate = self._clock.format >= FORMAT_12
        if is_separate and has_id:
            self._note_minute()
        table = self.plain if is_separate and not has_id else self.replies
        while self._size_of(table) > counters.budget and (oldest := table.first()) is not None:
            number, evicted = oldest
            if is_separate and evicted.keep >= ID_KEEP and number > counters.aged:
                counters.evicted_at = self._clock.time
            self._drop_reply(number)
        self.store(table, counters.replies, reply)
        return counters.replies

    def _note_minute(self) -> None:
        counters = self.counters
        now = self._clock.milliseconds // MINUTE
        for minute in [minute for minute in counters.recent if abs(now - minute) * MINUTE > ID_TIME * 1000]:
            counters.aged = max(counters.aged, counters.recent.pop(minute))
        counters.recent[now] = counters.replies

    def store(self, table: Table[tuple[int, Output]], number: int, reply: Output) -> None:
        """Add a row to `replies` or `plain`, and count its size."""
        table.add(number_key(number), (number, reply))
        self._resize(table, size_of(reply))

    def _size_of(self, table: Table[tuple[int, Output]]) -> int:
        return self.counters.plain_size if table is self.plain else self.counters.size

    def _resize(self, table: Table[tuple[int, Output]], change: int) -> None:
        if table is self.plain:
            self.counters.plain_size += change
        else:
            self.counters.size += change

    def note_commit(self, most: int) -> None:
        """Forget up to `most` tickets with the commit of an actor."""
        # From format 12 on, commits don't move the clock. A commit carries the time of its own node, and a clock that follows several nodes
        # gains their difference whenever they alternate.
        if self._clock.format < FORMAT_12:
            self.follow(self._clock.time)
        self.expire(most)

    def follow(self, time: float) -> None:
        """Move the clock with a time of the log."""
        counters = self.counters
        now = round(min(time, 1 << 40) * 1000)
        counters.clock += min(max(now - counters.time, 0), MAX_STEP)
        counters.time = now

    def expire(self, most: int) -> None:
        """Forget up to `most` tickets whose time is over."""
        counters = self.counters
        self.is_behind = False
        if counters.clock < self._first_end:
            return
        for _ in range(most):
            first = self.expiring.first()
            if first is None or first[0] > counters.clock:
                self._first_end = 0 if first is None else first[0]
                return
            end, ticket = first
            if number := number_in(self.tickets[ticket]):
                self._drop_reply(number)
            self.tickets.remove(ticket)
            self.expiring.remove(number_key(end) + ticket)
        self.is_behind = bool(self.expiring)

    def erase(self, owner: str, after: int, most: int) -> tuple[int, int | None]:
        """Drop some replies of a key. Returns their count, and the next `after`.

        The tickets stay, so that a repeated message still has no effect.
        """
        own = []
        size = 0
        following = None
        rows = heapq.merge(self.replies.items(number_key(after + 1)), self.plain.items(number_key(after + 1)))
        for seen, (_, (number, reply)) in enumerate(rows, 1):
            own += [number] if reply.message_id == owner else []
            size += size_of(reply)
            if seen == most or size >= PAGE_BYTES:
                following = number
                break
        for number in own:
            self._drop_reply(number)
        return len(own), following

    def _drop_reply(self, number: int) -> None:
        for table in (self.plain, self.replies):
            if (row := table.get(number_key(number))) is not None:
                self._resize(table, -size_of(row[1]))
                table.remove(number_key(number))
                return

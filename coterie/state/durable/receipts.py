"""Remembers the tickets of messages, with their replies.

A ticket makes a repeated message harmless, and lets its caller find the reply on any node.
From format 12 on, replies with and without a `message_id` have a table and a budget each, so neither kind evicts the other.
From format 15 on, the ticket of a `message_id` moves into `remembered_ids` when it expires.
"""

from __future__ import annotations

import heapq
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from coterie.proto.call_digests import ID_LIFETIME, UNKNOWN, conflicts
from coterie.proto.formats import FORMAT_12, FORMAT_15
from coterie.proto.record_batch import CALL_HEADER, IDENTITY_HEADER
from coterie.state.durable.grants import Clock
from coterie.state.durable.mailbox import PAGE_BYTES
from coterie.state.durable.messages import ID_TIME, ChosenId, Mail, Output, size_of
from coterie.state.durable.replies import ActorRecord
from coterie.state.remembered_ids import MESSAGES, Remembered, RememberedIds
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


class IdUse(NamedTuple):
    """The first use of a `message_id`."""

    chosen: ChosenId
    born: int  # The `ActorRecord.born` of the receiver.
    until: int  # The id lasts until this Unix time in milliseconds. With 0, its message has had no effect, so it goes with its ticket.
    # With `keep`, or after a retry without effect, the id is free from this value of `Counters.clock` on, whatever `until` says.
    free_at: int | None = None
    end: int = 0  # The ticket's time in `EXPIRING`, once it is settled.
    has_failed: bool = False  # This is true if its reply is an error, or if it has had no effect.


class _Notes(NamedTuple):
    """The `Remembered.notes` of a `message_id`."""

    born: int = 0
    has_failed: int = 0
    has_keep: int = 0
    reply: int = NO_REPLY  # The reply stays with the id only if the class has `keep`.


class Labelled(NamedTuple):
    """The row of a ticket from format 11 on."""

    number: int
    label: str
    use: IdUse | None = None  # Only a message with a `ChosenId` has this, from format 15 on.


class FirstCall(NamedTuple):
    """The message that has taken a ticket, as far as the cluster knows it."""

    label: str | None
    digest: bytes = UNKNOWN
    is_old: bool = False  # This is true if only the id is left, without the outcome.

    def differs_from(self, label: str, digest: bytes) -> bool:
        if self.digest and digest:
            return conflicts(self.digest, digest)
        return self.label not in (None, label)


# A ticket's row holds `WAITS`, `NO_REPLY`, or the number of its reply. From format 11 on, a new row also has the label of its message.
TicketRow = int | Labelled


def ticket_row(row: TicketRow) -> object:
    """Return a row without the fields that earlier formats lack."""
    return row if isinstance(row, int) or len(row) < 3 or row[2] is not None else row[:2]


TICKETS: Final = Kind[TicketRow](
    b"T", lambda row: pack(ticket_row(row)), msgspec.msgpack.Decoder(TicketRow).decode, scope=Scope.ALL_ACTORS, salvage=REBUILT
)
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
        self.remembered = RememberedIds(tables, MESSAGES, self._drop_kept_reply)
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

    def is_taken(self, ticket: bytes, actor: ActorRecord) -> bool:
        """Return whether a message with this `message_id` would be a repeat."""
        row = self.tickets.get(ticket)
        return self._recall(ticket, actor) is not None if row is None else not self._is_free(row)

    def is_done_or_waits(self, ticket: bytes, actor: ActorRecord) -> bool:
        """Return whether a message that has not failed has this `message_id`."""
        return self.is_taken(ticket, actor) and not self._has_failed(ticket, actor)

    def _has_failed(self, ticket: bytes, actor: ActorRecord) -> bool:
        row = self.tickets.get(ticket)
        if row is None:
            kept = self._recall(ticket, actor)
            return kept is not None and bool(_Notes(*kept.notes).has_failed)
        if isinstance(row, Labelled) and row.use is not None:
            return row.use.has_failed
        reply = self.reply(ticket)
        return reply is not None and reply.kind == "error"

    def can_release(self, ticket: bytes) -> bool:
        """Return False for a ticket whose row lacks its end, as those of 0.11.0 do."""
        row = self.tickets.get(ticket)
        return row is None or (isinstance(row, Labelled) and row.use is not None)

    def may_take_over(self, mail: Mail, actor: ActorRecord) -> bool:
        """Return whether an actor's ask is a retry whose id belongs to a failed message."""
        is_retry = self._clock.format >= FORMAT_15 and mail.keep > ID_TIME and IDENTITY_HEADER in (mail.headers or ())
        return is_retry and self.can_release(mail.ticket) and self._has_failed(mail.ticket, actor)

    def release(self, ticket: bytes) -> None:
        """Forget the id of a message that has ended, and its reply."""
        self.remembered.forget(ticket)
        row = self.tickets.get(ticket)
        if isinstance(row, Labelled) and row.use is not None:
            self._remove(ticket, row.use.end, row.number)

    def first_call(self, mail: Mail, actor: ActorRecord) -> FirstCall | None:
        """Return the earlier message with a ticket. None: the ticket is free for `add`."""
        if not mail.ticket:
            return None
        row = self.tickets.get(mail.ticket)
        if row is None:
            # Messages without an id have a shorter `keep`, unless their timeout is very long. So they cost no second read.
            kept = self._recall(mail.ticket, actor) if mail.keep > ID_TIME else None
            return None if kept is None else FirstCall(None, kept.call, is_old=not _Notes(*kept.notes).has_keep)
        if isinstance(row, int):
            return FirstCall(None)
        if row.use is None:
            return FirstCall(row.label)
        nonce = row.use.chosen.nonce
        if self._is_free(row) and not (nonce and nonce == (ChosenId.of(mail) or ChosenId(UNKNOWN)).nonce):
            self._remove(mail.ticket, row.use.end, row.number)
            return None
        return FirstCall(row.label, row.use.chosen.digest)

    def _recall(self, ticket: bytes, actor: ActorRecord) -> Remembered | None:
        now = self._clock.milliseconds
        kept = self.remembered.get(ticket, now)
        # A row without notes has lost them to damage. Otherwise they show whether the id belongs to an actor that was deleted.
        if kept is None or kept.notes[:1] not in ((), (actor.born,)):
            return None
        # A deploy that adds `keep` also frees the ids that have got the default time, or the remedy would take 20 hours.
        has_default = bool(kept.notes) and not _Notes(*kept.notes).has_keep
        is_cut_short = actor.keep is not None and has_default and kept.until - ID_LIFETIME + actor.keep <= now
        return None if is_cut_short else kept

    def _is_free(self, row: TicketRow) -> bool:
        """Return whether a short `keep` has passed, which the sender's ticket outlasts."""
        if isinstance(row, int) or row.use is None or row.use.free_at is None or row.number == WAITS:
            return False
        return row.use.free_at <= self._running_time()

    def _running_time(self) -> int:
        """Return the value that `Counters.clock` would have if it moved now."""
        counters = self.counters
        return counters.clock + min(max(self._clock.milliseconds - counters.time, 0), MAX_STEP)

    def outcome(self, ticket: bytes) -> tuple[bool, Output | None]:
        """Return whether a ticket waits, and its reply if there still is one."""
        known = self.tickets.get(ticket)
        number = number_in(known)
        if known is None and (kept := self.remembered.get(ticket, 0)) is not None:
            number = _Notes(*kept.notes).reply
        row = self.plain.get(number_key(number)) or self.replies.get(number_key(number)) if number > NO_REPLY else None
        return number == WAITS, None if row is None else row[1]

    def signed(self, ticket: bytes, reply: Output) -> Output:
        """Let a reply name its call, since its id may pass on before it is read."""
        row = self.tickets.get(ticket)
        if not isinstance(row, Labelled) or row.use is None:
            return reply
        return reply._replace(headers=(reply.headers or {}) | {CALL_HEADER: row.use.chosen.digest.hex()})

    def reply(self, ticket: bytes) -> Output | None:
        return self.outcome(ticket)[1]

    def add(self, ticket: bytes, label: str | None = None, chosen: ChosenId | None = None, born: int = 0) -> None:
        if ticket:
            use = None if chosen is None else IdUse(chosen, born, self._clock.milliseconds + ID_LIFETIME)
            self.tickets.add(ticket, WAITS if label is None else Labelled(WAITS, label, use))

    def limit_id(self, ticket: bytes, keep: int | None, had_effect: bool) -> None:
        """Give the id of a message that has just ended another time than the default.

        Args:
            keep: The time of the id in milliseconds, or None for the default.
        """
        row = self.tickets.get(ticket)
        if not isinstance(row, Labelled) or row.use is None:
            return
        if not self.expiring:  # The leader doesn't move the clock while nothing expires.
            self.follow(self._clock.time)
        # The next command may have the time of a host whose clock is behind, so `keep=0` must not depend on the time.
        free_at = keep and self._running_time() + keep
        self.tickets.replace(ticket, row._replace(use=row.use._replace(until=row.use.until if had_effect else 0, free_at=free_at)))

    def settle(self, ticket: bytes, keep: int, reply: Output | None) -> None:
        """Note that a message is handled, and forget that after `keep` seconds."""
        counters = self.counters
        end = counters.clock + keep * 1000
        self.expiring.add(number_key(end) + ticket, (end, ticket))
        self._first_end = min(self._first_end, end)
        number = NO_REPLY if reply is None else self._add_reply(reply, has_id=keep >= ID_KEEP)
        row = self.tickets.get(ticket)
        if not isinstance(row, Labelled):
            self.tickets.replace(ticket, number)
            return
        is_error = reply is not None and reply.kind == "error"
        use = row.use and row.use._replace(end=end, has_failed=is_error or not row.use.until)  # A failed tell has no reply.
        self.tickets.replace(ticket, Labelled(number, row.label, use))

    def _remember(self, ticket: bytes, use: IdUse, reply: int) -> bool:
        """Keep an id for the rest of its time. Returns whether its reply stays too."""
        counters = self.counters
        until = use.until if use.free_at is None else counters.time + use.free_at - counters.clock
        if not use.until or until <= counters.time:
            return False
        has_keep = use.free_at is not None
        notes = _Notes(use.born, int(use.has_failed), int(has_keep), reply if has_keep else NO_REPLY)
        self.remembered.remember(ticket, Remembered(until, use.chosen.digest, notes))
        return has_keep

    def _drop_kept_reply(self, kept: Remembered) -> None:
        notes = _Notes(*kept.notes)
        if notes.has_keep and notes.reply:
            self._drop_reply(notes.reply)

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
            row = self.tickets[ticket]
            keeps_reply = isinstance(row, Labelled) and row.use is not None and self._remember(ticket, row.use, row.number)
            self._remove(ticket, end, NO_REPLY if keeps_reply else number_in(row))
        self.is_behind = bool(self.expiring)

    def _remove(self, ticket: bytes, end: int, reply: int) -> None:
        if reply:
            self._drop_reply(reply)
        self.tickets.remove(ticket)
        self.expiring.remove(number_key(end) + ticket)

    def erase(self, owner: str, after: int, most: int) -> tuple[int, int | None]:
        """Drop some replies of a key. Returns their count, and the next `after`.

        The tickets and ids stay, so that a repeated message still has no effect.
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

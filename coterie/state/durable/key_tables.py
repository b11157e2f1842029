"""The tables of one class with keys. An idle key is only rows in these.

The state of a key lies apart from its head, so that only the node of its holder reads it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from coterie.state.durable.followed import Followed
from coterie.state.durable.messages import LARGE_STATE, Attempt, Waiting, size_of
from coterie.state.durable.row_values import RowChanges, Shelf
from coterie.state.durable.user_rows import Owner, UserRows
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Table, Tables, number_key, pack, text_key

LONGEST_ROW_KEY: Final = 400  # The storage key of a row contains at most this many bytes of an actor's key. A digest stands for the rest.
RECENT_KEYS: Final = 1024  # We cache the storage keys of this many recent keys, since one message needs them ten times.
COMMON: Final = 0  # This is the number of the line in which keys wait for any worker.
AWAITED: Final = 1  # Keys that another actor waits for have this line.
# From format 12 on, a key waits in this line if its mailbox has an ask, but no actor waits for it, as when a web request has asked. The
# number is so high that no other line ever gets it.
ASKED: Final = 1 << 62


class Head(msgspec.Struct, array_like=True):
    """A key that has a state, timers or mail, or that shows something.

    While it has mail, it is in exactly one place: in a line, granted, or paused. A pause ends at `retry_at`, and with
    `is_away` also at the next outcome.
    """

    key: str
    version: int = 0  # This number identifies the key's current state. It is 0 if the key has no state.
    state_bytes: int = 0
    timers: int = 0
    received: int = 0  # The position of the newest message. The mailbox holds the positions from `handled` + 1 to `received`.
    handled: int = 0
    mail_bytes: int = 0
    since: float = 0.0  # The Unix time at which a message last left the mailbox, or arrived in the empty mailbox.
    line: int = COMMON
    place: int = 0  # The key's place in the waiting line `line`, or 0 if the key is in no line.
    retry_at: int = 0  # The Unix time in milliseconds at which the pause before a retry ends, or 0.
    # The fields from `failures` to `error` are about the first message in the mailbox.
    failures: int = 0
    fruitless: int = 0  # The number of grants that have ended without an answer from their worker.
    attempt: Attempt | None = None
    declined: list[int] = []  # The workers that can't handle the message, each named by its `Worker.line`.
    error: str = ""  # The reason why the key is stuck. The text may quote the application's data.
    # The number of asks in the whole mailbox. The count is too low while an ask from before format 12 waits, and until the later asks have
    # left.
    asks: int = 0
    # From format 13 on, this has the `Worker.line` of each worker on which the first message has failed, with the latest last.
    failed_on: tuple[int, ...] = ()
    # From format 13 on, this has the key's collections of rows by name. A key with rows always has a state too.
    shelves: dict[str, Shelf] = {}
    # From format 14 on, this is true while the first message's call has left its process to wait. `retry_at` may then be 0.
    is_away: bool = False
    # From format 14 on, this is the latest Unix time at which a call of this key was known to only wait. It is 0 again once the mailbox is
    # empty. The status counts the delay of the key's messages from this time.
    waited_until: float = 0.0
    shows: bool = False  # From format 15 on, this is true while the key has a shown value or labels.

    @property
    def waiting(self) -> int:
        return self.received - self.handled

    @property
    def is_stored(self) -> bool:
        """Whether the key has more than mail."""
        return bool(self.version or self.timers or self.shows)


def head_row(head: Head | Sequence[object]) -> Sequence[object]:
    """Return the values to store. Fields after format 10 appear only if needed."""
    if not isinstance(head, Head):  # A row that comes from a snapshot is already a sequence of values.
        return head
    if head.shows:
        return msgspec.structs.astuple(head)
    if head.is_away or head.waited_until:
        return msgspec.structs.astuple(head)[:-1]
    return msgspec.structs.astuple(head)[: -3 if head.shelves else -4 if head.failed_on else -5 if head.asks else -6]


class InLine(NamedTuple):
    key: str
    since: float


class SideLine(NamedTuple):
    """Has the keys that left a line because no free worker took their first message."""

    # The number of the waiting line in which these keys stood before they moved to this side line.
    origin: int
    label: str  # The method or class that the first messages of all these keys share.


class Counters(msgspec.Struct, array_like=True):
    parked: int = 2  # The number of the line for keys whose state no present worker can read.
    numbered: int = 2  # The latest number that was given to a line, or to a place in a line.
    mail_bytes: int = 0
    state_bytes: int = 0
    # The following fields exist from format 11 on.
    large: int = 0  # The number of states above `LARGE_STATE`, among the keys that sort before `uncounted`.
    uncounted: bytes | None = b""  # The count of large states continues at this row. It is None once all keys are counted.
    # This maps the number of each side line to its description. A side line holds keys whose next method no free worker has accepted.
    side_lines: dict[int, SideLine] = {}
    # This is true if the latest command has reached its limit for moving keys to `side_lines`, so a further command must continue.
    is_sorting: bool = False
    # The next field exists from format 12 on. Grants alternate between keys that have an ask in their mailbox and keys that have only tells
    # and ticks. The field is true if the second kind goes next.
    asks_yield: bool = False
    # From format 13 on, `row_count` and `row_bytes` are the totals of the application's rows in all keys.
    row_count: int = 0
    row_bytes: int = 0
    row_budget: int = 0  # The limit for `row_bytes`, or 0 if no worker has stated a limit. It outlasts the workers that have stated it.


# `HEADS`, `STATES` and `STUCK` store each key's entry under its `row_key`.
HEADS: Final = Kind[Head](b"H", lambda head: pack(head_row(head)), msgspec.msgpack.Decoder(Head).decode, scope=Scope.ACTOR, salvage=REBUILT)
STATES: Final = Kind[bytes](b"I", scope=Scope.ACTOR, salvage=REBUILT)
# This table lists the keys whose head has an error.
STUCK: Final = Kind[str](b"J", scope=Scope.ACTOR, salvage=REBUILT)
# This table holds the waiting messages of all keys, each under its `mail_key`.
MAIL: Final = Kind[Waiting](b"K", pack, msgspec.msgpack.Decoder(Waiting).decode, scope=Scope.ACTOR, salvage=REBUILT)
# Each waiting line has one such table, which lists its keys by their place.
LINES: Final = Kind[InLine](b"L", pack, msgspec.msgpack.Decoder(InLine).decode, scope=Scope.ACTOR, salvage=REBUILT, name_bytes=8)


@lru_cache(RECENT_KEYS)
def row_key(key: str) -> bytes:
    """Return bytes that sort like the first `LONGEST_ROW_KEY` bytes of a key."""
    encoded = key.encode()
    return encoded if len(encoded) <= LONGEST_ROW_KEY else encoded[:LONGEST_ROW_KEY] + text_key(key)


def rows_of_keys(prefix: str, after: str) -> tuple[bytes, bytes]:
    """Return the bounds of the `row_key` of the keys with a prefix that follow a key."""
    start = prefix.encode()[:LONGEST_ROW_KEY]
    low = max(start, row_key(after) + b"\0") if after else start
    return low, start + b"\xff" * 17


@lru_cache(RECENT_KEYS)
def mail_key(key: str, position: int) -> bytes:
    return text_key(key) + number_key(position)


class KeyRows:
    """The tables of one class. The caller saves a head that a method has changed."""

    def __init__(self, tables: Tables, actor: str, counters: Counters, followed: Followed) -> None:
        self._actor = actor
        self._followed = followed
        self.counters = counters
        self._tables = tables
        self._name = text_key(actor)
        self.heads = tables.open(HEADS, self._name)
        self.states = tables.open(STATES, self._name)
        self.stuck = tables.open(STUCK, self._name)
        self.mail = tables.open(MAIL, self._name)
        self.user = UserRows(tables, self._name)
        self.lines: dict[int, Table[InLine]] = {}  # This maps the number of each waiting line to its table. An empty line has no entry.

    def all_tables(self) -> list[Table[Any]]:
        return [self.heads, self.states, self.stuck, self.mail, *(self.lines[line] for line in sorted(self.lines))]

    def next_number(self) -> int:
        self.counters.numbered += 1
        return self.counters.numbered

    # -- heads and states -------------------------------------------------------------------------------------------------------

    def find(self, key: str) -> Head | None:
        return self.heads.get(row_key(key))

    def head(self, key: str) -> Head:
        """Return the head of a key to which another row refers."""
        return self.heads[row_key(key)]

    def create(self, key: str) -> Head:
        head = Head(key)
        self.heads.add(row_key(key), head)
        return head

    def save(self, head: Head) -> None:
        """Store a head, or remove it if nothing is left of its key."""
        if head.version or head.timers or head.waiting or head.shelves or head.shows:
            self.heads.replace(row_key(head.key), head)
        else:
            self.heads.remove(row_key(head.key))

    def state_of(self, head: Head) -> bytes | None:
        return self.states[row_key(head.key)] if head.version else None

    def set_state(self, head: Head, state: bytes | None, version: int) -> None:
        if state is not None:
            store = self.states.replace if head.version else self.states.add
            store(row_key(head.key), state)
        elif head.version:
            self.states.remove(row_key(head.key))
        size = len(state or b"")
        self.count_state(head.key, head.state_bytes, size)
        head.state_bytes = size
        head.version = 0 if state is None else version
        self._followed.note_change(self._actor, head.key)

    def count_state(self, key: str, before: int, size: int) -> None:
        counters = self.counters
        counters.state_bytes += size - before
        if counters.uncounted is None or row_key(key) < counters.uncounted:
            counters.large += (size > LARGE_STATE) - (before > LARGE_STATE)

    def count_large(self, most: int) -> int:
        """Go on counting the large states of format 10. Returns how many heads it read."""
        counters = self.counters
        if counters.uncounted is None or counters.state_bytes <= LARGE_STATE:
            counters.uncounted = None
            return 0
        rows = list(islice(self.heads.items(counters.uncounted), most + 1))
        counters.uncounted = rows.pop()[0] if len(rows) > most else None
        counters.large += sum(head.state_bytes > LARGE_STATE for _, head in rows)
        return len(rows)

    def set_error(self, head: Head, error: str) -> None:
        if head.error and not error:
            self.stuck.remove(row_key(head.key))
        elif error and not head.error:
            self.stuck.add(row_key(head.key), head.key)
        head.error = error

    def listed(self, prefix: str, after: str, only_stuck: bool) -> Iterator[Head]:
        """Yield the heads in the order of their rows. A long prefix lets others through."""
        low, high = rows_of_keys(prefix, after)
        if only_stuck:
            return (self.head(key) for _, key in self.stuck.items(low, high))
        return (head for _, head in self.heads.items(low, high))

    # -- the application's rows -------------------------------------------------------------------------------------------------

    def change_rows(self, head: Head, changes: RowChanges, stamp: str) -> None:
        """Apply the changes of one name. See `UserRows.open_shelf` for the stamp."""
        shelf = head.shelves.get(changes.name)
        if shelf is None or changes.clears:
            shelf = self.user.open_shelf(Owner(head.key, changes.name), stamp)
        self.set_shelf(head, changes.name, self.user.change(shelf, changes))
        if self.user.retired:  # Each write also removes more deleted rows than it writes, so no writer can outrun the cleanup.
            self.user.sweep(len(changes.rows) + 2)

    def set_shelf(self, head: Head, name: str, shelf: Shelf | None) -> None:
        """Replace or remove a shelf. A space that it no longer uses is retired."""
        self._followed.note_change(self._actor, head.key)
        if (before := head.shelves.pop(name, None)) is not None:
            self.counters.row_count -= before.rows
            self.counters.row_bytes -= before.size
            if shelf is None or shelf.space != before.space:
                self.user.retire(before.space)
        if shelf is not None:
            head.shelves[name] = shelf
            self.counters.row_count += shelf.rows
            self.counters.row_bytes += shelf.size

    # -- mailboxes --------------------------------------------------------------------------------------------------------------

    def messages(self, head: Head) -> Iterator[Waiting]:
        for position in range(head.handled + 1, head.received + 1):
            yield self.mail[mail_key(head.key, position)]

    def mail_after(self, head: Head, after: int) -> Iterator[tuple[int, Waiting]]:
        for position in range(max(after, head.handled) + 1, head.received + 1):
            yield position, self.mail[mail_key(head.key, position)]

    def replace_mail(self, head: Head, position: int, waiting: Waiting) -> None:
        row = mail_key(head.key, position)
        before = self.mail[row].message
        self.mail.replace(row, waiting)
        self._count(head, size_of(waiting.message) - size_of(before))
        head.asks = max(0, head.asks + waiting.message.asks - before.asks)

    def append(self, head: Head, waiting: Waiting) -> None:
        if not head.waiting:
            head.since = waiting.message.time
        head.received += 1
        self.mail.add(mail_key(head.key, head.received), waiting)
        self._count(head, size_of(waiting.message))

    def pop(self, head: Head) -> Waiting:
        head.handled += 1
        row = mail_key(head.key, head.handled)
        first = self.mail[row]
        self.mail.remove(row)
        self._count(head, -size_of(first.message))
        if head.asks and first.message.asks:
            head.asks -= 1
        if not head.waiting:
            head.waited_until = 0.0
        return first

    def _count(self, head: Head, size: int) -> None:
        head.mail_bytes += size
        self.counters.mail_bytes += size

    # -- lines ------------------------------------------------------------------------------------------------------------------

    def open_line(self, line: int) -> Table[InLine]:
        if line not in self.lines:
            self.lines[line] = self._tables.open(LINES, self._name + number_key(line))
        return self.lines[line]

    def side_line(self, wanted: SideLine) -> int:
        """Return the number of a side line. A key must join it next."""
        side_lines = self.counters.side_lines
        line = next((line for line, each in side_lines.items() if each == wanted), 0) or self.next_number()
        side_lines[line] = wanted
        return line

    def join(self, head: Head, line: int, place: int = 0) -> None:
        head.line = line
        head.place = place or self.next_number()
        self.open_line(line).add(number_key(head.place), InLine(head.key, head.since))

    def leave(self, head: Head) -> None:
        """Take a key out of its line, if it is in one."""
        if head.place:
            self.lines[head.line].remove(number_key(head.place))
            if not self.lines[head.line]:
                del self.lines[head.line]
                self.counters.side_lines.pop(head.line, None)
            head.line = COMMON
            head.place = 0

    def asks_in_line(self, label: str) -> int:
        """Return how many keys with asks go before a further one with this label."""
        sides = [line for line, each in self.counters.side_lines.items() if each == (ASKED, label)]
        return sum(len(self.lines[line]) for line in (AWAITED, ASKED, *sides) if line in self.lines)

    def first_in(self, line: int) -> Head:
        first = self.lines[line].first()
        assert first is not None
        return self.head(first.key)

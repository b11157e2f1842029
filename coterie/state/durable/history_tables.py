"""Stores the history of one actor or class, from format 13 on. Pure code.

Records sort by the time of their commit. A suspect record has a copy without values in a second table, which is emptied last.
`history` decides what a record says, and `history_queries` reads them.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import HISTORY_BUDGET, Cut
from coterie.state.durable.replies import ActorRecord
from coterie.state.table_kinds import DIGEST_BYTES, REBUILT, Copied, Kind, Scope
from coterie.state.tables import END, Table, Tables, pack, text_key

# These limits are part of the protocol.
SUSPECT_TIME: Final = 30 * 86_400_000  # A suspect record, which is a record with findings, stays for at least this many milliseconds.
SUSPECT_ROOM: Final = 256 << 10  # Suspect records may grow to this many bytes even on a full disk.
ROW_BYTES: Final = 80  # Each row counts this many bytes towards the budget, besides its value.
ERASED: Final = "(erased)"
_SET_ASIDE: Final = ("letter", "skipped", "cancelled")  # A message with one of these outcomes can leave a dead letter.
_place: Final = struct.Struct(">QQ").pack


class Sender(NamedTuple):
    kind: str  # The kind is "process", "actor", "timer", "topic", "requeue" or "operator".
    name: str = ""
    key: str | None = ""  # The key of the sending actor, or None if an operator has erased that key.
    call: str = ""  # The `call_id` of the message that the sending actor was handling, if it is known.
    step: str = ""  # The id of the ask or tell that has sent the message.
    time: float = 0.0  # The Unix time at which that ask or tell was stored.


class PastAttempt(NamedTuple):
    number: int
    ending: str  # The `RunEvent` that ended the attempt, or "lost" if its end was never stored.
    time: float = 0.0  # The Unix time at which the attempt's end was stored. A lost attempt has no `time`, `seconds` or `node`.
    seconds: float | None = None
    node: str = ""
    error: str = ""


class PastStep(NamedTuple):
    kind: str  # The kind is "step", "ask" or "tell", or from format 14 on one of the `NODE_WAITS`.
    id: str
    name: str
    actor: str
    key: str | None  # The key of the receiving actor, or None if an operator has erased that key.
    time: float  # The Unix time at which the step last began.
    outcome: str
    seconds: float | None = None
    result: Cut | None = None
    error: str = ""
    starts: int = 1
    is_earlier: bool = False  # This is true if the step's outcome was stored before the last attempt began.


class Record(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A finished message, or a change by an operator.

    All times but `at` are Unix seconds.
    """

    at: int  # The Unix time of the record's commit, in milliseconds.
    number: int
    key: str
    # The kind is "ask", "tell", "record" (from a topic) or "operator". It is "" if a snapshot has replaced a damaged record.
    kind: str
    outcome: str
    label: str = ""
    call: str = ""
    arrived: float = 0.0
    first_arrived: float = 0.0  # The time at which the message first arrived, before any requeue.
    sender: Sender | None = None
    message_id: str = ""
    trace: str = ""
    arguments: Cut | None = None
    reply: Cut | None = None
    error: str = ""
    state: Cut | None = None  # The beginning of the new state, or None if the state is unchanged or unknown.
    rows: int | None = None  # The number of rows that the message has changed, or None if its effects are unknown.
    deletes: bool = False
    attempts: tuple[PastAttempt, ...] = ()
    unlisted_attempts: int = 0
    steps: tuple[PastStep, ...] = ()
    unlisted_steps: int = 0
    findings: tuple[str, ...] = ()  # Each finding describes a risk, such as a repeated step. A record with findings is called *suspect*.
    has_values: bool = True
    # The traceback of the latest unexpected error. It has the frames and the error's class, but not the error's text, which may quote
    # private data.
    traceback: str = ""
    timers: tuple[tuple[str, bool], ...] = ()  # The name of each timer that the call has set (True) or cancelled (False).

    @property
    def place(self) -> bytes:
        return _place(self.at, self.number)


class Draft(NamedTuple):
    """The earlier attempts at a message that has not ended. Steps are named by id."""

    topic: str = ""  # If the message is a topic's record, `topic` and `seq` say where that record is.
    seq: int = 0
    attempts: tuple[PastAttempt, ...] = ()
    unlisted: int = 0
    findings: tuple[str, ...] = ()
    # Each pair has a step's id and the number of its starts minus one. So -1 means that its function has never run.
    restarts: tuple[tuple[bytes, int], ...] = ()
    errors: tuple[tuple[bytes, str], ...] = ()
    resumed_at: int = 0  # The value of `Journal.count` when the latest attempt began.
    is_open: bool = True  # This is true until the end of the latest attempt with a journal is stored.
    doubts_next_step: bool = False  # This is true if a lost attempt may have begun the next step without a commit.
    # The traceback of the latest unexpected error. It has the frames and the error's class, but not the error's text, which may quote
    # private data.
    traceback: str = ""
    lacks_restarts: bool = False  # This is true if `restarts` had no room for a step that began again.
    has_left: bool = False  # From format 14 on, this is true from when the call leaves its process to wait until it returns.
    # From format 14 on, a retried message has the Unix time at which it gives up, and its remaining attempts. See `RetryLimits`.
    gives_up: tuple[float | None, int | None] | None = None


def draft_row(draft: Sequence[object]) -> Sequence[object]:
    """Return the values to store. Those before `has_left` are format 13's."""
    count = Draft._fields.index("has_left")
    return draft if any(draft[count:]) else draft[:count]


_decode: Final = msgspec.msgpack.Decoder(Record).decode
# The next two tables store each record under its `Record.place`.
RECORDS: Final = Kind[Record](b"yr", pack, _decode, scope=Scope.ACTOR, salvage=Copied("history"), compared=False)
SUSPECTS: Final = Kind[Record](b"ys", pack, _decode, scope=Scope.ACTOR, salvage=Copied("suspect records of the history"), compared=False)
# This index finds the records for a digest. A row's key is the digest, the record's place, and 1 for `SUSPECTS` or else 0. Its value is
# unused. The digest stands for the record's key, for a `Party` that the record names, or for the record's message if that message came from
# a key and can be requeued.
INDEX: Final = Kind[int](b"yi", scope=Scope.ACTOR, salvage=REBUILT, compared=False)
# This table holds the draft of each unfinished message under the message's `journal_key`.
DRAFTS: Final = Kind[Draft](
    b"yd",
    lambda draft: pack(draft_row(draft)),
    msgspec.msgpack.Decoder(Draft).decode,
    scope=Scope.ACTOR,
    salvage=Copied("earlier attempts"),
    compared=False,
)


class HistoryRows:
    """The tables of one actor. Their counters are in its `ActorRecord`."""

    def __init__(self, tables: Tables, actor: ActorRecord) -> None:
        name = text_key(actor.name)
        self.actor = actor
        self.records = tables.open(RECORDS, name)
        self.suspects = tables.open(SUSPECTS, name)
        self.index = tables.open(INDEX, name)
        self.drafts = tables.open(DRAFTS, name)

    def add(self, record: Record) -> None:
        if self.actor.history:
            self._add(self.records, record)
        if record.findings:
            self._add(self.suspects, without_values(record))

    def _add(self, table: Table[Record], record: Record) -> None:
        table.add(record.place, record)
        self.count(table, record)

    def count(self, table: Table[Record], record: Record) -> None:
        """Add a stored record to the index and to the size."""
        rows, size = self._footprint(table, record)
        for row in rows:
            self.index.add(row, 0)
        self.actor.history_bytes += size

    def _remove(self, table: Table[Record], record: Record) -> None:
        table.remove(record.place)
        rows, size = self._footprint(table, record)
        for row in rows:
            self.index.remove(row)
        self.actor.history_bytes -= size

    def _footprint(self, table: Table[Record], record: Record) -> tuple[set[bytes], int]:
        """Return a record's rows in the index, and the bytes that it counts."""
        end = record.place + (b"\1" if table is self.suspects else b"\0")
        rows = {text_key(step.actor, step.key) + end for step in record.steps if step.key} if record.steps else set()
        if record.key:
            rows.add(text_key(record.key) + end)
        if record.sender is not None and record.sender.key:
            rows.add(text_key(record.sender.name, record.sender.key) + end)
        if record.outcome in _SET_ASIDE and record.sender is not None and record.sender.key != "":
            rows.add(self._digest_of_message(record.key, record.call) + end)
        return rows, len(pack(record)) + ROW_BYTES * (1 + len(rows))

    def _digest_of_message(self, key: str, call: str) -> bytes:
        return text_key(self.actor.name, key, call)

    def with_first_sender(self, requeued: Record, named: Sender | None) -> Record:
        """Add the key that has sent a requeued message, so that its erasure applies."""
        # The message doesn't name its sender if its letter is from before format 14, or was not open.
        if (first := named or self.first_sender(requeued.key, requeued.call)) is None:
            return requeued
        if first.key is None:
            return of_erased_sender(requeued, Sender("requeue", first.name, None))
        return msgspec.structs.replace(requeued, sender=first._replace(kind="requeue"))

    def first_sender(self, key: str, call: str) -> Sender | None:
        """Return the key that has sent the message of a dead letter, if a record says so."""
        for row in self._rows_of(self._digest_of_message(key, call), 1):
            if (found := self.indexed(row)) is not None:
                return found[1].sender
        return None

    def indexed(self, row: bytes) -> tuple[Table[Record], Record] | None:
        """Return the record for a row of the index, or None if damage has taken it."""
        table = self.suspects if row[-1] else self.records
        record = table.get(row[DIGEST_BYTES:-1])
        return None if record is None else (table, record)

    # -- removal ----------------------------------------------------------------------------------------------------------------

    def has_expired(self, table: Table[Record], record: Record, now: float) -> bool:
        """Return whether a record is too old at a time in milliseconds."""
        age = max(self.actor.history, SUSPECT_TIME) if table is self.suspects else self.actor.history
        return not age or record.at + age <= now

    def next_to_go(self, now: float) -> tuple[Table[Record], Record] | None:
        is_over_budget = self.actor.history_bytes > (self.actor.history_budget or HISTORY_BUDGET)
        for table in (self.records, self.suspects):
            if (first := table.first()) is not None and (is_over_budget or self.has_expired(table, first, now)):
                return table, first
        return None

    def trim(self, now: int, most: int) -> int:
        """Remove records by age and by the budget. Returns the rest of `most`."""
        while most > 0 and (found := self.next_to_go(now)) is not None:
            self._remove(*found)
            most -= 1
        return most

    def shrink_to(self, size: int) -> None:
        """Remove the oldest records down to a size, and the copies of suspects last."""
        while self.actor.history_bytes > size and (first := self.records.first()) is not None:
            self._remove(self.records, first)
        while self.actor.history_bytes > max(size, SUSPECT_ROOM) and (first := self.suspects.first()) is not None:
            self._remove(self.suspects, first)

    def drop_some(self, most: int) -> int:
        """Remove some records of a deleted actor. Returns how many are left."""
        for table in (self.records, self.suspects):
            for record in list(islice(table, most)):
                self._remove(table, record)
        return self.records.count_readable() + self.suspects.count_readable()

    def drop_rows(self, most: int) -> int:
        """Like `drop_some`, but also remove the drafts and the rest of the index."""
        if left := self.drop_some(most):
            return left
        for table in (self.drafts, self.index):
            for row in [row for row, _ in islice(table.items(), most)]:
                table.remove(row)
        return self.drafts.count_readable() + self.index.count_readable()

    def erase(self, party: Party, quotes: Callable[[str], bool], most: int) -> int:
        """Remove a key's records and traces. Returns the rest of `most`."""
        if party.actor == self.actor.name:
            own = text_key(party.key)
            for row in [row for row, _ in self.drafts.items(own, own + END)]:
                self.drafts.remove(row)
            for row in self._rows_of(own, most):
                self._take(row)
                most -= 1
        for row in self._rows_of(text_key(*party), most):
            if (found := self._take(row)) is not None:
                table, record = found
                self._add(table, _without_key(without_values(record), party, quotes))
            most -= 1
        return most

    def _take(self, row: bytes) -> tuple[Table[Record], Record] | None:
        """Remove a row of the index with its record, and return that like `indexed`."""
        found = self.indexed(row)
        if found is not None and row in self._footprint(*found)[0]:
            self._remove(*found)
            return found
        self.index.remove(row)
        return None

    def erase_in(self, table: Table[Record], record: Record, party: Party, quotes: Callable[[str], bool]) -> None:
        """Erase a key from one record without the index, and from the record's errors."""
        if (self.actor.name, record.key) == party:
            self._remove(table, record)
            return
        is_from_key = record.sender is not None and (record.sender.name, record.sender.key) == party
        if is_from_key or any((step.actor, step.key) == party for step in record.steps):
            erased = _without_key(without_values(record), party, quotes)
        else:
            erased = msgspec.structs.replace(
                record,
                error=_unquoted(record.error, quotes),
                attempts=tuple(each._replace(error=_unquoted(each.error, quotes)) for each in record.attempts),
                steps=tuple(each._replace(error=_unquoted(each.error, quotes)) for each in record.steps),
            )
        if erased != record:
            self._remove(table, record)
            self._add(table, erased)

    def _rows_of(self, digest: bytes, most: int) -> list[bytes]:
        return [row for row, _ in islice(self.index.items(digest, digest + END), most)]


def class_of(error: str) -> str:
    """Return the class in the description of an error, whose text may quote values."""
    name = error.partition(":")[0]
    return name if name.isascii() and name.isidentifier() else ""


def _unquoted(error: str, quotes: Callable[[str], bool]) -> str:
    return class_of(error) or ERASED if quotes(error) else error


def draft_without_quotes(draft: Draft, quotes: Callable[[str], bool]) -> Draft:
    """Return a draft whose errors that quote a key have only their class."""
    return draft._replace(
        attempts=tuple(each._replace(error=_unquoted(each.error, quotes)) for each in draft.attempts),
        errors=tuple((step, _unquoted(error, quotes)) for step, error in draft.errors),
    )


def of_erased_sender(record: Record, sender: Sender) -> Record:
    """Return the record of a message whose sender's key is erased."""
    record = msgspec.structs.replace(record, sender=sender)
    # We can't tell which names quote that key, so we must erase them all.
    return _without_key(without_values(record), Party(sender.name, ""), lambda text: True)


def without_values(record: Record) -> Record:
    return msgspec.structs.replace(
        record,
        message_id="",
        arguments=None,
        reply=None,
        state=None,
        timers=(),
        error=class_of(record.error),
        attempts=tuple(each._replace(error=class_of(each.error)) for each in record.attempts),
        steps=tuple(each._replace(result=None, error=class_of(each.error)) for each in record.steps),
        has_values=False,
    )


def _without_key(record: Record, party: Party, quotes: Callable[[str], bool]) -> Record:
    sender = record.sender
    if sender is not None and (sender.name, sender.key) == party:
        sender = Sender(sender.kind, sender.name, None)
    elif sender is not None and sender.kind == "timer" and quotes(sender.name):
        sender = Sender(sender.kind, ERASED)
    steps = [each._replace(key=None, id="") if (each.actor, each.key) == party else each for each in record.steps]
    return msgspec.structs.replace(
        record,
        sender=sender,
        steps=tuple(
            each._replace(name=ERASED, id="") if each.kind not in ("ask", "tell") and quotes(each.name) else each for each in steps
        ),
        findings=tuple(ERASED if quotes(each) else each for each in record.findings),
    )

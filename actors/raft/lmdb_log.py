"""The Raft log on disk, in LMDB.

The table `log` has the entries by index. `configurations` has a copy of the configuration entries, so that a lookup is fast and a
compaction can keep the one in force. `meta` has everything else. The first and last positions are in memory, so an append reads nothing.
This module never repairs damaged records, because this server may have acknowledged them (see `recovery.salvage`).
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from coterie.actors.disk import lmdb_search
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import META, Layout, seal, unseal
from coterie.actors.disk.lmdb_store import LmdbStore
from coterie.actors.errors import StorageError
from coterie.actors.raft.log import Doubt, HardState, SnapshotMark
from coterie.actors.raft.log_format import (
    KEY_DOUBT,
    KEY_HARD_STATE,
    KEY_SEEN,
    KEY_SNAPSHOT,
    KEY_START,
    DamagedEntry,
    index_key,
    key_index,
    pack_doubt,
    pack_entries,
    pack_hard_state,
    pack_seen,
    pack_snapshot,
    pack_start,
    unpack_doubt,
    unpack_entry,
    unpack_hard_state,
    unpack_records,
    unpack_seen,
    unpack_start,
)
from coterie.proto.errors import WireError
from coterie.proto.raft_codec import decode_configuration, encode_configuration
from coterie.proto.raft_messages import CONFIGURATION, Configuration, LogEntry

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Database, Transaction

LAYOUT: Final = Layout(
    kind="coterie raft log",
    format=1,
    databases=("log", "configurations"),
    metasync=True,
    remedy=(
        "start the node again: it keeps the intact entries and gets the others from the leader. Do not edit or copy the file. If that fails "
        "and the others have a quorum, remove this server from the quorum, move its data directory away and join it again empty"
    ),
)


class LmdbLog(LmdbStore):
    """`RaftLog` in a directory. One thread writes, and any thread may read."""

    layout = LAYOUT

    def __init__(self, environment: LmdbEnvironment) -> None:
        super().__init__(environment)
        self._meta, self._log, self._configurations = (environment.database(name) for name in (META, "log", "configurations"))
        self._hard_state = HardState()
        self._doubt: Doubt | None = None
        self._seen: dict[str, tuple[int, int]] = {}
        self._first, self._previous_term = 1, 0
        self._end = (0, 0)  # The last entry's (index, term) is one tuple, so that other threads see both change at once.

    def doubt(self) -> Doubt | None:
        return self._doubt

    def seen(self) -> dict[str, tuple[int, int]]:
        return self._seen

    def settle(self) -> None:
        self._environment.write(lambda transaction: transaction.delete(KEY_DOUBT, db=self._meta))
        self._doubt = None

    @property
    def first_index(self) -> int:
        return self._first

    @property
    def last_index(self) -> int:
        return self._end[0]

    def hard_state(self) -> HardState:
        return self._hard_state

    def term(self, index: int) -> int:
        last, last_term = self._end
        if index == last:
            return last_term
        if index == self._first - 1:
            return self._previous_term
        with self._environment.read() as transaction:
            value = transaction.get(index_key(index), db=self._log) if index >= self._first else None
            if value is None:
                raise self._absent(transaction, index)
        return self._entry(index, value).term

    def entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        if not self._first <= first <= last <= self._end[0]:
            raise KeyError(f"entries {first}..{last}: the log holds {self._first}..{self._end[0]}")
        with self._environment.read() as transaction:
            cursor = transaction.cursor(db=self._log)
            cursor.set_range(index_key(first))
            try:
                found = unpack_records(cursor, first, last, max_bytes)
            except DamagedEntry as damaged:
                raise self._environment.damaged(f"entry {damaged.index}") from damaged
            end = first + len(found)
            if end <= last and sum(len(entry.data or b"") for entry in found) < max_bytes:
                raise self._absent(transaction, end)
            return found

    def configuration(self) -> tuple[int, Configuration]:
        return self.configuration_before(self._end[0] + 1)

    def configuration_before(self, index: int) -> tuple[int, Configuration]:
        with self._environment.read() as transaction:
            cursor = transaction.cursor(db=self._configurations)
            if not lmdb_search.seek_below(self._environment, cursor, index_key(index)):
                return 0, Configuration()
            at, value = key_index(cursor.key()), cursor.value()
        try:
            return at, decode_configuration(self._entry(at, value).data or b"")
        except WireError as error:
            raise self._environment.damaged(f"the configuration at index {at} ({error})") from error

    def append(
        self,
        entries: list[LogEntry],
        hard_state: HardState | None = None,
        truncate_from: int | None = None,
        doubt: Doubt | None = None,
        seen: Mapping[str, tuple[int, int]] | None = None,
    ) -> None:
        end = self._end[0]
        keep = end if truncate_from is None else min(truncate_from - 1, end)
        cut = keep < end
        if keep < self._first - 1:
            raise ValueError(f"truncate_from={truncate_from}: entries below {self._first} are committed and compacted")
        records = pack_entries(entries, keep + 1)
        configurations = [record for record, entry in zip(records, entries, strict=True) if entry.kind == CONFIGURATION]

        meta = {}
        if hard_state is not None:
            meta[KEY_HARD_STATE] = pack_hard_state(hard_state)
        if doubt is not None:
            meta[KEY_DOUBT] = pack_doubt(doubt)
        if seen is not None:
            meta[KEY_SEEN] = pack_seen(seen)

        def work(transaction: Transaction) -> int:
            if cut:
                _delete_from(transaction, self._log, keep + 1)
                _delete_from(transaction, self._configurations, keep + 1)
            if records:
                transaction.cursor(db=self._log).putmulti(records, append=True)
            for key, value in configurations:
                transaction.put(key, value, db=self._configurations, append=True)
            self._put_meta(transaction, meta)
            if entries:
                return entries[-1].term
            return self._entry_of(transaction, keep).term if cut and keep >= self._first else self._previous_term

        if not (cut or records or meta):
            return
        last_term = self._environment.write(work)
        if cut or records:
            self._end = (keep + len(entries), last_term)
        self._hard_state = hard_state or self._hard_state
        self._doubt = doubt or self._doubt
        self._seen = self._seen if seen is None else dict(seen)

    def compact(self, index: int) -> None:
        end, first = self._end[0], self._first
        if index < first:
            return
        if index > end:
            raise ValueError(f"index={index}: the log ends at {end}")

        def work(transaction: Transaction) -> int:
            term = self._entry_of(transaction, index).term
            _delete_to(transaction, self._log, index)
            cursor = transaction.cursor(db=self._configurations)
            if lmdb_search.seek_below(self._environment, cursor, index_key(index + 1)):
                _delete_to(transaction, self._configurations, key_index(cursor.key()) - 1)
            self._put_meta(transaction, {KEY_START: pack_start(index + 1, term), KEY_SNAPSHOT: pack_snapshot(index, term)})
            return term

        self._previous_term = self._environment.write(work)
        self._first = index + 1

    def reset(self, mark: SnapshotMark) -> None:
        entry = LogEntry(mark.configuration_index, mark.term, CONFIGURATION, encode_configuration(mark.configuration))
        ((key, value),) = pack_entries([entry], mark.configuration_index)

        def work(transaction: Transaction) -> None:
            for database in (self._log, self._configurations):
                transaction.drop(database, delete=False)
            transaction.put(key, value, db=self._configurations)
            self._put_meta(
                transaction, {KEY_START: pack_start(mark.index + 1, mark.term), KEY_SNAPSHOT: pack_snapshot(mark.index, mark.term)}
            )

        self._environment.write(work)
        self._previous_term = mark.term
        self._first, self._end = mark.index + 1, (mark.index, mark.term)

    def _put_meta(self, transaction: Transaction, meta: Mapping[bytes, bytes]) -> None:
        for key, body in meta.items():
            transaction.put(key, seal(key, body), db=self._meta)

    def _load(self) -> None:
        with self._environment.read() as transaction:
            keys = (KEY_START, KEY_HARD_STATE, KEY_DOUBT, KEY_SEEN)
            start, hard_state, doubt, seen = (lmdb_search.find(self._environment, transaction, self._meta, key) for key in keys)
            if seen is not None:
                self._seen = self._environment.unpack("the positions of other servers", KEY_SEEN, seen, unpack_seen)
            if doubt is not None:
                self._doubt = self._environment.unpack("its doubt", KEY_DOUBT, doubt, unpack_doubt)
            if start is not None:
                self._first, self._previous_term = self._environment.unpack("its start", KEY_START, start, unpack_start)
            if hard_state is not None:
                self._hard_state = self._environment.unpack("its hard state", KEY_HARD_STATE, hard_state, unpack_hard_state)
            cursor = transaction.cursor(db=self._log)
            last, last_term = self._first - 1, self._previous_term
            if cursor.last():
                last = key_index(cursor.key())
                last_term = self._entry(last, cursor.value()).term
            if transaction.stat(self._log)["entries"] != last - self._first + 1:
                raise self._environment.damaged(f"the log {self._first}..{last}, in which entries are missing,")
            self._end = (last, last_term)
        if start is None and not self._environment.read_only:
            begin = {KEY_START: pack_start(self._first, self._previous_term)}
            self._environment.write(lambda transaction: self._put_meta(transaction, begin))

    def _entry(self, index: int, value: bytes | None) -> LogEntry:
        try:
            return unpack_entry(index, unseal(index_key(index), value or b"") or b"")
        except (ValueError, struct.error) as error:
            raise self._environment.damaged(f"entry {index}") from error

    def _entry_of(self, transaction: Transaction, index: int) -> LogEntry:
        return self._entry(index, transaction.get(index_key(index), db=self._log))

    def _absent(self, transaction: Transaction, index: int) -> KeyError | StorageError:
        """Return the error for a missing entry.

        That is KeyError if another thread has just truncated or compacted the log, and StorageError if the entry was lost.
        """
        cursor = transaction.cursor(db=self._log)
        # A compaction is on the disk before it changes `_first`.
        start = lmdb_search.find(self._environment, transaction, self._meta, KEY_START)
        first = 1 if start is None else self._environment.unpack("its start", KEY_START, start, unpack_start)[0]
        if index < max(first, self._first) or not cursor.last() or index > key_index(cursor.key()):
            return KeyError(f"entry {index}: the log holds {self._first}..{self._end[0]}")
        return self._environment.damaged(f"the log, in which entry {index} is missing,")


def _delete_to(transaction: Transaction, database: Database, index: int) -> None:
    cursor = transaction.cursor(db=database)
    cursor.first()
    while (key := cursor.key()) and key_index(key) <= index:
        cursor.delete()


def _delete_from(transaction: Transaction, database: Database, index: int) -> None:
    cursor = transaction.cursor(db=database)
    if cursor.set_range(index_key(index)):
        while cursor.delete():
            pass

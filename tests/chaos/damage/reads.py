"""Reads a buffer and a log through the product's classes, and compares each answer with the intact one."""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import cached_property
from pathlib import Path
from typing import Any

from coterie.actors.buffer.contract import BufferState
from coterie.actors.buffer.dispensable import REWRITTEN, stand_in
from coterie.actors.buffer.format import KEY_TABLES, ROW_TABLES
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.storage import AFTER_ALL, Row, Storage, rows_between
from coterie.actors.disk.data_dir import read_node
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.proto.command import STATE_TOPIC
from coterie.state.table_kinds import KINDS
from tests.chaos.damage.pages import WHOLE, Place

Read = tuple[Any, ...]  # a method of `Reader`, and its arguments
HISTORY = b"y"
OF_ROWS = (*ROW_TABLES, *KEY_TABLES.values())
ALL = 1 << 30
MOST_KEYS = 100  # that are read one by one after a flip. A leaf has fewer


class Wrong(Exception):
    """An answer differs from the intact one."""


class Reader:
    """The stores of a directory, opened as a node opens them. Each read yields its answer in the parts that a caller gets."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._identity, _ = read_node(directory)
        self.reported: list[object] = []

    @cached_property
    def buffer(self) -> LmdbBuffer:
        buffer = LmdbBuffer.open(self._directory / "buffer", self._identity)
        buffer.report_damage(self.reported.append)
        return buffer

    @cached_property
    def raft(self) -> LmdbLog:
        return LmdbLog.open(self._directory / "raft", self._identity)

    @cached_property
    def storage(self) -> Storage:
        return self.buffer.open_storage(self.buffer.state_head(STATE_TOPIC).index)

    def of_buffer(self, method: str, *arguments: object) -> Iterator[object]:
        yield getattr(self.buffer, method)(*arguments)

    def of_log(self, method: str, *arguments: object) -> Iterator[object]:
        yield getattr(self.raft, method)(*arguments)

    def ends(self) -> Iterator[object]:
        yield self.raft.first_index, self.raft.last_index

    def positions(self) -> Iterator[object]:
        yield self.buffer.applied, self.buffer.size

    def snapshot(self) -> Iterator[object]:
        with self.buffer.frozen() as frozen:
            yield frozen.state, list(frozen.batches), {channel: list(blocks) for channel, blocks in frozen.blocks.items()}

    def snapshot_rows(self) -> list[Row]:
        with self.buffer.frozen() as frozen:
            return list(frozen.rows.rows)

    def get(self, key: bytes) -> list[Row]:
        value = self.storage.get(key)
        return [] if value is None else [(key, value)]

    def between(self, low: bytes, high: bytes, reverse: bool) -> Iterable[Row]:
        return rows_between(self.storage, low, high, reverse)


class Intact:
    """The reads of a directory, and their right answers."""

    def __init__(self, directory: Path) -> None:
        reader = Reader(directory)
        with closing(reader.buffer), closing(reader.raft), closing(reader.storage):
            self._of_log = list(_reads_of_log(reader.raft))
            self._of_buffer = list(_reads_of_buffer(reader.buffer.load()))
            self._keys = [key for key, _ in reader.snapshot_rows()]
            self._of_key = [list(_reads_of_key(self._keys, position)) for position in range(len(self._keys))]
            reads = [*self._of_log, *self._of_buffer, *_reads_of_tables(b"", AFTER_ALL), *(read for each in self._of_key for read in each)]
            self._answers = {read: list(read[0](reader, *read[1:])) for read in reads}

    def reads_through(self, place: Place, rng: random.Random) -> list[Read]:
        """Return the reads that may touch a place. Their order varies, since a crash ends them."""
        reads: list[Read] = []
        if place.store == "raft":
            reads += self._of_log
        elif place.table not in OF_ROWS:
            reads += self._of_buffer
        if place.store == "buffer" and place.table in (WHOLE, *OF_ROWS):
            low, high = (b"", AFTER_ALL) if place.table == WHOLE else (place.low, place.high)
            near = self._of_key[max(0, bisect_left(self._keys, low) - 2) : bisect_left(self._keys, high) + 2]
            reads += [read for each in rng.sample(near, min(len(near), MOST_KEYS)) for read in each]
            reads += _reads_of_tables(low, high)
        rng.shuffle(reads)
        return reads

    def is_answered(self, reader: Reader, read: Read) -> bool:
        """Return False if the read is refused. Raises Wrong, also for the parts before a refusal."""
        found: list[Any] = []
        is_whole = True
        try:
            found.extend(read[0](reader, *read[1:]))
        except StorageError:
            is_whole = False
        except KeyError as error:  # to a caller, this means that the entry or record was dropped
            raise Wrong(f"{read[0].__name__}{read[1:]} raised {error!r}") from error
        expected = self._answers[read]
        if reader.reported and read[0] in (Reader.get, Reader.between, Reader.snapshot_rows):
            # A snapshot has an empty row in the place of a lost one, and a lost draft always reads as empty.
            emptied = HISTORY if read[0] is Reader.snapshot_rows else REWRITTEN
            found = [(key, value) for key, value in found if not key.startswith(emptied) or value != stand_in(key)]
            present = {key for key, _ in found}
            expected = [row for row in expected if row[0] in present or not row[0].startswith(HISTORY)]
        if found != (expected if is_whole else expected[: len(found)]):
            raise Wrong(f"{read[0].__name__}{read[1:]} gave {len(found)} of {len(expected)} parts: {found!r:.100}")
        return is_whole


def _reads_of_log(log: LmdbLog) -> Iterator[Read]:
    first, last = log.first_index, log.last_index
    yield (Reader.ends,)
    for method in ("hard_state", "doubt", "seen", "configuration"):
        yield Reader.of_log, method
    yield Reader.of_log, "entries", first, last, ALL
    for index in range(first, last + 1):
        yield Reader.of_log, "term", index
        if index % 5 == 0:
            yield Reader.of_log, "entries", index, min(index + 6, last), ALL
            yield Reader.of_log, "configuration_before", index


def _reads_of_buffer(state: BufferState) -> Iterator[Read]:
    yield from ((Reader.positions,), (Reader.snapshot,), (Reader.of_buffer, "results"), (Reader.of_buffer, "mark"))
    yield Reader.of_buffer, "load"
    yield Reader.of_buffer, "topics", "", ALL
    for channel, head in state.states.items():
        yield Reader.of_buffer, "state_head", channel
        for number in range(head.blocks):
            yield Reader.of_buffer, "block", head.index, number, channel
    for topic, position in state.topics.items():
        yield Reader.of_buffer, "states", (topic, topic + " absent")
        if position.batches:
            yield Reader.of_buffer, "topics", topic, 2
            yield Reader.of_buffer, "read", topic, position.first_seq, ALL, ALL
            yield Reader.of_buffer, "read", topic, (position.first_seq + position.next_seq) // 2, ALL, 2
            yield Reader.of_buffer, "read", topic, position.next_seq - 1, ALL, ALL


def _reads_of_key(keys: list[bytes], position: int) -> Iterator[Read]:
    key = keys[position]
    yield Reader.get, key
    yield Reader.get, key + b"\0"
    later = keys[min(position + 2, len(keys) - 1)]
    high = later if later[:1] == key[:1] else key[:1] + AFTER_ALL
    yield Reader.between, key, high, False
    yield Reader.between, key, high, True


def _reads_of_tables(low: bytes, high: bytes) -> Iterator[Read]:
    yield (Reader.snapshot_rows,)
    for letter in KINDS:
        if low[:1] <= letter[:1] <= high[:1]:
            end = letter[:-1] + bytes([letter[-1] + 1])
            yield Reader.between, letter, end, False
            yield Reader.between, letter, end, True

"""Salvages the topics, the message ids and the handler's state of a buffer.

A damaged batch comes from the log again, if that still has it. A topic can't have holes, so otherwise empty records keep its numbers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from coterie.actors.buffer import format as layout
from coterie.actors.buffer.contract import BufferWrite, StoredBatch, TopicState, Trim
from coterie.actors.buffer.copied_keys import COMPLETE, KEY_PROGRESS, is_outdated
from coterie.actors.buffer.lmdb_buffer import LAYOUT, STATES, LmdbBuffer
from coterie.actors.buffer.storage import Row, first_rows
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import META, Identity, seal
from coterie.actors.handler_messages import LOST_RECORD
from coterie.node.maintenance.salvage.log import OldLog
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.source import KEPT_BYTES, Source
from coterie.proto.command import CHANNELS, COMMANDS_TOPIC
from coterie.proto.errors import WireError
from coterie.proto.raft_messages import COMMAND
from coterie.proto.record_batch import decode_batch, decode_timed, encode_batch

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Transaction

STEP: Final = 4096  # One transaction writes this many rows, and one batch holds this many empty records.


class OldBuffer(Source):
    """A buffer that may be damaged."""

    def __init__(self, path: Path, identity: Identity) -> None:
        # The roster may be lost, because the leader writes it again.
        super().__init__(path, LAYOUT, identity, (layout.KEY_ROSTER, layout.KEY_SHARED))
        self.applied = layout.unpack_applied(self.meta[layout.KEY_APPLIED]) if layout.KEY_APPLIED in self.meta else (0, 0)

    def latest_rows(self, table: str) -> Iterator[Row]:
        """Yield the intact rows of the shared state, and refuse outdated ones."""
        is_sound = self._view.has_sound_pages(table)  # If the pages are sound, the copies may be the damaged part, so we don't read them.
        copy_of = partial(self._view.get, layout.KEY_TABLES[table])
        with self._reading():
            is_complete = not is_sound and copy_of(KEY_PROGRESS) == COMPLETE
            for key, body in self.rows(table):
                if not is_sound and is_outdated(key, seal(key, body), copy_of(key), is_complete):
                    raise Unsalvageable(f"{self.path}: the pages of the table {table!r} lead to an outdated row")
                yield key, body


def copy_records(old: OldBuffer, log: OldLog, path: Path, identity: Identity) -> list[Loss]:
    """Create a buffer without a stored shared state."""
    topics = _Topics(old, log)
    with closing(LmdbEnvironment.open(path, LAYOUT, identity)) as new:
        _fill(new, META, _sealed(row for row in old.meta.items() if row[0] != layout.KEY_SHARED))
        for table in ("dedupe", "blocks", "results"):
            _fill(new, table, _sealed(old.rows(table)))
        if old.damaged["blocks"] or old.damaged["results"]:
            raise Unsalvageable("the state of the handler of commands is damaged")
        _fill(new, "batches", topics.batches())
        _fill(new, "topics", _sealed(sorted(topics.rows)))
    with closing(LmdbBuffer.open(path, identity)) as buffer:
        while buffer.write(BufferWrite(trim=[Trim(topic, below) for topic, below in topics.cuts.items()])):
            pass
    if old.damaged["dedupe"]:
        return [*topics.losses, Loss("message ids", "", "", "some are lost, so a repeat of a recent publish may be stored again")]
    return topics.losses


def _sealed(rows: Iterable[Row]) -> Iterator[Row]:
    return ((key, seal(key, body)) for key, body in rows)


def _fill(environment: LmdbEnvironment, table: str, rows: Iterator[Row]) -> None:
    def put(step: list[Row], transaction: Transaction) -> None:
        transaction.cursor(environment.database(table)).putmulti(step, append=table != META)

    while step := first_rows(rows, STEP):
        environment.write(partial(put, step))


class _Topics:
    """Reading `batches` to its end sets the other attributes."""

    def __init__(self, old: OldBuffer, log: OldLog) -> None:
        self._old = old
        self._log = log
        self.rows: list[Row] = []  # These are the rows of the table `topics`.
        self.cuts: dict[str, int] = {}  # This dict maps a topic to the first record to keep.
        self.losses: list[Loss] = []
        self._topics: dict[int, tuple[str, TopicState]] = {}
        for name, body in old.rows("topics"):
            number, state = layout.unpack_topic(body)
            self._topics[number] = name.decode(), state
        self._find_unlisted()
        # A batch from the log is the damaged one if it has its checksum, or else its body.
        self._traces = {part for _, value in old.damaged["batches"] for part in (value[:4], value[4:])}

    def _find_unlisted(self) -> None:
        """Rebuild the damaged rows of topics from their batches."""
        found: dict[int, tuple[str, TopicState]] = {}
        for key, body in self._old.rows("batches"):
            number, seq = layout.unpack_batch_key(key)
            if number not in self._topics:
                batch = layout.unpack_batch("", seq, body)
                name, state = found.get(number) or (decode_batch(batch.data).topic, TopicState(seq, seq, seq))
                found[number] = name, state._replace(next_seq=seq + batch.count)
        names = [name for name, _ in found.values()]
        if len(found) < len(self._old.damaged["topics"]) or (found and self._old.damaged["batches"]) or COMMANDS_TOPIC in names:
            raise Unsalvageable("the position of a topic is damaged, and its records don't show it")
        self._topics |= found
        text = "the handler's position is lost, so it gets the retained records again"
        self.losses += (Loss("topics", name, "", text) for name in names if name not in CHANNELS)

    def batches(self) -> Iterator[Row]:
        rows = ((*layout.unpack_batch_key(key), body) for key, body in self._old.rows("batches"))
        row = next(rows, None)

        def intact(number: int, name: str) -> Iterator[StoredBatch]:
            nonlocal row
            while row is not None and row[0] == number:
                yield layout.unpack_batch(name, row[1], row[2])
                row = next(rows, None)

        for number, (name, state) in sorted(self._topics.items()):
            count = size = 0
            for batch in self._without_holes(name, state, intact(number, name), number):
                count += 1
                size += len(batch.data)
                yield from layout.sealed_batches(number, [batch])
            self.rows.append((name.encode(), layout.pack_topic(number, state._replace(batches=count, size=size))))

    def _without_holes(self, name: str, state: TopicState, batches: Iterable[StoredBatch], number: int) -> Iterator[StoredBatch]:
        seq = state.first_seq
        previous = None
        for batch in batches:
            if seq < batch.first_seq:
                yield from self._fill_hole(number, range(seq, batch.first_seq), previous, batch.index)
            yield batch
            seq = batch.first_seq + batch.count
            previous = batch
        if seq < state.next_seq:
            yield from self._fill_hole(number, range(seq, state.next_seq), previous, self._old.applied[0])

    def _fill_hole(self, number: int, hole: range, previous: StoredBatch | None, last_entry: int) -> Iterator[StoredBatch]:
        name, state = self._topics[number]
        seq = hole.start
        for batch in self._in_log(name, previous.index if previous else 0, last_entry):
            candidate = batch._replace(first_seq=seq)
            ((_, value),) = layout.sealed_batches(number, [candidate])
            if seq + batch.count <= hole.stop and (value[:4] in self._traces or value[4:KEPT_BYTES] in self._traces):
                yield candidate
                seq += batch.count
                previous = candidate
        if seq == hole.stop:
            return
        if name not in CHANNELS:
            self.losses.append(Loss("topics", name, f"{seq}..{hole.stop - 1}", "these records are lost"))
        elif hole.stop > self._first_needed(name, state):
            raise Unsalvageable(f"command {hole.stop - 1} of {name} is damaged, and neither the stored state nor the log has it")
        if name in CHANNELS or previous is None:
            self.cuts[name] = hole.stop
        time = decode_batch(previous.data).time if previous else 0
        for first in range(seq, hole.stop, STEP):
            count = min(STEP, hole.stop - first)
            data = encode_batch(name, time, [LOST_RECORD] * count).data
            yield StoredBatch(name, first, count, previous.index if previous else 0, data)

    def _in_log(self, topic: str, first: int, last: int) -> Iterator[StoredBatch]:
        for entry in self._log.entries():
            if entry.index > last:
                return
            if entry.index >= first and entry.kind == COMMAND:
                with suppress(WireError):  # An entry that can't be decoded has no records.
                    batches = decode_timed(entry.data or b"")[1]
                    yield from (StoredBatch(topic, 0, len(each.records), entry.index, each.data) for each in batches if each.topic == topic)

    def _first_needed(self, channel: str, state: TopicState) -> int:
        head = self._old.meta.get(STATES[channel][0])
        return state.first_seq if head is None else layout.unpack_state(head).index + 1

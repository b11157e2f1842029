"""Checks that all records of a replication buffer are intact and consistent.

See docs/internals/formats.md, "Replication buffer".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, TypeVar

import attrs

from coterie.actors.buffer.contract import MAX_TOPIC_BYTES, StateHead, TopicState
from coterie.actors.buffer.format import (
    ID_VERSION,
    KEY_APPLIED,
    KEY_DELETING,
    KEY_MARK,
    KEY_REACHED,
    KEY_RETENTION,
    KEY_ROSTER,
    KEY_SHARED,
    order_of,
    unpack_applied,
    unpack_batch,
    unpack_batch_key,
    unpack_block_key,
    unpack_deleting,
    unpack_document,
    unpack_id_block,
    unpack_reached,
    unpack_remembered,
    unpack_rows_head,
    unpack_state,
    unpack_topic,
)
from coterie.actors.buffer.lmdb_buffer import STATES
from coterie.actors.disk.lmdb_format import META, unseal
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.replication.message_ids import DEDUPE_WINDOW
from coterie.node.maintenance.findings import Reporter
from coterie.node.maintenance.references import References
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC
from coterie.proto.command_state import CHUNKS, ROWS, decode_block, unpack_row
from coterie.proto.errors import WireError
from coterie.proto.record_batch import decode_batch
from coterie.proto.roster import decode_document
from coterie.proto.topic_command import decode_rules
from coterie.state.table_kinds import prefix_of

STEP: Final = 1024  # The check reports its progress after this many batches.
ROWS_STEP: Final = 1 << 16  # The check reports its progress after this many rows.

T = TypeVar("T")


@attrs.define
class BufferSummary:
    """A summary of the buffer's contents.

    Attributes:
        applied: Index and term of the last applied entry.
        members: The number of rows in the roster. None if there is no roster.
        states: The heads of the handlers' states, by command channel.
        results: The number of rows with the results of commands.
        rows, row_bytes: The number and size of the rows of the shared state.
    """

    applied: tuple[int, int] = (0, 0)
    topics: dict[str, TopicState] = attrs.field(factory=dict)
    batches: int = 0
    records: int = 0
    data_bytes: int = 0
    message_ids: int = 0
    members: int | None = None
    states: dict[str, StateHead] = attrs.field(factory=dict)
    results: int = 0
    rows: int = 0
    row_bytes: int = 0


@attrs.define
class _Topic:
    """The part of a topic that the check has read so far."""

    name: str
    state: TopicState
    next_seq: int
    index: int = 0
    batches: int = 0
    size: int = 0


class BufferCheck:
    """Checks one buffer. `run` raises StorageError if the rest is unreadable."""

    def __init__(self, view: LmdbView, report: Reporter) -> None:
        self._view, self._report = view, report
        self._buffer = BufferSummary()
        self._topics: dict[int, _Topic] = {}
        self._beyond = 0  # This many batches come from log entries after the last applied one.

    def run(self) -> BufferSummary:
        self._check_meta()
        self._check_topics()
        self._check_batches()
        self._check_message_ids()
        for channel in STATES:
            self._check_blocks(channel)
        self._check_rows()
        self._check_results()
        return self._buffer

    def _meta(self, what: str, key: bytes, unpack: Callable[[bytes], T]) -> T | None:
        return self._report.unpack("meta", what, key, self._view.get(META, key), unpack)

    def _check_meta(self) -> None:
        self._buffer.applied = self._meta("its applied index", KEY_APPLIED, unpack_applied) or (0, 0)
        roster = self._meta("the roster", KEY_ROSTER, lambda body: decode_document(unpack_document(body)))
        self._buffer.members = None if roster is None else len(roster)
        for channel, (key, _) in STATES.items():
            if (head := self._meta(f"the head of {_state_of(channel)}", key, unpack_state)) is not None:
                self._buffer.states[channel] = head
        self._meta("the mark of its last snapshot", KEY_MARK, unpack_document)
        self._meta("the list of topics that are being deleted", KEY_DELETING, unpack_deleting)
        self._meta("the positions of a partly installed snapshot", KEY_REACHED, unpack_reached)
        self._meta("the retention of the cluster", KEY_RETENTION, lambda body: decode_rules(unpack_document(body)))

    def _check_topics(self) -> None:
        report = self._report
        for name, value in self._view.rows("topics"):
            shown = name.decode(errors="replace")
            found = report.unpack("topic", f"topic {shown!r}", name, value, unpack_topic)
            if found is None:
                continue
            number, state = found
            if number in self._topics:
                report.damage("topic", f"topics {self._topics[number].name!r} and {shown!r} both have the number {number}")
            if not 1 <= len(name) <= MAX_TOPIC_BYTES or shown.encode() != name:
                report.damage("topic", f"a topic has the name {name!r}, which is not a valid name")
            if state.next_seq and not 1 <= state.first_seq <= state.next_seq:
                report.damage("topic", f"topic {shown!r} begins at seq {state.first_seq}, but its next seq is {state.next_seq}")
            if state.cursor > state.next_seq:
                report.note(
                    "cursor",
                    f"topic {shown!r}: the handler has received records up to seq {state.cursor - 1}, but the buffer ends at {state.next_seq - 1}; the log "
                    "still has the other records",
                )
            self._topics[number] = _Topic(shown, state, state.first_seq)
            self._buffer.topics[shown] = state

    def _check_batches(self) -> None:
        report, total = self._report, self._view.count("batches")
        for number, (key, value) in enumerate(self._view.rows("batches"), 1):
            if number % STEP == 0:
                report.progress(number, total)
            if len(key) != 12:
                report.damage("batch", f"a batch has the key {key.hex()}, which does not consist of a topic and a seq")
                continue
            topic_number, seq = unpack_batch_key(key)
            topic = self._topics.get(topic_number)
            if topic is None:
                report.damage("batch", f"the batch at seq {seq} of topic number {topic_number} belongs to no topic")
            else:
                self._check_batch(topic, seq, key, value)
        report.progress(total, total)
        for topic in self._topics.values():
            state = topic.state
            if topic.next_seq != state.next_seq and state.next_seq:
                report.damage(
                    "topic", f"topic {topic.name!r}: its batches end before seq {topic.next_seq}, but its next seq is {state.next_seq}"
                )
            if (topic.batches, topic.size) != (state.batches, state.size):
                report.damage(
                    "topic",
                    f"topic {topic.name!r} has {topic.batches} batches of {topic.size} bytes, but its record says {state.batches} batches of {state.size} bytes",
                )
        if self._beyond:
            report.note(
                "beyond",
                f"{self._beyond} batches are from entries after {self._buffer.applied[0]}, the last applied one: this node received them over a stream while "
                "it was outside the quorum",
            )

    def _check_batch(self, topic: _Topic, seq: int, key: bytes, value: bytes) -> None:
        report, buffer = self._report, self._buffer
        if seq != topic.next_seq:
            hole = f"records {topic.next_seq}..{seq - 1} are missing" if seq > topic.next_seq else f"seq {topic.next_seq} must follow"
            report.damage("batch", f"topic {topic.name!r}: there is a batch at seq {seq}, but {hole}")
        topic.batches += 1
        what = f"topic {topic.name!r}: the batch at seq {seq}"
        batch = report.unpack("checksum", what, key, value, lambda body: unpack_batch(topic.name, seq, body))
        if batch is None:
            topic.next_seq = seq + 1  # The damaged batch has an unknown number of records, so the next batch is reported as a gap.
            return
        topic.next_seq = seq + batch.count
        topic.size += len(batch.data)
        if batch.index < topic.index:
            report.damage("batch", f"{what} is from entry {batch.index}, but an earlier batch is from entry {topic.index}")
        topic.index = max(topic.index, batch.index)
        self._beyond += batch.index > buffer.applied[0]
        try:
            decoded = decode_batch(batch.data)
        except WireError as error:
            report.damage("batch", f"{what} can't be decoded: {error}")
            return
        if decoded.topic != topic.name or len(decoded.records) != batch.count:
            report.damage("batch", f"{what} has {len(decoded.records)} records of {decoded.topic!r}, but its header says {batch.count}")
        buffer.batches += 1
        buffer.records += len(decoded.records)
        buffer.data_bytes += len(batch.data)

    def _check_message_ids(self) -> None:
        known: set[bytes] = set()
        generation = 0

        def damage(text: str) -> None:
            self._report.damage("message id", text)

        for key, value in self._view.rows("dedupe"):
            what = f"the message ids at position {int.from_bytes(key)}"
            if value[4:5] == bytes((ID_VERSION,)):
                block = self._report.unpack("message id", what, key, value, unpack_id_block)
                if block is not None:
                    self._buffer.message_ids += block.ids
                    if block.generation < generation:
                        damage(f"{what} are of generation {block.generation}, but come after those of generation {generation}")
                    generation = block.generation
                continue
            found = self._report.unpack("message id", what, key, value, unpack_remembered)
            if found is None:
                continue
            number, seq, index, message_id = found
            self._buffer.message_ids += 1
            topic = self._topics.get(number)
            if topic is None:
                damage(f"a message id belongs to topic number {number}, which does not exist")
            elif not 1 <= seq < topic.state.next_seq:
                damage(f"a message id belongs to seq {seq} of {topic.name!r}, but the next seq of that topic is {topic.state.next_seq}")
            if index > self._buffer.applied[0]:
                damage(f"a message id is from entry {index}, which is after {self._buffer.applied[0]}, the last applied entry")
            if message_id in known:
                damage(f"a message id is listed twice (seq {seq})")
            known.add(message_id)
        if len(known) > DEDUPE_WINDOW:
            damage(f"there are {len(known)} message ids, but the limit is {DEDUPE_WINDOW}")

    def _check_blocks(self, channel: str) -> None:
        """Check the blocks of a handler's state.

        Blocks with command results come first, in the order of the commands. The handler's own blocks follow.
        """
        report, head, (key_of_head, table), the_state = self._report, self._buffer.states.get(channel), STATES[channel], _state_of(channel)
        if head is None:
            if self._view.get(META, key_of_head) is None and (blocks := self._view.count(table)):
                report.damage("state", f"{blocks} blocks of {the_state} have no head")
            return
        count = size = last = 0
        before = ROWS
        following: list[object] = []  # The next command of a packed record would have this index, session and number.
        for key, value in self._view.rows(table):
            if len(key) != 12:
                report.damage("state", f"a block of {the_state} has the key {key.hex()}, which does not consist of a command and a number")
                continue
            index, number = unpack_block_key(key)
            if index > head.index and count == head.blocks:
                break  # A large commit was cut off, and the next one removes its blocks.
            if (index, number) != (head.index, count):
                report.damage(
                    "state",
                    f"{the_state} has block {number} of command {index}, but the next one must be block {count} of command {head.index}",
                )
                return
            what = f"block {count} of {the_state}"
            block = report.unpack("state", what, key, value, unpack_document)
            if block is None:
                return  # The size of this block is unknown, so the check of the total size below would fail too.
            count += 1
            size += len(block)
            try:
                kind, items = decode_block(block)
            except WireError as error:
                report.damage("state", f"{what} is damaged: {error}")
                continue
            if kind < before:
                report.damage("state", f"{what} has results of commands, which must come before the handler's own blocks")
            before = kind
            for row in items if kind != CHUNKS else ():
                shares_record = list(row[:3]) == following
                following = [row[0], row[1], row[2] + 1]
                if not (shares_record or last < row[0] <= head.index):
                    report.damage(
                        "state",
                        f"{the_state} up to command {head.index} has the result of command {row[0]} after the result of command {last}",
                    )
                last = max(last, row[0])
        if (count, size) != (head.blocks, head.size):
            report.damage(
                "state",
                f"{the_state} has {count} blocks of {size} bytes, but its head says {head.blocks} blocks of {head.size} bytes",
            )

    def _check_rows(self) -> None:
        """Check the rows of the shared state. The node deletes those of the other table."""
        buffer = self._buffer
        head = self._meta("the head of the shared state", KEY_SHARED, unpack_rows_head) if STATE_TOPIC in buffer.states else None
        references = References(self._view, self._report)  # The constructor reports a head that should name rows but doesn't.
        if head is None:
            return
        counts: Counter[bytes] = Counter()
        last = b""
        for key, value in self._view.rows(head.table):
            buffer.rows += 1
            if buffer.rows % ROWS_STEP == 0:
                self._report.progress(buffer.rows, head.rows)
            body = unseal(key, value)
            if body is None:
                self._report.damage("row", f"row {buffer.rows} of the shared state is damaged: its checksum does not match")
                continue
            if key <= last:
                self._report.damage("row", f"row {buffer.rows} of the shared state is out of order")
            last = key
            counts[prefix_of(key)] += 1
            references.check_row(key, body)
            buffer.row_bytes += len(key) + len(body)
        self._report.progress(head.rows, head.rows)
        if buffer.rows != head.rows:
            self._report.damage("row", f"the shared state has {buffer.rows} rows, but its head says {head.rows}")
        elif counts.total() == head.rows:  # The counts are compared only if all rows are intact, since a damaged row's table is unknown.
            references.check_counts(counts)

    def _check_results(self) -> None:
        for key, value in self._view.rows("results"):
            if len(key) != 8:
                self._report.damage("result", f"a row with the result of a command has the key {key.hex()}, which is not an index")
                continue
            self._buffer.results += 1
            index = order_of(key)
            row = self._report.unpack("result", f"the row of command {index}", key, value, lambda body: unpack_row(unpack_document(body)))
            if row is not None and row[0] != index:
                self._report.damage("result", f"the row of command {index} says that it belongs to command {row[0]}")


def _state_of(channel: str) -> str:
    return "the handler's state" if channel == COMMANDS_TOPIC else "the shared state"

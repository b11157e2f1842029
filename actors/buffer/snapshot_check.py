"""Checks the frames of a snapshot, and compares them with a node's records."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, repeat
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from coterie.actors.buffer.contract import (
    ID_BYTES,
    IdBlock,
    KnownMessageId,
    ReplicationBuffer,
    StateHead,
    StoredBatch,
)
from coterie.actors.buffer.erasures import same_but_erased
from coterie.actors.errors import StorageError
from coterie.proto.command import CHANNELS, COMMANDS_TOPIC, STATE_TOPIC
from coterie.proto.command_state import decode_block
from coterie.proto.errors import WireError
from coterie.proto.record_batch import decode_batch, have_records
from coterie.proto.roster import decode_document
from coterie.proto.snapshot import (
    BATCH,
    BLOCK,
    DIGEST_BLOCK,
    HEAD,
    ID_BLOCK,
    IDS,
    RETENTION,
    ROSTER,
    SHARED_BLOCK,
    SHARED_ROWS,
    SHARED_STATE,
    STATE,
    TOPIC,
)
from coterie.proto.state_rows import RowsDecoder
from coterie.proto.topic_command import decode_rules

_DOCUMENTS: Final[dict[int, Callable[[bytes], object]]] = {ROSTER: decode_document, RETENTION: decode_rules}
# This maps each command channel to the frame kinds of its state's head and blocks.
STATE_FRAMES: Final = {COMMANDS_TOPIC: (STATE, BLOCK), STATE_TOPIC: (SHARED_STATE, SHARED_BLOCK)}
CHANNEL_OF: Final = {kind: channel for channel, kinds in STATE_FRAMES.items() for kind in kinds}


class Content(NamedTuple):
    """The content of a snapshot without its batches.

    Attributes:
        topics: {topic: (next seq, first retained seq)}.
    """

    applied: tuple[int, int]
    topics: dict[str, tuple[int, int]]
    ids: list[KnownMessageId]
    roster: bytes | None
    states: Mapping[str, StateHead] = MappingProxyType({})  # This maps each command channel to the head of its state.
    id_blocks: Sequence[IdBlock] = ()
    retention: bytes | None = None
    rows: int | None = None  # This is the number of rows in the shared state, or None if that state has no storage.
    batch_bytes: int = 0

    @property
    def message_ids(self) -> int:
        """The number of remembered message ids."""
        return len(self.ids) + sum(block.ids for block in self.id_blocks)


class BatchRun(NamedTuple):
    """Consecutive batches of a topic, as `snapshot.read_runs` yields them."""

    topic: str
    first_seqs: tuple[int, ...]
    counts: tuple[int, ...]
    indexes: tuple[int, ...]
    data: tuple[bytes, ...]

    def batches(self, seq: int) -> Iterator[StoredBatch]:
        """Return the batches of a checked run that begin at `seq` or later."""
        at = bisect_left(self.first_seqs, seq)
        return map(partial(tuple.__new__, StoredBatch), zip(repeat(self.topic), *(column[at:] for column in self[1:]), strict=False))


class SnapshotCheck:
    """Checks a snapshot frame by frame.

    See `snapshots.check` for `buffer` and the errors.
    """

    def __init__(self, buffer: ReplicationBuffer | None) -> None:
        self._overlap = _Overlap(buffer) if buffer is not None else None
        self.applied = (0, 0)
        self.topics: dict[str, tuple[int, int]] = {}
        self._reached: dict[str, int] = {}
        self._ids: list[KnownMessageId] = []
        self._id_blocks: list[IdBlock] = []
        self._documents: dict[int, bytes] = {}
        self._states = {channel: _StateCheck() for channel in CHANNELS}
        self._rows = RowsDecoder()
        self._batch_bytes = 0

    def take(self, kind: int, values: tuple[Any, ...]) -> None:
        if kind == HEAD:
            self.applied = (values[0], values[1])
        elif kind == TOPIC:
            topic, next_seq, first_seq = values
            if topic in self.topics or not 1 <= first_seq <= next_seq:
                raise WireError(f"snapshot: topic {topic!r} appears twice, or has invalid positions: {first_seq}..{next_seq}")
            self.topics[topic], self._reached[topic] = (next_seq, first_seq), first_seq
            if self._overlap is not None:
                self._overlap.topic(topic, next_seq, self.applied[0])
        elif kind == BATCH:
            run = BatchRun(*values)
            _check_run(run, self._reached, self.applied[0])
            self._batch_bytes += sum(map(len, run.data))
            if self._overlap is not None:
                self._overlap.run(run)
        elif kind == SHARED_ROWS:
            self._rows.take(values[0])
        elif kind == IDS:
            self._ids += [_remembered(values_of_one) for values_of_one in values[0]]
        elif kind in (ID_BLOCK, DIGEST_BLOCK):
            self._id_blocks.append(_checked_ids(IdBlock(*values), self._id_blocks))
        elif kind in _DOCUMENTS:
            self._documents[kind] = values[0]
            _DOCUMENTS[kind](values[0])
        elif kind in CHANNEL_OF:
            self._states[CHANNEL_OF[kind]].take(kind in (STATE, SHARED_STATE), values)

    def end(self) -> Content:
        shared = self._states[STATE_TOPIC].head
        self._rows.end(shared.index if shared is not None else None)
        for channel, state in self._states.items():
            state.end(self.applied[0], self.topics.get(channel, (1, 1))[0])
        for topic, (next_seq, _) in self.topics.items():
            if self._reached[topic] != next_seq:
                raise WireError(f"snapshot: the batches of {topic!r} end before seq {self._reached[topic]}, but its next seq is {next_seq}")
        if len({remembered.message_id for remembered in self._ids}) < len(self._ids):
            raise WireError("snapshot: a message id appears twice")
        if self._ids and self._id_blocks:
            raise WireError("snapshot: it contains message ids of two formats")
        if self._overlap is not None:
            self._overlap.end(self.applied[0])
        return Content(
            self.applied,
            self.topics,
            self._ids,
            self._documents.get(ROSTER),
            {channel: state.head for channel, state in self._states.items() if state.head is not None},
            self._id_blocks,
            self._documents.get(RETENTION),
            self._rows.head.rows if self._rows.head is not None else None,
            self._batch_bytes,
        )


class _Overlap:
    """Compares a snapshot with the records that this node already has.

    They differ only if the cluster has lost committed entries. All later batches then differ too, so we compare one batch of each topic:
    the last that both have.

    Raises:
        StorageError: They differ. This stops the node.
    """

    def __init__(self, buffer: ReplicationBuffer) -> None:
        self._buffer = buffer
        self._unlisted = {topic: stored for topic, stored in buffer.load().topics.items() if stored.batches}
        self._expected: dict[str, tuple[int, int]] = {}  # This maps a topic to a seq and the hash of our batch with that record.

    def topic(self, topic: str, next_seq: int, applied: int) -> None:
        """Check the end of a topic in a snapshot that ends with the entry `applied`."""
        stored = self._unlisted.pop(topic, None)
        if stored is None:
            return
        # Later records are no contradiction if they come from later entries, for example from a leader's stream.
        if stored.next_seq > next_seq and self._ours(topic, max(next_seq, stored.first_seq)).index <= applied:
            raise _contradiction(topic, next_seq)
        seq = min(stored.next_seq, next_seq) - 1
        if seq >= stored.first_seq:
            self._expected[topic] = (seq, hash(self._ours(topic, seq)))

    def run(self, run: BatchRun) -> None:
        seq, ours = self._expected.get(run.topic, (0, 0))
        if run.first_seqs[0] <= seq < run.first_seqs[-1] + run.counts[-1]:
            first_seq = run.first_seqs[bisect_right(run.first_seqs, seq) - 1]
            theirs = next(run.batches(first_seq))
            if hash(theirs) != ours and not same_but_erased(self._ours(run.topic, seq), theirs):
                raise _contradiction(run.topic, seq)

    def end(self, applied: int) -> None:
        """Check the topics that the snapshot does not list."""
        for topic in list(self._unlisted):
            self.topic(topic, 1, applied)

    def _ours(self, topic: str, seq: int) -> StoredBatch:
        return self._buffer.read(topic, seq, 1, 1)[0]


def _contradiction(topic: str, seq: int) -> StorageError:
    return StorageError(
        f"the leader's snapshot contradicts this node's records of {topic!r} at seq {seq}: a quorum lost its disks, or coterie recover has left entries out. "
        "Compare the records of both nodes. To follow the leader, move the data directory of this node away and start this node again"
    )


def _checked_ids(block: IdBlock, before: list[IdBlock]) -> IdBlock:
    last = before[-1] if before else IdBlock(0, 0, 0, b"")
    if not block.rows or len(block.rows) % ID_BYTES or not last.until <= block.since <= block.until or block.generation < last.generation:
        raise WireError(
            f"snapshot: invalid block of message ids: {len(block.rows)} bytes, generation {block.generation}, times {block.since} to {block.until}"
        )
    return block


def _check_run(run: BatchRun, reached: dict[str, int], applied: int) -> None:
    """Check all batches at once. Only if that fails, check each, to name the fault."""
    *first_seqs, end = accumulate(run.counts, initial=reached.get(run.topic, -1))
    if tuple(first_seqs) == run.first_seqs and max(run.indexes) <= applied and have_records(run.data, run.topic, run.counts):
        reached[run.topic] = end
        return
    for batch in map(StoredBatch, repeat(run.topic), *run[1:]):
        _check_batch(batch, reached, applied)


def _check_batch(batch: StoredBatch, reached: dict[str, int], applied: int) -> None:
    if batch.count < 1 or batch.first_seq != reached.get(batch.topic) or batch.index > applied:
        raise WireError(
            f"snapshot: unexpected batch of {batch.count} records of {batch.topic!r} at seq {batch.first_seq}, entry {batch.index}"
        )
    opened = decode_batch(batch.data)
    if opened.topic != batch.topic or len(opened.records) != batch.count:
        raise WireError(f"snapshot: the batch of {batch.topic!r} at seq {batch.first_seq} contradicts its header")
    reached[batch.topic] += batch.count


class _StateCheck:
    """Checks a handler's state in a snapshot: a header, then the announced blocks."""

    def __init__(self) -> None:
        self.head: StateHead | None = None
        self._blocks = self._size = 0

    def take(self, is_head: bool, values: tuple[Any, ...]) -> None:
        if is_head != (self.head is None):
            raise WireError("snapshot: the handler's state has a block before its header, or two headers")
        if is_head:
            self.head = StateHead(*values)
            return
        decode_block(values[0])
        self._blocks += 1
        self._size += len(values[0])

    def end(self, applied: int, next_command: int) -> None:
        head = self.head
        if head is None:
            return
        if (head.blocks, head.size) != (self._blocks, self._size) or head.blocks < 1:
            raise WireError(
                f"snapshot: the handler's state is incomplete: {self._blocks} of {head.blocks} blocks, {self._size} of {head.size} bytes"
            )
        if not 1 <= head.index < next_command or head.log_index > applied:
            raise WireError(f"snapshot: the handler's state goes up to command {head.index}, which is not in the snapshot")


def _remembered(values: object) -> KnownMessageId:
    if isinstance(values, list) and [value.__class__ for value in values] == [bytes, str, int, int]:
        return KnownMessageId(*values)
    raise WireError("snapshot: a message id is malformed")

"""Writes, checks and installs snapshots of the replication buffer.

A snapshot contains the positions of the topics, the retained records, the remembered message ids, the roster, the retention rules, and the
latest stored states of the command handlers. It contains no cursors. A node that installs a snapshot keeps its own cursors. If records
after a cursor are no longer in the snapshot, delivery reports a gap.
"""

from __future__ import annotations

import errno
import io
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import StrEnum
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import IO, Any, Final, cast

import attrs

from coterie.actors.buffer.arriving_tables import ArrivingRows
from coterie.actors.buffer.contract import (
    Anew,
    BufferState,
    BufferWrite,
    Frozen,
    Gap,
    IdBlock,
    KnownMessageId,
    NewState,
    ReplicationBuffer,
    StateHead,
    StoredBatch,
    TopicState,
)
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.recovery import next_seq_at, reached
from coterie.actors.buffer.snapshot_check import CHANNEL_OF, STATE_FRAMES, BatchRun, Content, SnapshotCheck
from coterie.actors.buffer.snapshot_process import NoChild, write_in_child
from coterie.actors.buffer.storage import Storage
from coterie.actors.disk.flush import SYNC_BYTES
from coterie.actors.disk.lmdb_format import DATA_FILE, Damaged
from coterie.actors.errors import CoterieError, DiskFull, Overloaded, StorageError
from coterie.actors.raft.messages import RaftSnapshot
from coterie.actors.reserve import is_small, spare
from coterie.actors.runtime import LightFuture
from coterie.proto import snapshot
from coterie.proto.command import CHANNELS, STATE_TOPIC
from coterie.proto.errors import WireError
from coterie.proto.frames import encode_frame, encode_frames
from coterie.proto.roster import decode_document, encode_document
from coterie.proto.snapshot import (
    BATCH,
    DIGEST_BLOCK,
    END,
    HEAD,
    ID_BLOCK,
    IDS,
    MAX_IDS,
    RETENTION,
    ROSTER,
    SHARED_BLOCK,
    SHARED_ROWS,
    SHARED_STATE,
    STATE,
    TOPIC,
)
from coterie.proto.state_rows import Announced, encode_rows
from coterie.transport.logs import Log

LOOK_BYTES: Final = 8 << 20  # The free disk space is checked after this many bytes of a streamed snapshot.
# `restore_arriving` leaves out a larger handler state, since it would have to keep the state in memory.
STATE_BYTES: Final = 64 << 20
STEP_BYTES: Final = 4 << 20  # While a snapshot arrives, one transaction stores this many bytes of batches.
# Above this many bytes of batches, `restore` uses several transactions, since LMDB keeps a transaction in memory.
AT_ONCE_BYTES: Final = 16 << 20
CHILD_BYTES: Final = 4 << 20  # A child process writes any snapshot of more than this many bytes.
FILE_SHARE: Final = 0.75  # A snapshot's file may take this share of the space above the reserve. The rest is for concurrent writes.
STREAM_PATIENCE: Final = 60.0  # The receiver of a streamed snapshot gets this many seconds, plus one second for each `STREAM_RATE` bytes.
STREAM_RATE: Final = 1 << 20
WATCH_EVERY: Final = 0.1  # A streamed snapshot is checked at this interval, in seconds.

# This function returns the first record of a topic that any handler needs. The buffer itself has only the cursors of the main handler.
Unhandled = Callable[[str, TopicState], int]


class Extent(StrEnum):
    """The content of a snapshot."""

    WHOLE = "whole"
    # A backup omits the commands that the stored shared state covers. Those commands have the data of deleted tasks and keys.
    BACKUP = "backup"
    SHARED = "shared"  # The snapshot contains only the shared state.


def dump(buffer: ReplicationBuffer, out: IO[bytes], room: int | None = None, extent: Extent = Extent.WHOLE) -> tuple[int, int]:
    """Write a snapshot of `buffer` to `out`. Any thread may call this.

    Args:
        room: The maximum size of the snapshot in bytes, since the log needs the disk too. None: no limit.

    Returns:
        The (index, term) of the last entry that the snapshot contains.

    Raises:
        OSError: There is not enough room.
        Overloaded: The buffer must grow, or has newer records than the log.
        StorageError: The buffer is closed.
    """
    with _view(buffer, extent) as frozen:
        _size_within(frozen, room)
        out.writelines(_pieces(frozen))
        return frozen.state.applied


def _dump_in_child(buffer: LmdbBuffer, out: IO[bytes], begun: Callable[[], object], arguments: list[Any]) -> None:
    with _view(buffer, Extent(arguments[0])) as frozen:
        begun()
        # If the kernel wrote gigabytes of this file at once, the node's own syncs would wait behind them.
        out.writelines(_checked(_pieces(frozen), partial(os.fsync, out.fileno()), SYNC_BYTES))


def _size_within(frozen: Frozen, room: int | None) -> int:
    """Estimate the bytes of a snapshot. Raises OSError if they exceed `room`."""
    state = frozen.state
    size = sum(stored.size for stored in state.topics.values()) + sum(head.size for head in state.states.values())
    size += frozen.rows.size if frozen.rows is not None else 0
    if room is not None and size > room:
        raise OSError(errno.ENOSPC, f"a snapshot needs {size} bytes, but only {room} are available for it")
    return size


@contextmanager
def _view(buffer: ReplicationBuffer, extent: Extent, end: Callable[[], object] | None = None) -> Iterator[Frozen]:
    """Like `buffer.frozen`, with only this extent."""
    first = _first_needed(buffer) if extent is Extent.BACKUP else 0
    with buffer.frozen(end) as frozen:
        if extent is Extent.SHARED:
            state = BufferState({}, frozen.state.applied, (), states={STATE_TOPIC: frozen.state.states[STATE_TOPIC]})
            yield frozen._replace(state=state, batches=())
        else:
            yield _from_command(frozen, first)


def _first_needed(buffer: ReplicationBuffer) -> int:
    """Return the first command of the batch that follows the stored shared state."""
    if (head := buffer.state_head(STATE_TOPIC)) is None:
        return 0
    try:
        found = buffer.read(STATE_TOPIC, head.index + 1, 1, 1)
    except Gap:  # A newer state has just replaced this one, and the buffer has dropped those commands itself.
        return 0
    return found[0].first_seq if found else head.index + 1


def _from_command(frozen: Frozen, first: int) -> Frozen:
    """Return a view without the commands of the shared state before `first`."""
    stored = frozen.state.topics.get(STATE_TOPIC)
    if not first or stored is None:
        return frozen
    return frozen._replace(state=attrs.evolve(frozen.state, deleting={**frozen.state.deleting, STATE_TOPIC: min(first, stored.next_seq)}))


class Streamed(io.RawIOBase):
    """A snapshot that is created while it is read, for a disk too full for a copy.

    Until the snapshot is closed, LMDB can't reuse the pages that it reads, so each write makes the buffer's file grow. Therefore `read`
    raises Overloaded when the buffer must enlarge its map, or when the disk is filling up. Any thread may read and close the snapshot.

    Args:
        lacks_room: Returns whether the free space on the buffer's disk is below the reserve.
        check: Raises Overloaded if the snapshot must end. See `watch`.

    Attributes:
        applied: The (index, term) of the last entry that it contains.
        size: Its size in bytes.

    Raises:
        Overloaded: The buffer must grow, or has newer records than the log.
        StorageError: The buffer is closed.
    """

    def __init__(
        self,
        buffer: ReplicationBuffer,
        lacks_room: Callable[[], bool] = lambda: False,
        extent: Extent = Extent.WHOLE,
        check: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__()
        self._lacks_room, self._lacked_room = lacks_room, lacks_room()
        self._check = check
        self._lock = threading.RLock()
        self._reading = ExitStack()
        self._refusal: CoterieError | None = None
        with self._lock:
            try:
                frozen = self._reading.enter_context(_view(buffer, extent, self._end))
                self.applied = frozen.state.applied
                self.size = sum(map(len, _checked(_pieces(frozen), check)))  # The receiver needs the size before the content.
            except BaseException:
                self._reading.close()
                raise
            self._pieces = _pieces(frozen)
        self._left = memoryview(b"")
        self._unchecked = 0  # This counts the bytes read since the last check of the disk.

    def readable(self) -> bool:
        return True

    def readinto(self, into: Any) -> int:
        with self._lock:
            if self.closed:
                raise ValueError("the snapshot is closed")
            filled = 0
            while filled < len(into) and self._next_piece():
                some = self._left[: len(into) - filled]
                into[filled : filled + len(some)] = some
                filled += len(some)
                self._left = self._left[len(some) :]
            return filled

    def _next_piece(self) -> bool:
        """Read the next piece if the last one is used up. Returns False at the end."""
        if not self._left:
            if self._refusal is not None:
                raise self._refusal
            piece = next(self._pieces, b"")
            self._left = memoryview(piece)
            self._look_at_disk(len(piece))
        return bool(self._left)

    def close(self) -> None:
        with self._lock:
            self._reading.close()
            super().close()

    def watch(self) -> None:
        """Wait until the snapshot is closed. End it if it keeps its pages for too long."""
        deadline = time.monotonic() + STREAM_PATIENCE + self.size / STREAM_RATE
        try:
            while not self.closed:
                self._check()
                if time.monotonic() > deadline:
                    raise Overloaded(
                        "the snapshot ended early: its receiver is slow, and the disk has no room for a file; free space on it"
                    )
                time.sleep(WATCH_EVERY)
        except CoterieError as error:
            self._refusal = error
            self._end()

    def _end(self) -> None:
        """Stop reading, and release the pages."""
        with self._lock:
            self._refusal = self._refusal or Overloaded("the snapshot ended early, because the buffer must grow or close; try again")
            self._reading.close()

    def _look_at_disk(self, size: int) -> None:
        self._unchecked += size
        if self._unchecked >= LOOK_BYTES:
            self._unchecked = 0
            # If the disk lacked room before, publishes are refused, and the file does not grow.
            if not self._lacked_room and self._lacks_room():
                self._refusal = Overloaded("the snapshot ended early, because the disk was filling up; free space on it")
                raise self._refusal


def document(buffer: ReplicationBuffer, out: IO[bytes]) -> tuple[int, int]:
    """Like `dump`, for a go-cluster node, whose snapshot only contains the roster."""
    with buffer.frozen() as frozen:
        state = frozen.state
        out.write(state.roster if state.roster is not None else encode_document(()))
        return state.applied


def _pieces(frozen: Frozen) -> Iterator[bytes]:
    """Yield the whole snapshot in pieces."""
    yield snapshot.MAGIC
    state, count = frozen.state, 0
    batches = frozen.batches
    if state.deleting:
        batches = (batch for batch in batches if batch.first_seq >= state.deleting.get(batch.topic, 0))
    first = chain(_first_frames(state), _row_frames(frozen))
    for piece, frames in chain(zip(first, repeat(1)), encode_frames(BATCH, batches), zip(_last_frames(frozen), repeat(1))):
        yield piece
        count += frames
    yield encode_frame(END, count)


def _first_frames(state: BufferState) -> Iterator[bytes]:
    if state.reached is not None:
        raise Overloaded(
            "this node can't create a snapshot yet, because it has newer records than its log; ask another server, or try again later"
        )
    yield encode_frame(HEAD, *state.applied)
    for topic, stored in state.topics.items():
        if stored.next_seq:
            yield encode_frame(TOPIC, topic, stored.next_seq, max(stored.first_seq, state.deleting.get(topic, 0)))


def _row_frames(frozen: Frozen) -> Iterator[bytes]:
    if frozen.rows is not None:
        head = frozen.state.states[STATE_TOPIC]
        yield encode_frame(SHARED_STATE, *head)
        for block in encode_rows(Announced(head.index, frozen.rows.number, frozen.rows.size + frozen.rows.copied_bytes), frozen.rows.rows):
            yield encode_frame(SHARED_ROWS, block)


def _last_frames(frozen: Frozen) -> Iterator[bytes]:
    state = frozen.state
    for at in range(0, len(state.dedupe), MAX_IDS):
        yield encode_frame(IDS, [list(remembered) for remembered in state.dedupe[at : at + MAX_IDS]])
    for block_of_ids in state.id_blocks:
        yield encode_frame(DIGEST_BLOCK if block_of_ids.has_digests else ID_BLOCK, *block_of_ids)
    if state.roster is not None:
        yield encode_frame(ROSTER, state.roster)
    if state.retention is not None:
        yield encode_frame(RETENTION, state.retention)
    for channel, head in state.states.items():
        kind_of_head, kind_of_block = STATE_FRAMES[channel]
        if channel != STATE_TOPIC or frozen.rows is None:  # The head of a shared state with rows has already been sent before those rows.
            yield encode_frame(kind_of_head, *head)
        for block in frozen.blocks[channel]:
            yield encode_frame(kind_of_block, block)


def check(stream: IO[bytes], buffer: ReplicationBuffer | None = None) -> Content:
    """Read a whole snapshot from its beginning.

    Args:
        buffer: The buffer in which the snapshot will be installed.

    Raises:
        WireError: The snapshot is not valid.
        StorageError: The snapshot contradicts the records in `buffer`.
    """
    checked = SnapshotCheck(buffer)
    for kind, values in snapshot.read_runs(stream):
        checked.take(kind, values)
    return checked.end()


class _Frames:
    """Reads a checked snapshot, again each time that a transaction is repeated."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream

    def batches(self, known: Mapping[str, int]) -> Iterator[StoredBatch]:
        """Return the batches of each topic from its seq in `known` on."""
        self._stream.seek(0)
        runs = (BatchRun(*values) for kind, values in snapshot.read_runs(self._stream) if kind == BATCH)
        return chain.from_iterable(run.batches(known.get(run.topic, 0)) for run in runs)

    def blocks(self, kind: int) -> Iterator[bytes]:
        """Return the blocks in the frames of this kind."""
        self._stream.seek(0)
        return (values[0] for found, values in snapshot.read_runs(self._stream, batches=False) if found == kind)


def restore(buffer: ReplicationBuffer, stream: IO[bytes], content: Content, mark: bytes, unhandled: Unhandled | None = None) -> None:
    """Replace the content of `buffer` with a checked snapshot, in one transaction.

    Before that, other transactions remove the records that the snapshot does not retain and all handlers have handled, since their
    topic may have been deleted. They also store its rows in a new storage, and many batches as `restore_arriving` does.

    Args:
        mark: Stored with the snapshot for the Raft log. If the node crashes before the log is reset, the restart uses `mark` to finish the
            installation.

    Raises:
        DiskFull: The disk has no room for a second copy of the shared state.
        Overloaded: Such a copy is still in use.
        StorageError: The disk failed.
    """
    state = buffer.load()
    restart, known = _places(state, content.topics)
    trims = [
        (topic, _first_kept(topic, stored, first_seq, unhandled))
        for topic, (_, first_seq) in content.topics.items()
        if topic not in CHANNELS and topic not in restart and (stored := state.topics.get(topic)) is not None
    ]
    _remove(buffer, trims)
    frames = _Frames(stream)
    blocks = {channel: Anew(partial(frames.blocks, kind)) for channel, (_, kind) in STATE_FRAMES.items()}
    batches: Iterable[StoredBatch] = Anew(partial(frames.batches, known))
    with closing(_newer_rows(buffer)) as rows:
        if content.rows is not None:
            for block in frames.blocks(SHARED_ROWS):
                rows.take(block)
        if content.batch_bytes > AT_ONCE_BYTES:
            buffer.write(BufferWrite(reached=reached(buffer, buffer.load())))
            _make_way(buffer, state, {topic: content.topics[topic] for topic in restart}, unhandled)
            restart = {}
            batches = _write_steps(buffer, batches)
        last = _last_write(state, content, mark, blocks, rows.storage, batches, restart)
        try:
            buffer.write(last)
        except DiskFull:
            # A full disk can remove much only in steps. The old states keep their commands, since the next attempt may fail too.
            if not (trims := [(topic, seq) for topic, seq in restart.items() if topic not in CHANNELS and topic in state.topics]):
                raise
            buffer.write(BufferWrite(reached=reached(buffer, buffer.load())))
            _remove(buffer, trims)
            buffer.write(last)


def _remove(buffer: ReplicationBuffer, trims: Sequence[tuple[str, int]]) -> None:
    """Remove the records of each topic below a seq, in several transactions."""
    while buffer.write(BufferWrite(trim=trims)):
        pass


def _newer_rows(buffer: ReplicationBuffer) -> ArrivingRows:
    stored = buffer.state_head(STATE_TOPIC)
    return ArrivingRows(buffer, stored.index if stored is not None else 0)


def _write_steps(buffer: ReplicationBuffer, batches: Iterable[StoredBatch]) -> list[StoredBatch]:
    """Write batches in transactions of `STEP_BYTES`. Returns those that are left."""
    step: list[StoredBatch] = []
    size = 0
    for batch in batches:
        step.append(batch)
        size += len(batch.data)
        if size >= STEP_BYTES:
            buffer.write(BufferWrite(batches=step))
            step = []
            size = 0
    return step


def restore_arriving(
    buffer: ReplicationBuffer,
    stream: IO[bytes],
    applied: tuple[int, int],
    mark: bytes,
    has_room: Callable[[], bool],
    unhandled: Unhandled | None = None,
) -> Content:
    """Install a snapshot while it arrives, for a disk too full for a second copy.

    Many small transactions replace the old records with the new ones. The last transaction also stores the applied index, the message ids
    and the roster of the snapshot. If the snapshot ends early, the node continues with its old state, and the next snapshot reuses the
    records that have arrived. A handler state above `STATE_BYTES` is left out. The node asks other nodes for it when it is needed.

    Args:
        applied: The (index, term) of the last entry that the snapshot must contain.
        has_room: Returns whether the disk has room for the next transaction. If not, records that the snapshot does not retain are removed,
            even if the handler has not handled them.

    Raises:
        WireError: The snapshot is not valid or not complete.
        OSError: The snapshot ended early, or the disk is full.
        StorageError: The disk failed, or the snapshot contradicts the records in `buffer`.
        DiskFull, Overloaded: See `restore`. The rows of the shared state always need a second copy.
    """
    with closing(_newer_rows(buffer)) as rows:
        return _restore_arriving(buffer, stream, applied, mark, has_room, unhandled, rows)


def _restore_arriving(
    buffer: ReplicationBuffer,
    stream: IO[bytes],
    applied: tuple[int, int],
    mark: bytes,
    has_room: Callable[[], bool],
    unhandled: Unhandled | None,
    rows: ArrivingRows,
) -> Content:
    state, checked = buffer.load(), SnapshotCheck(buffer)
    new_topics: dict[str, tuple[int, int]] = {}
    known: dict[str, int] = {}
    batches: list[StoredBatch] = []
    blocks: dict[str, list[bytes]] = {}  # This maps each command channel whose state is kept to that state's blocks.
    size = 0
    for kind, values in snapshot.read_runs(stream):
        checked.take(kind, values)
        if kind == HEAD:
            if checked.applied != applied:
                raise WireError(f"snapshot: it ends at {checked.applied}, but {applied} was announced")
            buffer.write(BufferWrite(reached=reached(buffer, state)))
        elif kind == TOPIC:
            new_topics[values[0]] = checked.topics[values[0]]
            continue
        elif kind == SHARED_ROWS:
            # Other topics may free the room for the rows. The old states need their commands if the rows don't fit.
            if others := {topic: new_topics.pop(topic) for topic in list(new_topics) if topic not in CHANNELS}:
                known |= _make_way(buffer, state, others, unhandled)
                _find_room(buffer, others, has_room)
            blocks.setdefault(STATE_TOPIC, [])
            rows.take(values[0])
            continue
        elif kind in (STATE, SHARED_STATE):
            if values[3] <= STATE_BYTES:
                blocks[CHANNEL_OF[kind]] = []
            continue
        elif kind in CHANNEL_OF and CHANNEL_OF[kind] in blocks:
            blocks[CHANNEL_OF[kind]].append(values[0])
        if new_topics:
            known |= _make_way(buffer, state, new_topics, unhandled)
            new_topics = {}
        if kind == BATCH:
            lacking = list(BatchRun(*values).batches(known[values[0]]))
            batches += lacking
            size += sum(len(batch.data) for batch in lacking)
        if batches and (size >= STEP_BYTES or kind != BATCH):
            _find_room(buffer, checked.topics, has_room)
            buffer.write(BufferWrite(batches=batches))
            batches, size = [], 0
    content = checked.end()
    _find_room(buffer, content.topics, has_room)
    content = content._replace(states={channel: content.states[channel] for channel in blocks})
    buffer.write(_last_write(state, content, mark, blocks, rows.storage))
    return content


def _find_room(buffer: ReplicationBuffer, topics: Mapping[str, tuple[int, int]], has_room: Callable[[], bool]) -> None:
    """If the disk lacks room, remove all records that the snapshot does not retain.

    Raises:
        OSError: The disk still lacks room.
    """
    if has_room():
        return
    _remove(buffer, [(topic, first_seq) for topic, (_, first_seq) in topics.items()])
    if not has_room():
        raise OSError(errno.ENOSPC, "the disk has no room for the snapshot; free space on it")


def _first_kept(topic: str, stored: TopicState, retained: int, unhandled: Unhandled | None) -> int:
    """Return the first record that the snapshot retains or a handler needs."""
    first = min(retained, stored.cursor or retained)
    return first if unhandled is None or topic in CHANNELS else min(first, unhandled(topic, stored))


def _make_way(
    buffer: ReplicationBuffer, state: BufferState, topics: Mapping[str, tuple[int, int]], unhandled: Unhandled | None
) -> dict[str, int]:
    """Remove the records that neither the snapshot retains nor a handler needs.

    Returns:
        For each topic, the first seq that the buffer lacks, or 0 if the topic restarts.
    """
    restart, known = _places(state, topics)
    trims = []
    for topic, (_, first_seq) in topics.items():
        stored = state.topics.get(topic)
        if stored is not None and stored.batches:
            trims.append((topic, stored.next_seq if topic in restart else _first_kept(topic, stored, first_seq, unhandled)))
    _remove(buffer, trims)
    buffer.write(BufferWrite(restart=restart))
    return known


def _places(state: BufferState, topics: Mapping[str, tuple[int, int]]) -> tuple[dict[str, int], dict[str, int]]:
    """Compare the topics of a snapshot with the stored ones.

    Returns:
        Two dicts by topic. The first has the snapshot's first seq for each topic that must restart there, because the buffer ends earlier.
            The second has the first seq that the buffer lacks, or 0 if the topic restarts.
    """
    restart, known = {}, {}
    for topic, (next_seq, first_seq) in topics.items():
        stored = state.topics.get(topic)
        if stored is None or stored.next_seq < first_seq:
            restart[topic] = first_seq
        known[topic] = min(stored.next_seq, next_seq) if stored is not None and topic not in restart else 0
    return restart, known


def _last_write(
    state: BufferState,
    content: Content,
    mark: bytes,
    blocks: Mapping[str, Iterable[bytes]],
    storage: Storage | None,
    batches: Iterable[StoredBatch] = (),
    restart: Mapping[str, int] | None = None,
) -> BufferWrite:
    """Return the transaction that replaces the buffer's `state` with `content`."""
    stored = state.states
    newer = {channel: head for channel, head in content.states.items() if channel not in stored or stored[channel].index < head.index}
    # Streamed records may be so far ahead that the retained ones don't show where the snapshot has left their topic.
    ends = {topic: next_seq for topic, (next_seq, _) in content.topics.items()}
    is_ahead = any(position.next_seq > ends.get(topic, 1) for topic, position in state.topics.items())
    return BufferWrite(
        reached=ends if is_ahead else None,
        batches=batches,
        restart=restart or {},
        applied=content.applied,
        dedupe_drop=[remembered.message_id for remembered in state.dedupe],
        dedupe_add=content.ids,
        id_blocks=content.id_blocks,
        ids_anew=True,
        roster=content.roster,
        retention=content.retention,
        mark=mark,
        states={channel: NewState(head, blocks[channel], storage if channel == STATE_TOPIC else None) for channel, head in newer.items()},
    )


def restore_roster(
    buffer: ReplicationBuffer,
    document: bytes,
    applied: tuple[int, int],
    mark: bytes,
    entered: Sequence[KnownMessageId] = (),
    left: Sequence[bytes] = (),
    id_blocks: Sequence[IdBlock] = (),
    first_generation: int = 0,
) -> Content:
    """Install a go-cluster snapshot, which only has the roster, in one transaction.

    Each topic continues after the last record that this node has from entries up to `applied`. This is only correct if no other node has
    given later records a sequence number, which `gocluster/snapshots` checks. If the buffer was lost and only the cursors are left, a topic
    continues at its cursor, so that no sequence number is used twice.

    Args:
        entered, left, id_blocks, first_generation: Changes of the remembered message ids that are not stored yet.

    Returns:
        The new state.

    Raises:
        WireError, StorageError: Nothing was changed.
    """
    decode_document(document)
    next_seqs, restart = {}, {}
    for topic, stored in buffer.load().topics.items():
        next_seqs[topic] = _next_seq_at(buffer, topic, stored, applied[0])
        if stored.cursor > max(1, stored.next_seq):
            next_seqs[topic] = restart[topic] = stored.cursor
    change = BufferWrite(
        restart=restart,
        applied=applied,
        roster=document,
        mark=mark,
        dedupe_add=entered,
        dedupe_drop=left,
        id_blocks=id_blocks,
        first_generation=first_generation,
    )
    buffer.write(change)
    after = buffer.load()
    topics = {topic: (next_seqs[topic], stored.first_seq) for topic, stored in after.topics.items() if stored.next_seq}
    return Content(applied, topics, list(after.dedupe), document, id_blocks=after.id_blocks, retention=after.retention)


def _next_seq_at(buffer: ReplicationBuffer, topic: str, stored: TopicState, index: int) -> int:
    try:
        return next_seq_at(buffer, topic, stored, index) if stored.next_seq else 1
    except Damaged:
        raise
    except StorageError as error:  # Only later records from a stream are retained, so the node refuses the snapshot.
        raise WireError(str(error)) from error


class StateTransfer:
    """Creates snapshots for other nodes, and for backups.

    A separate thread creates each snapshot from the stored state, which can be a few milliseconds older than the applied state.

    Args:
        directory: The directory for snapshot files. None: the system's directory for temporary files.
        lacks_room: Returns whether the free disk space is below the reserve.
    """

    def __init__(self, node: str, buffer: ReplicationBuffer, directory: Path | None, lacks_room: Callable[[], bool]) -> None:
        self._node, self._buffer, self._directory, self._lacks_room = node, buffer, directory, lacks_room
        self._log = Log(f"coterie.{node}.buffer", node, "buffer")
        # This callback says whether the shared state differs from the other nodes' copies. If so, no other node may get it.
        self.is_odd: Callable[[], bool] = lambda: False

    def take(self, foreign: bool, reply: LightFuture, extent: Extent = Extent.WHOLE) -> None:
        """Answer with a `RaftSnapshot`. Any thread may call this.

        A `foreign` node gets only the roster.
        """
        work = partial(reply.settle, self._roster if foreign else partial(self._taken, extent))
        threading.Thread(target=work, name=f"{self._node}/snapshot", daemon=True).start()

    def shared_state(self) -> tuple[StateHead, Iterator[bytes]]:
        """Copy the stored shared state. Returns its head, and its blocks with the rows."""
        parts = self._shared_parts()
        return next(parts), parts

    def _shared_parts(self) -> Iterator[Any]:
        with self._taken(Extent.SHARED).content as content:
            for kind, values in snapshot.read(content):
                if kind == SHARED_STATE:
                    yield StateHead(*values)
                elif kind in (SHARED_ROWS, SHARED_BLOCK):
                    yield values[0]

    def _roster(self) -> RaftSnapshot:
        content = io.BytesIO()
        index, term = document(self._buffer, content)
        content.seek(0)
        return RaftSnapshot(index, term, content, len(content.getvalue()), True)

    def _taken(self, extent: Extent) -> RaftSnapshot:
        """Create a snapshot file, so that a slow receiver does not pin old buffer pages.

        If the disk has no room for the file, the receiver reads from the buffer directly.
        """
        if isinstance(self._buffer, LmdbBuffer):
            self._buffer.make_headroom()
        try:
            with ExitStack() as undo:
                content = undo.enter_context(tempfile.TemporaryFile(dir=self._directory, prefix="snapshot-"))
                self._write(content, extent)
                size = content.seek(0, io.SEEK_END)
                content.seek(0)
                index, term = next(snapshot.read(content)).values
                content.seek(0)
                undo.pop_all()  # The receiver closes the file.
                return RaftSnapshot(index, term, content, size, False)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
        streamed = Streamed(self._buffer, self._lacks_room, extent, _GrowthCheck(self._buffer))
        threading.Thread(target=streamed.watch, name=f"{self._node}/snapshot", daemon=True).start()
        return RaftSnapshot(*streamed.applied, cast(IO[bytes], streamed), streamed.size, False)

    def _write(self, out: IO[bytes], extent: Extent) -> None:
        """Write a snapshot. Raises OSError if the file would use the disk's reserve."""
        buffer = self._buffer
        directory = self._directory or Path(tempfile.gettempdir())
        check_growth = _GrowthCheck(buffer)

        def check_room() -> None:
            if spare(directory) < 0:
                raise OSError(errno.ENOSPC, "the snapshot's file has reached the disk's reserve")
            check_growth()

        with _view(buffer, extent) as frozen:
            size = _size_within(frozen, int(FILE_SHARE * spare(directory)))
        if size > CHILD_BYTES and isinstance(buffer, LmdbBuffer):
            try:
                write_in_child(buffer, out, _dump_in_child, [extent], check_room)
            except NoChild as error:
                self._log.info("writing a snapshot without a child process: %s", error)
                out.truncate(0)
                out.seek(0, io.SEEK_END)  # The child process has moved the file position, which `out` doesn't know.
            else:
                return
        with _view(buffer, extent) as frozen:
            for piece in _checked(_pieces(frozen), check_room):
                out.write(piece)


def _checked(pieces: Iterable[bytes], check: Callable[[], object], every: int = LOOK_BYTES) -> Iterator[bytes]:
    """Yield the pieces, and call `check` after `every` bytes."""
    size = 0
    for piece in pieces:
        yield piece
        size += len(piece)
        if size >= every:
            size = 0
            check()


class _GrowthCheck:
    """Raises Overloaded when a long read grows the buffer's file into the reserve.

    `disk_watch` can't see that, because it counts the pages that the read keeps as free.
    """

    def __init__(self, buffer: ReplicationBuffer) -> None:
        self._path = buffer.path if isinstance(buffer, LmdbBuffer) else None
        self._before = (self._path / DATA_FILE).stat().st_size if self._path is not None else 0

    def __call__(self) -> None:
        path = self._path
        with suppress(FileNotFoundError):  # The supervisor reports a missing data file.
            if path is not None and spare(path) < 0 and not is_small(path, (path / DATA_FILE).stat().st_size - self._before):
                raise Overloaded("the snapshot ended early, because the disk was filling up; free space on it")

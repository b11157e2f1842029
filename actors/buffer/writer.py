"""The actor that writes the replication buffer and enforces retention limits.

Callers do not wait for these writes, because after a crash the Raft log still contains everything that the buffer lacks. So the actor
collects changes for `gap` seconds, or for longer while they trickle in, and writes them in one transaction. If the disk is full, the actor
tries again. Any other disk error stops the node.
"""

from __future__ import annotations

import errno
import math
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import IO, Any, ClassVar, Final, cast

import attrs

from coterie.actors.buffer.budgets import DEFAULT_BUDGET
from coterie.actors.buffer.contract import (
    UNBOUNDED,
    BufferState,
    BufferWrite,
    IdBlock,
    KnownMessageId,
    ReplicationBuffer,
    RetentionPolicy,
    StaleStorage,
    StoredBatch,
    TopicState,
    Trim,
    as_retention,
    extended,
    level,
)
from coterie.actors.buffer.held import Cursor, HeldRecords
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.messages import (
    Changes,
    CommandsDone,
    CursorsMoved,
    FindBacklog,
    HandlerHolds,
    HandlerPresent,
    KeepState,
    MakeSafe,
    NeedsChanged,
    Restore,
    RestoreRoster,
    ServersAway,
    SettingsKnown,
    Stored,
    StoreNow,
)
from coterie.actors.buffer.metrics import BufferMetrics
from coterie.actors.buffer.needs import ClusterNeeds, LocalNeeds
from coterie.actors.buffer.recovery import reached
from coterie.actors.buffer.snapshot_check import Content
from coterie.actors.buffer.snapshots import check, restore, restore_arriving, restore_roster
from coterie.actors.disk.data_dir import least_free
from coterie.actors.errors import DiskFull, InvalidRequest, Overloaded, StorageError
from coterie.actors.reserve import dispensable_limit
from coterie.actors.runtime import Actor, Crash
from coterie.proto.command import CHANNELS, STATE_TOPIC
from coterie.proto.errors import WireError
from coterie.proto.record_batch import time_of
from coterie.proto.topic_command import decode_rules, decode_settings
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

MOST_ROWS: Final = 1 << 16  # One record holds at most this many bytes of message ids.
PASS_TOPICS: Final = 1000  # A retention pass checks this many topics before the actor handles other messages.
PASS_PAUSE: Final = 1.0  # The pause between two retention passes lasts at least this many seconds.
PASS_SHARE: Final = 20  # The pause after a pass is at least this many times as long as the pass.
FIRST_PASS: Final = 5.0  # The first pass begins this many seconds after the node's start, or as soon as a handler is registered.
# All unhandled records wait this many seconds after the node's start or the end of their handler. Later, only those within its budget do.
HANDLER_PATIENCE: Final = 60.0
ROOM_PAUSE: Final = 1.0  # While unhandled records are kept beyond the limits, the free disk space is checked at this interval, in seconds.
# A transaction costs as much as hundreds of records. Both limits also bound the records that a handler gets again after a crash.
MOST_GAPS: Final = 10  # The writer collects a trickle of records for at most this many gaps (pauses before a write).
TRICKLE: Final = 64  # With more than this many records, or as many KiB, the writer waits for no further gap.
# This limit in bytes applies if all records are commands of the shared state, which no handler gets again after a crash.
STATE_TRICKLE: Final = 4 << 20
FULL_PAUSE: Final = 0.1  # The writer waits this many seconds before it retries a write to a full disk.
COVERED_SHARE: Final = 16  # Without streams, commands that the stored shared state covers get 1/16 of a topic's bytes.
TOTAL_GOAL: Final = 0.95  # A pass shrinks all topics together to this share of their limit, so that not every write starts a pass.


BufferWriterMessage = (
    Changes
    | CursorsMoved
    | CommandsDone
    | KeepState
    | MakeSafe
    | Restore
    | RestoreRoster
    | HandlerPresent
    | SettingsKnown
    | HandlerHolds
    | ServersAway
    | FindBacklog
    | NeedsChanged
    | StoreNow
)


@attrs.define
class _UntilStop:
    """A snapshot whose reads fail once the node stops, since it may take minutes."""

    stream: IO[bytes]
    stopping: threading.Event

    def read(self, size: int) -> bytes:
        if self.stopping.is_set():
            raise ConnectionAbortedError("this node is stopping")
        return self.stream.read(size)

    def seek(self, position: int) -> int:
        return self.stream.seek(position)


class BufferWriter(Actor[BufferWriterMessage]):
    """Writes the replication buffer.

    Each write removes the records that exceed the limits of the written topics. A pass over all topics removes records that are too old,
    that exceed the limit for all topics together, or that exceed changed limits. Records that the handler has not handled are kept beyond
    the limits until the disk lacks room. If they are removed then, delivery reports the gap. The records that actors and
    functions with `each="cluster"` hold stay even then, on whichever node those run. `HeldRecords` applies the budget of each position.

    A node outside the quorum gets records from the leader's stream. If it later joins the quorum, the log contains these records too, and
    the actor skips those that are already stored. The actor stores the applied index, the roster and the message ids only once the state
    machine has caught up with all streamed records (see `_behind`). After a restart before that, the node applies the entries again.

    Args:
        buffer: Only this actor writes it. The caller closes it.
        state: The result of `buffer.load()`.
        next_seqs: The next sequence number of each topic in the recovered state machine.
        on_stored: Called in this thread after each transaction. Must not block.
        gap: How long changes are collected, in seconds.
        streams: Returns whether anybody reads new records from the buffer, and so waits for each transaction.
        lacks_room: Returns whether the free disk space is below the reserve.
        wall: Returns the time in seconds since the epoch.
    """

    concern: ClassVar[str] = "buffer"

    def __init__(
        self,
        node: str,
        buffer: ReplicationBuffer,
        state: BufferState,
        next_seqs: dict[str, int],
        on_stored: Callable[[Stored], None],
        *,
        gap: float = 0.02,
        streams: Callable[[], bool] = lambda: True,
        retention: RetentionPolicy | None = None,
        lacks_room: Callable[[], bool] = lambda: False,
        held: HeldRecords | None = None,
        wall: Callable[[], float] = time.time,
        metrics: BufferMetrics | None = None,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._buffer, self._on_stored, self._gap = buffer, on_stored, gap
        self._retention, self._wall = retention or RetentionPolicy(), wall
        self._rest_until = time.monotonic() + FIRST_PASS  # No retention pass begins before this monotonic time.
        self._pass_at: float | None = self._rest_until  # At this monotonic time, the next pass begins or the current one continues.
        self._pass_after: str | None = None  # This is the last topic that the pass has checked, or None if no pass is under way.
        self._pass_size, self._pass_took = UNBOUNDED, 0.0
        self._metrics = metrics or BufferMetrics()
        had_handler = any(topic.cursor > 1 for name, topic in state.topics.items() if name != STATE_TOPIC)
        self._handlers = LocalNeeds()
        if had_handler:
            self._handlers.need("", "*", time.monotonic() + HANDLER_PATIENCE)
        self._held = held or HeldRecords(node, buffer)
        self._needs = ClusterNeeds()
        self._kept_for_cluster = False  # This is true if a pass may remove something once the cluster's needs change.
        # This maps a topic to a seq. The records below that seq stay only while somebody needs them.
        self._left_by_snapshot: dict[str, int] = {}
        self._lacks_room, self._short = lacks_room, False
        # The disk is checked again at this monotonic time. It is None while nothing is kept beyond the limits.
        self._look_at_room: float | None = None
        self._dropped = Repeats(FAILURES_EVERY)
        self.cancelled = threading.Event()  # Any thread may set this event, to end the installation of snapshots.
        self._streams = streams
        self._has_streamed = False
        self._gaps = 0  # The pending changes have been collected for this many gaps.
        self._arrived = 0  # This many batches had arrived before the latest gap.
        self._batches: list[StoredBatch] = []
        self._moved: dict[str, int] = {}
        self._applied: tuple[int, int] | None = None
        self._roster: bytes | None = None
        self._entered: dict[bytes, KnownMessageId] = {}
        self._left: dict[bytes, None] = {}
        self._id_blocks: list[IdBlock] = []
        self._first_generation = 0
        self._rules: bytes | None = None
        self._dirty = False
        self._results: dict[int, bytes | None] = {}
        self._results_anew = False
        # This maps each command channel to the first command that must be kept, or to None if there is none.
        self._holds = {channel: _first_hold(state, channel) for channel in CHANNELS}
        self._of_leader = SettingsKnown()
        self._begin(state, next_seqs)

    def _begin(self, state: BufferState, next_seqs: Mapping[str, int]) -> None:
        """Continue from this buffer state and the state machine's next seqs."""
        self._behind = {t: s.next_seq for t, s in state.topics.items() if next_seqs.get(t, 1) < s.next_seq}
        self._applied_stored, self._places_noted = state.applied[0], False
        self._needs.await_command(state.topics.get(STATE_TOPIC, TopicState()).next_seq - 1)
        self._set_rules(state.retention, state.applied[0])
        self._deleted = dict(state.deleting)  # This maps a topic to the seq below which its records are being removed.
        self._deleted_stored = self._deleted

    def _set_rules(self, document: bytes | None, applied: int) -> None:
        """Set the cluster's retention rules and settings, as of an entry of the log."""
        self._document = document, applied
        settings = decode_settings(document) if applied > self._of_leader.applied else self._of_leader.settings
        rules = decode_rules(document) if document is not None else []
        self._retention.set_overrides(map(as_retention, rules), settings)

    def on_start(self) -> None:
        self.wake_at(self._pass_at)

    def on_receive(self, message: BufferWriterMessage) -> Any:
        if type(message) is Changes:
            self._take(message)
        elif type(message) is CursorsMoved:
            if message.handler:
                self._handlers.moved(message.handler, message.cursors)
            else:
                self._moved.update(message.cursors)
                self._dirty = True
        elif type(message) is CommandsDone:
            self._commands_done(message)
        elif type(message) is NeedsChanged:
            for name, need in message.needs.items():
                self._needs.change(name, need, time.monotonic() + HANDLER_PATIENCE)
            self._held.changed()
        elif type(message) is KeepState:
            return self._keep_state(message)
        elif type(message) is FindBacklog:
            return self._find_backlog()
        elif type(message) is StoreNow:
            self._write()
        elif type(message) is MakeSafe:
            return self._make_safe()
        elif type(message) is Restore:
            return self._restore(message)
        elif type(message) is RestoreRoster:
            return self._restore_roster(message)
        else:
            self._note(message)
        return None

    def _note(self, message: BufferWriterMessage) -> None:
        if isinstance(message, HandlerPresent | HandlerHolds | ServersAway):
            self._set_holder(message)
        elif type(message) is SettingsKnown:
            self._of_leader = message
            self._set_rules(*self._document)
            self._retention.is_known = True
            self._pass_after, self._pass_at = None, self._rest_until
        else:
            self.log.warning("unexpected message: a %s", type(message).__name__)

    def _set_holder(self, message: HandlerPresent | HandlerHolds | ServersAway) -> None:
        self._held.changed()
        if isinstance(message, ServersAway):
            self._held.set_away(message.is_away, time.monotonic())
        elif isinstance(message, HandlerHolds):
            self._handlers.hold(message.handler, message.topics)
            if message.topics is None:
                self._pass_at = self._rest_until
        else:
            self._handlers.need(message.handler, message.topics, math.inf if message.present else time.monotonic() + HANDLER_PATIENCE)
            if message.present:
                self._pass_at = self._rest_until = 0.0

    def _commands_done(self, message: CommandsDone) -> None:
        self._moved[message.channel] = message.cursor
        self._holds[message.channel] = message.hold
        if message.anew:
            self._results, self._results_anew = {}, True
        self._results.update(message.rows)
        self._dirty = True
        if message.channel == STATE_TOPIC:
            self._state_applied(message.cursor - 1)

    def _state_applied(self, command: int) -> None:
        self._needs.applied(command)
        if self._kept_for_cluster and self._pass_at is None:
            self._kept_for_cluster = False
            self._pass_at = self._rest_until

    def flush(self) -> None:
        if self._dirty and (not self._gaps or self._trickles()):
            time.sleep(self._gap)  # Waiting on the inbox would wake this thread for each message, which would slow down publishing.
            self._gaps, self._arrived = self._gaps + 1, len(self._batches)
            self.wake_at(0.0)  # The write follows after the actor has handled the messages that arrived during the gap.
            return
        if self._dirty:
            self._gaps = 0
            if not self._write():
                time.sleep(FULL_PAUSE)
        now = time.monotonic()
        if self._look_at_room is not None and self._look_at_room <= now:
            self._look_at_room = None
            if self._lacks_room():
                self._pass_at = now
            else:
                self._look_at_room = now + ROOM_PAUSE
        if self._held.survey_at is not None and self._held.survey_at <= now:
            may_remove = self._held.survey(
                self._retention.settings.position_budget or DEFAULT_BUDGET, self._holders, self._limits, time.monotonic
            )
            if may_remove and self._pass_at is None:
                self._pass_at = self._rest_until
        if self._pass_at is not None and self._pass_at <= now:
            self._go_on_with_pass(now)
        again = 0.0 if self._dirty else None  # A deletion may need several writes.
        times = (again, self._pass_at, self._look_at_room, self._held.survey_at)
        self.wake_at(min((when for when in times if when is not None), default=None))

    def _trickles(self) -> bool:
        """Return whether a few records have just arrived, and may wait for more."""
        if self._gaps >= MOST_GAPS or len(self._batches) <= self._arrived or self._deleted or self._rules is not None or self._streams():
            return False
        if self._results:  # The Raft log doesn't have the commands' results, so a crash would lose them.
            return False
        size = sum([len(batch.data) for batch in self._batches])
        if self._moved.keys() | {batch.topic for batch in self._batches} == {STATE_TOPIC}:
            return size <= STATE_TRICKLE
        return sum([batch.count for batch in self._batches]) <= TRICKLE and size <= TRICKLE << 10

    def on_stop(self) -> None:
        self._write()  # If the disk is full, the node reads the changes from the log after its next start.

    def on_restart(self) -> None:
        raise RuntimeError("the buffer writer lost changes that were not stored yet; the node stops, because its buffer would have a gap")

    def _keep_state(self, message: KeepState) -> bool:
        stored = self._buffer.state_head(message.channel)
        if stored is not None and stored.index > message.new.head.index:  # The leader's snapshot has overtaken the new state.
            return False
        self._write_before_large()
        if message.new.storage is None:  # Changes of rows skip this check. They are bounded, and must go on so that a backlog can drain.
            self._buffer.require_room(message.new.head.size)
        try:
            self._buffer.write(BufferWrite(states={message.channel: message.new}))
        except StaleStorage:
            return False
        return True

    def _make_safe(self) -> int:
        # Raft may remove its entries up to the index that we return, and the buffer then has this node's only copy of their records. A
        # power failure can undo the last transactions, so the sync must come before the answer. On a full disk, `_write` keeps the
        # changes in memory. So we return the index that was stored, and not the latest one that has arrived.
        self._write()
        self._buffer.sync()
        return self._applied_stored

    def _restore(self, message: Restore) -> Content:
        """Install a snapshot, after the changes that arrived before it."""
        stream = cast(IO[bytes], _UntilStop(message.content, self.cancelled))
        if not message.content.seekable():
            with self._installing():
                content = restore_arriving(self._buffer, stream, message.applied, message.mark, self._has_room, self._needed)
            return self._became(content)
        try:
            content = check(stream, self._buffer)
        except (WireError, OSError) as error:
            raise InvalidRequest(f"the snapshot is not valid: {error}") from error
        if content.applied != message.applied:
            raise InvalidRequest(f"the snapshot ends at {content.applied}, but {message.applied} was announced")
        with self._installing():
            restore(self._buffer, stream, content, message.mark, self._needed)
        return self._became(content)

    @contextmanager
    def _installing(self) -> Iterator[None]:
        """Enclose an installation, which may fail between two of its transactions."""
        self._write_before_snapshot()
        before = {topic: stored.next_seq for topic, stored in self._buffer.load().topics.items()}
        try:
            yield
        except (WireError, OSError, DiskFull, Overloaded) as error:
            # Some topics may have new records. The state machine is behind these records, as it is behind streamed ones.
            topics = {topic: stored for topic, stored in self._buffer.load().topics.items() if stored.next_seq > before.get(topic, 0)}
            self._behind |= {topic: stored.next_seq for topic, stored in topics.items()}
            self._tell_stored(topics)
            if isinstance(error, (DiskFull, Overloaded)):
                raise
            kind = DiskFull if isinstance(error, OSError) and error.errno == errno.ENOSPC else InvalidRequest
            raise kind(f"only a part of the snapshot was installed: {error}") from error

    def _has_room(self) -> bool:
        """Return whether the disk has room for the next part of a snapshot."""
        if not isinstance(self._buffer, LmdbBuffer):
            return True
        return shutil.disk_usage(self._buffer.path).free + self._buffer.reusable() >= least_free(self._buffer.path)

    def _restore_roster(self, message: RestoreRoster) -> Content:
        self._write_before_large()
        try:
            content = restore_roster(
                self._buffer,
                message.document,
                message.applied,
                message.mark,
                list(self._entered.values()),
                list(self._left),
                self._id_blocks,
                self._first_generation,
            )
        except WireError as error:
            raise InvalidRequest(f"the snapshot of the go-cluster leader cannot be used: {error}") from error
        return self._became(content)

    def _became(self, content: Content) -> Content:
        # When we answer, Raft may replace its log with one that begins after the snapshot. Without this sync, a power failure could
        # then undo the snapshot's last transaction. The buffer would be back at an older index, and the log would lack the entries from
        # there to the end of the snapshot.
        self._buffer.sync()
        self._applied, self._roster, self._rules = None, None, None  # The snapshot already contains these pending changes.
        self._entered, self._left = {}, {}
        self._id_blocks, self._first_generation = [], 0
        state = self._buffer.load()
        self._begin(state, {topic: next_seq for topic, (next_seq, _) in content.topics.items()})
        # The sender may have deleted these records, and this node's positions were too old to show that nobody needs them.
        firsts = {topic: first for topic, (_, first) in content.topics.items() if topic in state.topics and topic not in CHANNELS}
        self._left_by_snapshot = {topic: first for topic, first in firsts.items() if state.topics[topic].first_seq < first}
        self._kept_for_cluster |= bool(self._left_by_snapshot)
        self._on_stored(Stored(self._applied_stored, {t: (s.first_seq, s.next_seq) for t, s in state.topics.items() if s.next_seq}, 0))
        return content

    def _take(self, message: Changes) -> None:
        self._dirty = True
        self._batches += message.batches
        self._needs.arrived(message.batches)
        for key, remembered in message.ids:
            if remembered is not None:
                self._entered[key] = remembered
            elif self._entered.pop(key, None) is None:
                self._left[key] = None
        if message.id_blocks:
            self._remember(message.id_blocks)
            self._first_generation = message.first_generation
        for topic, next_seq in message.next_seqs.items():
            if next_seq >= self._behind.get(topic, 0):
                self._behind.pop(topic, None)
        if message.applied is None:  # These batches were streamed, so their topics are ahead of the state machine.
            for batch in message.batches:
                self._behind[batch.topic] = batch.first_seq + batch.count
        else:
            self._applied = message.applied
        if message.roster is not None:
            self._roster = message.roster
        self._deleted.update(message.deleted)
        if message.retention is not None:
            self._rules = message.retention
            self._set_rules(message.retention, message.applied[0] if message.applied else 0)
            self._pass_after, self._pass_at, self._rest_until = None, 0.0, 0.0

    def _remember(self, blocks: Sequence[IdBlock]) -> None:
        """Collect blocks of message ids, joining those of a generation up to `MOST_ROWS`."""
        for block in blocks:
            last = self._id_blocks[-1] if self._id_blocks else None
            if last is not None and last.generation == block.generation and len(last.rows) < MOST_ROWS:
                self._id_blocks[-1] = IdBlock(last.generation, last.since, block.until, last.rows + block.rows)
            else:
                self._id_blocks.append(block)

    def _write(self) -> bool:
        """Write the collected changes. If the disk is full, keep them and return False."""
        try:
            self._write_all()
        except DiskFull:
            return False
        return True

    def _write_before_large(self) -> None:
        """Write the collected changes before a large write. Raises DiskFull.

        Sets `_dirty`, so that the next flush writes again even if the large write finds the disk full. Without a successful write, the node
        would consider the buffer full and refuse all changes.
        """
        self._write_all()
        self._dirty = True

    def _write_before_snapshot(self) -> None:
        """Write the collected changes, or only the deletions if the disk is full.

        The snapshot contains the records, and installing it frees space.
        """
        try:
            self._write_before_large()
        except DiskFull:
            self._buffer.write(BufferWrite(deleting=dict(self._deleted)))

    def _write_all(self) -> None:
        """Write the collected changes. Raises DiskFull if the disk is full."""
        if not self._dirty:
            return
        started = time.monotonic()
        self._short = self._lacks_room()
        batches = self._batches
        size = sum(len(batch.data) for batch in batches)
        fresh: list[StoredBatch] = []
        # `touched` holds the positions that the topics will have after this write.
        touched = self._buffer.states({*self._moved, *self._deleted, *(batch.topic for batch in batches)})
        for batch in batches:
            topic = touched[batch.topic]
            if topic.next_seq and batch.first_seq > topic.next_seq:
                self._jump(fresh, batch)
                fresh, topic = [], self._buffer.state(batch.topic)
            if batch.first_seq == (topic.next_seq or batch.first_seq):
                topic = extended(topic, batch)
                fresh.append(batch)
            touched[batch.topic] = topic
        self._commit(fresh, touched)
        self._metrics.buffer_write_seconds(time.monotonic() - started, len(batches))
        self._tell_stored(touched, size, len(batches))
        if self._retention.total and self._buffer.size > self._retention.total and self._pass_at is None:
            self._pass_at = self._rest_until

    def _tell_stored(self, topics: Iterable[str], size: int = 0, batches: int = 0) -> None:
        states = self._buffer.states(topics)
        positions = {name: (state.first_seq, state.next_seq) for name, state in states.items() if state.next_seq}
        self._on_stored(Stored(self._applied_stored, positions, size, batches))

    def _jump(self, before: list[StoredBatch], batch: StoredBatch) -> None:
        """Remove the records before a gap in the stream, since the buffer allows no gaps."""
        self._note_places()
        self._buffer.write(BufferWrite(batches=before))
        self._buffer.write(BufferWrite(topics={batch.topic: batch.first_seq}))

    def _surplus(self, name: str, topic: TopicState, size: int = UNBOUNDED, since: int = 0) -> Trim | None:
        """Return what to remove from a topic, None if it has no surplus.

        A topic has a surplus if it exceeds its retention limits or `size` bytes, or has batches from before `since`.
        """
        # A node that lacks room could never catch up, so it goes by the last settings that it has seen.
        if not (self._retention.is_known or self._short or name in CHANNELS):
            return None
        kept = self._retention.of(name)
        size, below = min(size, kept.size), topic.next_seq - kept.records
        if self._left_by_snapshot.get(name, 0) > topic.first_seq:
            below = max(below, min(self._left_by_snapshot[name], self._needed(name, topic)))
        limit = self._covered_limit(kept.size) if name == STATE_TOPIC else None
        if limit is not None:  # Commands that the stored state covers only save other nodes a snapshot, so they get less space.
            size = min(size, limit)
        if not topic.batches or (below <= topic.first_seq and topic.size <= size and not since):
            return None
        ceiling = self._ceiling(name, topic)
        if limit is not None:  # The last command stays, since it shows a node outside the quorum that it needs a snapshot.
            ceiling = min(ceiling, topic.next_seq - 1)
        return Trim(name, min(below, ceiling), ceiling, size, since) if ceiling > topic.first_seq else None

    def _covered_limit(self, retained: int) -> int | None:
        """Return the bytes of commands beyond which those in the stored state go."""
        if not isinstance(self._buffer, LmdbBuffer):
            return None
        # Servers catch up from the Raft log. Only a member outside the quorum reads these commands, and it may come back after a break.
        self._has_streamed = self._has_streamed or self._streams()
        wanted = retained if self._has_streamed else retained // COVERED_SHARE
        short = dispensable_limit(self._buffer.path)
        return wanted if short is None else min(wanted, short)

    def _ceiling(self, name: str, topic: TopicState) -> int:
        """Return the first record of the topic that retention must keep."""
        # A restart loads a handler's stored state, and replays the later commands from this topic. The Raft log may have dropped those
        # commands already. If retention removed them because they were handled, the restart would lose their acknowledged changes. So
        # the hold follows the stored state and not the cursor, and it applies even when the disk lacks room.
        if name in self._holds:
            hold = self._holds[name]
            return topic.next_seq if hold is None else hold
        cursor = self._needed(name, topic)
        if cursor >= topic.next_seq:
            return topic.next_seq
        self._held.note(name)
        if self._short:
            return min(self._needs.first_held(name), topic.next_seq)
        if self._look_at_room is None:
            self._look_at_room = time.monotonic() + ROOM_PAUSE
        return cursor

    def _find_backlog(self) -> str:
        after = ""
        with suppress(StorageError):
            while topics := self._buffer.topics(after, 1024):
                for name, topic in topics:
                    if name not in CHANNELS and self._has_backlog(name, topic):
                        return name
                after = topics[-1][0]
        return ""

    def _has_backlog(self, name: str, topic: TopicState) -> bool:
        """Return whether a handler can read records that retention would have removed."""
        cursor = max(self._unhandled(name, topic), topic.first_seq)
        if cursor >= topic.next_seq:
            return False
        try:
            batch = self._buffer.read(name, cursor, 1, 1)[0]
        except StorageError:  # This handler can continue only after a repair.
            return False
        kept = self._retention.of(name)
        too_large = topic.size > kept.size or 0 < self._retention.total < self._buffer.size
        too_old = bool(kept.age) and time_of(batch.data) / 1000 < self._wall() - kept.age
        return cursor < topic.next_seq - kept.records or too_large or too_old

    def _needed(self, name: str, topic: TopicState) -> int:
        """Like `_unhandled`, but also for positions that are elsewhere or have ended."""
        first = self._needs.first(name, time.monotonic())
        self._kept_for_cluster |= first < topic.next_seq
        ended = [each for each in self._handlers.holders(name, self._cursor(name, topic)) if not each[0].is_running]
        return min(first, self._unhandled(name, topic), self._held.first(name, ended))

    def _holders(self, name: str, topic: TopicState) -> list[Cursor]:
        return self._needs.holders(name) + self._handlers.holders(name, self._cursor(name, topic))

    def _limits(self, name: str, topic: TopicState) -> Trim:
        """Return what retention would remove from a topic if no position held it."""
        kept = self._retention.of(name)
        size = min(kept.size, self._pass_size) if 0 < self._retention.total < self._buffer.size else kept.size
        # Later records don't count, because a node whose shared state lags must not take a healthy position for a full one.
        return Trim(name, topic.next_seq - kept.records, self._needs.first_unconsidered(name), size, self._oldest(name, topic))

    def _unhandled(self, name: str, topic: TopicState) -> int:
        """Return the first record that a local handler needs, or else the next one."""
        return min(self._handlers.first(name, self._cursor(name, topic), time.monotonic()), topic.next_seq)

    def _cursor(self, name: str, topic: TopicState) -> int:
        return self._moved.get(name) or topic.cursor or topic.first_seq

    def _note_places(self) -> None:
        """Store the next seqs as of the applied index, while the batches still show them."""
        # A restart derives each topic's next seq at the applied index from the batches around that index. Streamed records can put a
        # topic far ahead of the index, and retention then removes those batches. The restart would have to fail, or would give the
        # entries that it applies again new numbers, and so store their records twice. So we store the seqs before the first write that
        # could remove such a batch.
        if self._behind and self._applied_stored and not self._places_noted:
            self._buffer.write(BufferWrite(reached=reached(self._buffer, self._buffer.load())))
            self._places_noted = True

    def _change(self, change: BufferWrite, topics: Mapping[str, TopicState]) -> bool:
        """Write to the buffer, and report unhandled records that the write removes.

        Args:
            topics: The positions of the changed topics before the removals.

        Returns:
            The result of `ReplicationBuffer.write`.
        """
        self._note_places()
        trimmed = [Trim(*trim).topic for trim in change.trim if trim[0] not in (*CHANNELS, *self._deleted)] if self._short else []
        wanted = {name: max(topics[name].first_seq, self._unhandled(name, topics[name])) for name in trimmed}
        more = self._buffer.write(change)
        for name, first in wanted.items():
            lost = self._buffer.state(name).first_seq - first
            if lost > 0:
                self._metrics.undelivered(name, lost)
                self._log_lost(name, first, lost)
        return more

    def _log_lost(self, topic: str, first: int, lost: int) -> None:
        held = self._dropped.held_back(topic)
        if held is not None:
            self.log.error(
                "the disk is nearly full: removed %d records of %r, from seq %d on, that the handler had not handled%s",
                lost,
                topic,
                first,
                not_logged(held),
            )

    # -- the pass over all topics ---------------------------------------------------------------------------------------------

    def _go_on_with_pass(self, started: float) -> None:
        """Run one step of the pass. The actor handles its inbox between two steps."""
        self._short = self._lacks_room()
        if self._pass_after is None:
            self._pass_after, self._pass_took, self._pass_size = "", 0.0, self._fair_size()
            self._dirty = self._dirty or bool(self._deleted)  # Deletions from before the restart must continue.
        topics = self._buffer.topics(self._pass_after, PASS_TOPICS)
        trims = [trim for name, topic in topics if (trim := self._surplus(name, topic, self._pass_size, self._oldest(name, topic)))]
        try:
            more = bool(trims) and self._change(BufferWrite(trim=trims), dict(topics))
        except DiskFull:
            self._pass_at = started + PASS_PAUSE
            return
        if trims:
            self._tell_stored([trim.topic for trim in trims])
        now = time.monotonic()
        self._pass_took += now - started
        if more:
            self._pass_at = now
        elif len(topics) == PASS_TOPICS:
            self._pass_after, self._pass_at = topics[-1][0], now
        else:
            self._rest_until = now + max(PASS_PAUSE, PASS_SHARE * self._pass_took)
            self._pass_after, self._pass_at = None, self._rest_until if self._retention.ages else None

    def _oldest(self, name: str, topic: TopicState) -> int:
        """Return the age cutoff in milliseconds since the epoch, 0 if no batch is older."""
        age = self._retention.of(name).age
        if not age or not topic.batches:
            return 0
        since = int((self._wall() - age) * 1000)
        return since if time_of(self._buffer.read(name, topic.first_seq, 1, 1)[0].data) < since else 0

    def _fair_size(self) -> int:
        """Return the size limit per topic at which all topics meet their total limit."""
        total = self._retention.total
        if not total or self._buffer.size <= total:
            return UNBOUNDED
        sizes: list[int] = []
        after = ""
        while topics := self._buffer.topics(after, PASS_TOPICS):
            sizes += [topic.size for _, topic in topics if topic.size]
            after = topics[-1][0]
        return level(sizes, int(total * TOTAL_GOAL))

    def _commit(self, batches: list[StoredBatch], touched: Mapping[str, TopicState]) -> None:
        trim = [trim for name, topic in touched.items() if (trim := self._surplus(name, topic))]
        trim += [Trim(name, below) for name, below in self._deleted.items()]
        deleting = None if self._deleted == self._deleted_stored else dict(self._deleted)
        change = BufferWrite(
            batches=batches, cursors=self._moved, trim=trim, results=self._results, results_anew=self._results_anew, deleting=deleting
        )
        # A restart applies only the entries after the stored index, so that index must never be ahead of their effects. If it were
        # stored before the batches, a crash in between would lose acknowledged records. If it were stored before the message ids, this
        # node would take a publisher's retry for a new record. So the index shares one transaction with the batches, the ids, the
        # roster and the rules.
        applied = None if self._behind else self._applied
        if applied is not None:
            change = attrs.evolve(
                change,
                applied=applied,
                roster=self._roster,
                retention=self._rules,
                dedupe_add=list(self._entered.values()),
                dedupe_drop=list(self._left),
                id_blocks=self._id_blocks,
                first_generation=self._first_generation,
            )
        try:
            more = self._change(change, touched)
        except DiskFull:
            if trim:  # The removals may succeed alone, and they free space.
                self._change(BufferWrite(trim=trim), touched)
            raise
        if more:
            self._pass_at = self._rest_until
        self._batches, self._moved, self._results, self._results_anew, self._dirty = [], {}, {}, False, False
        if applied is not None:
            self._applied_stored, self._places_noted = applied[0], False
            self._applied, self._roster, self._rules = None, None, None
            self._entered, self._left, self._id_blocks = {}, {}, []
        self._look_at_deletions(deleting)

    def _look_at_deletions(self, stored: dict[str, int] | None) -> None:
        """Request another write until all deletions are finished and stored as such."""
        self._deleted_stored = self._deleted_stored if stored is None else stored
        self._deleted = {name: below for name, below in self._deleted.items() if self._buffer.state(name).first_seq < below}
        self._dirty = self._dirty or bool(self._deleted) or self._deleted != self._deleted_stored


def _first_hold(state: BufferState, channel: str) -> int | None:
    """Return the first command that a handler may need after the node restarts.

    That is the command after the stored state. Returns None if there was no handler.
    """
    commands = state.topics.get(channel)
    if channel != STATE_TOPIC and (commands is None or commands.cursor <= 1):
        return None
    return (state.states[channel].index if channel in state.states else 0) + 1

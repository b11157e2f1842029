"""Streams committed records from the leader to members outside the quorum.

`FollowHub` serves the streams on the leader. `StreamFollower` keeps a stream open on each of these members. The leader reads the records
from its replication buffer, so a slow member costs it no memory. docs/internals/architecture.md explains why these members are not Raft learners.
"""

from __future__ import annotations

import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Final

from coterie.actors.buffer.contract import BufferState, ReplicationBuffer, StoredBatch
from coterie.actors.buffer.messages import Stored
from coterie.actors.buffer.reader import READ_BYTES, Reader
from coterie.actors.replication.messages import LinkClosed, StreamedBatches, Topology
from coterie.actors.runtime import Actor, Crash
from coterie.proto.command import STATE_TOPIC

MAX_UNSTORED: Final = 64 << 20  # A member may hold this many bytes of batches that it has received but not stored.
BATCH_BYTES: Final = 1024  # A batch takes this many bytes of memory besides its data.
STORE_PAUSE: Final = 0.05  # The member checks at this interval, in seconds, whether the buffer has stored those batches.

# open(leader_id, {topic: next seq}, on_batches, on_closed) returns the stream, or None if the leader can't be reached now.
# It must not block. The stream's own thread calls the callbacks, and `on_batches` may block it. It also gets the horizon.
OpenStream = Callable[[str, dict[str, int], Callable[[list[StoredBatch], int], None], Callable[[Exception | None], None]], Any]


class FollowHub:
    """Manages the streams that this node serves, and tracks the end of each topic.

    Thread-safe.
    """

    def __init__(self, buffer: ReplicationBuffer, state: BufferState) -> None:
        self._buffer = buffer
        self._ends = {topic: stored.next_seq for topic, stored in state.topics.items() if stored.next_seq}
        self._applied = state.applied[0]  # `_ends` covers the log up to this index.
        self._changed = threading.Condition()
        self._streams: set[FollowStream] = set()

    def open(self, cursors: Mapping[str, int]) -> FollowStream:
        """Return a stream that begins at `cursors`, {topic: next seq}.

        Topics that are not in `cursors` begin with their first record. The commands of the shared state are only sent if `cursors` has
        their topic.
        """
        with self._changed:
            stream = FollowStream(self._buffer, self._changed, self._ends, cursors, self._closed)
            stream.look_at(self._ends, self._applied)
            self._streams.add(stream)
        return stream

    def stored(self, message: Stored) -> None:
        """Wake the streams that have new records, after a transaction of the buffer."""
        with self._changed:
            self._ends.update((topic, next_seq) for topic, (_, next_seq) in message.topics.items())
            self._applied = message.applied
            for stream in self._streams:
                stream.look_at(message.topics, message.applied)
            self._changed.notify_all()

    @property
    def streaming(self) -> bool:
        return bool(self._streams)

    def ends(self) -> dict[str, int]:
        """Return the next seq of each topic in the buffer."""
        with self._changed:
            return dict(self._ends)

    def stop(self) -> None:
        with self._changed:
            streams = list(self._streams)
        for stream in streams:
            stream.close()

    def _closed(self, stream: FollowStream) -> None:
        self._streams.discard(stream)


class FollowStream:
    """The stream of one member. One thread calls `take`, any thread may call `close`.

    Args:
        changed: Guards `ends` and the streams.
        ends: The next seq of each topic in the buffer, which the hub updates.

    Attributes:
        horizon: `take` has returned all retained batches up to this Raft index, apart from those before the cursors.
    """

    def __init__(
        self,
        buffer: ReplicationBuffer,
        changed: threading.Condition,
        ends: Mapping[str, int],
        cursors: Mapping[str, int],
        on_close: Callable[[FollowStream], None],
    ) -> None:
        self._buffer, self._changed, self._ends, self._cursors, self._on_close = buffer, changed, ends, dict(cursors), on_close
        # This maps each topic with records to send to its own horizon. An OrderedDict removes its first item in constant time.
        self._behind: OrderedDict[str, int] = OrderedDict()
        self._applied = 0  # All other topics have this horizon.
        self._sent_commands = False  # This is true if the last read has reached the end of the shared state's commands.
        self.horizon = 0
        self._closed = False

    def look_at(self, topics: Iterable[str], applied: int) -> None:
        """Note the topics that have changed up to entry `applied`. Requires the lock."""
        for topic in topics:
            if self._cursors.get(topic, self._first(topic)) < self._ends[topic]:
                self._behind.setdefault(topic, self._applied)
        self._applied = applied

    def _first(self, topic: str) -> float:
        return 1 if topic != STATE_TOPIC else math.inf

    def take(self, timeout: float) -> list[StoredBatch] | None:
        """Return the next batches, or None after `close`.

        The list is empty after `timeout` seconds, or if only the horizon has moved.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._behind or self._applied > self.horizon or self._closed, timeout)
        found: list[StoredBatch] = []
        size = 0
        while size < READ_BYTES:  # gRPC limits the size of a message.
            with self._changed:
                if self._closed:
                    return None
                if not self._behind:
                    break
                # The shared state's commands go first, since they tell the member which records to keep.
                if STATE_TOPIC in self._behind and not self._sent_commands:
                    self._behind.move_to_end(STATE_TOPIC, last=False)
                topic, reached = self._behind.popitem(last=False)
                end = self._ends[topic]
                applied = self._applied
            batches = self._read(topic, end)
            found += batches
            size += sum(len(batch.data) for batch in batches)
            cursor = self._cursors[topic]
            self._sent_commands = topic == STATE_TOPIC and cursor >= end
            # An entry may have further batches of the topic.
            reached = applied if cursor >= end else max(reached, batches[-1].index - 1)
            with self._changed:
                if cursor < self._ends[topic]:
                    # This replaces any horizon that `look_at` has set meanwhile without knowing of the unsent records.
                    self._behind[topic] = reached
        with self._changed:
            self.horizon = min((self._applied, *self._behind.values()))
        return found

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._on_close(self)
            self._changed.notify_all()

    def _read(self, topic: str, end: int) -> list[StoredBatch]:
        """Read the next batches of a topic.

        Args:
            end: The end of the topic before the read, so that no later record is skipped.
        """
        # If records were removed, the member sees the gap in the seq of the next batch.
        reader = Reader(self._buffer, topic, self._cursors.get(topic, 1))
        found = reader.stored()
        self._cursors[topic] = reader.cursor if found else max(reader.cursor, end)
        return found


class _Unstored:
    """The batches of one stream that the buffer has not stored yet.

    Args:
        ends: Returns the next seq of each topic in the buffer.
    """

    def __init__(self, ends: Callable[[], dict[str, int]]) -> None:
        self.closed = threading.Event()
        self._ends = ends
        self._batches: list[tuple[str, int, int]] = []  # Each item is the (topic, first seq, bytes) of one batch.
        self._size = 0

    def add(self, batches: list[StoredBatch]) -> None:
        """Count batches, and block while there are too many.

        The stream then reads no further, so a slow or full disk slows down the leader's sending.
        """
        sizes = [(batch.topic, batch.first_seq, len(batch.data) + BATCH_BYTES) for batch in batches]
        self._batches += sizes
        self._size += sum(size for _, _, size in sizes)
        while self._size > MAX_UNSTORED:
            ends = self._ends()
            self._batches = [batch for batch in self._batches if batch[1] >= ends.get(batch[0], 1)]
            self._size = sum(size for _, _, size in self._batches)
            if self._size > MAX_UNSTORED and self.closed.wait(STORE_PAUSE):
                return


class StreamFollower(Actor[Topology | LinkClosed]):
    """Keeps a stream from the leader open while this node is outside the quorum.

    Args:
        cursors: Returns the next seq of each topic in this node's buffer.
    """

    concern: ClassVar[str] = "following"
    PAUSE: ClassVar[float] = 0.2  # The next attempt to open a stream comes after this many seconds.

    def __init__(
        self,
        node: str,
        open_stream: OpenStream,
        cursors: Callable[[], dict[str, int]],
        to_publisher: Callable[[StreamedBatches], object],
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._open_stream, self._cursors, self._to_publisher = open_stream, cursors, to_publisher
        self._leader = ""
        self._stream: Any = None
        self._stream_id = 0
        self._unstored = _Unstored(cursors)

    def on_receive(self, message: Topology | LinkClosed) -> Any:
        if isinstance(message, Topology):
            follows = not message.in_quorum and not message.foreign_leader and message.leader_id != self.node
            leader = message.leader_id if follows else ""
            if leader != self._leader:
                self._leader = leader
                self._close()
                self.wake_at(time.monotonic() if leader else None)
        elif type(message) is LinkClosed:
            if message.link_id == self._stream_id:
                self._close()
                self.wake_at(time.monotonic() + self.PAUSE if self._leader else None)
        else:
            self.log.warning("unexpected message: a %s", type(message).__name__)

    def on_wake(self, now: float) -> None:
        if not self._leader or self._stream is not None:
            return
        self._stream_id += 1
        me, stream_id = self.ref, self._stream_id
        unstored = self._unstored = _Unstored(self._cursors)  # A new stream repeats what the last stream has left unstored.

        def on_batches(batches: list[StoredBatch], horizon: int = 0) -> None:
            self._to_publisher(StreamedBatches(batches, horizon))
            unstored.add(batches)

        def on_closed(error: Exception | None) -> None:
            me.send(LinkClosed(stream_id, error))

        self._stream = self._open_stream(self._leader, self._cursors(), on_batches, on_closed)
        if self._stream is None:
            self.wake_at(now + self.PAUSE)

    def on_stop(self) -> None:
        self._close()

    def _close(self) -> None:
        stream, self._stream = self._stream, None
        self._unstored.closed.set()
        if stream is not None:
            stream.close()

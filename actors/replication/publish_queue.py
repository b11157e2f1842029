"""Checks publishes, queues them until they enter the log, and answers callers.

`PublishQueue.add` runs for every record. All other work is done per chunk. A chunk holds records of one topic that arrived together.
"""

from __future__ import annotations

import copy
import functools
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import count as counter
from typing import Any, Final, NamedTuple

import attrs

from coterie.actors.errors import (
    CoterieError,
    DiskFull,
    Indeterminate,
    InvalidRequest,
    NotDelivered,
    NotLeader,
    Overloaded,
    PayloadTooLarge,
    loggable,
)
from coterie.actors.messages import Acks, Apply, Publish, Published, PublishedMany, PublishMany
from coterie.actors.replication.message_ids import MIN_REMEMBERED_MS
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.publish_run import PublishRun, RunReply
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.durations import LONGEST
from coterie.proto.command import CHANNELS, MAX_NUMBER, STATE_TOPIC
from coterie.proto.errors import brief
from coterie.proto.forwarding import Duplicates, encode_answer
from coterie.proto.record_batch import CLASS_HEADER, MAX_NAME, MAX_RECORDS, Record, has_ids, visible
from coterie.transport.logs import Log

OVERHEAD: Final = 8  # the most bytes that a record takes in a batch in addition to its data
MAX_HEADERS: Final = 64
OWN_HEADERS: Final = 8  # headers that a dead letter has in addition to those of its record
OWN_BYTES: Final = 8 << 10  # the most bytes of these headers
LETTER_RECORDS: Final = 1024  # dead letters that are accepted although the queue is full
LETTER_BYTES: Final = 64 << 20
STATE_BYTES: Final = 256 << 20  # of forwarded commands for the shared state; each node admits far fewer
SPARE_IDS: Final = 1 << 20  # message ids that forwarded batches may add beyond the limit, since the follower has already accepted them
MAX_MANY_BYTES: Final = 30 << 20  # of a `PublishMany` with all that we add to it, so that it fits into a message between nodes
LOG_EVERY: Final = 5.0  # seconds between log lines about failures that no caller waits for
REASONS: Final = {InvalidRequest: "invalid_request", PayloadTooLarge: "payload_too_large", NotLeader: "no_leader"}


@attrs.define(frozen=True)
class Limits:
    """The limits of a publisher. The defaults are those of `Config`.

    Attributes:
        request_timeout: The timeout in seconds for publishes without one.
        window: How many records of a topic may lack an acknowledgement.
        slow_member_timeout: Seconds without progress after which publishing no longer waits for a member.
        entry_bytes: The maximum size of a Raft entry. A larger record gets an entry of its own.
        waiting_records, waiting_bytes: The maximum size of the queue.
        entries: How many entries may wait for their commit at a time.
    """

    request_timeout: float = 10.0
    max_payload: int = 1 << 20
    window: int = 1024
    slow_member_timeout: float = 10.0
    entry_bytes: int = 1 << 20
    waiting_records: int = 65_536
    waiting_bytes: int = 256 << 20
    entries: int = 4


class PublishStatistics:
    """Counts the outcomes of publishes, and logs failures that no caller waits for.

    It logs at most one line every `LOG_EVERY` seconds.
    """

    def __init__(self, metrics: ReplicationMetrics, log: Log) -> None:
        self.counters: dict[str, int] = {}
        self._metrics, self._log = metrics, log
        self._logged_at = self._repeat_logged_at = 0.0

    def count(self, reason: str, n: int) -> None:
        if n:
            self.counters[reason] = self.counters.get(reason, 0) + n
            self._metrics.dropped(reason, n)

    def ended(self, n: int, seconds: float, error: CoterieError | None = None) -> None:
        """Count `n` publishes that were answered `seconds` after this node accepted them."""
        if error is None:
            self._metrics.publish_ended("published", seconds, n)
        elif isinstance(error, Indeterminate):
            self._metrics.publish_ended("unknown", seconds, n)
        elif isinstance(error, NotDelivered):
            self._metrics.publish_ended("not_delivered", seconds, n)
        else:
            self._metrics.publish_ended("refused", seconds, n)
            reason = "disk_full" if isinstance(error, DiskFull) else error.reason
            self._metrics.publish_refused(reason or REASONS.get(type(error), "other"), n)

    def repeated(self, topic: str, queued_at: float) -> None:
        """Warn if a second attempt was stored after its ids may have expired."""
        now = time.monotonic()
        if now - queued_at > MIN_REMEMBERED_MS / 1000 and now - self._repeat_logged_at >= LOG_EVERY:
            self._repeat_logged_at = now
            self._log.warning("publishes were sent again after %.0f s without an answer, so %r may have them twice", now - queued_at, topic)

    def unheard(self, n: int, error: CoterieError) -> None:
        """Count `n` failed publishes whose callers used `tell` and so get no answer."""
        if not n:
            return
        self.count(f"told_{type(error).__name__}", n)
        now = time.monotonic()
        if now - self._logged_at >= LOG_EVERY:
            self._logged_at = now
            extra = {"error": type(error).__name__}
            self._log.warning(
                "%d publishes sent with tell failed (later failures may only be counted): %s", n, loggable(error), extra=extra
            )


class BatchPosition(NamedTuple):
    """The position of `count` records of a topic in the log.

    Attributes:
        index: The Raft index of their entry.
        first_seq: The sequence number of the first new record. The other new records follow it. Duplicates have no number of their own.
        duplicates: {position among the records: (seq, index) of the record that it repeats}, for records whose message id is known.
    """

    topic: str
    index: int  # type: ignore[assignment]  # the Raft index; tuple.index() is never wanted here
    first_seq: int
    count: int  # type: ignore[assignment]  # tuple.count() is never wanted here
    duplicates: Duplicates | None

    @property
    def last_seq(self) -> int:
        """The highest sequence number of these records."""
        repeated = self.duplicates or {}
        fresh = self.count - len(repeated)
        return max([self.first_seq + fresh - 1] * (fresh > 0) + [seq for seq, _ in repeated.values()])

    def each(self) -> Iterable[tuple[int, int]]:
        """Return the (seq, index) of each record."""
        if not self.duplicates:
            return ((seq, self.index) for seq in range(self.first_seq, self.first_seq + self.count))
        fresh = counter(self.first_seq)
        return (self.duplicates.get(position) or (next(fresh), self.index) for position in range(self.count))


class Ticket(NamedTuple):
    """Identifies a forwarded batch, so that the answer reaches its follower.

    `trace` is the trace context that arrived with the batch, or "".
    """

    session: Hashable
    forward_id: int
    epoch: int
    reply: Callable[[int, bytes | None, Exception | None], None]
    trace: str = ""


class Chunk:
    """Records of one topic that arrived together, with the same deadline and `acks`.

    Attributes:
        order: Its position among the chunks of the topic. The position stays the same when the chunk is sent again.
        deadline: Monotonic time.
        timeout: The timeout in seconds that the callers gave.
        replies: The caller's future for each record. None for a caller that used `tell`.
        size: The bytes of data, message ids and headers.
        sent_at: When the chunk was first sent to a leader on another node, 0.0 before that.
        refused: Whether a leader has refused the chunk.
        forced: See `ProposeCommands`. Such chunks get a log entry of their own.
        newer: See `ProposeCommands`. Such chunks are forwarded apart from others.
        told: A handler waits for these records, see `actors/told.py`. They keep their place until they are committed.
        maybe_logged: The chunk is sent again, although it may already be in the log.
        settled: The callers have their answer. The records may still enter the log.
    """

    __slots__ = (
        "acks",
        "deadline",
        "forced",
        "maybe_logged",
        "newer",
        "order",
        "queued_at",
        "records",
        "refused",
        "replies",
        "sent_at",
        "settled",
        "size",
        "statistics",
        "timeout",
        "told",
        "topic",
    )

    whole = False  # whether its records must stay together
    ticket: Ticket | None = None

    def __init__(
        self, topic: str, deadline: float, acks: Acks, statistics: PublishStatistics | None = None, order: tuple[int, int] = (0, 0)
    ) -> None:
        self.topic, self.deadline, self.acks, self.statistics, self.order = topic, deadline, acks, statistics, order
        self.records: list[Record] = []
        self.replies: list[Any] = []
        self.size = 0
        self.queued_at = time.monotonic()
        self.sent_at = 0.0
        self.timeout: float | None = None
        self.refused = self.maybe_logged = self.settled = self.forced = self.newer = self.told = False

    @property
    def repeatable(self) -> bool:
        """Whether every record has a message id, so that sending it again is safe."""
        return all(record.__class__ is not bytes and record[1] is not None for record in self.records)

    @property
    def unheard(self) -> bool:
        """Whether no caller waits for an answer."""
        return all(reply is None for reply in self.replies)

    def again(self) -> Chunk:
        """Move the callers to a copy, which is sent again.

        The first attempt may still be committed, and needs this chunk's records to number those of others.
        """
        repeated = copy.copy(self)
        repeated.maybe_logged = self.settled = True
        return repeated

    def split(self, count: int) -> Chunk:
        """Move the first `count` records to a new chunk, and return it."""
        head = type(self)(self.topic, self.deadline, self.acks, self.statistics, self.order)
        head.records, self.records = self.records[:count], self.records[count:]
        head.replies, self.replies = self.replies[:count], self.replies[count:]
        head.queued_at, head.sent_at = self.queued_at, self.sent_at
        head.refused, head.maybe_logged = self.refused, self.maybe_logged
        head.told = self.told
        head.size = sum(map(record_size, head.records))
        self.size -= head.size
        self.order = self.order[0], self.order[1] + count
        return head

    def answer(self, place: BatchPosition) -> None:
        """Send each caller the position of its record."""
        self._end(place.count)
        topic, index, seq, _, duplicates = place
        replies, self.replies = self.replies, []
        lost = 0
        if duplicates:
            for reply, (known, entry) in zip(replies, place.each(), strict=True):
                lost += not _resolve(reply, Published(topic, known, entry))
        else:
            for reply in replies:  # this loop runs for every record, so it is written for speed
                if reply is not None:
                    try:
                        reply.set(Published(topic, seq, index))
                    except Exception:  # noqa: BLE001 - an error in one caller's future or callback must not keep the answers from the other callers
                        lost += 1
                seq += 1
        self._count_lost(lost)

    def answer_early(self, index: int) -> None:
        """Tell the callers that the leader has stored their records in entry `index`.

        Their sequence numbers are not known yet.
        """
        self._end(len(self.records))
        replies, self.replies = self.replies, []
        self._count_lost(sum(not _resolve(reply, Published(self.topic, 0, index)) for reply in replies))

    def fail(self, error: CoterieError) -> None:
        """Send the callers an error, unless they already have an answer.

        The error means that their records were not published, or that the outcome is unknown.
        """
        if self.settled:
            return
        if self.maybe_logged and not isinstance(error, Indeterminate):
            error = Indeterminate(
                f"the leader's first answer was lost, and sending the publish again failed. It may or may not take effect: {error}"
            )
        self._end(len(self.records), error)
        self._fail(error)

    def not_delivered(self, place: BatchPosition, missing: tuple[str, ...], why: str) -> None:
        """Tell the callers that `missing` have not acknowledged the published records."""
        self._end(place.count, NotDelivered(why))
        replies, self.replies = self.replies, []
        for reply, (seq, index) in zip(replies, place.each(), strict=True):
            _fail(reply, not_delivered(self.topic, seq, seq, index, missing, why))

    def _end(self, count: int, error: CoterieError | None = None) -> None:
        self.settled = True
        if self.statistics is not None and self.topic not in CHANNELS:
            self.statistics.ended(count, time.monotonic() - self.queued_at, error)

    def _fail(self, error: CoterieError) -> None:
        replies, self.replies = self.replies, []
        for reply in replies:
            _fail(reply, error)
        if self.statistics is not None:
            self.statistics.unheard(replies.count(None), error)

    def _count_lost(self, lost: int) -> None:
        """Count answers lost to an already resolved future or a failing callback."""
        if lost and self.statistics is not None:
            self.statistics.count("answers_lost", lost)


class ManyChunk(Chunk):
    """The records of one `PublishMany`. They stay in one batch and share one future."""

    __slots__ = ()
    whole = True

    def answer(self, place: BatchPosition) -> None:
        self._end(place.count)
        self._count_lost(not _resolve(self.replies[0], PublishedMany(self.topic, place.first_seq, place.count, place.index)))

    def answer_early(self, index: int) -> None:
        self.answer(BatchPosition(self.topic, index, 0, len(self.records), None))

    def not_delivered(self, place: BatchPosition, missing: tuple[str, ...], why: str) -> None:
        self._end(place.count, NotDelivered(why))
        last = place.first_seq + place.count - 1
        _fail(self.replies[0], not_delivered(self.topic, place.first_seq, last, place.index, missing, why))

    def _fail(self, error: CoterieError) -> None:
        _fail(self.replies[0], error)
        if self.statistics is not None and self.replies[0] is None:
            self.statistics.unheard(len(self.records), error)


class RunChunk(Chunk):
    """Records of a `PublishRun`. `replies` holds their numbers in `run`."""

    __slots__ = ("run",)
    run: RunReply

    def split(self, count: int) -> Chunk:
        head = super().split(count)
        assert isinstance(head, RunChunk)
        head.run = self.run
        return head

    def answer(self, place: BatchPosition) -> None:
        self._end(place.count)
        self.run.published(self.replies, place.topic, place.first_seq, place.index)

    def _fail(self, error: CoterieError) -> None:
        for number in self.replies:
            self.run.of(number).fail(error)


class ForwardedChunk(Chunk):
    """A batch that a follower forwarded. The follower passes the answer to callers."""

    __slots__ = ("ticket",)
    whole = True
    ticket: Ticket

    def answer(self, place: BatchPosition) -> None:
        self.settled = True
        self.ticket.reply(self.ticket.forward_id, encode_answer(place.index, place.first_seq, place.duplicates), None)

    def answer_early(self, index: int) -> None:
        self.answer(BatchPosition(self.topic, index, 0, len(self.records), None))

    def fail(self, error: CoterieError) -> None:
        if not self.settled:
            self.settled = True
            self.ticket.reply(self.ticket.forward_id, None, error)


Hold = Callable[[Chunk, BatchPosition], object]


def answer_batch(chunks: list[Chunk], place: BatchPosition, hold: Hold) -> None:
    """Answer the chunks of a batch that is committed at `place`.

    Args:
        hold: Receives the chunks with acks="all", and answers them later.
    """
    position, (topic, index, seq, _, known) = 0, place
    for chunk in chunks:
        count, duplicates = len(chunk.records), None
        if known:
            duplicates = {at - position: first for at, first in known.items() if position <= at < position + count}
        if not chunk.settled:
            if chunk.maybe_logged and not duplicates and chunk.statistics is not None:
                chunk.statistics.repeated(topic, chunk.queued_at)
            found = BatchPosition(topic, index, seq, count, duplicates)
            if chunk.acks == "all":
                hold(chunk, found)
            else:
                chunk.answer(found)
        position += count
        seq += count - len(duplicates or ())


class Backlog:
    """The chunks of one topic that wait for an entry, in order.

    Attributes:
        filling: The chunk to which the next records are added, if they have the same `timeout` and `acks`.
        last_told: The order of the last chunk that is `told`, or None.
        slowest: The topic's slowest member with its position, and since when it has been there. The proposer keeps this.
    """

    __slots__ = ("chunks", "filling", "last_told", "slowest", "topic")

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self.chunks: deque[Chunk] = deque()
        self.filling: Chunk | None = None
        self.last_told: int | None = None
        self.slowest: tuple[tuple[str, int] | None, float] | None = None

    @property
    def has_told(self) -> bool:
        """Whether a handler waits for one of the chunks."""
        return self.last_told is not None and self.chunks[0].order[0] <= self.last_told

    def records_through_told(self) -> int:
        """Count the records up to the last one for which a handler waits."""
        return sum(len(chunk.records) for chunk in self.chunks if self.last_told is not None and chunk.order[0] <= self.last_told)


class PublishQueue:
    """Holds all publishes that wait for a log entry.

    Args:
        dead_letters: The dead-letter topic. The queue accepts some dead letters even when it is full. Otherwise a failing handler could
            block itself: its topic waits until the dead letter is committed, while the publishes of that topic fill the queue.
        check_members: Raises Overloaded if too many publishes with acks="all" wait for members.
        check_ids: Raises Overloaded if too many message ids are remembered. The argument is the number of ids allowed beyond the limit.

    Attributes:
        active: The topics with waiting publishes. The first topic is served next.
        all_upgraded: Whether no member runs version 0.5.0 or earlier. Its applications would see a record's class, so records get none.
        records, bytes: The size of the queue for all topics together. Commands of the shared state don't count, so neither starves the other.
    """

    def __init__(
        self,
        limits: Limits,
        statistics: PublishStatistics | None = None,
        dead_letters: str = "",
        check_members: Callable[[], object] = lambda: None,
        check_ids: Callable[[int], object] = lambda spare: None,
    ) -> None:
        self._limits, self._statistics, self._dead_letters = limits, statistics, dead_letters
        self._check_members, self._check_ids = check_members, check_ids
        self._max_payload, self._most_records, self._most_bytes = limits.max_payload, limits.waiting_records, limits.waiting_bytes
        self.active: dict[str, Backlog] = {}
        self._filling: list[Backlog] = []
        self._numbers = counter()
        self.all_upgraded = True
        self.records = 0
        self.bytes = self._state_bytes = 0

    def add(self, message: Publish, reply: LightFuture | None) -> None:
        """Queue one publish. Raises InvalidRequest, PayloadTooLarge, Overloaded."""
        topic, data = message.topic, message.data
        backlog = self.active.get(topic) if topic.__class__ is str else None
        if backlog is None or topic in CHANNELS:
            check_topic(topic)
        record: Record = data if data.__class__ is bytes else check_data(data)
        size = len(record)
        if message.message_id is not None or message.headers is not None:
            if message.message_id is not None:
                self._check_ids(0)
            record, size = enriched(message, record)
        if size > self._max_payload:
            raise too_large(topic, size, self._max_payload)
        if (name := message.class_name) and self.all_upgraded:
            record = _with_headers(record, _class_header(name))
            size += len(CLASS_HEADER) + len(name)
        if told := bool(message.told):
            self._check_ids(SPARE_IDS)
            record = _with_id(record, check_name("told", message.told))
            size = record_size(record)
        if self.records >= self._most_records or self.bytes + size > self._most_bytes:
            if not told:
                raise self._full()
            self._check_room(topic, 1, size, told)
        chunk = backlog.filling if backlog is not None else None
        if chunk is None or chunk.acks != message.acks or chunk.timeout != message.timeout or chunk.told is not told:
            chunk = self._begin(topic, message.timeout, message.acks, told)
        chunk.records.append(record)
        chunk.replies.append(reply)
        chunk.size += size
        self.records += 1
        self.bytes += size

    def add_run(self, message: PublishRun, reply: RunReply) -> bool:
        """Queue publishes that arrived together. Raises InvalidRequest.

        Returns:
            False if they exceed a limit. Nothing is queued then, and `add` must check each of them.
        """
        topic, data = message.topic, list(message.data)
        if topic not in self.active:
            check_topic(topic)
        size = sum(map(len, data))
        full = self.records + len(data) > self._most_records or self.bytes + size > self._most_bytes
        if full or max(map(len, data)) > self._max_payload:
            return False
        chunk = RunChunk(topic, *self._terms(None, "quorum"), self._statistics)
        chunk.run, chunk.replies = reply, list(message.numbers)
        self._append(chunk, *self._with_classes(data, size, message.class_names))
        return True

    def add_own(self, message: Publish, reply: LightFuture | None) -> None:
        """Queue the node's own publish, which may have extra headers. Raises like `add`."""
        record, size = enriched(message, message.data, MAX_HEADERS + OWN_HEADERS)
        if size > self._max_payload + OWN_BYTES:
            raise too_large(message.topic, size, self._max_payload)
        if message.class_name and self.all_upgraded:
            record = _with_headers(record, {CLASS_HEADER: message.class_name})
            size = record_size(record)
        self._add_one(check_topic(message.topic), record, size, message.timeout, message.acks, reply)

    def add_command(self, channel: str, record: Record, timeout: float, reply: Any) -> None:
        """Queue a command. `reply` has the methods of a future. Raises Overloaded."""
        self._add_one(channel, record, record_size(record), timeout, "quorum", reply)

    def add_state(self, records: list[Record], timeout: float, forced: bool, newer: bool, reply: Any, first: bool = False) -> None:
        """Queue commands that the actor of the shared state has admitted.

        Args:
            first: Put them before all waiting ones.
        """
        chunk = ManyChunk(STATE_TOPIC, time.monotonic() + timeout, "quorum")
        chunk.replies, chunk.forced, chunk.newer = [reply], forced, newer
        backlog = self._append(chunk, records, sum(map(len, records)))
        if first:
            chunk.order = -1, 0
            backlog.chunks.rotate()

    def add_many(self, message: PublishMany, reply: LightFuture | None) -> None:
        """Queue the records of one call, which stay in one batch. Raises like `add`."""
        topic = check_topic(message.topic)
        records, size = check_records(topic, message.data, self._max_payload, max(self._limits.entry_bytes, self._max_payload))
        chunk = ManyChunk(topic, *self._terms(message.timeout, message.acks), self._statistics)
        records, size = self._with_classes(records, size, message.class_names)
        if message.told:
            self._check_ids(SPARE_IDS)
            check_name("told", f"{message.told}.{len(records)}")
            records = [_with_id(record, f"{message.told}.{at}") for at, record in enumerate(records)]
            size = sum(map(record_size, records))
            chunk.told = True
        if size > MAX_MANY_BYTES:
            raise PayloadTooLarge(
                f"{len(records)} records for {topic!r} take {size} bytes with their classes; split them into several calls"
            )
        self._check_room(topic, len(records), size, chunk.told)
        if message.trace is not None:
            _check_headers(message.trace, MAX_HEADERS)
            records = [_with_headers(records[0], visible(message.trace) or {}), *records[1:]]
        chunk.replies = [reply]
        self._append(chunk, records, size)

    def add_forwarded(
        self,
        topic: str,
        records: list[Record],
        deadline: float,
        early: bool,
        ticket: Ticket,
        forced: bool = False,
        newer: bool = False,
        told: bool = False,
    ) -> None:
        """Queue a batch that a follower forwarded. Raises Overloaded.

        Args:
            early: Answer as soon as the batch is on the leader's disk.
        """
        size = sum(map(record_size, records))
        if has_ids(records):
            self._check_ids(SPARE_IDS)
        self._check_room(topic, len(records), size, told)
        chunk = ForwardedChunk(topic, deadline, "leader" if early else "quorum")
        chunk.ticket, chunk.forced, chunk.newer = ticket, forced, newer
        chunk.told = told
        self._append(chunk, records, size)

    def end_burst(self) -> None:
        """Let later records start new chunks, with their own deadlines."""
        for backlog in self._filling:
            backlog.filling = None
        self._filling.clear()

    def take(self, backlog: Backlog, room: int, window: int, budget: int, one_level: bool = False) -> tuple[list[Chunk], int]:
        """Take a topic's first chunks for one batch, and move the topic to the back.

        Args:
            room: How many records the window of the topic has room for.
            window: The size of that window. A chunk that is larger and must not be split is taken when the window is empty.
            budget: The maximum size of the batch in bytes. The first record is taken even if it is larger.
            one_level: Don't mix chunks with acks="leader" and others, since they are answered at different times.

        Returns:
            The chunks, and the number of bytes that they take in a batch.
        """
        backlog.filling = None
        chunks, taken, size = backlog.chunks, list[Chunk](), 0
        while chunks and room > 0 and size < budget:
            chunk = chunks[0]
            count, cost = len(chunk.records), chunk.size + OVERHEAD * len(chunk.records)
            if one_level and taken and (chunk.acks == "leader") != (taken[0].acks == "leader"):
                break
            if taken and (chunk.forced != taken[0].forced or chunk.newer != taken[0].newer):
                break
            if chunk.whole:
                if (taken and size + cost > budget) or room < min(count, window):
                    break
            elif size + cost > budget or count > room:
                fitting = _fitting(chunk.records, min(count, room), budget - size, at_least=0 if taken else 1)
                if fitting == 0:
                    break
                if fitting < count:
                    chunk = chunk.split(fitting)
                    count, cost = fitting, chunk.size + OVERHEAD * fitting
            if chunk is chunks[0]:
                chunks.popleft()
            taken.append(chunk)
            size += cost
            room -= count
            self._count(chunk, -1)
        del self.active[backlog.topic]
        if chunks:
            self.active[backlog.topic] = backlog
        return taken, size

    def put_back(self, chunks: Iterable[Chunk]) -> None:
        """Put chunks that are certainly not in the log back at their old positions.

        Drops chunks whose callers already have an answer.
        """
        returned: dict[str, list[Chunk]] = {}
        for chunk in chunks:
            if not chunk.settled:
                returned.setdefault(chunk.topic, []).append(chunk)
                self._count(chunk, 1)
        for topic, found in returned.items():
            backlog = self.active.setdefault(topic, Backlog(topic))
            backlog.chunks = deque(sorted([*found, *backlog.chunks], key=lambda chunk: chunk.order))
            backlog.last_told = max((chunk.order[0] for chunk in backlog.chunks if chunk.told), default=None)

    def remove(self, wanted: Callable[[Chunk], bool]) -> list[Chunk]:
        """Remove and return all chunks for which `wanted(chunk)` is true."""
        removed: list[Chunk] = []
        for backlog in list(self.active.values()):
            found = set(filter(wanted, backlog.chunks))
            if found:
                removed += [chunk for chunk in backlog.chunks if chunk in found]
                backlog.filling = None
                backlog.chunks = deque(chunk for chunk in backlog.chunks if chunk not in found)
                if not backlog.chunks:
                    del self.active[backlog.topic]
        for chunk in removed:
            self._count(chunk, -1)
        return removed

    def _with_classes(self, data: list[Record], size: int, names: Sequence[str]) -> tuple[list[Record], int]:
        """Give bare records their classes, one for each or for all. Also return the size."""
        if not isinstance(names, list | tuple) or len(names) not in (0, 1, len(data)):
            raise InvalidRequest(f"class_names={brief(names)}: give one name for each record, or one for all")
        if not (self.all_upgraded and any(names)):
            return data, size
        if names.count(names[0]) == len(names):
            headers = _class_header(names[0])
            return [[each, None, headers] for each in data], size + len(data) * (len(CLASS_HEADER) + len(names[0]))
        records = [[each, None, _class_header(name)] if name else each for each, name in zip(data, names, strict=True)]
        return records, sum(map(record_size, records))

    def _add_one(self, topic: str, record: Record, size: int, timeout: float | None, acks: Acks, reply: Any) -> None:
        self._check_room(topic, 1, size)
        backlog = self.active.get(topic)
        chunk = backlog.filling if backlog is not None else None
        if chunk is None or chunk.acks != acks or chunk.timeout != timeout:
            chunk = self._begin(topic, timeout, acks)
        chunk.records.append(record)
        chunk.replies.append(reply)
        chunk.size += size
        self.records += 1
        self.bytes += size

    def _begin(self, topic: str, timeout: Any, acks: Any, told: bool = False) -> Chunk:
        """Add a chunk at the end of a topic. Later records may be added to it."""
        chunk = Chunk(topic, *self._terms(timeout, acks), self._statistics)
        chunk.told = told
        backlog = self._append(chunk, [], 0)
        backlog.filling, chunk.timeout = chunk, timeout
        self._filling.append(backlog)
        return chunk

    def _append(self, chunk: Chunk, records: list[Record], size: int) -> Backlog:
        chunk.records, chunk.size, chunk.order = records, size, (next(self._numbers), 0)
        backlog = self.active.get(chunk.topic)
        if backlog is None:
            backlog = self.active[chunk.topic] = Backlog(chunk.topic)
        backlog.chunks.append(chunk)
        if chunk.told:
            backlog.last_told = chunk.order[0]
        backlog.filling = None
        self._count(chunk, 1)
        return backlog

    def _count(self, chunk: Chunk, sign: int) -> None:
        if chunk.topic == STATE_TOPIC:
            self._state_bytes += sign * chunk.size
        else:
            self.records += sign * len(chunk.records)
            self.bytes += sign * chunk.size

    def _terms(self, timeout: Any, acks: Any) -> tuple[float, Acks]:
        """Check and return the deadline and the acknowledgement level."""
        deadline, level = time.monotonic() + check_timeout(timeout, self._limits.request_timeout), check_acks(acks)
        if level == "all":
            self._check_members()
        return deadline, level

    def _check_room(self, topic: str, records: int, size: int, told: bool = False) -> None:
        if topic == STATE_TOPIC:
            if self._state_bytes + size > STATE_BYTES:
                raise Overloaded(f"{self._state_bytes} bytes of changes of maps, locks and jobs wait on the leader", reason="queue_full")
            return
        more_records, more_bytes = (LETTER_RECORDS, LETTER_BYTES) if topic == self._dead_letters else (0, 0)
        if told:  # the publishes that fill the queue may wait for this very handler
            more_records, more_bytes = self._most_records, self._most_bytes
        if self.records + records > self._most_records + more_records or self.bytes + size > self._most_bytes + more_bytes:
            raise self._full()

    def _full(self) -> Overloaded:
        return Overloaded(
            f"the queue is full: {self.records} publishes ({self.bytes} bytes) wait, and the limits are {self._most_records} records and "
            f"{self._most_bytes} bytes. Publish more slowly, or look in the status for topics that make no progress",
            reason="queue_full",
        )


def record_size(record: Record) -> int:
    """Return a record's size as the queue counts it: data, message id and headers."""
    if record.__class__ is bytes:
        return len(record)
    data, message_id, headers = record
    size = len(data) + (len(message_id) if message_id else 0)
    for key in headers or ():
        size += len(key) + len(headers[key])
    return size


def _class_header(name: str) -> dict[str, str]:
    """Return the headers that all records of a class share. Raises InvalidRequest."""
    return _checked_header(name if name.__class__ is str else check_name("class_name", name))


@functools.lru_cache(maxsize=1024)
def _checked_header(name: str) -> dict[str, str]:
    return {CLASS_HEADER: check_name("class_name", name)}


def _with_headers(record: Record, headers: dict[str, str]) -> Record:
    return [record, None, headers] if record.__class__ is bytes else [record[0], record[1], {**(record[2] or {}), **headers}]


def _with_id(record: Record, message_id: str) -> Record:
    """Give a record this message id, unless it has one."""
    return [record, message_id, None] if record.__class__ is bytes else [record[0], record[1] or message_id, record[2]]


def _fitting(records: list[Record], most: int, budget: int, at_least: int) -> int:
    """Count how many of the first `most` records fit into `budget` bytes.

    The result is at least `at_least`, even if those records don't fit.
    """
    size = 0
    for count in range(most):
        size += record_size(records[count]) + OVERHEAD
        if size > budget and count >= at_least:
            return count
    return most


def _resolve(reply: Any, value: Published | PublishedMany) -> bool:
    """Resolve a future. Return False if it was already done or a callback raised."""
    try:
        if reply is not None:
            reply.set(value)
    except Exception:  # noqa: BLE001 - the future and its callbacks belong to the caller
        return False
    return True


def _fail(reply: LightFuture | None, error: CoterieError) -> None:
    if reply is not None and not reply.done:
        reply.fail(error)


def not_delivered(topic: str, first: int, last: int, index: int, missing: tuple[str, ...], why: str) -> NotDelivered:
    """Create the error for records `first` to `last`, which `missing` have not acked."""
    what = f"seq {first} is" if first == last else f"seq {first} to {last} are"
    text = f"topic {topic!r}: {what} published (log index {index}), but not known to be delivered on {', '.join(missing)}: {why}"
    return NotDelivered(text, topic, first, last, index, missing)


# -- checks: each error contains the field, its value and what is valid --------------------------------------------------------------


def check_topic(topic: Any) -> str:
    """Check that a topic has 1 to 255 bytes of UTF-8 and is not reserved."""
    if topic in CHANNELS:
        raise InvalidRequest(f"topic={topic!r}: this topic is reserved for commands; use another topic, or Apply for a command")
    return check_name("topic", topic)


def check_name(field: str, value: Any) -> str:
    """Check that a value is a string of 1 to 255 bytes of UTF-8."""
    if value.__class__ is not str:
        raise InvalidRequest(f"{field}={brief(value)}: give a string, not {type(value).__name__}")
    try:
        length = len(value.encode())
    except UnicodeEncodeError:
        raise InvalidRequest(f"{field}={brief(value)}: it cannot be written as UTF-8") from None
    if not 1 <= length <= MAX_NAME:
        raise InvalidRequest(f"{field}={brief(value)}: it has {length} bytes of UTF-8; give 1 to {MAX_NAME}")
    return str(value)


def check_data(data: Any) -> bytes:
    """Return the bytes of a bytes-like object, copying it if it is mutable."""
    if isinstance(data, (bytearray, memoryview, bytes)):
        return bytes(data)
    raise InvalidRequest(f"data={brief(data)}: give bytes, not {type(data).__name__}")


def check_command(message: Apply) -> bytes:
    """Check a command, and return its data."""
    check_name("op", message.op)
    session, number = message.session, message.number
    if session is None and number is None:
        return check_data(message.data)
    if session is None or number is None:
        raise InvalidRequest(f"session={brief(session)}, number={brief(number)}: give both or neither")
    check_name("session", session)
    if number.__class__ is not int or not 1 <= number <= MAX_NUMBER:
        raise InvalidRequest(f"number={brief(number)}: give the number of the command in its session, a whole number from 1 on")
    return check_data(message.data)


def check_records(topic: str, data: Any, limit: int, most_bytes: int) -> tuple[list[Record], int]:
    """Check the data of a `PublishMany`, and return the records and their total size.

    Args:
        limit: The maximum bytes of one record.
        most_bytes: The maximum bytes of all records together.
    """
    if not isinstance(data, list) or not 1 <= len(data) <= MAX_RECORDS:
        given = f"{len(data)} records" if isinstance(data, list) else f"{brief(data)}"
        raise InvalidRequest(f"data={given}: give 1 to {MAX_RECORDS} records in a list")
    records = data if set(map(type, data)) == {bytes} else [check_data(record) for record in data]
    largest, size = max(map(len, records)), sum(map(len, records))
    if largest > limit:
        raise too_large(topic, largest, limit)
    if size > most_bytes:
        raise PayloadTooLarge(
            f"{len(records)} records of {size} bytes together for {topic!r}: one call takes up to {most_bytes} bytes; split it into several calls"
        )
    return records, size


def check_timeout(timeout: Any, default: float) -> float:
    """Return the timeout in seconds, or `default` for None.

    Raises:
        InvalidRequest: It is not a positive number, or too large for a timer.
    """
    if timeout is None:
        return default
    if isinstance(timeout, bool) or not isinstance(timeout, (int, float)) or not 0 < timeout <= LONGEST:
        raise InvalidRequest(f"timeout={brief(timeout)}: give seconds above zero, or None for the default of {default} s")
    return float(timeout)


def check_acks(acks: Any) -> Acks:
    if acks in ("quorum", "leader", "all"):
        level: Acks = acks
        return level
    raise InvalidRequest(f"acks={brief(acks)}: give 'quorum', 'leader' or 'all'")


def enriched(message: Publish, data: bytes, most_headers: int = MAX_HEADERS) -> tuple[Record, int]:
    """Return the record of a publish with a message id or headers, and its size."""
    message_id, headers = message.message_id, message.headers
    if message_id is not None:
        check_name("message_id", message_id)
    if headers is not None:
        _check_headers(headers, most_headers)
        headers = visible(dict(headers))  # only the node sets the others
    record = [data, message_id, headers or None] if message_id is not None or headers else data
    return record, record_size(record)


def too_large(topic: str, size: int, limit: int) -> PayloadTooLarge:
    return PayloadTooLarge(
        f"a record of {size} bytes for {topic!r}: the limit is max_payload={limit}; split it, or raise max_payload on every node"
    )


def _check_headers(headers: Any, most: int) -> None:
    if not isinstance(headers, dict) or len(headers) > most:
        raise InvalidRequest(f"headers={brief(headers)}: give a dict of at most {most} strings")
    for key, value in headers.items():
        try:
            if key.__class__ is not str or value.__class__ is not str:
                raise InvalidRequest(f"headers[{brief(key)}]={brief(value)}: give strings")
            key.encode(), value.encode()
        except UnicodeEncodeError:
            raise InvalidRequest(f"headers[{brief(key)}]={brief(value)}: it cannot be written as UTF-8") from None

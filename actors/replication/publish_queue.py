"""Queues publishes until they enter the log.

`PublishQueue.add` runs for every record. All other work is done per chunk. A chunk holds records of one topic that arrived together.
"""

from __future__ import annotations

import functools
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import count as counter
from typing import Any, Final

import attrs

from coterie.actors.buffer.held import Verdict
from coterie.actors.errors import (
    InvalidRequest,
    Overloaded,
    PayloadTooLarge,
)
from coterie.actors.messages import Acks, Publish, PublishMany
from coterie.actors.replication.chunks import (
    Chunk,
    ForwardedChunk,
    ManyChunk,
    RunChunk,
    Ticket,
)
from coterie.actors.replication.publish_checks import (
    MAX_HEADERS,
    check_acks,
    check_data,
    check_headers,
    check_name,
    check_records,
    check_timeout,
    check_topic,
    enriched,
    record_size,
    too_large,
)
from coterie.actors.replication.publish_run import PublishRun, RunReply
from coterie.actors.replication.publish_statistics import PublishStatistics
from coterie.actors.runtime import LightFuture
from coterie.proto.command import CHANNELS, STATE_TOPIC
from coterie.proto.errors import brief
from coterie.proto.record_batch import CLASS_HEADER, Record, digest_header, digest_in, has_ids, visible

OVERHEAD: Final = 8  # A record takes at most this many bytes in a batch, in addition to its data.
OWN_HEADERS: Final = 10  # A dead letter has up to this many headers in addition to those of its record.
OWN_BYTES: Final = 8 << 10  # A dead letter's own headers take at most this many bytes.
LETTER_RECORDS: Final = 1024  # This many dead letters are accepted although the queue is full.
LETTER_BYTES: Final = 64 << 20
STATE_BYTES: Final = 256 << 20  # Forwarded commands for the shared state may take this many bytes. Each node admits far fewer.
# Forwarded batches may add this many message ids beyond the limit, since the follower has already accepted them.
SPARE_IDS: Final = 1 << 20
# A `PublishMany` has at most this many bytes, with all that we add, so that it fits into a message between nodes.
MAX_MANY_BYTES: Final = 30 << 20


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
        verdict: Names the topics that refuse new publishes, because a position is full.
        may_repeat: Returns whether a topic may have a record with this message id already.

    Attributes:
        active: The topics with waiting publishes. The first topic is served next.
        records, bytes: The size of the queue for all topics together. Commands of the shared state don't count, so neither starves the other.
    """

    def __init__(
        self,
        limits: Limits,
        statistics: PublishStatistics | None = None,
        dead_letters: str = "",
        check_members: Callable[[], object] = lambda: None,
        check_ids: Callable[[int], object] = lambda spare: None,
        verdict: Verdict | None = None,
        may_repeat: Callable[[str, str], bool] = lambda topic, message_id: False,
    ) -> None:
        self._limits, self._statistics, self._dead_letters = limits, statistics, dead_letters
        self._check_members, self._check_ids = check_members, check_ids
        self._max_payload, self._most_records, self._most_bytes = limits.max_payload, limits.waiting_records, limits.waiting_bytes
        self._verdict = verdict or Verdict()
        self._may_repeat = may_repeat
        self.active: dict[str, Backlog] = {}
        self._filling: list[Backlog] = []
        self._numbers = counter()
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
        if self._verdict.refused:
            self._check_positions(message, message.message_id)
        if name := message.class_name:
            record = _with_headers(record, _class_header(name))
            size += len(CLASS_HEADER) + len(name)
        acks = message.acks
        if message.message_id is not None:
            acks = "quorum" if acks == "leader" else acks  # Only the commit shows whether the id conflicts.
            if digest := digest_in(message.headers):
                record = _with_headers(record, digest_header(digest, is_unheard=bool(message.told)))
                size = record_size(record)
        if told := bool(message.told):
            self._check_ids(SPARE_IDS)
            record = _with_id(record, check_name("told", message.told))
            size = record_size(record)
        if self.records >= self._most_records or self.bytes + size > self._most_bytes:
            if not told:
                raise self._full()
            self._check_room(topic, 1, size, told)
        chunk = backlog.filling if backlog is not None else None
        forced = message.uses_reserve is True
        if chunk is None or chunk.acks != acks or chunk.timeout != message.timeout or chunk.told is not told or chunk.forced is not forced:
            chunk = self._begin(topic, message.timeout, acks, told)
            chunk.forced = forced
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
        full = full or (topic in self._verdict.refused and not message.accepted)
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
        if message.class_name:
            record = _with_headers(record, {CLASS_HEADER: message.class_name})
            size = record_size(record)
        self._add_one(check_topic(message.topic), record, size, message.timeout, message.acks, reply, message.uses_reserve)

    def add_command(self, channel: str, record: Record, timeout: float, reply: Any) -> None:
        """Queue a command. `reply` has the methods of a future. Raises Overloaded."""
        self._add_one(channel, record, record_size(record), timeout, "quorum", reply)

    def add_state(self, records: list[Record], timeout: float, forced: bool, reply: Any, first: bool = False) -> None:
        """Queue commands that the actor of the shared state has admitted.

        Args:
            first: Put them before all waiting ones.
        """
        chunk = ManyChunk(STATE_TOPIC, time.monotonic() + timeout, "quorum")
        chunk.replies, chunk.forced = [reply], forced
        backlog = self._append(chunk, records, sum(map(len, records)))
        if first:
            chunk.order = -1, 0
            backlog.chunks.rotate()

    def add_many(self, message: PublishMany, reply: LightFuture | None) -> None:
        """Queue the records of one call, which stay in one batch. Raises like `add`."""
        topic = check_topic(message.topic)
        records, size = check_records(topic, message.data, self._max_payload, max(self._limits.entry_bytes, self._max_payload))
        self._check_positions(message, None)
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
            check_headers(message.trace, MAX_HEADERS)
            records = [_with_headers(records[0], visible(message.trace) or {}), *records[1:]]
        chunk.replies = [reply]
        chunk.forced = message.uses_reserve is True
        self._append(chunk, records, size)

    def add_forwarded(
        self,
        topic: str,
        records: list[Record],
        deadline: float,
        early: bool,
        ticket: Ticket,
        forced: bool = False,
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
        chunk.ticket, chunk.forced = ticket, forced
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
            if taken and chunk.forced != taken[0].forced:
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
        if not any(names):
            return data, size
        if names.count(names[0]) == len(names):
            headers = _class_header(names[0])
            return [[each, None, headers] for each in data], size + len(data) * (len(CLASS_HEADER) + len(names[0]))
        records = [[each, None, _class_header(name)] if name else each for each, name in zip(data, names, strict=True)]
        return records, sum(map(record_size, records))

    def _add_one(self, topic: str, record: Record, size: int, timeout: float | None, acks: Acks, reply: Any, forced: bool = False) -> None:
        self._check_room(topic, 1, size)
        backlog = self.active.get(topic)
        chunk = backlog.filling if backlog is not None else None
        if chunk is None or chunk.acks != acks or chunk.timeout != timeout or chunk.forced != forced:
            chunk = self._begin(topic, timeout, acks)
            chunk.forced = forced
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

    def _check_positions(self, message: Publish | PublishMany, message_id: str | None) -> None:
        """Raise Overloaded for new work on a topic that a full position refuses."""
        reason = self._verdict.refused.get(message.topic)
        if reason is None or message.accepted or message.told:
            return
        if message_id is None or not self._may_repeat(message.topic, message_id):
            raise Overloaded(f"nothing was published on {message.topic!r}: {reason}", reason="position_full")

    def _check_room(self, topic: str, records: int, size: int, told: bool = False) -> None:
        if topic == STATE_TOPIC:
            if self._state_bytes + size > STATE_BYTES:
                raise Overloaded(f"{self._state_bytes} bytes of changes of maps, locks and jobs wait on the leader", reason="queue_full")
            return
        more_records, more_bytes = (LETTER_RECORDS, LETTER_BYTES) if topic == self._dead_letters else (0, 0)
        if told:  # A handler's tells get extra room, since the publishes that fill the queue may wait for this very handler.
            more_records, more_bytes = self._most_records, self._most_bytes
        if self.records + records > self._most_records + more_records or self.bytes + size > self._most_bytes + more_bytes:
            raise self._full()

    def _full(self) -> Overloaded:
        return Overloaded(
            f"the queue is full: {self.records} publishes ({self.bytes} bytes) wait, and the limits are {self._most_records} records and "
            f"{self._most_bytes} bytes. Publish more slowly, or look in the status for topics that make no progress",
            reason="queue_full",
        )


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

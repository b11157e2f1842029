"""Chunks of records that arrived together, and the answers to their callers."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Hashable, Iterable
from itertools import count as counter
from typing import Any, NamedTuple

from coterie.actors.errors import (
    CoterieError,
    Indeterminate,
    NoQuorum,
    NotDelivered,
    Overloaded,
    late_error,
)
from coterie.actors.messages import Acks, Published, PublishedMany
from coterie.actors.replication.conflicts import conflict_error
from coterie.actors.replication.publish_checks import (
    record_size,
)
from coterie.actors.replication.publish_run import RunReply
from coterie.actors.replication.publish_statistics import PublishStatistics
from coterie.actors.runtime import LightFuture
from coterie.proto.command import CHANNELS
from coterie.proto.forwarding import CONFLICT, Duplicates, encode_answer
from coterie.proto.record_batch import Record


class BatchPosition(NamedTuple):
    """The position of `count` records of a topic in the log.

    Attributes:
        index: The Raft index of their entry.
        first_seq: The sequence number of the first new record. The other new records follow it. Duplicates have no number of their own.
        duplicates: {position among the records: (seq, index) of the record that it repeats}, for records whose message id is known.
    """

    topic: str
    # This field holds the Raft index. It hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    first_seq: int
    # This field hides `tuple.count()`, which no caller needs.
    count: int  # type: ignore[assignment]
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
        told: A handler waits for these records, see `actors/pending_publishes.py`. They keep their place until they are committed.
        maybe_logged: The chunk is sent again, although it may already be in the log.
        settled: The callers have their answer. The records may still enter the log.
    """

    __slots__ = (
        "acks",
        "deadline",
        "forced",
        "maybe_logged",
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

    whole = False  # This is true if the chunk's records must stay together.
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
        self.refused = self.maybe_logged = self.settled = self.forced = self.told = False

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
        head.forced = self.forced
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
                if entry == CONFLICT:
                    self._refuse(reply, known)
                else:
                    lost += not _resolve(reply, Published(topic, known, entry))
        else:
            for reply in replies:  # This loop runs for every record, so it is written for speed.
                if reply is not None:
                    try:
                        reply.set(Published(topic, seq, index))
                    except Exception:  # noqa: BLE001
                        # An error in one caller's future or callback must not keep the answers from the other callers.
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

    def expire(self, error: CoterieError, quorum_since: float, detection_time: float) -> None:
        """Fail at the deadline. After a wait for a leader, the load is not to blame."""
        if error.reason == "no_commit" and self.queued_at < quorum_since:
            error = NoQuorum("there was no leader for a part of the time; the publish was not carried out", reason="no_leader")
        elif error.reason == "no_commit" and isinstance(error, Overloaded):
            error = late_error(str(error), is_sure=self.deadline - self.queued_at >= detection_time, reason=error.reason)
        self.fail(error)

    def not_delivered(self, place: BatchPosition, missing: tuple[str, ...], why: str) -> None:
        """Tell the callers that `missing` have not acknowledged the published records."""
        self._end(place.count, NotDelivered(why))
        replies, self.replies = self.replies, []
        for reply, (seq, index) in zip(replies, place.each(), strict=True):
            if index == CONFLICT:
                self._refuse(reply, seq)
            else:
                _fail(reply, not_delivered(self.topic, seq, seq, index, missing, why))

    def _refuse(self, reply: LightFuture | None, first_seq: int) -> None:
        """Tell a caller that its message id stands for the record `first_seq`."""
        error = conflict_error(self.topic, first_seq)
        _fail(reply, error)
        if reply is None and self.statistics is not None:
            self.statistics.unheard(1, error)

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


def _resolve(reply: Any, value: Published | PublishedMany) -> bool:
    """Resolve a future. Return False if it was already done or a callback raised."""
    try:
        if reply is not None:
            reply.set(value)
    except Exception:  # noqa: BLE001
        # The future and its callbacks belong to the caller, and may raise anything.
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

"""Writes dead letters for the records that a handler has rejected or given up.

A node publishes a dead letter as a record in the dead-letter topic, so every node receives it. The letter has the data and headers of the
original record, and `dead-letter-…` headers that describe the failure. Each node whose main handler fails on a record writes its own
letter. Handlers with the same name share one letter.
"""

from __future__ import annotations

import hashlib
import shlex
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

import attrs

from coterie.actors.buffer.messages import NewBatch
from coterie.actors.deliberate import is_unfit
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import Indeterminate, describe
from coterie.actors.handler_messages import FOR_HANDLER, REQUEUED
from coterie.actors.management.shown_letters import application_headers, read_letter
from coterie.actors.messages import DeadLetter, DeadLettered, Failing, Publish
from coterie.actors.pending_publishes import may_use_reserve
from coterie.actors.runtime import LightFuture, WhenDone
from coterie.actors.runtime.durations import brief_duration
from coterie.proto import warning_kinds
from coterie.proto.dead_letter import FIRST_SEQ, LETTER_ID, MAILBOX, PREFIX, letter_headers
from coterie.proto.record_batch import CLASS_HEADER, Record, content_of
from coterie.proto.status_warnings import StatusWarning
from coterie.transport.logs import Log

_LOG: Final = Log("coterie.handler")

MAX_COUNTED_TOPICS: Final = 1024  # This many topics get their own counter of dead letters. All other topics share one counter.
OTHER_TOPICS: Final = "(further topics)"


def letter_id(topic: str, seq: int, node: str) -> str:
    """Return the message id of the letter about record `seq` of `topic`.

    The id is the same after a crash. If the node publishes the letter again, the cluster stores it only once.

    Args:
        node: The node that writes the letter. For a named handler, "/" followed by the name.
    """
    name = b"\0".join((topic.encode(), b"%d" % seq, node.encode()))
    return PREFIX + hashlib.sha256(name).hexdigest()


def write_letter(letters: str, letter: DeadLetter, class_name: str = "", stays_open: bool = False) -> Publish:
    """Return the `Publish` of a dead letter on the topic `letters`.

    Ignores the letter's number and time, which it does not have yet.
    """
    own = letter_headers(letter.topic, letter.seq, letter.index, letter.published, letter.node, letter.attempts, letter.reason)
    if letter.handler:
        own[FOR_HANDLER] = letter.handler
        if stays_open:
            own[LETTER_ID] = f"0 {letter.handler}"
    message_id = letter_id(letter.topic, letter.seq, f"/{letter.handler}" if letter.handler else letter.node)
    return Publish(letters, letter.data, message_id=message_id, headers={**letter.headers, **own}, class_name=class_name)


def letter_for(
    letters: str, batch: NewBatch, seq: int, node: str, handler: str, attempts: int, reason: str, stays_open: bool = False
) -> Publish:
    """Return the `Publish` of a dead letter for the record `seq` of a batch."""
    record = batch.records[seq - batch.first_seq]
    data, headers = content_of(record)
    first = {FIRST_SEQ: headers[FIRST_SEQ]} if headers and FIRST_SEQ in headers else {}
    letter = DeadLetter(
        letter=0,
        time=0.0,
        topic=batch.topic,
        seq=seq,
        index=batch.index,
        published=batch.time,
        node=node,
        attempts=attempts,
        reason=reason,
        data=data,
        headers=application_headers(headers) | first,
        handler=handler,
    )
    return write_letter(letters, letter, _class_of(record), stays_open)


def _class_of(record: Record) -> str:
    return (content_of(record)[1] or {}).get(CLASS_HEADER, "")


def requeued(letter: DeadLetter, class_name: str = "") -> Publish:
    """Return the `Publish` that sends a letter's record to its topic again.

    Its message id depends on the letter, so a second request doesn't publish the record again while the cluster remembers the id.
    """
    message_id = f"{PREFIX}requeued-{letter.letter}"
    own = {REQUEUED: str(letter.letter), **({FOR_HANDLER: letter.handler} if letter.handler else {})}
    if not (letter.seq or letter.topic.startswith(MAILBOX)):
        own = {}  # The record was never published, so all handlers must get it, and they skip the requeued records of others.
    return Publish(letter.topic, letter.data, message_id=message_id, headers={**letter.headers, **own}, class_name=class_name)


# -- writing letters --------------------------------------------------------------------------------------------------------------


@attrs.define(eq=False)
class _PendingLetter:
    """A dead letter that is not committed yet."""

    publish: Publish
    future: LightFuture | None = None  # This is the result of the current publish, or None while the letter waits for the next attempt.
    due: float = 0.0  # The next attempt begins at this time, in monotonic seconds.
    refused: str = ""  # This text says why the last attempt failed.
    in_doubt: bool = False  # This is true if the log may already have the letter.


class Letters:
    """Writes the dead letters of one handler, and counts those of all nodes.

    Args:
        handler: The name of the handler. "" for the main one.
        limit: Number of failures after which a record becomes a dead letter. 0: never.
        topic: The dead-letter topic.
        retry: Seconds before the node retries a letter that it could not publish.
        publish: Sends a `Publish` to the publisher.
        when_done: `Actor.when_done` of the delivery actor.
        written: Called with the record's topic and the letter's number when a letter is committed. Delivery then skips the record.
    """

    def __init__(
        self,
        node: str,
        handler: str,
        limit: int,
        topic: str,
        retry: float,
        publish: Callable[[Publish], LightFuture],
        when_done: WhenDone,
        written: Callable[[str, int], object],
    ) -> None:
        self.limit, self.topic = limit, topic
        self.seen: dict[str, int] = {}  # This maps the topic of the original records to its number of dead letters in the log.
        self._node, self._handler, self._retry = node, handler, retry
        self._publish, self._when_done, self._written = publish, when_done, written
        self._pending: dict[str, _PendingLetter] = {}

    @property
    def pending(self) -> bool:
        """Whether a letter is not committed yet."""
        return bool(self._pending)

    def drop(self, topic: str) -> None:
        """Forget the letter of a topic that the handler no longer gets."""
        self._pending.pop(topic, None)

    def holds(self, topic: str) -> bool:
        """Return whether delivery of `topic` must wait until a letter is committed."""
        return topic in self._pending

    def write(self, queue: TopicQueue, error: BaseException) -> bool:
        """Publish a dead letter for the record at the cursor of a topic.

        Returns False if the record is no longer in memory because the handler was removed while it handled the record.
        """
        front = queue.front(1)
        if front is None:
            return False
        letter = letter_for(self.topic, front[0], queue.cursor, self._node, self._handler, queue.failures, describe(error), is_unfit(error))
        self._pending[queue.topic] = _PendingLetter(letter)
        self.resend(time.monotonic())
        return True

    def resend(self, now: float) -> None:
        """Publish the letters whose next attempt is due."""
        for topic, letter in self._pending.items():
            if letter.future is None and letter.due <= now:
                letter.future = self._publish(letter.publish)
                self._when_done(letter.future, partial(self._published, topic))

    def _published(self, topic: str, future: LightFuture) -> None:
        letter = self._pending.get(topic)
        if letter is None or letter.future is not future:
            return
        letter.future = None
        if future.error is None:
            del self._pending[topic]
            self._written(topic, future.get().seq)
        else:
            # The record holds its place on the disk until its letter is stored, so a letter may use the reserve at once.
            begins_reserve = may_use_reserve(future.error) and not letter.publish.uses_reserve
            letter.publish.uses_reserve = may_use_reserve(future.error)
            letter.refused, letter.due = describe(future.error), time.monotonic() + (0.0 if begins_reserve else self._retry)
            if isinstance(future.error, Indeterminate) and not letter.in_doubt:
                letter.in_doubt = True
                _LOG.warning("a dead letter for %r got no answer and is sent again; after a long outage, it may be listed twice", topic)

    def next_time(self) -> float | None:
        """Return when to call `resend`, None if no letter waits."""
        return min((letter.due for letter in self._pending.values() if letter.future is None), default=None) if self._pending else None

    def withdraw(self) -> None:
        """Drop the letters that wait for a retry: the new handler gets their records."""
        self._pending = {topic: letter for topic, letter in self._pending.items() if letter.future is not None}

    def arrived(self, batch: NewBatch, term: int) -> Iterator[DeadLettered]:
        """Count the dead letters in a batch, and yield an event for each."""
        for seq, record in enumerate(batch.records, batch.first_seq):
            letter = read_letter(seq, batch.time, record)
            if letter is not None:
                topic = letter.topic if letter.topic in self.seen or len(self.seen) < MAX_COUNTED_TOPICS else OTHER_TOPICS
                self.seen[topic] = self.seen.get(topic, 0) + 1
                yield DeadLettered(batch.time, term, letter.topic, letter.seq, letter.node, letter.reason, seq)

    def failing(self, queues: Iterable[TopicQueue]) -> tuple[Failing, ...]:
        """Return the failing records, each of which blocks its topic."""
        now = time.monotonic()
        return tuple(
            Failing(
                f"{self._node}/{self._handler}" if self._handler else self._node,
                queue.topic,
                queue.cursor,
                queue.failures,
                describe(queue.error),
                self._waiting(queue.topic),
                now - queue.failing_since,
            )
            for queue in queues
            if queue.error is not None
        )

    def _waiting(self, topic: str) -> str:
        letter = self._pending.get(topic)
        return "" if letter is None else letter.refused or "publishing is in progress"

    def warning(self, row: Failing, attempts: int) -> StatusWarning:
        """Return the warning for a record with so many `attempts`, where 0 is no limit."""
        limit = f" of {attempts}" if attempts else ""
        whose = f" --name {shlex.quote(self._handler)}" if self._handler else ""
        command = f"coterie topics skip {shlex.quote(row.topic)} {row.seq}{whose}"
        skip = f"it skips the record after attempt {attempts}" if attempts else f"correct the cause, or run `{command}`"
        text = (
            f"topic {row.topic!r} has waited for {brief_duration(row.seconds)} ({skip}), because "
            f"the handler fails on {row.topic!r} seq {row.seq} on {row.node} (attempt {row.attempts}{limit}): "
        )
        detail = f"{row.error}; its dead letter is not published yet: {row.waiting}" if row.waiting else row.error
        return warning_kinds.HANDLER_FAILS(text, detail=detail)

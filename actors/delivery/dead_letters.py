"""Writes, lists and requeues dead letters: records that failed too often.

A node publishes a dead letter as a record in the dead-letter topic, so every node receives it. The letter has the data and headers of the
original record, and `dead-letter-…` headers that describe the failure. Each node whose main handler fails on a record writes its own
letter. Handlers with the same name share one letter.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, ClassVar, Final

import attrs

from coterie.actors.buffer.contract import Gap, ReplicationBuffer
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.buffer.reader import Reader, refuse_gap
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import Indeterminate, InvalidRequest, NoQuorum, Overloaded, StorageError, describe
from coterie.actors.handler_messages import FOR_HANDLER, REQUEUED
from coterie.actors.messages import DeadLetter, DeadLettered, DeadLetters, Failing, LetterPage, Publish, Published, Requeue
from coterie.actors.replication.publish_checks import check_timeout, check_topic
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, WhenDone
from coterie.actors.runtime.durations import brief_duration
from coterie.actors.runtime.futures import then
from coterie.actors.state import messages as shared_state
from coterie.actors.state.actors.commands import ID_MARGIN, ID_TIME, MAILBOX, Mail, SendMail, ticket_of
from coterie.actors.state.commands import Declined, Refused, decode_result
from coterie.proto.dead_letter import FIELDS, PARTIAL, PREFIX, letter_headers
from coterie.proto.record_batch import CLASS_HEADER, IDENTITY_HEADER, KEY_HEADER, Record, content_of, visible
from coterie.transport.logs import Log

_LOG: Final = Log("coterie.handler")

MAX_COUNTED_TOPICS: Final = 1024  # the dead letters of all other topics share one counter
OTHER_TOPICS: Final = "(further topics)"

MAX_LETTERS: Final = 1000  # in one page
READ_BYTES: Final = 8 << 20  # bytes of records to read for one page
MAX_SEQ: Final = 1 << 62
STORE_TIMEOUT: Final = 2.0  # seconds that a request waits until the buffer has stored a new letter
STORE_CHECK_INTERVAL: Final = 0.02  # seconds between checks whether the buffer has stored a new letter


def letter_id(topic: str, seq: int, node: str) -> str:
    """Return the message id of the letter about record `seq` of `topic`.

    The id is the same after a crash. If the node publishes the letter again, the cluster stores it only once.

    Args:
        node: The node that writes the letter. For a named handler, "/" followed by the name.
    """
    name = b"\0".join((topic.encode(), b"%d" % seq, node.encode()))
    return PREFIX + hashlib.sha256(name).hexdigest()


def write_letter(letters: str, letter: DeadLetter, class_name: str = "") -> Publish:
    """Return the `Publish` of a dead letter on the topic `letters`.

    Ignores the letter's number and time, which it does not have yet.
    """
    own = letter_headers(letter.topic, letter.seq, letter.index, letter.published, letter.node, letter.attempts, letter.reason)
    if letter.handler:
        own[FOR_HANDLER] = letter.handler
    message_id = letter_id(letter.topic, letter.seq, f"/{letter.handler}" if letter.handler else letter.node)
    return Publish(letters, letter.data, message_id=message_id, headers={**letter.headers, **own}, class_name=class_name)


def _class_of(record: Record) -> str:
    return (content_of(record)[1] or {}).get(CLASS_HEADER, "")


def _of_application(headers: dict[str, str] | None) -> dict[str, str]:
    return {name: value for name, value in (visible(headers) or {}).items() if not name.startswith(PREFIX)}


def read_letter(seq: int, time: float, record: Record) -> DeadLetter | None:
    """Decode record `seq` of the dead-letter topic.

    Returns:
        None for an ordinary record that an application published to that topic.
    """
    data, headers = content_of(record)
    if headers is None:
        return None
    try:
        topic, number, index, published, node, attempts, reason = (headers[PREFIX + name] for name in FIELDS)
        return DeadLetter(
            letter=seq,
            time=time,
            topic=topic,
            seq=int(number),
            index=int(index),
            published=float(published),
            node=node,
            attempts=int(attempts),
            reason=reason,
            data=data,
            headers=_of_application(headers),
            handler=headers.get(FOR_HANDLER, ""),
            key=headers.get(KEY_HEADER, ""),
        )
    except (KeyError, ValueError):
        return None


def requeued(letter: DeadLetter, class_name: str = "") -> Publish:
    """Return the `Publish` that sends a letter's record to its topic again.

    Its message id depends on the letter, so a second request doesn't publish the record again while the cluster remembers the id.
    """
    message_id = f"{PREFIX}requeued-{letter.letter}"
    own = {REQUEUED: str(letter.letter), **({FOR_HANDLER: letter.handler} if letter.handler else {})}
    return Publish(letter.topic, letter.data, message_id=message_id, headers={**letter.headers, **own}, class_name=class_name)


# -- writing letters --------------------------------------------------------------------------------------------------------------


@attrs.define(eq=False)
class _PendingLetter:
    """A dead letter that is not committed yet."""

    publish: Publish
    future: LightFuture | None = None  # the result of the current publish, None while the letter waits for the next attempt
    due: float = 0.0  # when the next attempt begins, in monotonic seconds
    refused: str = ""  # why the last attempt failed
    in_doubt: bool = False  # the log may have it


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
        self.seen: dict[str, int] = {}  # {topic of the original records: number of dead letters in the log}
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
        batch, (record,) = front
        data, headers = content_of(record)
        letter = DeadLetter(
            letter=0,
            time=0.0,
            topic=queue.topic,
            seq=queue.cursor,
            index=batch.index,
            published=batch.time,
            node=self._node,
            attempts=queue.failures,
            reason=describe(error),
            data=data,
            headers=_of_application(headers),
            handler=self._handler,
        )
        self._pending[queue.topic] = _PendingLetter(write_letter(self.topic, letter, _class_of(record)))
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
            letter.refused, letter.due = describe(future.error), time.monotonic() + self._retry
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

    def warning(self, row: Failing) -> str:
        limit = f" of {self.limit}" if self.limit else ""
        skip = (
            f"it skips the record after attempt {self.limit}"
            if limit
            else "to skip the record, restart the node with repl_attempts above 0"
        )
        text = (
            f"topic {row.topic!r} has waited for {brief_duration(row.seconds)} ({skip}), because "
            f"the handler fails on {row.topic!r} seq {row.seq} on {row.node} (attempt {row.attempts}{limit}): {row.error}"
        )
        return f"{text}; its dead letter is not published yet: {row.waiting}" if row.waiting else text


# -- requests about letters -------------------------------------------------------------------------------------------------------


class DeadLetterService(Actor[DeadLetters | Requeue]):
    """Lists dead letters, and requeues their records.

    Args:
        topic: The dead-letter topic.
        publish: Sends a `Publish` to the publisher.
        state: Sends a request to the shared state.
    """

    concern: ClassVar[str] = "letters"

    def __init__(
        self,
        node: str,
        buffer: ReplicationBuffer,
        topic: str,
        publish: Callable[[Publish], LightFuture],
        state: Callable[[shared_state.StateCommand], LightFuture],
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._state = state
        self._buffer, self._topic, self._publish = buffer, topic, publish
        # Requests for letters that are not stored yet, with their deadlines.
        self._waiting: list[tuple[Requeue, LightFuture | None, float]] = []

    def on_receive(self, message: DeadLetters | Requeue) -> Any:
        try:
            return self._page(message) if isinstance(message, DeadLetters) else self._requeue(message, self.reply_to)
        except StorageError as error:  # the buffer reports damage itself, and raising it would stop the node
            if self.reply_to is not None:
                self.reply_to.fail(error)
            return LATER

    def _page(self, request: DeadLetters) -> LetterPage:
        if request.topic is not None:
            check_topic(request.topic)
        limit = _number("limit", request.limit, MAX_LETTERS)
        first, end = self._bounds()
        if request.before is not None:
            end = min(end, _number("before", request.before, MAX_SEQ))
        found: list[DeadLetter] = []
        size = 0
        for seq, letter, record in self._backwards(first, end):
            size += len(content_of(record)[0])
            if letter is not None and request.topic in (None, letter.topic):
                found.append(letter)
            if len(found) == limit or size >= READ_BYTES:
                return LetterPage(tuple(found), seq if seq > first else None)
        return LetterPage(tuple(found))

    def _requeue(self, request: Requeue, reply: LightFuture | None) -> Any:
        number = _number("letter", request.letter, MAX_SEQ)
        if request.timeout is not None:
            check_timeout(request.timeout, 0.0)
        if number >= self._bounds()[1]:  # the caller may know of new letters before the buffer has stored them
            self._waiting.append((request, reply, time.monotonic() + STORE_TIMEOUT))
        else:
            self._send(request, reply)
        return LATER

    def flush(self) -> None:
        self.wake_at(time.monotonic() + STORE_CHECK_INTERVAL if self._waiting else None)

    def on_wake(self, now: float) -> None:
        waiting, self._waiting = self._waiting, []
        for request, reply, deadline in waiting:
            if request.letter < self._bounds()[1] or deadline <= now:
                self._send(request, reply)
            else:
                self._waiting.append((request, reply, deadline))

    def on_stop(self) -> None:
        for _, reply, _ in self._waiting:
            if reply is not None and not reply.done:
                reply.fail(NoQuorum("the node is stopping; the record was not published again"))

    def _send(self, request: Requeue, reply: LightFuture | None) -> None:
        try:
            letter, record = self._find(request.letter)
        except InvalidRequest as error:
            if reply is not None and not reply.done:
                reply.fail(error)
            return
        publish = requeued(letter, _class_of(record))
        if identity := (content_of(record)[1] or {}).get(IDENTITY_HEADER):  # an actor's message finds its outcomes by this
            publish.headers = (publish.headers or {}) | {IDENTITY_HEADER: identity}
        publish.timeout = request.timeout
        (self._to_mailbox(publish, letter.key) if publish.topic.startswith(MAILBOX) else self._publish(publish)).pass_to(reply)

    def _to_mailbox(self, publish: Publish, key: str) -> LightFuture:
        actor = publish.topic.removeprefix(MAILBOX)
        headers = (publish.headers or {}) | ({CLASS_HEADER: publish.class_name} if publish.class_name else {})
        headers |= {KEY_HEADER: key} if key else {}
        mail = Mail(publish.data, headers, ticket_of(actor, publish.message_id or "", key), ID_TIME + ID_MARGIN)

        def published(applied: shared_state.AppliedBatch) -> Published:
            if isinstance(result := decode_result(applied.result), Refused):
                raise InvalidRequest(result.text)
            if isinstance(result, Declined):
                raise Overloaded(f"the mailbox of the actor {actor!r} is full; requeue the letter later", reason="mailbox_full")
            return Published(publish.topic, 0, 0)

        return then(self._state(shared_state.request(SendMail(actor, [mail]), publish.timeout)), published)

    def _find(self, number: int) -> tuple[DeadLetter, Record]:
        """Return a letter, and its record."""
        first, end = self._bounds()
        if first <= number < end:
            for _, letter, record in self._backwards(number, number + 1):
                if PARTIAL in (content_of(record)[1] or {}):
                    raise InvalidRequest(
                        f"letter={number} has only a part of its value; correct the actor, and let it send the value again"
                    )
                if letter is not None:
                    return letter, record
        held = f"{first} to {end - 1}" if end > first else "none"
        raise InvalidRequest(f"letter={number}: this node has no such dead letter; the numbers in {self._topic!r} are: {held}")

    def _bounds(self) -> tuple[int, int]:
        """Return the numbers of the first retained letter and of the next new letter."""
        state = self._buffer.state(self._topic)
        return max(1, state.first_seq), max(1, state.next_seq)

    def _backwards(self, first: int, end: int) -> Iterator[tuple[int, DeadLetter | None, Record]]:
        """Yield (seq, letter, record) for the records from `end` - 1 down to `first`.

        The letter is None for a record that an application published. Stops where retention has removed the older records.
        """
        while end > first:
            try:
                found = Reader(self._buffer, self._topic, end - 1, refuse_gap).batches(1)
            except Gap:
                return
            if not found:
                return
            batch, begin = found[0], found[0].first_seq
            for seq in range(end - 1, max(first, begin) - 1, -1):
                record = batch.records[seq - begin]
                yield seq, read_letter(seq, batch.time, record), record
            end = begin


def _number(field: str, value: Any, limit: int) -> int:
    if value.__class__ is not int or not 1 <= value <= limit:
        raise InvalidRequest(f"{field}={value!r:.80}: give a whole number from 1 to {limit}")
    return int(value)

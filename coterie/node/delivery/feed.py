"""Merges the topics and the mailbox of an actor in the order of the log.

The process with the turn fetches its messages, and stores its positions itself. The node only follows those, as it does for a function
that runs elsewhere. So a fetch changes nothing, and any node can answer the next one.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

import attrs

from coterie.actors.buffer.messages import NewBatch
from coterie.actors.buffer.reader import Reader
from coterie.actors.delivery.consumer import DeliveryContext
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.disk.lmdb_format import Damaged
from coterie.actors.messages import ReplicationGap
from coterie.actors.runtime import LightFuture
from coterie.node.delivery.cluster_wide import ClusterConsumer, ClusterLinks
from coterie.proto.record_batch import ORDER_HEADER
from coterie.state.durable.mailbox import PAGE_BYTES, PAGE_MESSAGES
from coterie.state.durable.messages import Message, Page, size_of
from coterie.state.durable.replies import decode_page
from coterie.state.messages import FetchMessages, StateRead
from coterie.state.tables import pack

WAIT: Final = 2.0  # A fetch ends without messages after this many seconds.

Source = Iterator[Message | None]  # A source yields None if another message follows, but can't be read yet.
Place = tuple[int, int, str, int]  # A place consists of the first four fields of a `Message`.


@attrs.define(eq=False)
class _Fetch:
    request: FetchMessages
    reply: LightFuture
    deadline: float
    merging: bool = False


class Feed:
    """Answers the fetches of one actor. Call `flush` after that of its consumer."""

    def __init__(self, context: DeliveryContext, consumer: ClusterConsumer, links: ClusterLinks) -> None:
        self._context = context
        self._consumer = consumer
        self._links = links
        self._fetch: _Fetch | None = None
        self._watching = False  # This flag is true while a read waits for the mailbox.
        # This dict maps a topic to its cursor and the place of its next message, so that a fetch reads only what it needs.
        self._firsts: dict[str, tuple[int, Place]] = {}

    def fetch(self, request: FetchMessages, reply: LightFuture) -> None:
        self.answer([])  # A fetch by an earlier holder of the turn gets an empty answer.
        self._fetch = _Fetch(request, reply, time.monotonic() + WAIT)
        self.flush()

    def answer(self, messages: list[Message]) -> None:
        """End the current fetch, if there is one."""
        fetch, self._fetch = self._fetch, None
        if fetch is not None:
            fetch.reply.set(pack(Page(messages)))

    def flush(self) -> None:
        if (fetch := self._fetch) is None:
            return
        if time.monotonic() > fetch.deadline + (WAIT if fetch.merging else 0):
            self.answer([])
        elif not fetch.merging and self._consumer.follows(fetch.request.topics, fetch.request.revision):
            self._consumer.handover.check(idle=True)  # The actor is idle, because a process fetches only after it has stored its positions.
            if not self._consumer.handover.heir:
                self._await_entry(fetch, 0)

    def _await_entry(self, fetch: _Fetch, entry: int) -> None:
        """Find an entry up to which both the topics and the mailbox are complete."""
        fetch.merging = True
        # The result passes through the actor's inbox, so that it stays in order with the records.
        self._context.actor.when_done(self._links.horizon(entry), partial(self._read_mail, fetch))

    def _read_mail(self, fetch: _Fetch, horizon: LightFuture) -> None:
        if horizon.error is None and fetch is self._fetch:
            self._context.actor.when_done(self._mail(fetch, 0), partial(self._merge, fetch, horizon.get()))

    def _mail(self, fetch: _Fetch, wait: float) -> LightFuture:
        return self._links.state(StateRead("mail", pack((fetch.request.actor, fetch.request.after, wait)), None, "local"))

    def _merge(self, fetch: _Fetch, horizon: int, read: LightFuture) -> None:
        if fetch is not self._fetch or read.error is not None:
            return  # An unanswered fetch ends at its deadline.
        fetch.merging = False
        if not self._consumer.follows(fetch.request.topics, fetch.request.revision):
            return
        mail = decode_page(read.get())
        messages: list[Message] = []
        size = 0
        for message in self._in_order(mail):
            if message.entry > horizon and not messages:
                self._await_entry(fetch, message.entry)
                return
            if message.entry > horizon or size >= PAGE_BYTES or len(messages) == PAGE_MESSAGES:
                break
            messages.append(message)
            size += size_of(message)
        if messages:
            self._report_gaps(messages)
            self.answer(messages)
            return
        self._consumer.handover.check(idle=True)
        if not mail.messages and not self._watching:
            self._watching = True
            self._context.actor.when_done(self._mail(fetch, WAIT), self._watched)

    def _watched(self, read: LightFuture) -> None:
        self._watching = False
        if read.error is None:
            self.flush()

    def _in_order(self, mail: Page) -> Iterator[Message]:
        """Yield the waiting messages, until the place of a further one is unknown."""
        if mail.more and not mail.messages:  # The next message waits for a newer process.
            return
        heap: list[tuple[Place, Message | None, Source]] = []
        if mail.messages:
            heap.append((mail.messages[0][:4], None, iter([*mail.messages, None] if mail.more else mail.messages)))
        waiting = {name: topic for name, topic in self._consumer.topics.items() if topic.cursor <= topic.last}
        self._firsts = {name: first for name, first in self._firsts.items() if name in waiting and first[0] == waiting[name].cursor}
        for name, topic in waiting.items():  # The loop reads every topic, so that one comparison with the other hosts covers all gaps.
            if name not in self._firsts and (first := next(self._records(topic))) is not None:
                self._firsts[name] = topic.cursor, first[:4]
        if len(self._firsts) < len(waiting):
            return
        heap += [(self._firsts[name][1], None, self._records(topic)) for name, topic in waiting.items()]
        heapq.heapify(heap)
        while heap:
            _, message, source = heapq.heappop(heap)
            if message is not None:
                yield message
            for following in source:
                if following is None:
                    # A topic's first record has gone since it was read, so the first records of other topics may be gone too.
                    if message is None:
                        self._firsts = {}
                    return
                heapq.heappush(heap, (following[:4], following, source))
                break

    def _records(self, topic: TopicQueue) -> Source:
        seq = topic.cursor
        batches = topic.batches or list[NewBatch]()
        most = 1
        while seq <= topic.last:
            if not batches:
                reader = Reader(self._context.buffer, topic.topic, seq)
                try:
                    batches = reader.batches(most)
                except Damaged:  # The buffer has reported the damage. Without a better host, only this actor waits for the repair.
                    if reader.cursor == topic.cursor:
                        self._consumer.handover.unreadable(topic)
                most *= 4
                if not batches:
                    yield self._gap(topic, seq, reader.cursor, 0) if reader.cursor > seq else None
                    seq = reader.cursor
            for batch in batches:
                if batch.first_seq > seq:
                    yield self._gap(topic, seq, batch.first_seq, batch.index)
                yield from (_message(batch, each) for each in range(max(seq, batch.first_seq), batch.last_seq + 1))
                seq = batch.last_seq + 1
            batches = []

    def _gap(self, topic: TopicQueue, first: int, end: int, entry: int) -> Message | None:
        """Return the message that skips records. None: another host may have them."""
        if first > topic.cursor or not self._consumer.may_skip(topic, end):
            return None
        missed = 0 if first == 1 and self._consumer.begins_at_oldest else end - first
        return Message(entry, -1, topic.topic, end - 1, 0.0, None, missed=missed)

    def _report_gaps(self, messages: list[Message]) -> None:
        context = self._context
        for gap in (message for message in messages if message.missed):
            context.gaps += 1
            first = gap.seq - gap.missed + 1
            context.emit(ReplicationGap(time=time.time(), term=context.term, topic=gap.topic, first_missing=first, last_missing=gap.seq))


def _message(batch: NewBatch, seq: int) -> Message:
    record = batch.records[seq - batch.first_seq]
    data, _, headers = (record, None, None) if record.__class__ is bytes else record
    given = (headers or {}).get(ORDER_HEADER, "")
    order = int(given) if given.isdecimal() and len(given) < 10 else batch.place
    return Message(batch.index, order, batch.topic, seq, batch.time, data, headers)

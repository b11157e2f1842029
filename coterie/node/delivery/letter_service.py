"""Lists the dead letters of the dead-letter topic, and requeues one at a time."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Any, ClassVar, Final, NamedTuple

from coterie.actors.buffer.contract import Gap, ReplicationBuffer
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.buffer.reader import Reader, refuse_gap
from coterie.actors.delivery.dead_letters import requeued
from coterie.actors.errors import Indeterminate, InvalidRequest, NoQuorum, Overloaded
from coterie.actors.handler_messages import REQUEUED
from coterie.actors.management.shown_letters import MAX_LETTERS, MAX_SEQ, NotRequeued, read_letter
from coterie.actors.messages import DeadLetter, DeadLetters, LetterPage, Publish, Published, Requeue
from coterie.actors.replication.publish_checks import check_timeout, check_topic
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture
from coterie.actors.runtime.procedures import Procedure, Procedures
from coterie.node.delivery.letter_keeper import LetterKeeper
from coterie.node.delivery.letter_numbers import LetterNumbers
from coterie.node.operations.actor_letters import letter_of_row, with_call
from coterie.node.operations.audit import log_requeue
from coterie.proto.dead_letter import FIRST_SEQ, PARTIAL
from coterie.proto.packing import pack
from coterie.proto.record_batch import CLASS_HEADER, IDENTITY_HEADER, KEY_HEADER, Record, content_of
from coterie.state import messages as shared_state
from coterie.state.codec import decode_result
from coterie.state.commands import Declined, Refused, Result, Stepped
from coterie.state.durable.commands import SendMail
from coterie.state.durable.letter_queries import decode_fates, decode_letters
from coterie.state.durable.letters import KEPT_ON, Fate, earlier_id, place_of, with_owner
from coterie.state.durable.messages import ID_MARGIN, ID_TIME, MAILBOX, Mail, ticket_of
from coterie.state.durable.repairs import RequeueLetter
from coterie.state.durable.replies import decode_actor

READ_BYTES: Final = 8 << 20  # One page reads at most this many bytes of records.
STORE_TIMEOUT: Final = 2.0  # A request waits this many seconds for the buffer to store a new letter.
STORE_CHECK_INTERVAL: Final = 0.02  # A request checks at this interval, in seconds, whether the buffer has stored a new letter.
SEARCHED: Final = 10_000  # A repeated requeue looks for its `seq` among this many earlier records of the topic.
_NOTICES: Final = {
    "repeated": "it was requeued before, so nothing was sent",
    "outdated": "its timer was since replaced, cancelled or deleted, so it is closed, and nothing was sent",
}


class _Stored(NamedTuple):
    seq: int
    entry: int  # This is the record's index in the Raft log.
    time: float
    record: Record

    @property
    def headers(self) -> dict[str, str]:
        return content_of(self.record)[1] or {}

    def letter(self) -> DeadLetter | None:
        return read_letter(self.seq, self.time, self.record)


LetterMessage = DeadLetters | Requeue | Publish | NewBatch


class DeadLetterService(Actor[LetterMessage]):
    """Answers `DeadLetters` and `Requeue`, and gets each new batch of the topic.

    A `Publish` is a topic function's letter that stays open.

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
        state: Callable[[shared_state.StateCommand | shared_state.StateRead], LightFuture],
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._state = state
        self._buffer = buffer
        self._topic = topic
        self._publish = publish
        self._node_id = node
        self._procedures = Procedures(self.when_done)
        self._numbers = LetterNumbers(state, self._begin)
        self._keeper = LetterKeeper(topic, state, self._begin, self._record)

    def on_start(self) -> None:
        self._begin(self._number_stored())
        self.flush()

    def _number_stored(self) -> Procedure[None]:
        yield 0.0  # The procedure yields first, because requests to the shared state must wait until all actors have started.
        stored = self._backwards(self._topic, *self._bounds(self._topic))
        yield from self._numbers.search((each.seq, each.record) for each in stored)

    def on_receive(self, message: LetterMessage) -> Any:
        if isinstance(message, DeadLetters):
            self._begin(self._page(message), self.reply_to)
        elif isinstance(message, Requeue):
            self._begin(self._requeue(message), self.reply_to)
        elif isinstance(message, Publish):
            self._begin(self._publish_open(message), self.reply_to)
        else:
            self._numbers.arrived(enumerate(message.records, message.first_seq))
        return LATER

    def _begin(self, procedure: Procedure[object], reply: LightFuture | None = None) -> None:
        self._procedures.start(procedure, reply or LightFuture())

    def flush(self) -> None:
        self.wake_at(self._procedures.next_time())

    def on_wake(self, now: float) -> None:
        self._procedures.wake(now)

    def on_stop(self) -> None:
        self._procedures.stop(Indeterminate("the node is stopping; the request may have taken effect"))

    def _publish_open(self, letter: Publish) -> Procedure[Published]:
        published: Published = yield self._publish(letter)
        headers = (letter.headers or {}) | ({CLASS_HEADER: letter.class_name} if letter.class_name else {})
        yield from self._keeper.keep(published.seq, letter.data, headers)
        return published

    # -- listing ----------------------------------------------------------------------------------------------------------------

    def _page(self, request: DeadLetters) -> Procedure[LetterPage]:
        if request.topic is not None:
            check_topic(request.topic)
        limit = _number("limit", request.limit, MAX_LETTERS)
        first, end = self._bounds(self._topic)
        if request.before is not None:
            end = min(end, _number("before", request.before, MAX_SEQ))
        copies: list[tuple[DeadLetter, dict[str, str]]] = []
        size = 0
        is_full = False
        topics: dict[str, str] = {}
        for stored in self._backwards(self._topic, first, end):
            end = stored.seq
            size += len(content_of(stored.record)[0])
            if (letter := stored.letter()) is not None:
                headers = yield from self._with_owner(letter, stored.headers | {KEPT_ON: self._topic}, topics)
                if _is_about(request.topic, letter, headers):
                    copies.append((letter, headers))
            if is_full := len(copies) == limit or size >= READ_BYTES:
                break
        found = yield from self._with_fates(copies)
        if is_full and end > first:
            return LetterPage(tuple(found), end)
        return (yield from self._with_removed(found, request, end))

    def _with_owner(self, letter: DeadLetter, headers: dict[str, str], topics: dict[str, str]) -> Procedure[dict[str, str]]:
        """Return the headers, which then name the letter's actor, if it has one.

        Before format 11, an actor's letter of a record looked like that of a topic function. `topics` remembers those of each actor.
        """
        name = letter.handler
        if not name or place_of(letter.letter, headers) is not None:
            return headers
        if name not in topics:
            actor, _ = decode_actor((yield self._read("actor", [name])))
            topics[name] = "" if actor is None else actor.topics
        return with_owner(headers, name) if fnmatchcase(letter.topic, topics[name]) else headers

    def _with_fates(self, copies: list[tuple[DeadLetter, dict[str, str]]]) -> Procedure[list[DeadLetter]]:
        ids = {letter.letter: place[1] for letter, headers in copies if (place := place_of(letter.letter, headers))}
        answer = decode_fates((yield self._read("letter_fates", list(ids.values())))) if ids else []
        fates = dict(zip(ids, answer, strict=True))
        return [
            letter if fate is None else with_call(letter, headers, fate)
            for letter, headers in copies
            if (fate := fates.get(letter.letter)) is not Fate.ERASED
        ]

    def _with_removed(self, found: list[DeadLetter], request: DeadLetters, before: int) -> Procedure[LetterPage]:
        """Fill a page with the open letters whose copies retention has removed."""
        size = 0
        while before > 1:
            rows = decode_letters((yield self._read("latest_letters", [before, 256, self._topic])))
            for row in rows.letters:
                if len(found) == request.limit or size >= READ_BYTES:
                    return LetterPage(tuple(found), row.number + 1)
                size += row.size
                if (letter := letter_of_row(row)) is not None and _is_about(request.topic, letter, row.headers):
                    found.append(letter)
            before = rows.next or 0
        return LetterPage(tuple(found))

    def _read(self, op: str, arguments: Sequence[int | str]) -> LightFuture:
        # A local read lets the list work without a quorum.
        return self._state(shared_state.StateRead(op, pack(arguments), consistency="local"))

    # -- requeueing -------------------------------------------------------------------------------------------------------------

    def _requeue(self, request: Requeue) -> Procedure[Published]:
        number = _number("letter", request.letter, MAX_SEQ)
        if request.timeout is not None:
            check_timeout(request.timeout, 0.0)
        letter, headers = yield from self._find(number)
        try:
            published, notice = yield from self._send(letter, headers, request.timeout)
        except Exception as error:
            log_requeue(self._node_id, request, {"error": str(error)})  # The failed requeue is logged, because it may have taken effect.
            raise
        log_requeue(self._node_id, request, {"topic": letter.topic, "requeued": not notice})
        return NotRequeued(published.topic, published.seq, published.index, notice) if notice and request.explains else published

    def _find(self, number: int) -> Procedure[tuple[DeadLetter, dict[str, str]]]:
        """Return a letter with all its headers."""
        until = time.monotonic() + STORE_TIMEOUT
        try:
            # The caller may know of a new letter before the buffer has stored it.
            while number >= self._bounds(self._topic)[1] and time.monotonic() < until:
                yield STORE_CHECK_INTERVAL
        except Indeterminate:
            raise NoQuorum("the node is stopping; the record was not published again") from None
        first, end = self._bounds(self._topic)
        for stored in self._backwards(self._topic, max(first, number), min(end, number + 1)):
            if PARTIAL in stored.headers:
                raise InvalidRequest(f"letter={number} has only a part of its value; correct the actor, and let it send the value again")
            if (letter := stored.letter()) is not None:
                headers = stored.headers | {KEPT_ON: self._topic}
                fates = decode_fates((yield self._read("letter_fates", [earlier_id(number, headers)]))) if letter.handler else []
                # A requeued letter keeps its owner, even if that actor is gone. An open one may have a copy that names no owner.
                if fates in ([Fate.REQUEUED], [Fate.OPEN]):
                    return letter, with_owner(headers, letter.handler)
                return letter, (yield from self._with_owner(letter, headers, {}))
        if number < end:
            for row in decode_letters((yield self._read("latest_letters", [number + 1, 1, self._topic]))).letters:
                if row.number == number and (letter := letter_of_row(row)) is not None:
                    return letter, row.headers
        held = f"{first} to {end - 1}" if end > first else "none"
        closed = "; earlier letters are requeued, dismissed or removed" if number < first else ""
        raise InvalidRequest(f"letter={number}: this node has no such dead letter; the numbers in {self._topic!r} are: {held}{closed}")

    def _send(self, letter: DeadLetter, headers: dict[str, str], timeout: float | None) -> Procedure[tuple[Published, str]]:
        """Returns the new record, and a notice if this request has sent nothing."""
        if place_of(letter.letter, headers) is not None:
            return (yield from self._send_once(letter, headers, timeout))
        publish = requeued(letter, headers.get(CLASS_HEADER, ""))
        publish.timeout = timeout
        if identity := headers.get(IDENTITY_HEADER):  # An actor's message finds its stored outcomes by this header.
            publish.headers = (publish.headers or {}) | {IDENTITY_HEADER: identity}
        if not letter.topic.startswith(MAILBOX):
            if letter.seq:
                publish.headers = (publish.headers or {}) | {FIRST_SEQ: headers.get(FIRST_SEQ, str(letter.seq))}
            return (yield from self._publish_again(letter, publish)), ""
        actor = letter.topic.removeprefix(MAILBOX)
        address = {name: headers[name] for name in (CLASS_HEADER, KEY_HEADER) if headers.get(name)}
        ticket = ticket_of(actor, publish.message_id or "", letter.key)
        mail = Mail(letter.data, (publish.headers or {}) | address, ticket, ID_TIME + ID_MARGIN)
        yield from self._apply(SendMail(actor, [mail]), letter, timeout)
        return Published(letter.topic, 0, 0), ""

    def _publish_again(self, letter: DeadLetter, publish: Publish) -> Procedure[Published]:
        """Publish with the letter's usual message id, if it is free."""
        published: Published = yield self._publish(publish)
        # A record from before the failed one belongs to a letter with the same number on an earlier dead-letter topic.
        if published.seq <= letter.seq and published.index <= letter.index:
            publish.message_id = f"{publish.message_id}-{letter.seq}"
            published = yield self._publish(publish)
        return published

    def _send_once(self, letter: DeadLetter, headers: dict[str, str], timeout: float | None) -> Procedure[tuple[Published, str]]:
        end = self._bounds(letter.topic)[1]
        result = yield from self._apply(RequeueLetter(letter.letter, letter.data, headers), letter, timeout)
        assert isinstance(result, Stepped)
        notice = _NOTICES.get(next(iter(result.counts)), "")
        if letter.topic.startswith(MAILBOX):
            return Published(letter.topic, 0, 0), notice
        may_be_old = notice or place_of(letter.letter, headers) == (letter.handler, earlier_id(letter.letter, headers))
        return (yield from self._new_record(letter, end - SEARCHED if may_be_old else end)), notice

    def _apply(self, command: SendMail | RequeueLetter, letter: DeadLetter, timeout: float | None) -> Procedure[Result]:
        result = decode_result((yield self._state(shared_state.request(command, timeout))).result)
        if isinstance(result, Refused):
            raise InvalidRequest(result.text)
        if isinstance(result, Declined):
            actor = letter.topic.removeprefix(MAILBOX)
            raise Overloaded(f"the mailbox of the actor {actor!r} is full; requeue the letter later", reason="mailbox_full")
        return result

    def _new_record(self, letter: DeadLetter, start: int) -> Procedure[Published]:
        """Wait for the record that the outbox publishes, at `start` or later."""
        until = time.monotonic() + 2 * STORE_TIMEOUT
        while time.monotonic() < until:
            first, end = self._bounds(letter.topic)
            for stored in self._backwards(letter.topic, max(first, start), end):
                if stored.headers.get(REQUEUED) == str(letter.letter):
                    return Published(letter.topic, stored.seq, stored.entry)
            start = end
            yield STORE_CHECK_INTERVAL
        return Published(letter.topic, 0, 0)

    # -- the buffer -------------------------------------------------------------------------------------------------------------

    def _bounds(self, topic: str) -> tuple[int, int]:
        """Return the numbers of the first retained record and of the next new one."""
        state = self._buffer.state(topic)
        return max(1, state.first_seq), max(1, state.next_seq)

    def _record(self, number: int) -> Record | None:
        return next((stored.record for stored in self._backwards(self._topic, number, number + 1)), None)

    def _backwards(self, topic: str, first: int, end: int) -> Iterator[_Stored]:
        """Yield the records from `end` - 1 down to `first`, as far as they are retained."""
        while end > first:
            try:
                found = Reader(self._buffer, topic, end - 1, refuse_gap).batches(1)
            except Gap:
                return
            if not found:
                return
            batch = found[0]
            for seq in range(end - 1, max(first, batch.first_seq) - 1, -1):
                yield _Stored(seq, batch.index, batch.time, batch.records[seq - batch.first_seq])
            end = batch.first_seq


def _is_about(name: str | None, letter: DeadLetter, headers: dict[str, str]) -> bool:
    """Return whether a letter belongs to the topic or the actor with this name."""
    place = place_of(letter.letter, headers)
    return name in (None, letter.topic) or (place is not None and name == place[0])


def _number(field: str, value: Any, limit: int) -> int:
    if value.__class__ is not int or not 1 <= value <= limit:
        raise InvalidRequest(f"{field}={value!r:.80}: give a whole number from 1 to {limit}")
    return int(value)

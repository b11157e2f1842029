"""Dead letters: encoding, publishing, handling, listing and requeuing."""

from __future__ import annotations

import re
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.delivery.dead_letters import PREFIX, letter_id, requeued, write_letter
from coterie.actors.errors import InvalidRequest, describe
from coterie.actors.handler import HandlerActor, ObjectHandler
from coterie.actors.management.requests import OPERATIONS, letters_document, parse_letters
from coterie.actors.management.shown_letters import read_letter
from coterie.actors.messages import DeadLetter, DeadLettered, DeadLetters, Publish, Published, RegisterHandler, Requeue
from coterie.actors.replication.messages import Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.publish_checks import MAX_HEADERS, record_size
from coterie.actors.replication.publish_queue import OWN_BYTES, OWN_HEADERS, Limits
from coterie.actors.runtime import LightFuture
from coterie.node.delivery.letter_service import DeadLetterService
from coterie.proto.record_batch import decode_batch, encode_batch
from tests.support.cores.actors import actor_of
from tests.support.cores.replication import Notes, cluster
from tests.support.waiting import eventually

WAIT = 10.0
LETTERS = "dead-letters"

TEXT = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=60)
HEADERS = st.none() | st.dictionaries(TEXT.filter(lambda name: not name.startswith(PREFIX)), TEXT, max_size=5)


def publish(node, topic, *datas, **more):
    more = {"timeout": WAIT} | more  # some tests set a short `request_timeout` for dead letters
    return [f.get(timeout=WAIT).seq for f in [node.publisher.ask(Publish(topic, data, **more), block=False) for data in datas]]


def numbers(notes, topic="t"):
    return [seq for name, seq, _ in notes if name == topic]


def poison(topic, data, record):
    if data.startswith(b"bad"):
        raise ValueError(f"cannot read {data[:10]!r}")


def letters_of(node, **query):
    return node.replication.dead_letters.ask(DeadLetters(**query), timeout=WAIT)


@given(
    TEXT,
    st.integers(1, 1 << 62),
    st.binary(max_size=50),
    HEADERS,
    st.integers(0, 1 << 62),
    st.floats(0, 1e10),
    TEXT,
    st.text(max_size=1500),
)
def test_letter_contains_the_error_and_the_whole_record(topic, seq, data, headers, index, time, node, text):
    reason = describe(ValueError(text))
    failed = DeadLetter(7, 5.0, topic, seq, index, time, node, 10, reason, data, headers or {})
    message = write_letter(LETTERS, failed)
    batch = decode_batch(encode_batch(LETTERS, 5000, [[message.data, message.message_id, message.headers]]).data)
    assert read_letter(7, 5.0, batch.records[0]) == failed
    assert message.message_id == letter_id(topic, seq, node)
    own = record_size([data, message.message_id, message.headers]) - record_size([data, None, headers])
    assert own <= OWN_BYTES and len(message.headers) - len(headers or {}) <= OWN_HEADERS


def test_letter_id_depends_on_topic_sequence_number_and_node():
    ids = [
        letter_id("a", 1, "n"),
        letter_id("a", 2, "n"),
        letter_id("b", 1, "n"),
        letter_id("a", 1, "m"),
        letter_id("x" * 255, 1 << 60, "n" * 128),
    ]
    assert len(set(ids)) == 5 and max(map(len, ids)) <= 255
    assert letter_id("a", 1, "n") == ids[0]


def test_every_exception_can_be_described():
    class Mute(Exception):
        def __str__(self):
            raise RuntimeError

    assert describe(Mute()).startswith("Mute: ")
    assert describe(ValueError("\ud800")).encode()
    assert len(describe(ValueError("x" * 5000))) == 1000


@pytest.mark.parametrize("headers", [None, {}, {"a": "b"}, {PREFIX + "topic": "t"}])
def test_record_without_valid_headers_is_no_letter(headers):
    assert read_letter(1, 0.0, [b"", None, headers]) is None
    assert read_letter(1, 0.0, b"") is None


def test_letter_with_an_invalid_number_is_ignored():
    headers = dict(write_letter(LETTERS, DeadLetter(1, 0.0, "t", 1, 1, 0.0, "n", 1, "r", b"")).headers)
    assert read_letter(1, 0.0, [b"", None, headers]) is not None
    assert read_letter(1, 0.0, [b"", None, headers | {PREFIX + "seq": "one"}]) is None


# -- publishing letters -----------------------------------------------------------------------------------------------------------


def test_record_that_fails_too_often_becomes_a_dead_letter():
    with cluster("n1", retry=0.02, attempts=3) as (n1, _):
        tried = []

        def behave(topic, data, record):
            tried.append((record.seq, record.attempt))
            poison(topic, data, record)

        notes = n1.handle(behave)
        publish(n1, "t", b"1", b"bad", b"3", headers={"trace": "x"})
        eventually(lambda: numbers(notes) == [1, 3])
        assert tried == [(1, 1), (2, 1), (2, 2), (2, 3), (3, 1)]
        page = eventually(lambda: (p := letters_of(n1)).letters and p)
        (letter,) = page.letters
        assert (letter.letter, letter.topic, letter.seq, letter.node, letter.attempts) == (1, "t", 2, "n1", 3)
        assert letter.data == b"bad" and letter.headers == {"trace": "x"} and letter.index > 0
        assert letter.reason == "ValueError: cannot read b'bad'"
        view = n1.view()
        assert view.counters["dead_letters"] == 1 and view.counters["delivery_errors"] == 3
        assert view.dead_letters == {"t": 1} and view.failing == () and view.warnings == ()
        assert next(t for t in view.topics if t.topic == "t").delivered == 3
        assert [(e.topic, e.seq, e.node, e.letter) for e in n1.events if isinstance(e, DeadLettered)] == [("t", 2, "n1", 1)]


def test_only_the_node_whose_handler_fails_writes_a_letter():
    with cluster("n1", "n2", "n3", retry=0.02, attempts=2) as (n1, n2, n3, _):
        good, bad, other = n1.handle(), n2.handle(poison), n3.handle()
        publish(n3, "t", b"1", b"bad", b"3")
        eventually(lambda: numbers(bad) == [1, 3] and numbers(good) == numbers(other) == [1, 2, 3])
        for node in (n1, n2, n3):
            page = eventually(lambda node=node: (p := letters_of(node)).letters and p)
            assert [(letter.node, letter.seq) for letter in page.letters] == [("n2", 2)]
            assert node.view().dead_letters == {"t": 1}
        assert n2.view().counters["dead_letters"] == 1 and n1.view().counters["dead_letters"] == 0


def test_each_node_with_a_failing_handler_writes_its_own_letter():
    with cluster("n1", "n2", retry=0.02, attempts=2) as (n1, n2, _):
        n1.handle(poison), n2.handle(poison)
        publish(n1, "t", b"bad")
        page = eventually(lambda: len((p := letters_of(n1)).letters) == 2 and p)
        assert {letter.node for letter in page.letters} == {"n1", "n2"}


def test_record_is_retried_forever_without_a_limit():
    with cluster("n1", retry=0.001, attempts=0) as (n1, _):
        notes = n1.handle(poison)
        publish(n1, "t", b"bad", b"2")
        eventually(lambda: n1.view().counters["delivery_errors"] > 30)
        assert numbers(notes) == [] and letters_of(n1).letters == ()
        assert n1.view().failing[0].attempts > 20


def test_status_shows_the_failing_record_its_attempts_and_the_error():
    with cluster("n1", retry=30.0, attempts=3) as (n1, _):
        n1.handle(poison)
        publish(n1, "t", b"bad")
        row = eventually(lambda: n1.view().failing)[0]
        assert (row.node, row.topic, row.seq, row.attempts, row.waiting) == ("n1", "t", 1, 1, "")
        assert row.error == "ValueError: cannot read b'bad'"
        assert "the handler fails on 't' seq 1 on n1 (attempt 1 of 3)" in n1.view().warnings[0]
        waited = r"topic 't' has waited for [1-9]\d* s \(it skips the record after attempt 3\)"
        eventually(lambda: re.search(waited, n1.view().warnings[0]))
        assert 0.5 < n1.view().failing[0].seconds < 30


def test_without_a_limit_the_status_says_how_to_skip_the_record():
    with cluster("n1", retry=5.0, attempts=0) as (n1, _):
        n1.handle(poison)
        publish(n1, "t", b"bad")
        eventually(lambda: n1.view().failing)
        assert "(correct the cause, or run `coterie topics skip t 1`)" in n1.view().warnings[0]


def test_cursor_waits_until_the_letter_is_committed():
    with cluster("n1", retry=0.02, attempts=2, limits=Limits(request_timeout=0.2)) as (n1, raft):
        publish(n1, "t", b"bad", b"2")
        with raft.lock:
            raft.hold = True
        notes = n1.handle(poison)
        row = eventually(lambda: (f := n1.view().failing) and "Indeterminate" in f[0].waiting and f[0])
        assert row.attempts == 2
        assert "its dead letter is not published yet" in n1.view().warnings[0]
        assert numbers(notes) == [] and n1.view().topics[-1].delivered == 0
        raft.release()
        eventually(lambda: numbers(notes) == [2])
        eventually(lambda: letters_of(n1).letters)
        assert len(letters_of(n1).letters) == 1, "retries of the publish must not add letters"


@pytest.mark.parametrize("failing", ["n1", "n2"])
def test_letter_is_accepted_when_the_publish_queue_is_full(failing):
    """The failing record keeps the window closed, so publishes fill the queue.

    Only the letter can end that.
    """
    limits = Limits(window=4, waiting_records=20, request_timeout=60.0)
    with cluster("n1", "n2", retry=0.05, attempts=2, limits=limits) as (n1, n2, _):
        nodes = {"n1": n1, "n2": n2}
        fails = threading.Event()

        def behave(topic, data, record):
            if data == b"poison" and fails.wait(WAIT):
                raise ValueError("no")

        notes = {name: node.handle(behave if name == failing else None) for name, node in nodes.items()}
        publish(n1, "t", b"first")
        eventually(lambda: n1.view().topics[0].acked == {"n1": 1, "n2": 1})
        asked = [n1.publisher.ask(Publish("t", b"poison"), block=False)]

        def full():
            asked.append(n1.publisher.ask(Publish("t", b"sound"), block=False))
            return n1.view().waiting == 20

        eventually(full)
        fails.set()
        eventually(lambda: len(notes[failing]) > 20)
        assert eventually(lambda: letters_of(n1).letters)[0].data == b"poison"


def test_delivery_waits_for_a_leader_to_publish_the_letter():
    with cluster("n1", retry=0.02, attempts=2, limits=Limits(request_timeout=0.1)) as (n1, _):
        gate = threading.Event()

        def behave(topic, data, record):
            gate.wait(WAIT)
            poison(topic, data, record)

        notes = n1.handle(behave)
        publish(n1, "t", b"bad", b"2")
        n1.publisher.tell(Topology(term=2, leader_id="", live=frozenset({"n1"})))
        gate.set()
        row = eventually(lambda: (f := n1.view().failing) and "NoQuorum" in f[0].waiting and f[0])
        assert row.seq == 1 and numbers(notes) == []
        n1.topology("n1", term=3)
        eventually(lambda: numbers(notes) == [2])


def test_crash_between_letter_and_cursor_writes_no_second_letter():
    buffer = MemoryBuffer()
    with cluster("n1", retry=0.02, attempts=2, buffers={"n1": buffer}) as (n1, raft):
        n1.handle(poison)
        publish(n1, "t", b"bad", b"2")
        eventually(lambda: letters_of(n1).letters)
        eventually(lambda: buffer.state("t").cursor == 3)
        applied = len(raft.log)
    buffer.write(BufferWrite(cursors={"t": 1}))  # as if the node had crashed before storing the cursor
    with cluster("n1", retry=0.02, attempts=2, buffers={"n1": buffer}) as (n1, raft):
        raft.log = [None] * applied
        notes = n1.handle(poison)
        eventually(lambda: numbers(notes) == [2])
        assert len(letters_of(n1).letters) == 1


def test_new_handler_gets_the_record_whose_letter_was_not_published():
    with cluster("n1", retry=5.0, attempts=1, limits=Limits(request_timeout=0.1)) as (n1, _):
        gate = threading.Event()

        def behave(topic, data, record):
            gate.wait(WAIT)
            poison(topic, data, record)

        n1.handle(behave)
        publish(n1, "t", b"bad")
        n1.publisher.tell(Topology(term=2, leader_id="", live=frozenset({"n1"})))
        gate.set()
        eventually(lambda: (f := n1.view().failing) and "NoQuorum" in f[0].waiting)
        repaired = n1.handle()
        eventually(lambda: numbers(repaired) == [1])
        assert n1.view().failing == ()


def test_new_handler_restarts_the_count_of_attempts():
    with cluster("n1", retry=0.05, attempts=1000) as (n1, _):
        n1.handle(poison)
        publish(n1, "t", b"bad")
        eventually(lambda: (f := n1.view().failing) and f[0].attempts >= 3)
        n1.handle(poison)
        eventually(lambda: (f := n1.view().failing) and f[0].attempts < 3)


def test_removing_a_failing_handler_does_not_block_the_next_one():
    with cluster("n1", retry=0.02, attempts=1) as (n1, _):
        inside, gate = threading.Event(), threading.Event()

        def behave(topic, data, record):
            inside.set()
            gate.wait(WAIT)
            raise ValueError

        n1.handle(behave)
        publish(n1, "t", b"1")
        assert inside.wait(WAIT)
        n1.replication.set_handler(None)
        n1.view()
        gate.set()
        notes = n1.handle()
        eventually(lambda: numbers(notes) == [1])


def test_actor_without_the_handler_protocol_writes_no_letters():
    with cluster("n1", retry=0.001, attempts=2) as (n1, _):
        other = HandlerActor.start()
        actor_of(other)._actor_receiver = lambda: lambda message: 7  # records arrive whatever its `on_receive` does
        n1.replication.set_handler(other)
        publish(n1, "t", b"1")
        eventually(lambda: n1.view().counters["delivery_errors"] > 10)
        assert letters_of(n1).letters == () and n1.view().counters["dead_letters"] == 0
        other.stop()


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_letter_of_a_record_of_maximal_size_is_published(through):
    limits = Limits(max_payload=4096)
    with cluster("n1", "n2", retry=0.02, attempts=1, limits=limits) as (n1, n2, _):
        node = n1 if through == "leader" else n2

        def behave(topic, data, record):
            raise ValueError("\N{GRINNING FACE}" * 2000)

        node.handle(behave)
        headers = {f"{n:02}": "x" for n in range(MAX_HEADERS)}
        data = b"x" * (4096 - sum(len(k) + len(v) for k, v in headers.items()))
        publish(n1, "t" * 255, data, headers=headers)
        letter = eventually(lambda: letters_of(node).letters)[0]
        assert letter.data == data and letter.headers == headers
        node.replication.dead_letters.ask(Requeue(letter.letter), timeout=WAIT)
        again = eventually(lambda: len((p := letters_of(node)).letters) == 2 and p.letters)[0]
        assert again.seq == 2 and again.data == data and again.headers == headers


# -- handlers with names ----------------------------------------------------------------------------------------------------------


def handle_as(name, node, behave):
    ref = Notes.start(behave)
    node.handlers.append(ref)
    node.replication.add_handler(RegisterHandler(ref, name, "node", "oldest", "*"))


class LetterCounts(ReplicationMetrics):
    def __init__(self):
        self.topics = []

    def dead_letter(self, topic):
        self.topics.append(topic)


def test_metrics_count_the_letters_of_all_handlers():
    metrics = LetterCounts()
    with cluster("n1", retry=0.02, attempts=1, metrics=metrics) as (n1, _):
        handle_as("billing", n1, poison)
        publish(n1, "t", b"bad")
        eventually(lambda: metrics.topics == ["t"])
        n1.handle(poison)
        publish(n1, "u", b"bad")
        eventually(lambda: sorted(metrics.topics) == ["t", "t", "u", "u"])


def test_warning_about_a_record_ends_with_its_dead_letter():
    with cluster("n1", retry=0.02, attempts=1) as (n1, raft):

        def behave(topic, data, record):
            raft.hold = True  # so that the letter is committed later
            poison(topic, data, record)

        handle_as("billing", n1, behave)
        publish(n1, "t", b"bad")
        eventually(lambda: any("'t' seq 1 on n1/billing" in text for text in n1.view().warnings))
        raft.release()
        eventually(lambda: n1.view().dead_letters == {"t": 1} and n1.view().warnings == ())


def test_record_with_many_headers_may_fail_again_after_it_was_requeued():
    with cluster("n1", retry=0.02, attempts=1) as (n1, _):
        handle_as("billing", n1, poison)
        publish(n1, "t", b"bad", headers={str(n): "x" for n in range(MAX_HEADERS)})
        eventually(lambda: n1.view().dead_letters == {"t": 1})
        n1.replication.dead_letters.ask(Requeue(1), timeout=WAIT)
        eventually(lambda: n1.view().dead_letters == {"t": 2})


# -- the handler of letters -------------------------------------------------------------------------------------------------------


class LetterHandler(Notes):
    """Stores letters too. `behave_letter` may raise."""

    def __init__(self, behave=None, behave_letter=None):
        self.letters, self.behave_letter = [], behave_letter
        super().__init__(behave)

    def handle_dead_letter(self, letter):
        if self.behave_letter is not None:
            self.behave_letter(letter)
        self.letters.append(letter)


def handle_letters(node, *args):
    ref = LetterHandler.start(*args)
    node.handlers.append(ref)
    node.replication.set_handler(ref)
    return actor_of(ref)


def test_letters_are_delivered_only_to_handlers_that_accept_them():
    with cluster("n1", "n2", retry=0.02, attempts=1) as (n1, n2, _):
        plain, letter_handler = n1.handle(poison), handle_letters(n2)
        publish(n1, "t", b"bad", b"2")
        eventually(lambda: letter_handler.letters)
        assert [(letter.topic, letter.seq, letter.node) for letter in letter_handler.letters] == [("t", 1, "n1")]
        eventually(lambda: numbers(plain) == [2])
        assert numbers(plain, LETTERS) == [] and numbers(letter_handler.seen, LETTERS) == []
        eventually(lambda: all(t.delivered == t.seq for node in (n1, n2) for t in node.view().topics))


def test_other_records_on_the_dead_letter_topic_are_delivered_normally():
    with cluster("n1", retry=0.02, attempts=1) as (n1, _):
        letter_handler = handle_letters(n1, poison)
        publish(n1, LETTERS, b"mine")
        publish(n1, "t", b"bad")
        eventually(lambda: letter_handler.letters)
        assert numbers(letter_handler.seen, LETTERS) == [1] and letter_handler.letters[0].letter == 2
        page = eventually(lambda: (p := letters_of(n1)).letters and p)
        assert [letter.letter for letter in page.letters] == [2] and page.next is None


def test_letter_that_its_handler_fails_on_is_skipped_and_counted():
    def refuse(letter):
        if letter.seq == 1:
            raise RuntimeError("no")

    with cluster("n1", retry=0.02, attempts=3) as (n1, _):
        letter_handler = handle_letters(n1, poison, refuse)
        publish(n1, "t", b"bad 1", b"bad 2")
        eventually(lambda: [letter.seq for letter in letter_handler.letters] == [2])
        view = n1.view()
        assert view.counters["dead_letters_skipped"] == 1 and view.counters["dead_letters"] == 2
        eventually(lambda: len(letters_of(n1).letters) == 2)
        assert view.warnings == ()


def test_plain_object_may_handle_letters():
    class Plain:
        got = None

        def handle_dead_letter(self, letter):
            self.got = letter

    target = Plain()
    ref = ObjectHandler.start(target)
    with cluster("n1", "n2", retry=0.02, attempts=1) as (n1, n2, _):
        n1.handle(poison)
        n2.replication.set_handler(ref)
        publish(n1, "t", b"bad")
        assert eventually(lambda: target.got).seq == 1
    ref.stop()


# -- listing and requeuing --------------------------------------------------------------------------------------------------------


def test_letters_are_listed_in_pages_latest_first_and_by_topic():
    with cluster("n1", retry=0.001, attempts=1) as (n1, _):
        n1.handle(poison)
        for n in range(20):
            publish(n1, "even" if n % 2 == 0 else "odd", b"bad %d" % n)
        eventually(lambda: len(letters_of(n1).letters) == 20)
        assert [letter.letter for letter in letters_of(n1).letters] == list(range(20, 0, -1))
        first = letters_of(n1, limit=8)
        assert [letter.letter for letter in first.letters] == list(range(20, 12, -1)) and first.next == 13
        rest = letters_of(n1, before=first.next)
        assert [letter.letter for letter in rest.letters] == list(range(12, 0, -1)) and rest.next is None
        odd = letters_of(n1, topic="odd", limit=3)
        assert [letter.topic for letter in odd.letters] == ["odd"] * 3
        assert len(letters_of(n1, topic="odd").letters) == 10 and letters_of(n1, topic="none").letters == ()


@pytest.mark.parametrize("query", [{"limit": 0}, {"limit": 1001}, {"limit": "all"}, {"before": 0}, {"topic": ""}, {"topic": "x" * 256}])
def test_invalid_query_is_refused(query):
    with cluster("n1") as (n1, _), pytest.raises(InvalidRequest):
        letters_of(n1, **query)


@pytest.mark.ci
def test_requeue_publishes_the_record_again_only_once():
    repaired = threading.Event()

    def behave(topic, data, record):
        if not repaired.is_set():
            poison(topic, data, record)

    with cluster("n1", "n2", retry=0.02, attempts=1) as (n1, n2, _):
        notes = n2.handle(behave)
        publish(n1, "t", b"bad", headers={"a": "b"})
        eventually(lambda: n1.view().dead_letters)
        repaired.set()
        for _ in range(2):
            assert n2.replication.dead_letters.ask(Requeue(1), timeout=WAIT).seq == 2  # also before the buffer has stored it
        eventually(lambda: numbers(notes) == [2])
        letter = letters_of(n2).letters[0]
        assert requeued(letter).headers == {"a": "b", PREFIX + "requeued": "1"}
        with pytest.raises(InvalidRequest, match="letter=2: this node has no such dead letter; the numbers in 'dead-letters' are: 1 to 1"):
            n2.replication.dead_letters.ask(Requeue(2), timeout=WAIT)
        for number in (0, 2, "last"):
            with pytest.raises(InvalidRequest, match="letter="):
                n2.replication.dead_letters.ask(Requeue(number), timeout=WAIT)


def test_requeue_waits_until_the_buffer_has_stored_the_letter():
    buffer, letter = MemoryBuffer(), write_letter(LETTERS, DeadLetter(0, 0.0, "t", 1, 1, 0.0, "n1", 1, "r", b"bad"))

    def answer(message):
        future = LightFuture()
        future.set(Published(message.topic, 2, 3))
        return future

    service = DeadLetterService.start("n1", buffer, LETTERS, answer, answer)
    requeue = service.ask(Requeue(2), block=False)
    assert service.ask(DeadLetters(), timeout=WAIT).letters == ()
    data = encode_batch(LETTERS, 0, [[letter.data, letter.message_id, letter.headers]]).data
    buffer.write(BufferWrite(batches=[StoredBatch(LETTERS, seq, 1, seq, data) for seq in (1, 2)]))
    assert requeue.get(timeout=WAIT) == Published("t", 2, 3)
    service.stop()


# -- the HTTP interface -----------------------------------------------------------------------------------------------------------


def test_requeue_without_any_letters_is_refused():
    with cluster("n1") as (n1, _), pytest.raises(InvalidRequest, match=r"letter=7: .*'dead-letters' are: none"):
        n1.replication.dead_letters.ask(Requeue(7), timeout=WAIT)


def test_queries_and_letters_convert_from_and_to_json():
    assert parse_letters({}) == DeadLetters()
    assert parse_letters({"topic": "a/b", "limit": "5", "before": "9"}) == DeadLetters("a/b", 5, 9)
    for query in ({"limit": "x"}, {"before": "-1"}, {"topic": "x" * 300}, {"limit": "1" * 30}):
        with pytest.raises(InvalidRequest):
            parse_letters(query)
    assert OPERATIONS["requeue"].parse({"letter": 3}) == Requeue(3)
    for body in ({}, {"letter": "3"}, {"letter": True}, {"letter": None}):
        with pytest.raises(InvalidRequest, match="letter"):
            OPERATIONS["requeue"].parse(body)
    letter = DeadLetter(1, 2.0, "t", 3, 4, 5.0, "n", 6, "r", b"\x00\xff", {"a": "b"})
    assert letters_document(type(letters_page())((letter,), 1)) == {
        "letters": [
            {
                "letter": 1, "time": 2.0, "topic": "t", "seq": 3, "index": 4, "published": 5.0,
                "node": "n", "attempts": 6, "reason": "r", "headers": {"a": "b"}, "data": "AP8=", "handler": "", "key": "",
                "method": "", "arguments": None, "fate": "", "open": False,
            }
        ],
        "next": 1,
    }  # fmt: skip


def letters_page():
    with cluster("n1") as (n1, _):
        return letters_of(n1)

"""Delivery, the buffer, and streams to members outside the quorum."""

from __future__ import annotations

import threading
import time
from types import SimpleNamespace

import pytest

from coterie.actors.buffer.contract import BufferWrite, Gap, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import Stored
from coterie.actors.delivery.additional import OldRecords
from coterie.actors.errors import StorageError
from coterie.actors.messages import Publish, RegisterHandler, ReplicationGap, Retention
from coterie.actors.raft.messages import Committed
from coterie.actors.replication.following import READ_BYTES, FollowHub
from coterie.actors.replication.messages import StreamedBatches, Topology
from coterie.actors.runtime import Actor
from coterie.node.metrics.metrics import Metrics
from coterie.proto.command import STATE_TOPIC
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import encode_batch, encode_entry
from coterie.transport.logs import backlog
from tests.support.cores.actors import actor_of
from tests.support.cores.publishing import WAIT, arrive, numbers, publish
from tests.support.cores.replication import Notes, cluster
from tests.support.waiting import eventually


def stored(topic, first, *datas, index=1):
    return StoredBatch(topic, first, len(datas), index, encode_batch(topic, 0, list(datas)).data)


# -- delivery -------------------------------------------------------------------------------------------------------------


def test_failed_record_is_retried_and_none_is_skipped():
    attempts = []

    def behave(topic, data, record):
        attempts.append((record.seq, record.attempt))
        if data == b"bad" and record.attempt < 4:
            raise ValueError("no")

    with cluster("n1", retry=0.02) as (n1, _):
        notes = n1.handle(behave)
        publish(n1, "t", b"good", b"bad", b"after")
        eventually(lambda: len(notes) == 3)
        assert numbers(notes) == [1, 2, 3]
        assert attempts == [(1, 1), (2, 1), (2, 2), (2, 3), (2, 4), (3, 1)]
        view = n1.view()
        assert view.counters["delivery_errors"] == 3 and view.counters["redelivered"] == 3 and view.warnings == ()


def test_metrics_and_status_show_the_function_that_is_furthest_behind():
    metrics, broken = Metrics("n1"), threading.Event()
    broken.set()

    def behave(topic, data, record):
        if broken.is_set():
            raise ValueError("no database")

    def value(name):
        return metrics.registry.get_sample_value(f"coterie_{name}", {"topic": "t"})

    with cluster("n1", retry=0.02, attempts=0, metrics=metrics) as (n1, _):
        function, view = Notes.start(behave), Notes.start(behave)
        n1.replication.add_handler(RegisterHandler(function, "billing", "node", "now"))
        publish(n1, "t", b"1", b"2")
        eventually(lambda: (value("redelivered_total") or 0) > 3)
        eventually(lambda: [(row.node, row.topic, row.seq) for row in n1.view().failing] == [("n1/billing", "t", 1)])
        notes = n1.handle()
        publish(n1, "t", b"3")
        eventually(lambda: len(notes) == 3)
        eventually(lambda: value("delivery_lag") == 3)
        broken.clear()
        eventually(lambda: value("delivery_lag") == 0 and value("delivered_total") == 6)
        eventually(lambda: n1.view().failing == ())
        broken.set()
        n1.replication.add_handler(RegisterHandler(view, "view", "process", "oldest"))
        eventually(lambda: value("delivery_lag") == 3)
        view.stop()
        eventually(lambda: value("delivery_lag") == 0, "the lag of a process ends with it")
        function.stop()


def test_a_named_handler_can_be_replaced_while_its_delivery_starts():
    with cluster("n1") as (n1, _):
        early, late = Notes.start(), Notes.start()
        for ref in (early, late):
            n1.replication.add_handler(RegisterHandler(ref, "billing", "node", "now"))
        publish(n1, "t", b"1")
        eventually(lambda: numbers(actor_of(late).seen) == [1])
        for ref in (early, late):
            ref.stop()


def test_a_new_function_gets_every_record_that_is_published_after_its_registration():
    functions = [Notes.start() for _ in range(50)]
    try:
        with cluster("n1") as (n1, _):
            for number, new in enumerate(functions, 1):
                n1.replication.add_handler(RegisterHandler(new, f"new{number}", "process", "now"))
                publish(n1, "t", b"%d" % number)
            eventually(lambda: all(numbers(actor_of(new).seen)[-1:] == [50] for new in functions))
            for number, new in enumerate(functions, 1):
                seen = numbers(actor_of(new).seen)
                assert seen == list(range(seen[0], 51)) and seen[0] <= number
    finally:
        for new in functions:
            new.stop()


class SlowBuffer(MemoryBuffer):
    """Returns stored records only at the second read, as if the writer stored them in between."""

    def __init__(self):
        super().__init__()
        self.looked = set()

    def read(self, topic, seq, max_bytes, max_batches):
        found = super().read(topic, seq, max_bytes, max_batches)
        if not found or seq in self.looked:
            return found
        self.looked.add(seq)
        return []


def test_a_new_function_skips_old_records_that_are_stored_while_it_looks_for_them():
    with cluster("n1", buffers={"n1": SlowBuffer()}, memory=0) as (n1, _):
        new = Notes.start()
        before = n1.publisher.ask(Publish("other", b"x"), timeout=WAIT).index
        n1.replication.set_old_records(OldRecords(before + 20, {}, time.time() - time.monotonic()))
        n1.replication.add_handler(RegisterHandler(new, "new", "process", "now"))
        for number in range(20):
            arrive(n1, "t", time.time() - 60, b"%d" % number)
        eventually(lambda: publish(n1, "t", b"new") and numbers(actor_of(new).seen))  # each write to the buffer causes another read
        assert numbers(actor_of(new).seen)[0] == 21
        new.stop()


def test_failing_record_causes_a_warning_and_other_topics_continue():
    def behave(topic, data, record):
        if topic == "bad":
            raise ValueError("broken row")

    with cluster("n1", retry=0.02, attempts=0) as (n1, _):
        notes = n1.handle(behave)
        publish(n1, "bad", b"x")
        warning = eventually(lambda: n1.view().warnings)[0]
        assert "'bad' seq 1" in warning and "ValueError: broken row" in warning
        publish(n1, "t", b"1", b"2")
        eventually(lambda: numbers(notes) == [1, 2])


def test_frequently_failing_handler_does_not_fill_the_log(caplog):
    """Only the first error of a topic is logged. The metrics count the others."""

    def behave(topic, data, record):
        if record.attempt == 1 and record.seq % 10 == 0:
            raise ValueError(f"no {record.seq}")

    with cluster("n1", retry=0.001) as (n1, _):
        notes = n1.handle(behave)
        for topic in ("t", "u"):
            publish(n1, topic, *[b"%d" % n for n in range(300)])
        eventually(lambda: len(notes) == 600)
        assert n1.view().counters["delivery_errors"] == 60
    backlog.drain(WAIT)
    lines = [record for record in caplog.records if record.levelname == "WARNING"]
    assert sorted(line.getMessage() for line in lines) == [
        f"handler failed on {topic!r} seq 10, retrying every 0.001 s: ValueError: no 10" for topic in ("t", "u")
    ]
    assert all(line.exc_info for line in lines)


def test_many_dead_letters_do_not_fill_the_log(caplog):
    def behave(topic, data, record):
        raise ValueError("no")

    with cluster("n1", retry=0.001, attempts=1) as (n1, _):
        n1.handle(behave)
        publish(n1, "t", *[b"x"] * 50)
        eventually(lambda: n1.view().counters["dead_letters"] == 50)
    backlog.drain(WAIT)
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert errors == ["'t' seq 1 became dead letter 1: ValueError: no"]


def test_handler_registered_later_gets_all_earlier_records():
    with cluster("n1", "n2") as (n1, n2, _):
        publish(n1, "t", *[b"%d" % n for n in range(3000)])  # more than a window: a node without a handler does not block it
        assert n1.view().warnings == ()  # a node without a handler is no reason for a warning
        notes = n2.handle()
        eventually(lambda: len(notes) == 3000)
        publish(n1, "t", b"last")
        eventually(lambda: len(notes) == 3001)
        assert numbers(notes) == list(range(1, 3002))


def test_dead_handler_causes_a_warning_and_the_next_one_continues():
    with cluster("n1") as (n1, _):
        first = n1.handle()
        publish(n1, "t", b"1")
        eventually(lambda: len(first) == 1)
        n1.handlers[0].stop()
        publish(n1, "t", b"2", b"3")
        assert "handler actor is dead on n1" in eventually(lambda: n1.view().warnings)[0]
        second = n1.handle()
        eventually(lambda: numbers(second) == [2, 3])
        assert n1.view().warnings == ()
        assert numbers(first) == [1]


def test_replaced_handler_finishes_its_record():
    gate, inside = threading.Event(), threading.Event()

    def slow(topic, data, record):
        inside.set()
        gate.wait(WAIT)

    with cluster("n1", retry=5.0) as (n1, _):
        first = n1.handle(slow)
        publish(n1, "t", b"1")
        assert inside.wait(WAIT)
        second = n1.handle()
        publish(n1, "t", b"2")
        gate.set()
        eventually(lambda: numbers(second) == [2])
        assert numbers(first) == [1]


def test_slow_new_handler_gets_its_record_only_once():
    gate, inside, proceed, began = threading.Event(), threading.Event(), threading.Event(), []

    def slow(topic, data, record):
        began.append(record.seq)
        assert proceed.wait(WAIT)

    with cluster("n1", retry=0.1) as (n1, _):
        n1.handle(lambda topic, data, record: inside.set() or (gate.wait(WAIT) and None))
        publish(n1, "t", b"1")
        assert inside.wait(WAIT)
        second = n1.handle(slow)
        gate.set()
        publish(n1, "t", b"2")
        eventually(lambda: began == [2])
        time.sleep(0.3)  # the time after which a record of the replaced handler would be given up
        proceed.set()
        publish(n1, "t", b"3")
        eventually(lambda: numbers(second)[-1:] == [3])
        assert numbers(second) == [2, 3]


def test_replaced_handler_that_hangs_is_abandoned_after_the_retry_time():
    gate = threading.Event()
    with cluster("n1", retry=0.1) as (n1, _):
        n1.handle(lambda topic, data, record: gate.wait(WAIT) and None)
        publish(n1, "t", b"1")
        second = n1.handle()
        eventually(lambda: numbers(second) == [1])
        gate.set()
        publish(n1, "t", b"2")
        eventually(lambda: numbers(second) == [1, 2])


def test_slow_handler_uses_limited_memory_and_misses_nothing():
    gate = threading.Event()
    with cluster("n1", memory=1000) as (n1, _):
        notes = n1.handle(lambda topic, data, record: gate.wait(WAIT) and None)
        delivery = actor_of(n1.replication.delivery)
        entries = [
            (LogEntry(index, 1, COMMAND, encode_entry([encode_batch("t", 0, [b"%d" % index] + [b"x" * 90] * 4).data])), None)
            for index in range(1, 201)
        ]
        for entry in entries:
            n1.publisher.tell(Committed([entry]))
        eventually(lambda: n1.view().applied_index == 200)
        assert delivery._context.held <= 2000
        gate.set()
        eventually(lambda: len(notes) == 1000)
        assert numbers(notes) == list(range(1, 1001))


def test_actor_that_is_no_handler_causes_a_warning():
    class Plain(Actor):
        def on_receive(self, message):
            return 7

    with cluster("n1", retry=0.02) as (n1, _):
        ref = Plain.start()
        n1.replication.set_handler(ref)
        publish(n1, "t", b"1")
        assert "HandlerActor" in eventually(lambda: n1.view().warnings)[0]
        ref.stop()


# -- the buffer -----------------------------------------------------------------------------------------------------------


def test_delivery_continues_after_a_restart():
    buffer = MemoryBuffer()
    with cluster("n1", buffers={"n1": buffer}) as (n1, raft):
        notes = n1.handle()
        publish(n1, "t", b"1", b"2")
        n1.publisher.ask(Publish("t", b"3", message_id="id"), timeout=WAIT)
        eventually(lambda: len(notes) == 3)
        applied = len(raft.log)
    assert buffer.load().applied == (applied, 1) and buffer.load().topics["t"].cursor == 4
    with cluster("n1", buffers={"n1": buffer}) as (n1, raft):
        assert n1.replication.applied == (applied, 1)
        raft.log = [None] * applied
        notes = n1.handle()
        assert n1.publisher.ask(Publish("t", b"3", message_id="id"), timeout=WAIT).seq == 3
        assert publish(n1, "t", b"4") == [4]
        eventually(lambda: numbers(notes) == [4])


def test_stop_waits_for_the_handler_so_that_nothing_is_delivered_twice():
    buffer, inside, gate = MemoryBuffer(), threading.Event(), threading.Event()

    def slow(topic, data, record):
        inside.set()
        gate.wait(WAIT)

    with cluster("n1", buffers={"n1": buffer}) as (n1, _):
        n1.handle(slow)
        publish(n1, "t", b"1")
        assert inside.wait(WAIT)
        threading.Timer(0.1, gate.set).start()
        n1.replication.stop()
    assert buffer.load().topics["t"].cursor == 2


def test_retention_removes_only_delivered_records():
    gate = threading.Event()
    with cluster("n1", retain_records=10, gap=0.0) as (n1, _):
        notes = n1.handle(lambda topic, data, record: record.seq > 20 and gate.wait(WAIT) and None)
        for n in range(60):
            publish(n1, "t", b"%d" % n)
        eventually(lambda: n1.buffer.state("t").next_seq == 61)
        assert n1.buffer.state("t").first_seq <= 21
        gate.set()
        eventually(lambda: len(notes) == 60)
        publish(n1, "t", b"last")
        eventually(lambda: n1.buffer.state("t").first_seq >= 50)
        with pytest.raises(Gap):
            n1.buffer.read("t", 1, 1, 1)


def test_full_disk_removes_undelivered_records_and_the_handler_gets_a_gap(caplog):
    gate, full = threading.Event(), threading.Event()
    with cluster("n1", retain_records=10, gap=0.0, memory=1, lacks_room=full.is_set) as (n1, _):
        notes = n1.handle(lambda topic, data, record: record.seq > 20 and gate.wait(WAIT) and None)
        for n in range(60):
            publish(n1, "t", b"%d" % n)
        eventually(lambda: n1.buffer.state("t").next_seq == 61)
        assert n1.buffer.state("t").first_seq <= 21
        full.set()
        eventually(lambda: n1.buffer.state("t").first_seq == 51)
        full.clear()
        gate.set()
        eventually(lambda: numbers(notes)[-1] == 60)
        gaps = [(event.topic, event.first_missing, event.last_missing) for event in n1.events if isinstance(event, ReplicationGap)]
        assert len(gaps) == 1 and gaps[0][0] == "t" and gaps[0][2] == 50
        assert numbers(notes) == [*range(1, gaps[0][1]), *range(51, 61)]
        assert "nearly full" in caplog.text


def test_metrics_count_the_records_that_a_function_never_gets_because_of_a_full_disk():
    metrics, entered, gate, full = Metrics("n1"), threading.Event(), threading.Event(), threading.Event()
    with cluster("n1", retain_records=10, gap=0.0, lacks_room=full.is_set, metrics=metrics) as (n1, _):
        function = Notes.start(lambda topic, data, record: entered.set() or (gate.wait(WAIT) and None))
        n1.replication.add_handler(RegisterHandler(function, "billing", "node", "now"))
        publish(n1, "t", b"0")
        assert entered.wait(WAIT)  # from now on, the node keeps the records that the function has not handled
        for n in range(1, 30):
            publish(n1, "t", b"%d" % n)
        eventually(lambda: n1.buffer.state("t").next_seq == 31)
        assert n1.buffer.state("t").first_seq == 1
        full.set()
        eventually(lambda: metrics.registry.get_sample_value("coterie_undelivered_dropped_total", {"topic": "t"}) == 20)
        gate.set()
        eventually(lambda: n1.view().counters["gaps"] == 1)
        function.stop()


def test_undelivered_records_survive_a_restart():
    buffer, gate = MemoryBuffer(), threading.Event()

    def behave(topic, data, record):
        if record.seq > 20 and not gate.is_set():
            raise ValueError(data)

    with cluster("n1", buffers={"n1": buffer}, retain_records=10, gap=0.0, attempts=0) as (n1, _):
        handled = n1.handle(behave)
        for n in range(60):
            publish(n1, "t", b"%d" % n)
        eventually(lambda: numbers(handled) == list(range(1, 21)))
    with cluster("n1", buffers={"n1": buffer}, retain_records=10, gap=0.0, attempts=0) as (n1, raft):
        raft.log += [None] * buffer.applied[0]
        publish(n1, "t", b"before there is a handler")
        eventually(lambda: buffer.state("t").next_seq == 62)
        gate.set()
        notes = n1.handle(behave)
        eventually(lambda: numbers(notes) == list(range(21, 62)))


def test_without_a_handler_retention_applies_and_a_late_handler_gets_a_gap():
    with cluster("n1", retain_records=10, gap=0.0) as (n1, _):
        for n in range(50):
            publish(n1, "t", b"%d" % n)
        first = eventually(lambda: (s := n1.buffer.load().topics.get("t")) and s.next_seq == 51 and s.first_seq)
        notes = n1.handle()
        eventually(lambda: numbers(notes) == list(range(first, 51)))
        gap = n1.events[0]
        assert isinstance(gap, ReplicationGap) and (gap.topic, gap.first_missing, gap.last_missing) == ("t", 1, first - 1)


def retained(node, topic):
    """Return the number of records of the topic that the node retains."""
    state = node.buffer.state(topic)
    return state.next_seq - state.first_seq


def test_limits_apply_by_pattern_and_age_also_to_idle_topics():
    rules = [Retention("logs.*", records=5), Retention("news", age="10ms")]
    with cluster("n1", retain_records=20, retain_topics=rules, gap=0.0) as (n1, _):
        notes = n1.handle()
        for n in range(40):
            for topic in ("logs.a", "orders", "news"):
                publish(n1, topic, b"%d" % n)
        eventually(lambda: len(notes) == 120)
        eventually(lambda: [retained(n1, topic) for topic in ("logs.a", "orders", "news")] == [5, 20, 0])
        publish(n1, "news", b"again")
        eventually(lambda: n1.buffer.state("news").next_seq == 42)


def test_total_limit_shrinks_the_largest_topics_first():
    with cluster("n1", retain_total_bytes=20_000, gap=0.0) as (n1, _):
        notes = n1.handle()
        publish(n1, "small", b"x" * 100)
        for _ in range(30):
            publish(n1, "large", b"x" * 1000)
        eventually(lambda: len(notes) == 31)
        eventually(lambda: n1.buffer.state("large").next_seq == 31 and n1.buffer.size <= 20_000)
        assert retained(n1, "small") == 1 and retained(n1, "large") >= 15


def test_lower_limit_frees_stored_records_after_a_restart():
    buffer = MemoryBuffer()
    with cluster("n1", buffers={"n1": buffer}, gap=0.0) as (n1, _):
        notes = n1.handle()
        for n in range(30):
            publish(n1, "t", b"%d" % n)
        eventually(lambda: len(notes) == 30)
    with cluster("n1", buffers={"n1": buffer}, retain_records=3, gap=0.0) as (n1, _):
        n1.handle()
        eventually(lambda: retained(n1, "t") == 3)


class Trimming(MemoryBuffer):
    """Trims before each read, like a writer that doesn't know of the new handler yet."""

    trims = 3

    def read(self, topic, seq, max_bytes, max_batches):
        if self.trims:
            self.trims -= 1
            self.write(BufferWrite(trim=[(topic, self.state(topic).first_seq + 2)]))
        return super().read(topic, seq, max_bytes, max_batches)


def test_late_handler_copes_with_trimming_during_its_first_reads():
    with cluster("n1", buffers={"n1": Trimming()}, gap=0.0) as (n1, _):
        for n in range(20):
            publish(n1, "t", b"%d" % n)
        eventually(lambda: n1.buffer.state("t").next_seq == 21)
        notes = n1.handle()
        eventually(lambda: numbers(notes) == list(range(7, 21)))
        assert [(gap.first_missing, gap.last_missing) for gap in n1.events] == [(1, 2), (3, 4), (5, 6)]


class BrokenDisk(MemoryBuffer):
    def write(self, change):
        raise StorageError("the disk is gone")


def test_disk_error_is_fatal_and_reported():
    with cluster("n1", buffers={"n1": BrokenDisk()}) as (n1, _):
        n1.publisher.ask(Publish("t", b"x"), timeout=WAIT)
        (crash,) = eventually(lambda: n1.crashes)
        assert crash.fatal and isinstance(crash.error, StorageError) and crash.concern == "buffer"
        n1.crashes.clear()


# -- streams --------------------------------------------------------------------------------------------------------------


def test_stream_has_the_stored_records_from_the_cursors_on_and_then_new_ones():
    with cluster("n1") as (n1, _):
        publish(n1, "t", b"1", b"2")
        publish(n1, "u", b"1")
        eventually(lambda: {"t", "u"} <= n1.buffer.load().topics.keys())
        source = n1.replication.hub.open({"t": 2})
        got = []

        def pull():
            while (batches := source.take(5.0)) is not None:
                got.extend(batches)

        thread = threading.Thread(target=pull)
        thread.start()
        eventually(lambda: sum(b.count for b in got if b.topic == "u") == 1 and any(b.topic == "t" for b in got))
        publish(n1, "t", b"3")
        eventually(lambda: max(b.first_seq + b.count for b in got if b.topic == "t") == 4)
        source.close()
        thread.join(WAIT)
        assert not thread.is_alive()


def test_stream_sends_a_long_backlog_in_messages_of_limited_size():
    buffer = MemoryBuffer()
    data = encode_batch("t0", 0, [b"x" * (512 << 10)]).data
    for number in range(10):
        buffer.write(BufferWrite(batches=[StoredBatch(f"t{number}", 1, 1, 1, data), StoredBatch(f"t{number}", 2, 1, 2, data)]))
    stream = FollowHub(buffer, buffer.load()).open({})
    messages = list(iter(lambda: stream.take(0.0), []))
    assert sum(len(message) for message in messages) == 20
    assert all(sum(len(batch.data) for batch in message) <= 2 * READ_BYTES for message in messages)


def test_stream_has_the_shared_state_only_for_members_that_name_its_topic():
    """Earlier versions would give it to the application's handler."""
    buffer = MemoryBuffer()
    buffer.write(BufferWrite(batches=[stored("t", 1, b"1"), stored(STATE_TOPIC, 1, b"1")]))
    hub = FollowHub(buffer, buffer.load())
    for cursors, topics in (({}, {"t"}), ({STATE_TOPIC: 1}, {"t", STATE_TOPIC})):
        stream = hub.open(cursors)
        assert {batch.topic for batch in stream.take(0.0)} == topics
        hub.stored(Stored(1, {STATE_TOPIC: (1, 2)}, 0))
        assert stream.take(0.0) == []


def test_stream_skips_records_that_retention_removes_before_they_are_sent():
    buffer = Trimming()
    buffer.write(BufferWrite(batches=[stored("t", seq, b"%d" % seq) for seq in range(1, 11)]))
    stream = FollowHub(buffer, buffer.load()).open({})
    assert [batch.first_seq for batch in stream.take(0.0)] == [7, 8, 9, 10]


def test_member_that_follows_a_stream_delivers_it_and_reports_gaps():
    with cluster("n9", leader="") as (n9, _):
        notes = n9.handle()
        n9.publisher.tell(StreamedBatches([stored("t", 1, b"1", b"2"), stored("t", 1, b"1", b"2"), stored("t", 3, b"3")]))
        eventually(lambda: numbers(notes) == [1, 2, 3])
        n9.publisher.tell(StreamedBatches([stored("t", 3, b"3"), stored("t", 8, b"8"), StoredBatch("t", 9, 1, 1, b"garbage")]))
        eventually(lambda: numbers(notes) == [1, 2, 3, 8])
        assert [(gap.first_missing, gap.last_missing) for gap in n9.events] == [(4, 7)]
        assert n9.view().counters["stream_malformed"] == 1
        eventually(lambda: (topic := n9.buffer.load().topics.get("t")) and (topic.first_seq, topic.next_seq) == (8, 9))


def test_member_that_joins_the_quorum_after_a_stream_delivers_nothing_twice():
    buffer = MemoryBuffer()
    entries = [LogEntry(n, 1, COMMAND, encode_entry([encode_batch("t", 0, [b"%d" % n]).data])) for n in range(1, 7)]
    with cluster("n9", leader="", buffers={"n9": buffer}) as (n9, _):
        notes = n9.handle()
        n9.publisher.tell(StreamedBatches([stored("t", n, b"%d" % n, index=n) for n in range(1, 5)]))
        eventually(lambda: numbers(notes) == [1, 2, 3, 4])
        n9.publisher.tell(Committed([(entry, None) for entry in entries[:2]]))
        eventually(lambda: n9.view().applied_index == 2)
    assert buffer.load().applied == (0, 0)  # only once the state machine has caught up with the stream
    with cluster("n9", leader="", buffers={"n9": buffer}) as (n9, _):
        notes = n9.handle()
        n9.publisher.tell(Committed([(entry, None) for entry in entries]))
        eventually(lambda: numbers(notes) == [5, 6])
        eventually(lambda: buffer.load().applied == (6, 1))
        assert [b.data for b in buffer.read("t", 1, 1 << 20, 9)] == [stored("t", n, b"%d" % n).data for n in range(1, 7)]


@pytest.mark.parametrize("limits", [{"retain_records": 2}, {"retain_bytes": 1}])
def test_former_server_that_followed_a_stream_keeps_the_numbers_of_the_log(limits):
    buffer = MemoryBuffer()
    entries = [(LogEntry(n, 1, COMMAND, encode_entry([encode_batch("t", 0, [b"%d" % n]).data])), None) for n in range(1, 7)]
    with cluster("n9", leader="", buffers={"n9": buffer}, **limits) as (n9, _):
        n9.publisher.tell(Committed(entries[:2]))
        eventually(lambda: buffer.applied == (2, 1))
        n9.publisher.tell(StreamedBatches([stored("t", n, b"%d" % n, index=n) for n in range(3, 7)]))
        eventually(lambda: buffer.state("t").first_seq >= 5)
    with cluster("n9", leader="", buffers={"n9": buffer}, **limits) as (n9, _):
        n9.publisher.tell(Committed(entries[2:]))
        eventually(lambda: buffer.applied == (6, 1))
        assert buffer.state("t").next_seq == 7


def test_broken_stream_is_reopened_with_the_current_cursors():
    opened = []

    def open_stream(*arguments):
        opened.append(arguments)
        return SimpleNamespace(close=lambda: None)

    buffer = MemoryBuffer()
    buffer.write(BufferWrite(batches=[stored("t", 1, b"1")]))
    with cluster("n9", leader="", buffers={"n9": buffer}, follow_link=open_stream) as (n9, _):
        n9.replication.follower.tell(Topology(leader_id="n1", in_quorum=False))
        eventually(lambda: opened)
        assert opened[0][:2] == ("n1", {"t": 2})
        opened[0][2]([stored("t", 2, b"2")])
        eventually(lambda: n9.buffer.load().topics["t"].next_seq == 3)
        opened[0][3](None)
        eventually(lambda: len(opened) == 2)
        assert opened[1][:2] == ("n1", {"t": 3})
        n9.replication.follower.tell(Topology(leader_id="n1", in_quorum=True))

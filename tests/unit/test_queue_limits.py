"""Every queue has a limit in bytes, which a few large items reach."""

from __future__ import annotations

import contextlib
import io
import logging
import socket
import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest

from coterie import Cluster, DeadLettered, EventsMissed, HandlerActor, Indeterminate, NoQuorum, Overloaded, Publish, Read, Subscribe, Write
from coterie.actors import event_bus, tracing
from coterie.actors.buffer.contract import StoredBatch
from coterie.actors.delivery import reads
from coterie.actors.event_bus import Emit, EventBus, GetMissed
from coterie.actors.management import node_api
from coterie.actors.messages import RegisterHandler
from coterie.actors.replication import following
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.logs import BackgroundHandler
from coterie.node import requests
from coterie.node.ipc import connection, telemetry
from coterie.sdk.link.requests import _memory
from coterie.transport import background, logs
from coterie.transport.quota import Quota
from tests.support.cores.actors import actor_of
from tests.support.cores.publishing import publish
from tests.support.cores.replication import Notes, cluster
from tests.support.processes.services import ALONE
from tests.support.waiting import eventually

WAIT = 30.0
MIB = 1 << 20


@pytest.fixture
def gate():
    gate = threading.Event()
    yield gate
    gate.set()


def test_a_quota_counts_items_and_bytes_and_never_refuses_the_only_item():
    quota = Quota(2, 10)
    assert [quota.take(50), quota.take(1)] == [True, False]
    quota.release(50)
    assert [quota.take(6), quota.take(6), quota.take(4), quota.take(0)] == [True, False, True, False]


# -- delivery -------------------------------------------------------------------------------------------------------------


def test_a_backlog_in_many_topics_is_read_within_the_memory_limit(gate):
    with cluster("n1", memory=30_000) as (n1, _):
        for n in range(50):
            publish(n1, f"t{n}", b"x" * 10_000)
        eventually(lambda: n1.buffer.state("t49").next_seq == 2)
        notes = n1.handle(lambda topic, data, record: gate.wait(WAIT))
        n1.view()
        assert 0 < actor_of(n1.replication.delivery)._context.held < 41_000
        gate.set()
        eventually(lambda: len(notes) == 50)


def test_failing_topics_leave_their_memory_to_the_others():
    def behave(topic, data, record):
        if topic.startswith("bad"):
            raise ValueError("no")

    with cluster("n1", memory=15_000, attempts=0, retry=WAIT * 10) as (n1, _):
        notes = n1.handle(behave)
        for topic in ("bad1", "bad2", "bad3", "good"):
            publish(n1, topic, b"x" * 10_000)
        eventually(lambda: [topic for topic, _, _ in notes] == ["good"])


def test_handlers_that_hang_share_one_memory_limit_and_delay_no_other(gate):
    with cluster("n1", memory=50_000) as (n1, _), contextlib.ExitStack() as stack:
        refs = [*(Notes.start(lambda topic, data, record: gate.wait(WAIT)) for _ in range(10)), Notes.start()]
        for n, ref in enumerate(refs):
            stack.callback(ref.stop)
            n1.replication.add_handler(RegisterHandler(ref, f"f{n}", "process", "now", f"t{n}"))
        stack.callback(gate.set)
        for n in range(11):
            for _ in range(5):
                publish(n1, f"t{n}", b"x" * 10_000)
        eventually(lambda: len(actor_of(refs[10]).seen) == 5)
        assert actor_of(n1.replication.delivery)._context.held < 100_000 + 11 * 10_100
        gate.set()
        eventually(lambda: all(len(actor_of(ref).seen) == 5 for ref in refs))


def test_a_member_reads_the_leaders_stream_no_faster_than_it_stores(monkeypatch):
    monkeypatch.setattr(following, "MAX_UNSTORED", 3 * MIB)
    opened, received, checks, ends = [], [], [], {}
    follower = following.StreamFollower.start(
        "n9",
        lambda *arguments: opened.append(arguments) or SimpleNamespace(close=lambda: None),
        lambda: checks.append(len(received)) or dict(ends),
        received.append,
    )
    try:
        follower.tell(Topology(leader_id="n1"))
        on_batches = eventually(lambda: opened)[0][2]
        stream = threading.Thread(target=lambda: [on_batches([StoredBatch("t", seq, 1, seq, b"x" * MIB)]) for seq in range(1, 9)])
        stream.start()
        eventually(lambda: checks[-2:] == [3, 3])
        ends["t"] = 9
        stream.join(WAIT)
        assert len(received) == 8
    finally:
        follower.stop()


# -- requests -------------------------------------------------------------------------------------------------------------


class Hanging(HandlerActor):
    def __init__(self, gate):
        super().__init__()
        self.gate = gate

    def handle_write(self, op, request):
        self.gate.wait(WAIT)
        return b"done"

    handle_read = handle_write


@pytest.mark.parametrize("request_of", [Write, partial(Read, consistency="linearizable")], ids=["write", "read"])
def test_requests_that_wait_for_a_leader_are_limited(monkeypatch, request_of):
    for module in (requests, reads):
        monkeypatch.setattr(module, "MAX_WAITING_BYTES", 3 * MIB)
    with Cluster(handler=SimpleNamespace(handle_read=lambda op, request: b""), **ALONE | {"bootstrap": False}) as node:
        waiting = [node.ref.ask(request_of("w", b"x" * MIB, timeout=WAIT), block=False) for _ in range(3)]
        with pytest.raises(Overloaded, match="reads wait on this node: 2 with 2 MiB"):
            waiting[2].get(timeout=WAIT)
    assert [type(answer.error) for answer in waiting[:2]] == [NoQuorum, NoQuorum]


@pytest.mark.parametrize("request_of", [Write, Read, partial(Read, consistency="local")], ids=["write", "read", "local read"])
def test_requests_past_their_deadline_do_not_pile_up_at_a_handler_that_hangs(monkeypatch, gate, request_of):
    monkeypatch.setattr(requests, "MAX_WAITING_BYTES", 3 * MIB)
    monkeypatch.setattr(reads, "MAX_WAITING_BYTES", 3 * MIB)
    handler = Hanging.start(gate)
    with Cluster(handler=handler, **ALONE) as node:
        node.publish("t", b"there is a leader")
        for _ in range(2):
            with pytest.raises((Indeterminate, Overloaded), match=r"within (its|the) deadline"):
                node.ref.ask(request_of("w", b"x" * MIB, timeout=0.05), timeout=WAIT)
        with pytest.raises(Overloaded, match="wait for the handler"):
            node.ref.ask(request_of("w", b"x" * MIB, timeout=WAIT))
        gate.set()
        assert node.write("w", b"") == b"done"
        assert node.ref.ask(request_of("w", b"x" * MIB, timeout=WAIT)) == b"done"
    handler.stop()


def test_headers_count_towards_the_requests_that_wait_for_a_node():
    assert _memory(Publish("t", b"", headers={"large": "x" * MIB})) > MIB


def test_large_answers_do_not_pile_up_for_a_process_that_does_not_read(monkeypatch):
    monkeypatch.setattr(connection, "MAX_UNREAD", 3 * MIB)
    asked = []
    ends = socket.socketpair()
    node = connection.Connection(ends[0], "node", lambda message, reply: asked.append(message) or b"x" * MIB, lambda *_: None)
    process = connection.Connection(ends[1], "process", lambda *_: None, lambda *_: None)
    node.start()
    process._writer.start()
    answers = [LightFuture() for _ in range(20)]
    for answer in answers:
        process.ask(Read("r", b""), answer)
    eventually(lambda: len(asked) == 20)
    assert node.unsent < 5 * MIB
    process._reader.start()
    eventually(lambda: all(answer.done for answer in answers))
    for end in (node, process):
        end.close()
        end.wait_closed()
    assert answers[0].get() == b"x" * MIB and isinstance(answers[10].error, Indeterminate)


def test_a_forward_stream_ends_if_its_peer_reads_no_replies(monkeypatch):
    monkeypatch.setattr(node_api, "MAX_UNSENT_BYTES", 3 * MIB)
    session = node_api.ForwardSession("n2")
    for number in range(10):
        session.reply(number, b"x" * MIB, None)
    assert len(list(session.replies())) == 2


# -- events, log records and spans ----------------------------------------------------------------------------------------


def test_large_events_are_counted_as_missed(monkeypatch, gate):
    class Listener(HandlerActor):
        def on_message(self, message):
            gate.wait(WAIT)

    monkeypatch.setattr(event_bus, "MAX_BYTES", 3 * MIB)
    bus, listener = EventBus.start("n1"), Listener.start()
    listener.tell("hang")
    stream = bus.ask(Subscribe(None, 1000))
    bus.ask(Subscribe(listener, 1000))
    for number in range(10):
        bus.tell(Emit(DeadLettered(time.time(), 1, reason="x" * MIB, letter=number)))
    assert bus.ask(GetMissed()) == 2 * 7
    assert [stream.get(0).letter for _ in range(3)] == [0, 1, 2]
    missed = stream.get(0)
    assert isinstance(missed, EventsMissed) and missed.count == 7
    bus.ask(Emit(DeadLettered(time.time(), 1, reason="x" * MIB, letter=10)))
    assert stream.get(0).letter == 10
    gate.set()
    for ref in (bus, listener):
        ref.stop()


def large_record():
    return logging.LogRecord("coterie.test", logging.WARNING, __file__, 0, "x" * MIB, (), None)


@pytest.mark.parametrize("queue", ["log", "log writer", "spans"])
def test_large_log_records_and_spans_are_dropped_and_counted(monkeypatch, gate, queue):
    monkeypatch.setattr(background, "MAX_BYTES", 3 * MIB)
    monkeypatch.setattr(logs, "backlog", logs.LogBacklog())
    busy = threading.Event()

    def hang(*_):
        busy.set()
        gate.wait(WAIT)

    if queue == "log":
        made = logs.LogBacklog()
        item, put = (SimpleNamespace(handle=hang, warning=lambda *_: None), large_record()), made.put
    elif queue == "log writer":
        made = BackgroundHandler(SimpleNamespace(write=hang, flush=lambda: None))
        item, put = large_record(), made.emit
    else:
        made = tracing._FinishedSpans()
        item, put = SimpleNamespace(is_recording=lambda: True, end=hang, attributes={"coterie.op": "x" * MIB}), made.put
    put(item)
    assert busy.wait(WAIT)
    for _ in range(10):
        put(item)
    assert made.dropped == 8


def test_a_node_without_a_process_keeps_the_latest_log_records_that_fit(monkeypatch):
    monkeypatch.setattr(telemetry, "MAX_WAITING_BYTES", 3 * MIB)
    output = io.StringIO()
    forwarder = telemetry.LogForwarder(logging.StreamHandler(output))
    forwarder.start(lambda message: False)
    for number in range(10):
        forwarder.emit(logging.makeLogRecord({"msg": f"{number}" + "x" * MIB}))
    forwarder.close()
    assert [line[0] for line in output.getvalue().splitlines()] == ["8", "9"]

"""Following a leader of go-cluster: delivery to the handler, and acknowledgements."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.errors import Unreachable
from coterie.actors.handler import HandlerActor, Record
from coterie.actors.handler_messages import SetHandler
from coterie.actors.messages import ClusterStatus
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.node.gocluster import follower as foreign
from coterie.node.gocluster.follower import FROM, REMEMBERED, ForeignFollower, ReceivedSeqs
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

PATIENCE = 10.0


def led(term: int = 3, leader: str = "g1", in_quorum: bool = True) -> Topology:
    return Topology(term=term, leader_id=leader, in_quorum=in_quorum, mgmt_addr={"g1": "h:1", "g2": "h:2"}, foreign=frozenset(("g1", "g2")))


class Stream:
    def __init__(self, address: str, on_record: Any, on_closed: Any) -> None:
        self.address, self.send, self.end = address, on_record, on_closed
        self.closed = threading.Event()

    def close(self) -> None:
        self.closed.set()


class Link:
    """Fakes the connection to a leader."""

    def __init__(self) -> None:
        self.streams: queue.SimpleQueue[Stream] = queue.SimpleQueue()
        self.acks: queue.SimpleQueue[tuple[str, str, int]] = queue.SimpleQueue()
        self.asked: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.refuse_acks = 0
        self.leader = ""

    def subscribe(self, address: str, on_record: Any, on_closed: Any) -> Stream:
        stream = Stream(address, on_record, on_closed)
        self.streams.put(stream)
        return stream

    def ack(self, address: str, subscriber: str, topic: str, seq: int, timeout: float) -> LightFuture:
        future = LightFuture()
        if self.refuse_acks:
            self.refuse_acks -= 1
            future.fail(Unreachable("gone"))
        else:
            self.acks.put((address, topic, seq))
            future.set(True)
        return future

    def status(self, address: str, timeout: float) -> LightFuture:
        self.asked.put(address)
        future = LightFuture()
        future.set(ClusterStatus(True, 5, self.leader, "", ()))
        return future


class Handler(HandlerActor):
    def __init__(self, received: queue.SimpleQueue[tuple[str, bytes, Record]], gate: threading.Event) -> None:
        super().__init__()
        self.received, self.gate, self.failed = received, gate, False

    def handle_sync(self, topic: str, data: bytes, record: Record | None = None) -> None:
        assert record is not None
        self.gate.wait(PATIENCE)
        if data == b"fail" and not self.failed:
            self.failed = True
            raise ValueError("not yet")
        self.received.put((topic, data, record))


class Setup:
    def __init__(self, retry: float = 0.1) -> None:
        self.link, self.leaders = Link(), queue.SimpleQueue[tuple[int, str]]()
        self.received: queue.SimpleQueue[tuple[str, bytes, Record]] = queue.SimpleQueue()
        self.gate = threading.Event()
        self.gate.set()
        self.handler = Handler.start(self.received, self.gate)
        self.follower = ForeignFollower.start("n1", self.link, lambda *leader: self.leaders.put(leader), retry=retry)

    def stream(self) -> Stream:
        return self.link.streams.get(timeout=PATIENCE)

    def follow(self) -> Stream:
        self.follower.tell(SetHandler(self.handler))
        self.follower.tell(led())
        return self.stream()

    def received_data(self, n: int) -> list[bytes]:
        return [self.received.get(timeout=PATIENCE)[1] for _ in range(n)]

    def wait_for_ack(self, topic: str, seq: int) -> None:
        """Wait until `seq` is acknowledged. No later record may be acknowledged before."""
        while (ack := self.link.acks.get(timeout=PATIENCE))[1:] != (topic, seq):
            assert ack[1] != topic or ack[2] < seq

    def close(self) -> None:
        self.gate.set()
        self.follower.stop()
        self.handler.stop()


@pytest.fixture
def setup(request: pytest.FixtureRequest) -> Iterator[Setup]:
    setup = Setup(*getattr(request, "param", ()))
    yield setup
    setup.close()


def test_records_reach_the_handler_once_marked_with_their_origin_and_are_acknowledged(setup: Setup) -> None:
    stream = setup.follow()
    assert stream.address == "h:1"
    for seq in (1, 2, 2, 1, 3):
        stream.send("t", b"%d" % seq, seq)
    got = [setup.received.get(timeout=PATIENCE) for _ in range(3)]
    assert [(topic, data, r.seq, r.index, r.headers) for topic, data, r in got] == [
        ("t", b"%d" % seq, 0, 0, {FROM: f"g1 3 {seq}"}) for seq in (1, 2, 3)
    ]
    setup.wait_for_ack("t", 3)
    assert setup.received.empty()


def test_late_record_is_handled_and_does_not_lower_the_acknowledgement(setup: Setup) -> None:
    stream = setup.follow()
    stream.send("t", b"5", 5)
    assert setup.received_data(1) == [b"5"]
    setup.wait_for_ack("t", 5)
    stream.send("t", b"4", 4)
    assert setup.received_data(1) == [b"4"]
    stream.send("t", b"5", 5)
    setup.wait_for_ack("t", 5)


def test_failed_record_is_retried_and_blocks_later_acknowledgements(setup: Setup) -> None:
    stream = setup.follow()
    for seq, data in enumerate((b"1", b"fail", b"3"), 1):
        stream.send("t", data, seq)
    got = [setup.received.get(timeout=PATIENCE) for _ in range(3)]
    assert [(data, record.attempt) for _, data, record in got] == [(b"1", 1), (b"fail", 2), (b"3", 1)]
    setup.wait_for_ack("t", 3)


def test_broken_stream_is_reopened_and_continues_with_unhandled_records(setup: Setup) -> None:
    stream = setup.follow()
    setup.gate.clear()
    for seq in (1, 2, 3):
        stream.send("t", b"%d" % seq, seq)
    stream.end(Unreachable("gone"))
    again = setup.stream()
    stream.send("t", b"of a stream that is over", 9)
    setup.gate.set()
    for seq in (1, 2, 3):
        again.send("t", b"%d" % seq, seq)
    assert sorted(set(setup.received_data(3))) == [b"1", b"2", b"3"]
    setup.wait_for_ack("t", 3)
    assert setup.received.empty()


def test_leader_without_a_stream_is_logged_once_with_the_likely_reason(setup: Setup, caplog: pytest.LogCaptureFixture) -> None:
    setup.follow().end(Unreachable("it speaks HTTP"))
    setup.stream().end(Unreachable("it speaks HTTP"))
    setup.stream()
    actor: Any = actor_of(setup.follower)
    assert actor.counters["foreign streams ended"] == 2
    warnings = [record.getMessage() for record in caplog.records if "MgmtProto" in record.getMessage()]
    assert len(warnings) == 1
    assert "g1" in warnings[0]
    assert "it speaks HTTP" in warnings[0]


@pytest.mark.parametrize("setup", [(PATIENCE,)], indirect=True, ids=["slow retries"])
def test_records_dropped_with_a_stream_are_not_acknowledged(setup: Setup) -> None:
    """The handler has processed 1 and failed on 2 when the stream breaks.

    If more than 1 were acknowledged, the leader would never send 2 and 3 again.
    """
    setup.link.refuse_acks = 1000  # no acknowledgement arrives before the stream breaks
    stream = setup.follow()
    setup.gate.clear()
    for seq, data in enumerate((b"1", b"fail", b"3"), 1):
        stream.send("t", data, seq)
    setup.gate.set()
    assert setup.received_data(1) == [b"1"]
    actor: Any = actor_of(setup.follower)
    eventually(lambda: actor.counters["foreign handler errors"], within=PATIENCE)
    stream.end(Unreachable("gone"))
    again = setup.stream()
    setup.link.refuse_acks = 0
    again.send("t", b"1", 1)
    assert setup.link.acks.get(timeout=PATIENCE) == ("h:1", "t", 1)


class WithoutRepr(ValueError):
    def __repr__(self) -> str:
        raise RuntimeError("no")

    __str__ = __repr__


def test_exception_without_a_text_is_handled_like_others(setup: Setup) -> None:
    raised = threading.Event()

    class Bad(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            if not raised.is_set():
                raised.set()
                raise WithoutRepr

    handler = Bad.start()
    setup.follower.tell(SetHandler(handler))
    setup.follower.tell(led())
    setup.stream().send("t", b"1", 1)
    try:
        setup.wait_for_ack("t", 1)
    finally:
        handler.stop()
    actor: Any = actor_of(setup.follower)
    assert not actor._actor_restarts


def test_failed_acknowledgement_is_sent_again(setup: Setup) -> None:
    setup.link.refuse_acks = 2
    setup.follow().send("t", b"1", 1)
    setup.wait_for_ack("t", 1)


def test_new_term_restarts_the_numbers(setup: Setup) -> None:
    first = setup.follow()
    first.send("t", b"old", 1)
    assert setup.received_data(1) == [b"old"]
    setup.follower.tell(led(term=4))
    assert first.closed.wait(PATIENCE)
    setup.stream().send("t", b"new", 1)
    assert setup.received_data(1) == [b"new"]
    setup.follower.tell(Topology(term=5, leader_id="n1", leads=True, in_quorum=True))
    setup.follower.tell(led(term=6, leader="g2"))
    assert setup.stream().address == "h:2"


def test_without_a_handler_no_stream_is_opened(setup: Setup) -> None:
    setup.follower.tell(led())
    assert setup.follower.ask(SetHandler(None), timeout=PATIENCE) is None
    assert setup.link.streams.empty()
    setup.follower.tell(SetHandler(setup.handler))
    stream = setup.stream()
    setup.handler.stop()
    stream.send("t", b"1", 1)
    assert stream.closed.wait(PATIENCE)
    assert setup.link.acks.empty()
    setup.handler = Handler.start(setup.received, setup.gate)
    setup.follower.tell(SetHandler(setup.handler))
    setup.stream().send("t", b"1", 1)
    assert setup.received_data(1) == [b"1"]
    setup.wait_for_ack("t", 1)


def test_slow_handler_uses_limited_memory(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(foreign, "MOST_HELD", 1000)
    stream = setup.follow()
    setup.gate.clear()
    for seq in range(1, 12):
        stream.send("t", b"x" * 100, seq)
    assert stream.closed.wait(PATIENCE)
    monkeypatch.setattr(foreign, "MOST_HELD", 1 << 20)
    again = setup.stream()
    setup.gate.set()
    for seq in range(1, 12):
        again.send("t", b"x" * 100, seq)
    setup.wait_for_ack("t", 11)
    assert len(setup.received_data(11)) == 11


def test_malformed_records_are_counted_and_skipped(setup: Setup) -> None:
    stream = setup.follow()
    for nonsense in (("", b"", 0), ("t", b"x", 0), ("", b"x", 1)):
        stream.send(*nonsense)
    stream.send("t", b"1", 1)
    assert setup.received_data(1) == [b"1"]
    actor: Any = actor_of(setup.follower)
    assert actor.counters["foreign records not understood"] == 3


def test_member_outside_the_quorum_asks_for_the_leader(setup: Setup) -> None:
    setup.link.leader = "g2"
    setup.follower.tell(led(term=0, leader="", in_quorum=False))
    assert setup.link.asked.get(timeout=PATIENCE) == "h:1"
    assert setup.leaders.get(timeout=PATIENCE) == (5, "g2")
    assert setup.link.asked.get(timeout=PATIENCE) == "h:2"  # it asks another node each time, until a coterie node leads
    for settled in (Topology(term=6, leader_id="n2", mgmt_addr={"g1": "h:1"}, foreign=frozenset(("g1",))), led(in_quorum=True)):
        setup.follower.tell(settled)
        assert setup.follower.ask(SetHandler(None), timeout=PATIENCE) is None
        actor: Any = actor_of(setup.follower)
        assert actor._ask_at is None


@given(st.lists(st.integers(1, 50), max_size=200))
def test_each_number_is_accepted_once(seqs: list[int]) -> None:
    taken = ReceivedSeqs()
    assert [seq for seq in seqs if taken.add(seq)] == list(dict.fromkeys(seqs))


def test_number_of_remembered_sequence_numbers_is_limited() -> None:
    taken = ReceivedSeqs()
    once: Callable[[int], bool] = taken.add
    assert all(once(seq) for seq in range(1, 4 * REMEMBERED))
    assert len(taken._seen) <= 2 * REMEMBERED
    assert not once(1)
    assert not once(taken.highest - REMEMBERED + 1)
    taken.forget(taken.highest)
    assert once(taken.highest)


def test_stream_is_reopened_after_a_crash(setup: Setup) -> None:
    stream = setup.follow()
    stream.send("t", None, 1)  # not bytes: the follower crashes on it
    again = setup.stream()
    assert stream.closed.is_set()
    again.send("t", b"1", 1)
    assert setup.received_data(1) == [b"1"]
    setup.wait_for_ack("t", 1)

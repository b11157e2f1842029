"""Subscribers of go-cluster: the first record, repetitions, and slow subscribers."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import Stored
from coterie.actors.errors import AlreadyMember, InvalidRequest, NotLeader, Overloaded, Unreachable
from coterie.actors.management.subscriptions import MAX_KNOWN, SHOWN, STALLED, Subscription, Subscriptions, Tail
from coterie.actors.replication.messages import Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.node.peers import Peers
from coterie.proto.record_batch import encode_batch

LEADS = Topology(term=2, leader_id="n1", leads=True)
FOLLOWS = Topology(term=3, leader_id="n2", mgmt_addr={"n2": "h:2"})


class RecordedMetrics(ReplicationMetrics):
    def __init__(self) -> None:
        self.acks: dict[tuple[str, str], int] = {}
        self.lags: dict[tuple[str, str], int] = {}
        self.streams = 0

    def acked(self, node: str, topic: str, n: int, seq: int) -> None:
        self.acks[node, topic] = seq

    def lag(self, node: str, topic: str, n: int, slow: bool = False) -> None:
        self.lags[node, topic] = n

    def foreign_subscribers(self, n: int) -> None:
        self.streams = n

    def peer_gone(self, node: str) -> None:
        for table in (self.acks, self.lags):
            for key in [key for key in table if key[0] == node]:
                del table[key]


class Setup:
    """The buffer of a leader with its subscriptions. The test advances the clock."""

    def __init__(self, window: int = 100) -> None:
        self.now, self.metrics, self.buffer = 1000.0, RecordedMetrics(), MemoryBuffer()
        self.hub = self.another(window)
        self.hub.set_topology(LEADS)

    def another(self, window: int = 100) -> Subscriptions:
        return Subscriptions(self.buffer, self.buffer.load(), window=window, retry=1.5, metrics=self.metrics, clock=lambda: self.now)

    def publish(self, topic: str, *records: bytes) -> None:
        first = (self.buffer.load().topics[topic].next_seq if topic in self.buffer.load().topics else 0) or 1
        data = encode_batch(topic, 0, list(records)).data
        self.buffer.write(BufferWrite(batches=[StoredBatch(topic, first, len(records), 1, data)]))
        self.hub.stored(self.stored(topic))

    def stored(self, topic: str) -> Stored:
        state = self.buffer.load().topics[topic]
        return Stored(1, {topic: (state.first_seq, state.next_seq)}, 0)

    def trim(self, topic: str, below: int) -> None:
        self.buffer.write(BufferWrite(trim=[(topic, below)]))
        self.hub.stored(self.stored(topic))


def seqs(stream: Subscription, topic: str = "t") -> list[int]:
    """Return the sequence numbers of `topic` that are available now."""
    got = []
    while records := stream.take(0):
        got += [record.seq for record in records if record.topic == topic]
    return got


def test_new_subscriber_gets_the_retained_records_and_then_all_in_order() -> None:
    setup = Setup()
    setup.publish("t", b"1", b"2")
    stream = setup.hub.open("g1")
    setup.publish("t", b"3")
    setup.publish("u", b"x")
    got = (stream.take(0) or []) + (stream.take(0) or [])
    assert sorted(got) == [("t", b"1", 1), ("t", b"2", 2), ("t", b"3", 3), ("u", b"x", 1)]
    assert stream.take(0) == []


def test_known_subscriber_continues_after_its_acknowledgement_also_on_the_next_leader() -> None:
    setup = Setup()
    setup.publish("t", b"1", b"2", b"3")
    first = setup.hub.open("g1")
    assert seqs(first) == [1, 2, 3]
    setup.hub.ack("g1", "t", 2)
    first.close()
    assert seqs(setup.hub.open("g1")) == [3]

    next_leader = setup.another()
    next_leader.set_topology(FOLLOWS)
    for moved in setup.hub.take_moved():
        next_leader.heard(*moved)
    assert setup.hub.take_moved() == []
    next_leader.set_topology(LEADS)
    assert seqs(next_leader.open("g1")) == [3]


def test_node_that_has_restarted_learns_the_positions_of_idle_subscribers() -> None:
    """Otherwise subscribers would get all retained records again after the nodes were restarted one by one."""
    setup = Setup()
    setup.publish("t", b"1", b"2", b"3")
    setup.hub.ack("g1", "t", 2)
    nodes = {"h:2": setup.another()}
    client: Any = SimpleNamespace(ack=lambda address, name, topic, seq, timeout: nodes[address].heard(name, topic, seq))
    peers = Peers("n1", client, None)
    peers.topology = Topology(term=2, leader_id="n1", leads=True, grpc_addr={"n1": "h:1", "n2": "h:2"})
    peers.replication = SimpleNamespace(subscriptions=setup.hub)  # type: ignore[assignment]
    peers.tidy()
    restarted = nodes["h:2"] = setup.another()
    peers.tidy()
    restarted.set_topology(LEADS)
    assert seqs(restarted.open("g1")) == [3]


def test_positions_are_repeated_in_turn() -> None:
    setup = Setup()
    setup.publish("t", b"1")
    for name in ("a", "b", "c"):
        setup.hub.ack(name, "t", 1)
    turns = [[name for name, _, _ in setup.hub.take_repeated(2)] for _ in range(4)]
    assert turns == [["a", "b"], ["c"], ["a", "b"], ["c"]]
    setup.hub.set_topology(FOLLOWS)
    assert setup.hub.take_repeated(2) == []


def test_subscriber_without_a_name_starts_at_the_end_and_gets_no_repetitions() -> None:
    setup = Setup(window=2)
    setup.publish("t", b"1")
    stream = setup.hub.open("")
    assert seqs(stream) == []
    setup.publish("t", b"2", b"3", b"4", b"5")
    setup.publish("new", b"1")
    assert {(r.topic, r.seq) for r in [*(stream.take(0) or []), *(stream.take(0) or [])]} == {("t", n) for n in (2, 3, 4, 5)} | {("new", 1)}
    setup.now += 100
    assert seqs(stream) == []
    setup.hub.ack("", "t", 5)
    assert setup.hub.counters()["acks not understood"] == 1


def test_unacknowledged_records_are_repeated_only_to_their_subscriber() -> None:
    setup = Setup()
    slow, quick = setup.hub.open("slow"), setup.hub.open("quick")
    setup.publish("t", b"1", b"2", b"3")
    assert seqs(slow) == seqs(quick) == [1, 2, 3]
    setup.hub.ack("quick", "t", 3)
    setup.hub.ack("slow", "t", 1)
    setup.now += 1.4
    assert seqs(slow) == seqs(quick) == []
    setup.now += 0.2
    assert seqs(slow) == [2, 3]
    assert seqs(quick) == []
    assert setup.hub.counters()["records sent again"] == 2
    setup.hub.ack("slow", "t", 3)
    setup.now += 5
    assert seqs(slow) == []
    assert setup.metrics.acks == {("quick", "t"): 3, ("slow", "t"): 3}
    assert setup.metrics.lags == {("quick", "t"): 0, ("slow", "t"): 0}


def test_subscriber_that_acknowledges_nothing_is_disconnected_and_delays_no_other() -> None:
    setup = Setup(window=10)
    stalled, quick = setup.hub.open("stalled"), setup.hub.open("quick")
    setup.publish("t", *[b"x"] * 50)
    assert seqs(stalled) == list(range(1, 11))
    for done in range(0, 50, 10):
        assert seqs(quick) == list(range(done + 1, done + 11))
        setup.hub.ack("quick", "t", done + 10)
    assert setup.metrics.lags == {("stalled", "t"): 50, ("quick", "t"): 0}
    for _ in range(STALLED):
        setup.now += 1.6
        assert seqs(stalled) == list(range(1, 11))
    setup.now += 1.6
    assert stalled.take(0) is None
    assert isinstance(stalled.reason, Overloaded)
    assert setup.hub.counters()["streams stalled"] == 1
    again = setup.hub.open("stalled")
    assert seqs(again)[0] == 1


def test_records_removed_before_a_slow_subscriber_got_them_are_counted() -> None:
    setup = Setup(window=2)
    stream = setup.hub.open("g1")
    for _ in range(6):
        setup.publish("t", b"x")
    assert seqs(stream) == [1, 2]
    setup.hub.ack("g1", "t", 1)
    setup.trim("t", 5)
    setup.now += 2
    assert seqs(stream) == [5, 6]
    assert setup.hub.counters()["records passed by retention"] == 3
    setup.hub.ack("g1", "t", 6)
    setup.trim("t", 6)
    assert seqs(setup.hub.open("new")) == [6]  # records removed before its start don't count
    assert setup.hub.counters()["records passed by retention"] == 3


def test_removed_records_do_not_count_as_lag_of_a_subscriber_that_can_never_get_them() -> None:
    setup = Setup()
    setup.publish("t", *[b"x"] * 5)
    setup.hub.open("early")
    assert setup.metrics.lags == {("early", "t"): 5}
    setup.trim("t", 6)
    setup.hub.open("late")
    assert setup.metrics.lags == {("early", "t"): 0, ("late", "t"): 0}


def test_acknowledgements_are_cumulative_and_limited_to_the_last_record() -> None:
    setup = Setup()
    setup.publish("t", b"1", b"2")
    setup.hub.ack("g1", "t", 2)
    setup.hub.ack("g1", "t", 1)
    setup.hub.ack("g1", "t", 1 << 60)
    setup.hub.ack("g1", "never published", 5)
    assert setup.metrics.acks == {("g1", "t"): 2}
    setup.publish("t", b"3")
    assert seqs(setup.hub.open("g1")) == [3]
    assert setup.metrics.lags == {("g1", "t"): 1}


def test_node_that_does_not_lead_refuses_subscribers_and_names_the_leader() -> None:
    setup = Setup()
    setup.publish("t", b"1")
    stream = setup.hub.open("g1")
    assert setup.metrics.streams == 1
    setup.hub.set_topology(FOLLOWS)
    assert stream.take(0) is None
    assert isinstance(stream.reason, NotLeader)
    assert setup.metrics.streams == 0
    for refused in (lambda: setup.hub.open("g1"), lambda: setup.hub.ack("g1", "t", 1)):
        with pytest.raises(NotLeader) as error:
            refused()
        assert (error.value.leader_id, error.value.leader_addr) == ("n2", "h:2")


def test_second_stream_with_the_same_name_replaces_the_first() -> None:
    setup = Setup()
    first = setup.hub.open("g1")
    second = setup.hub.open("g1")
    assert first.take(0) is None
    assert isinstance(first.reason, AlreadyMember)
    first.close()
    setup.publish("t", b"1")
    assert seqs(second) == [1]
    assert setup.metrics.streams == 1


def test_number_of_known_subscribers_is_limited_and_old_ones_are_removed_from_the_metrics() -> None:
    setup = Setup()
    setup.publish("t", b"1")
    for number in range(MAX_KNOWN):
        setup.hub.open(f"s{number}").close()
        setup.now += 0.01
    assert len({node for node, _ in setup.metrics.lags}) == MAX_KNOWN
    setup.hub.open("one more").close()
    assert ("s0", "t") not in setup.metrics.lags
    setup.now += SHOWN + 1
    setup.hub.tidy()
    assert setup.metrics.lags == {}
    for number in range(MAX_KNOWN):
        setup.hub.open(f"open{number}")
    with pytest.raises(Overloaded):
        setup.hub.open("too many")


def test_waiting_reader_is_woken_by_a_record_and_by_stop() -> None:
    setup = Setup()
    stream = setup.hub.open("g1")
    got: list[object] = []
    thread = threading.Thread(target=lambda: got.extend([stream.take(30), stream.take(30)]))
    setup.now = 0.0
    thread.start()
    setup.publish("t", b"1")
    setup.hub.stop()
    thread.join(10)
    assert not thread.is_alive()
    assert got[-1] is None


# -- records for operators ---------------------------------------------------------------------------------------------------------


def shown(tail: Tail) -> list[tuple[str, int]]:
    """Return the topics and sequence numbers of the records that are available now."""
    got = []
    while records := tail.take():
        got += [(record.topic, record.seq) for record in records]
    return got


@pytest.mark.parametrize(("first", "expected"), [(None, []), (1, [1, 2, 3]), (3, [3]), (9, []), (-2, [2, 3]), (-9, [1, 2, 3])])
def test_tail_begins_at_the_requested_record_and_continues_with_new_ones(first: int | None, expected: list[int]) -> None:
    setup = Setup()
    setup.publish("t", b"1", b"2", b"3")
    tail = setup.hub.tail("t", first)
    assert shown(tail) == [("t", seq) for seq in expected]
    setup.publish("t", b"4")
    setup.publish("other", b"1")
    assert shown(tail) == ([] if first == 9 else [("t", 4)])


def test_tail_shows_all_topics_of_a_pattern_but_not_the_internal_ones() -> None:
    setup = Setup()
    for topic in ("orders.created", "orders.shipped", "coterie.commands"):
        setup.publish(topic, b"1")
    assert sorted(shown(setup.hub.tail("orders.*", 1))) == [("orders.created", 1), ("orders.shipped", 1)]
    everything = setup.hub.tail("*", None)
    for topic in ("new", "coterie.commands"):
        setup.publish(topic, b"1")
    assert shown(everything) == [("new", 1)]
    assert shown(setup.hub.tail("coterie.*", -1)) == [("coterie.commands", 2)]
    setup.publish("seats[7]", b"1")
    assert shown(setup.hub.tail("seats[7]", 1)) == [("seats[7]", 1)], "a topic may contain the characters of a pattern"


def test_tail_never_shows_the_shared_state() -> None:
    setup = Setup()
    with pytest.raises(InvalidRequest, match="coterie map"):
        setup.hub.tail("coterie.state", None)
    tail = setup.hub.tail("coterie.*", None)
    setup.publish("coterie.state", b"1")
    assert shown(tail) == []


def test_tail_needs_no_leader_and_skips_removed_records() -> None:
    setup = Setup()
    setup.hub.set_topology(Topology())
    for data in (b"1", b"2", b"3"):
        setup.publish("t", data)
    setup.trim("t", 3)
    tail = setup.hub.tail("t", 1)
    assert shown(tail) == [("t", 3)]
    assert setup.hub.counters()["records passed by retention"] == 0
    woken = threading.Event()
    tail.on_change(woken.set)
    setup.hub.stop()
    assert (woken.is_set(), tail.closed, tail.take()) == (True, True, [])
    with pytest.raises(Unreachable):
        setup.hub.tail("t", 1)

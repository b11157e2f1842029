"""Window, queues and retention, compared with simple models."""

from __future__ import annotations

import queue
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.buffer.contract import BufferWrite, RetentionPolicy, StoredBatch, TopicLimits, Trim, level
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import InvalidRequest, Overloaded, PayloadTooLarge
from coterie.actors.messages import Publish, Retention
from coterie.actors.replication import subscriber
from coterie.actors.replication.ack_window import Window
from coterie.actors.replication.chunks import Ticket
from coterie.actors.replication.messages import AcksArrived, TopicsMoved, Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.publish_queue import Limits, PublishQueue
from coterie.actors.replication.subscriber import MemberProgress, Subscribers
from coterie.actors.runtime import LightFuture
from tests.support.waiting import eventually

MANY = 1 << 30
TICKET = Ticket("session", 1, 1, lambda *_: None)


def waiting(max_payload=1000, records=MANY, size=MANY):
    return PublishQueue(Limits(max_payload=max_payload, waiting_records=records, waiting_bytes=size))


# -- window ---------------------------------------------------------------------------------------------------------------


class Leader:
    """A leader's window and its knowledge of the members. `last` is {topic: last seq}."""

    def __init__(self, last, limit=10, patience=10.0):
        self.window, self.members = Window(limit, lambda topic: last.get(topic, 0)), {}
        self.new_member = lambda: MemberProgress(lambda: {topic: seq + 1 for topic, seq in last.items()}, limit, patience)

    def acknowledge(self, member, acks, announce, stuck=()):
        """Return {topic: number of newly acknowledged records}."""
        progress = self.members.setdefault(member, self.new_member())
        fresh = progress.acknowledge(acks, announce, stuck)
        self.window.update(member, {topic: progress.acked.get(topic, 0) for topic in fresh}, announce, frozenset(progress.stalled))
        return fresh

    def keep(self, members):
        self.members = {member: progress for member, progress in self.members.items() if member in members}
        self.window.keep(members)

    def watch(self, topic, now):
        for progress in self.members.values():
            progress.watch(topic, now)

    def look(self, now):
        """Return (member, topic) of the handlers that made no progress for `patience`."""
        found = [(member, topic) for member, progress in self.members.items() for topic in progress.expire(now)]
        for member, progress in self.members.items():
            self.window.update(member, {}, stalled=frozenset(progress.stalled))
        return found

    @property
    def slow(self):
        return {(member, topic) for member, progress in self.members.items() for topic in progress.slow}

    @property
    def watches(self):
        return any(progress.next_look() is not None for progress in self.members.values())


class TestWindow:
    def test_silent_member_is_ignored_until_it_has_caught_up_again(self):
        last = {"t": 0}
        leader = Leader(last)
        window = leader.window
        for node in "ab":
            leader.acknowledge(node, {"t": 0}, True)
        last["t"] = 10
        leader.acknowledge("a", {"t": 10}, False)
        assert (window.room("t"), window.slowest("t")) == (0, ("b", 0))
        window.set_silent(frozenset("b"))
        assert (window.room("t"), window.slowest("t")) == (10, ("a", 10))
        last["t"] = 40
        leader.acknowledge("a", {"t": 40}, False)
        window.set_silent(frozenset())
        assert window.room("t") == 10, "a member that is far behind must not count"
        leader.acknowledge("b", {"t": 35}, False)
        assert window.room("t") == 5, "a member near the end counts again"

    def test_heard_lists_members_that_announced_themselves_and_are_not_silent(self):
        leader = Leader({})
        for node in "ab":
            leader.acknowledge(node, {}, True)
        leader.acknowledge("c", {"t": 1}, False)
        assert leader.window.heard() == frozenset("ab"), "c has not announced itself"
        leader.window.set_silent(frozenset("b"))
        assert leader.window.heard() == frozenset("a")
        leader.keep(())
        assert leader.window.heard() == frozenset()

    def test_window_closes_at_the_slowest_member_and_opens_with_its_acknowledgement(self):
        last = {"t": 0}
        leader = Leader(last)
        window = leader.window
        leader.acknowledge("a", {}, True)
        leader.acknowledge("b", {}, True)
        last["t"] = 8
        leader.acknowledge("a", {"t": 8}, False)
        assert window.room("t") == 2 and window.room("t", in_flight=2) == 0 and window.slowest("t") == ("b", 0)
        assert leader.acknowledge("b", {"t": 5}, False) == {"t": 5}
        assert window.room("t") == 7

    def test_acknowledgements_from_before_this_term_are_not_counted_again(self):
        leader = Leader({"t": 1000, "u": 5})
        assert leader.acknowledge("b", {"t": 990, "u": 5}, True) == {"t": 0, "u": 0}
        assert leader.acknowledge("b", {"t": 995}, False) == {"t": 5}
        assert leader.acknowledge("b", {"t": 997, "u": 5}, True) == {"t": 2}, "members repeat their announcement"
        assert leader.acknowledge("b", {"t": 10}, True) == {"t": 0, "u": 0}, "a member that lost its disk has lower positions"
        leader.keep(())
        assert leader.acknowledge("b", {"t": 1000}, True) == {"t": 0}

    def test_departed_member_does_not_block_the_window(self):
        leader = Leader({"t": 10})
        leader.acknowledge("a", {"t": 10}, True)
        leader.acknowledge("b", {}, True)
        assert leader.window.room("t") == 0
        leader.keep("a")
        assert leader.window.room("t") == 10

    def test_member_without_an_announcement_does_not_count(self):
        leader = Leader({"t": 5})
        assert leader.acknowledge("b", {"t": 1}, False) == {}
        assert leader.window.room("t") == 10 and leader.window.slowest("t") is None

    def test_announcement_may_arrive_before_gossip_knows_the_member(self):
        heard = queue.SimpleQueue()
        subscribers = Subscribers("a", lambda: {"t": 6}, 10, 10.0, heard.put, ReplicationMetrics())
        try:
            subscribers.set_topology(Topology(leader_id="a", leads=True, live=frozenset("a")))
            assert not subscribers.acks_arrived(AcksArrived("b", {"t": 1}, True))
            subscribers.set_topology(Topology(leader_id="a", leads=True, live=frozenset("ab")))
            message = heard.get(timeout=10)
        finally:
            subscribers.stop()
        assert (message.node_id, message.acks, message.announce) == ("b", {"t": 1}, True)
        window = Window(10, lambda topic: 5)
        assert window.room("t") == 10
        window.update(message.node_id, message.acks, message.announce, message.stalled)
        assert window.room("t") == 6

    def test_stalled_handler_is_noticed_while_many_other_topics_make_progress(self, monkeypatch):
        monkeypatch.setattr(subscriber, "MOST_SHOWN", 10)
        ends, others, heard = {"stuck": 2}, tuple(map(str, range(20))), queue.SimpleQueue()
        subscribers = Subscribers("a", lambda: ends, 10, 0.1, heard.put, ReplicationMetrics())
        try:
            subscribers.set_topology(Topology(leader_id="a", leads=True, live=frozenset("a")))
            subscribers.acks_arrived(AcksArrived("a", {}, True))
            subscribers.tell(TopicsMoved(("stuck",)))

            def stalled():
                subscribers.tell(TopicsMoved(others))
                return not heard.empty() and heard.get().stalled

            assert eventually(stalled, longest_pause=0.01) == {"stuck"}
        finally:
            subscribers.stop()

    def test_member_far_behind_counts_once_it_has_caught_up(self):
        last = {"t": 1000}
        leader = Leader(last)
        leader.acknowledge("b", {"t": 1}, True)
        assert leader.window.room("t") == 10
        leader.acknowledge("b", {"t": 995}, False)
        assert leader.window.room("t") == 5
        last["t"] = 2000
        assert leader.window.room("t") == 0

    def slow(self, last, limit=100):
        """Return a leader with member `a` up to date and `b` without any record."""
        leader = Leader(last, limit)
        for node in "ab":
            leader.acknowledge(node, {}, True)
        leader.acknowledge("a", dict(last), False)
        for topic in last:
            leader.watch(topic, 0.0)
        return leader

    def test_member_without_progress_is_ignored_until_it_has_caught_up(self):
        last = {"t": 100, "u": 1}
        leader = self.slow(last)
        room = leader.window.room
        leader.acknowledge("b", {"u": 1}, False)
        assert (leader.look(9.9), room("t")) == ([], 0)
        assert (leader.look(10.0), room("t")) == ([("b", "t")], 100)
        assert leader.slow == {("b", "t")} and not leader.watches
        last["t"] = 500
        leader.acknowledge("a", {"t": 500}, False)
        leader.acknowledge("b", {"t": 449}, False)
        assert room("t") == 100, "it is half a window behind, which is too much"
        leader.acknowledge("b", {"t": 450}, False)
        assert room("t") == 50 and not leader.slow

    def test_slow_member_near_the_end_needs_progress_to_count_again(self):
        leader = self.slow({"t": 3})
        leader.look(10.0)
        leader.acknowledge("b", {"t": 1}, True)
        assert leader.slow == {("b", "t")}
        leader.acknowledge("b", {"t": 3}, False)
        assert not leader.slow

    def test_progress_is_at_least_a_tenth_of_the_window(self):
        last = {"t": 100, "u": 100}
        leader = self.slow(last)
        leader.acknowledge("b", {"t": 10, "u": 9}, False)
        for topic in last:
            leader.watch(topic, 9.0)
        assert leader.look(10.0) == [("b", "u")]
        assert leader.look(18.9) == []
        assert leader.look(19.0) == [("b", "t")], "ten seconds after the last progress"

    def test_member_that_reports_itself_as_stuck_is_ignored_by_a_new_leader(self):
        leader = self.slow({"t": 100})
        leader.keep("a")
        assert leader.acknowledge("b", {"t": 1}, True, stuck=["t", "unknown"]) == {"t": 0}
        assert leader.window.room("t") == 100 and not leader.slow
        leader.watch("t", 0.0)
        leader.look(10.0)
        assert leader.slow == {("b", "t")}, "now this leader has seen it too"
        leader.keep("a")
        assert not leader.slow

    def test_member_that_lost_its_disk_starts_again(self):
        leader = Leader({"t": 1000})
        leader.acknowledge("b", {"t": 1000}, True)
        leader.acknowledge("b", {}, True)
        assert leader.window.acked("t") == {"b": 0} and leader.window.room("t") == 10

    @given(
        st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 30), st.booleans()), max_size=30),
        st.sets(st.sampled_from("abc")),
        st.integers(0, 30),
    )
    def test_open_window_is_the_limit_minus_the_lag_of_the_slowest_member(self, steps, live, last):
        limit = 20
        leader = Leader({"t": last}, limit)
        acked = {}
        for node, seq, announce in steps:
            leader.acknowledge(node, {"t": seq}, announce)
            if announce:
                acked[node] = seq
            elif node in acked:
                acked[node] = max(acked[node], seq)
        leader.keep(live)
        least = min([seq for node, seq in acked.items() if node in live] + [last])  # every member is within two windows of the end
        assert leader.window.room("t") == max(0, limit - (last - least))


# -- the queue ------------------------------------------------------------------------------------------------------------


class TestWaiting:
    @pytest.mark.parametrize(
        ("message", "error", "expected"),
        [
            (Publish("", b""), InvalidRequest, "topic=''"),
            (Publish("x" * 256, b""), InvalidRequest, "256 bytes"),
            (Publish("ü" * 128, b""), InvalidRequest, "256 bytes"),
            (Publish(b"t", b""), InvalidRequest, "topic=b't'"),
            (Publish(["t"], b""), InvalidRequest, "topic=['t']"),
            (Publish("\ud800", b""), InvalidRequest, "UTF-8"),
            (Publish("t", "text"), InvalidRequest, "data='text'"),
            (Publish("t", None), InvalidRequest, "data=None"),
            (Publish("t", b"x" * 1001), PayloadTooLarge, "max_payload=1000"),
            (Publish("t", b"", acks="some"), InvalidRequest, "acks='some'"),
            (Publish("t", b"", acks=[]), InvalidRequest, "acks=[]"),
            (Publish("t", b"", message_id=""), InvalidRequest, "message_id=''"),
            (Publish("t", b"", message_id=7), InvalidRequest, "message_id=7"),
            (Publish("t", b"", message_id="i" * 256), InvalidRequest, "256 bytes"),
            (Publish("t", b"", headers=[1]), InvalidRequest, "headers=[1]"),
            (Publish("t", b"", headers={"a": 1}), InvalidRequest, "headers['a']=1"),
            (Publish("t", b"", headers={"a": "v" * 1001}), PayloadTooLarge, "max_payload=1000"),
            (Publish("t", b"", timeout=0), InvalidRequest, "timeout=0"),
            (Publish("t", b"", timeout=float("nan")), InvalidRequest, "timeout=nan"),
            (Publish("t", b"", timeout="soon"), InvalidRequest, "timeout='soon'"),
        ],
    )
    def test_invalid_publish_is_refused_and_leaves_no_trace_in_the_queue(self, message, error, expected):
        queue = waiting()
        queue.add(Publish("t", b"before"), None)
        with pytest.raises(error) as caught:
            queue.add(message, None)
        assert expected in str(caught.value)
        queue.add(Publish("t", b"after"), None)
        queue.end_burst()
        assert queue.records == 2 and [r for c in queue.active["t"].chunks for r in c.records] == [b"before", b"after"]

    def test_mutable_data_is_copied(self):
        queue, data = waiting(), bytearray(b"ab")
        queue.add(Publish("t", data), None)
        queue.add(Publish("t", memoryview(b"cd")), None)
        data[0] = 0
        assert queue.active["t"].chunks[0].records == [b"ab", b"cd"]

    def test_queue_is_limited_in_records_and_bytes(self):
        queue = waiting(records=2)
        queue.add(Publish("t", b""), None)
        queue.add(Publish("u", b""), None)
        with pytest.raises(Overloaded):
            queue.add(Publish("t", b""), None)
        queue = waiting(size=10)
        queue.add(Publish("t", b"x" * 8), None)
        with pytest.raises(Overloaded):
            queue.add(Publish("t", b"x" * 3), None)

    def test_record_larger_than_an_entry_is_sent_alone(self):
        queue = waiting(max_payload=5000)
        for size in (10, 4000, 10):
            queue.add(Publish("t", b"x" * size), None)
        queue.end_burst()
        lane = queue.active["t"]
        assert [sum(len(c.records) for c in queue.take(lane, 100, 100, 1000)[0]) for _ in range(3)] == [1, 1, 1]
        assert (queue.records, queue.bytes, queue.active) == (0, 0, {})

    def test_forwarded_batch_is_never_split(self):
        queue = waiting()
        take = lambda room: queue.take(queue.active["t"], room, 10, 1000)[0]  # noqa: E731
        queue.add_forwarded("t", [b"x"] * 5, 99.0, False, TICKET)
        assert take(4) == []
        assert len(take(5)[0].records) == 5
        queue.add_forwarded("t", [b"x"] * 50, 99.0, False, TICKET)
        assert take(9) == []
        assert len(take(10)[0].records) == 50

    @given(st.integers(0, 2**32))
    def test_refused_proposals_never_change_the_order_of_records(self, seed):
        random_ = random.Random(seed)
        queue, taken, sent, n = waiting(), [], [], 0
        for _ in range(60):
            step = random_.randrange(5)
            if step < 2:
                for _ in range(random_.randrange(1, 5)):
                    queue.add(Publish("t", n.to_bytes(2, "big"), timeout=random_.choice([None, None, 5.0])), LightFuture())
                    n += 1
                queue.end_burst()
            elif step == 2 and "t" in queue.active:
                chunks, _ = queue.take(
                    queue.active["t"], random_.randrange(1, 6), 10, random_.choice([5, 40, 1000]), one_level=random_.random() < 0.5
                )
                taken.append(chunks)
            elif step == 3 and taken:  # some of the latest proposals come back, in any order
                at = random_.randrange(len(taken))
                back, taken = taken[at:], taken[:at]
                random_.shuffle(back)
                for chunks in back:
                    queue.put_back(chunks)
            elif taken:
                sent += [r for chunk in taken.pop(0) for r in chunk.records]
        sent += [r for chunks in taken for chunk in chunks for r in chunk.records]
        queue.end_burst()
        sent += [r for lane in queue.active.values() for chunk in lane.chunks for r in chunk.records]
        assert [int.from_bytes(r, "big") for r in sent] == list(range(n))
        left = [chunk for lane in queue.active.values() for chunk in lane.chunks]
        assert queue.records == sum(len(c.records) for c in left) and queue.bytes == 2 * queue.records == sum(c.size for c in left)


# -- delivery's queue -----------------------------------------------------------------------------------------------------


class TestTopicQueue:
    def batch(self, first, count):
        return NewBatch("t", first, 1, 0.0, [str(first + n).encode() for n in range(count)], count)

    @given(st.lists(st.tuples(st.integers(1, 4), st.booleans()), max_size=20), st.integers(1, 5), st.integers(1, 10))
    def test_memory_and_disk_together_have_the_whole_topic(self, arrivals, most, start):
        queue, disk, seen = TopicQueue("t", start, 0), [], []
        for count, keep in arrivals:
            batch = self.batch((disk[-1].last_seq if disk else 0) + 1, count)
            disk.append(batch)
            queue.arrived(batch, keep)
        while queue.cursor <= queue.last:
            if not queue.batches:
                for batch in disk:
                    if batch.last_seq >= queue.cursor:
                        queue.refilled(batch)
            assert queue.hole() is None
            _, records = queue.front(most)
            seen += [seq for seq, data in enumerate(records, queue.cursor) if data == str(seq).encode()]
            queue.advance(len(records))
        assert seen == list(range(start, (disk[-1].last_seq if disk else 0) + 1)) and queue.held == 0

    def test_batch_that_already_came_by_stream_is_ignored(self):
        queue = TopicQueue("t", 1, 0)
        assert queue.arrived(self.batch(1, 5), True) and not queue.arrived(self.batch(1, 5), True)
        assert queue.arrived(self.batch(6, 1), True) and queue.last == 6 and not queue.behind

    def test_gap_in_the_batches_is_found(self):
        queue = TopicQueue("t", 1, 0)
        queue.arrived(self.batch(8, 2), True)
        assert queue.hole() == (1, 7)


# -- retention ------------------------------------------------------------------------------------------------------------


@given(
    st.lists(st.tuples(st.integers(1, 20), st.integers(1, 100)), min_size=1, max_size=40),
    st.integers(1, 100),
    st.integers(1, 1000),
    st.integers(1, 500),
)
def test_retention_keeps_the_limits_and_removes_nothing_above_the_given_seq(batches, records, size, ceiling):
    buffer, held = MemoryBuffer(), []
    for number, (count, nbytes) in enumerate(batches, 1):
        first = buffer.state("t").next_seq or 1
        buffer.write(BufferWrite(batches=[StoredBatch("t", first, count, number, b"x" * nbytes)]))
        held.append((first, count, nbytes))
        below = min(first + count - records, ceiling)
        buffer.write(BufferWrite(trim=[Trim("t", below, ceiling, size)]))
        state = buffer.state("t")
        assert state.first_seq <= ceiling or state.first_seq == 1
        held = [batch for batch in held if batch[0] >= state.first_seq]
        assert (state.batches, state.size, buffer.size) == (len(held), *[sum(nbytes for _, _, nbytes in held)] * 2)
        if held and held[0][0] + held[0][1] <= ceiling:
            assert sum(count for _, count, _ in held[1:]) < records, "the batch across the limit must stay"
            assert state.size <= size


def test_total_limit_shrinks_the_largest_topics_first():
    assert level([10, 200, 300], 1000) > 300
    assert level([10, 200, 300], 310) == 150
    assert level([10, 200, 300], 230) == 110
    assert level([10, 200, 300], 3) == 1


def test_longest_pattern_wins_and_cluster_rules_win_over_the_configuration():
    policy = RetentionPolicy(
        TopicLimits(100, 1000, 0.0), [Retention("logs.*", records=10), Retention("logs.debug.*", size=50), Retention("*", age="9s")]
    )
    assert policy.of("logs.a") == (10, 1000, 9.0)
    assert policy.of("logs.debug.a") == (10, 50, 9.0)
    assert policy.of("Logs.a") == (100, 1000, 9.0), "names are case-sensitive"
    policy.set_overrides([Retention("*", records=3), Retention("orders", age=0.0)])
    assert policy.of("logs.a") == (3, 1000, 9.0)
    assert policy.of("orders") == (3, 1000, 0.0)
    policy.set_overrides([])
    assert policy.of("logs.a") == (10, 1000, 9.0)

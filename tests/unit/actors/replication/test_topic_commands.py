"""Deleting topics and cluster-wide retention.

Both are entries of the log, so every server does the same.
"""

from __future__ import annotations

import io
from contextlib import contextmanager, suppress
from unittest import mock

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.buffer import contract
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import SettingsKnown
from coterie.actors.buffer.snapshots import check, dump, restore
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import InvalidRequest, NotLeader, StorageError
from coterie.actors.messages import DeleteTopics, Publish, ReplicationGap, Retention, SetRetention
from coterie.actors.replication.messages import StoreSettings
from coterie.proto.errors import WireError
from coterie.proto.record_batch import UnknownFormat, decode_timed, encode_batch, kind_of
from coterie.proto.topic_command import (
    Rule,
    StoredSettings,
    TopicCommand,
    decode_rules,
    decode_settings,
    decode_topics,
    encode_rules,
    encode_topics,
)
from tests.support.cores.replication import cluster
from tests.support.waiting import eventually

WAIT = 10.0
ALL = frozenset({"n1", "n2", "n3"})

names = st.text(min_size=1, max_size=20)
limits = st.none() | st.integers(0, (1 << 63) - 1)
rules = st.builds(Rule, names, limits, limits, limits)


@given(
    st.lists(names, min_size=1, max_size=5).map(lambda topics: TopicCommand(tuple(topics)))
    | rules.map(lambda rule: TopicCommand(rule=rule))
)
def test_command_survives_encoding_and_decoding(command):
    data = encode_topics(command)
    assert (kind_of(data), decode_topics(data)) == ("topics", command)
    with pytest.raises(UnknownFormat):
        decode_timed(data)


@given(st.lists(rules, max_size=5))
def test_retention_rules_survive_encoding_and_decoding(found):
    assert sorted(decode_rules(encode_rules(found)), key=repr) == sorted(found, key=repr)


@pytest.mark.parametrize(
    "value", [[3], [3, 1, "t"], [3, 1, [""]], [3, 1, ["t"], 4], [3, 2, "p", 1, 2], [3, 2, "p", -1, 2, 3], [3, 2, 7, 1, 2, 3], [3, 9]]
)
def test_malformed_command_raises_wire_error(value):
    with pytest.raises(WireError):
        decode_topics(msgpack.packb(value))


def publish(node, topic, data=b"x"):
    return node.publisher.ask(Publish(topic, data, timeout=WAIT), timeout=WAIT)


def delete(node, *topics):
    return node.publisher.ask(DeleteTopics(topics), timeout=WAIT)


@contextmanager
def quorum(*names, **more):
    """Like `cluster`, but all nodes are in the quorum."""
    with cluster(*names, **more) as (*nodes, raft):
        for node in nodes:
            node.topology(names[0], term=2, servers=frozenset(names))
        yield (*nodes, raft)


def span(node, topic):
    state = node.buffer.state(topic)
    return state.first_seq, state.next_seq


def test_deleted_topic_is_empty_on_every_node_and_keeps_its_next_number():
    with quorum("n1", "n2", "n3", gap=0.0) as (n1, n2, n3, _):
        for node in (n1, n2, n3):
            node.handle()
        for n in range(5):
            publish(n1, "old", b"%d" % n)
            publish(n1, "kept", b"%d" % n)
        eventually(lambda: [span(node, "old") for node in (n1, n2, n3)] == [(1, 6)] * 3)
        delete(n1, "old")
        eventually(lambda: [span(node, "old") for node in (n1, n2, n3)] == [(6, 6)] * 3)
        assert [span(node, "kept") for node in (n1, n2, n3)] == [(1, 6)] * 3
        assert publish(n2, "old").seq == 6


def test_deletion_removes_undelivered_records_and_delivery_continues():
    def fail(topic, data, record):
        if data == b"bad":
            raise ValueError("no")

    with quorum("n1", gap=0.0, attempts=0) as (n1, _):
        seen = n1.handle(fail)
        publish(n1, "t", b"bad")
        publish(n1, "t", b"behind it")
        eventually(lambda: span(n1, "t") == (1, 3))
        delete(n1, "t")
        eventually(lambda: span(n1, "t") == (3, 3))
        publish(n1, "t", b"new")
        eventually(lambda: seen == [("t", 3, b"new")])
        (gap,) = [event for event in n1.events if isinstance(event, ReplicationGap)]
        assert (gap.first_missing, gap.last_missing) == (1, 2)


def test_large_deletion_takes_several_transactions_and_continues_after_a_restart():
    class Stopping(MemoryBuffer):
        """Fails after the second write that removed something, like a crash."""

        removals = 2

        def write(self, change):
            if not self.removals:
                raise StorageError("the machine has crashed")
            before = self.state("t").first_seq
            more = super().write(change)
            self.removals -= self.state("t").first_seq > before > 0
            return more

    buffer, content, other = Stopping(), io.BytesIO(), MemoryBuffer()
    with mock.patch.object(contract, "MOST_TRIMMED", 3):
        with suppress(AssertionError), quorum("n1", buffers={"n1": buffer}, gap=0.0) as (n1, _):  # the crash causes one
            for _ in range(10):
                publish(n1, "t")
            eventually(lambda: span(n1, "t") == (1, 11))
            delete(n1, "t")
            publish(n1, "t")
            eventually(lambda: n1.crashes)
        assert buffer.state("t").first_seq == 7
        dump(buffer, content)
        content.seek(0)
        restore(other, content, check(content), b"mark")
        assert other.state("t").first_seq >= 11, "a snapshot must not contain deleted records"
        buffer.removals = 99
        with quorum("n1", buffers={"n1": buffer}, gap=0.0) as (n1, _):
            n1.handle()
            eventually(lambda: n1.buffer.state("t").first_seq == 11 and not n1.buffer.load().deleting)


@pytest.mark.parametrize(("cursor", "first"), [(4, 4), (3, 3)], ids=["delivered", "one is still to be delivered"])
def test_server_that_was_away_removes_a_deleted_topic_with_the_next_snapshot(cursor, first):
    leader, away, content = MemoryBuffer(), MemoryBuffer(), io.BytesIO()
    for buffer in (leader, away):
        batches = [contract.StoredBatch("t", seq, 1, seq, encode_batch("t", 0, [b"x"]).data) for seq in (1, 2, 3)]
        buffer.write(contract.BufferWrite(batches, cursors={"t": cursor}, applied=(3, 1)))
    leader.write(contract.BufferWrite(trim=[("t", 4)], applied=(4, 1)))
    dump(leader, content)
    content.seek(0)
    restore(away, content, check(content), b"mark")
    assert (away.state("t").first_seq, away.state("t").next_seq) == (first, 4)


def test_cluster_retention_applies_at_once_and_overrides_the_configuration():
    rules = [Retention("logs.*", records=8)]
    with quorum("n1", "n2", gap=0.0, retain_topics=rules) as (n1, n2, _):
        for _ in range(10):
            publish(n1, "logs.a")
            publish(n1, "orders")
        eventually(lambda: [span(node, "logs.a") for node in (n1, n2)] == [(3, 11)] * 2)
        n1.publisher.ask(SetRetention(Retention("*", records=4)), timeout=WAIT)
        eventually(lambda: [span(node, topic) for node in (n1, n2) for topic in ("logs.a", "orders")] == [(7, 11)] * 4)
        (row, _) = n1.view().topics
        assert (row.topic, row.retention.records, row.size) == ("logs.a", 4, n1.buffer.state("logs.a").size)
        n1.publisher.ask(SetRetention(Retention("*")), timeout=WAIT)
        for _ in range(8):
            publish(n1, "logs.a")
            publish(n1, "orders")
        eventually(lambda: [span(n2, topic) for topic in ("logs.a", "orders")] == [(11, 19), (7, 19)])


def test_retention_rules_survive_a_restart_and_are_in_snapshots():
    buffer, other, content = MemoryBuffer(), MemoryBuffer(), io.BytesIO()
    with quorum("n1", buffers={"n1": buffer}, gap=0.0) as (n1, _):
        n1.publisher.ask(SetRetention(Retention("t", records=2, age="60s")), timeout=WAIT)
        publish(n1, "t")
        eventually(lambda: span(n1, "t") == (1, 2))
    dump(buffer, content)
    content.seek(0)
    restore(other, content, check(content), b"mark")
    for stored in (buffer, other):
        assert decode_rules(stored.load().retention) == [Rule("t", 2, None, 60_000)]
        with cluster("n1", buffers={"n1": stored}, gap=0.0) as (n1, _):
            assert n1.view().topics[0].retention.records == 2


def test_stored_settings_survive_their_encodings():
    settings = StoredSettings(retain_age=0, archive_keep=5, retain_topics=(Rule("t", 2),))
    assert decode_topics(encode_topics(TopicCommand(settings=settings))).settings == settings
    document = encode_rules([Rule("u", 3)], settings)
    assert (decode_rules(document), decode_settings(document)) == ([Rule("u", 3)], settings)


def test_a_node_removes_no_record_until_it_knows_the_stored_settings():
    with quorum("n1", gap=0.0, retain_records=2) as (n1, _):
        n1.replication.retention.is_known = False
        for _ in range(10):
            publish(n1, "t")
        eventually(lambda: span(n1, "t")[1] == 11)
        assert span(n1, "t") == (1, 11)
        n1.publisher.ask(StoreSettings(StoredSettings(retain_records=6)), timeout=WAIT)
        eventually(lambda: n1.replication.retention.of("t").records == 6)
        n1.replication.writer.send(SettingsKnown())
        publish(n1, "t")
        eventually(lambda: span(n1, "t") == (6, 12))


def test_earlier_version_refuses_a_directory_with_retention_rules(tmp_path):
    import attrs

    me = Identity("n1", "a" * 32)
    buffer = LmdbBuffer.open(tmp_path / "b", me)
    buffer.write(contract.BufferWrite(retention=encode_rules([Rule("t", 2)])))
    buffer.close()
    earlier = mock.patch.object(LmdbBuffer, "layout", attrs.evolve(LmdbBuffer.layout, newest=2))
    with earlier, pytest.raises(StorageError, match="format 3 is newer"):
        LmdbBuffer.open(tmp_path / "b", me)
    again = LmdbBuffer.open(tmp_path / "b", me)
    assert decode_rules(again.load().retention) == [Rule("t", 2)]
    again.close()


def test_only_the_leader_takes_a_command_and_a_server_that_is_down_does_not_delay_it():
    with cluster("n1", "n2", "n3") as (n1, n2, n3, raft):
        for node in (n1, n2, n3):
            node.topology("n1", term=2, live={"n1", "n2"}, servers=ALL)
        publish(n1, "t")
        with pytest.raises(NotLeader):
            delete(n2, "t")
        assert len(raft.log) == 1
        delete(n1, "t")
        assert len(raft.log) == 2


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (DeleteTopics(("t", "unheard of")), "these topics do not exist"),
        (DeleteTopics(()), "give 1 to"),
        (DeleteTopics("t"), "give 1 to"),
        (DeleteTopics(("coterie.commands",)), "reserved"),
        (SetRetention(Retention("", records=1)), "pattern"),
        (SetRetention(Retention("*", records=0)), "records=0"),
        (SetRetention(Retention("*", age=-1)), "age=-1"),
    ],
)
def test_invalid_request_is_refused_with_its_value(message, expected):
    with quorum("n1") as (n1, _):
        publish(n1, "t")
        with pytest.raises(InvalidRequest, match=expected):
            n1.publisher.ask(message, timeout=WAIT)

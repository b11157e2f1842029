"""Deduplication by the log's time, also after entries without that time."""

from __future__ import annotations

import io
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.snapshots import check, dump, restore
from coterie.actors.errors import IdConflict, Overloaded
from coterie.actors.messages import Publish
from coterie.actors.replication.message_ids import (
    DEDUPE_WINDOW,
    MIN_REMEMBERED_IDS,
    MIN_REMEMBERED_MS,
    LogClock,
    MessageIds,
    dedupe_key,
    digest_of,
)
from coterie.actors.replication.state_machine import StateMachine, recovered
from coterie.proto.call_digests import call_digest
from coterie.proto.forwarding import CONFLICT
from coterie.proto.record_batch import decode_timed, digest_header, encode_batch, encode_entry
from tests.support.campaigns import share
from tests.support.cores.replication import cluster

WAIT = 10.0


def with_ids(*ids, topic="t"):
    return [encode_batch(topic, 0, [[b"x", message_id, None] for message_id in ids])]


# -- the state machine ------------------------------------------------------------------------------------------------------------


def test_retry_within_the_covered_time_is_a_duplicate_however_many_ids_follow():
    """In format 1, 70,000 other ids were enough to forget the first one."""
    machine = StateMachine()
    first = machine.apply(1, 1, with_ids("pay-1"), log_time=1000)[0]
    for index in range(2, 9):
        machine.apply(index, 1, with_ids(*(f"{index}-{n}" for n in range(10_000))), log_time=1000 + index)
    retried = machine.apply(9, 1, with_ids("pay-1"), log_time=1000 + MIN_REMEMBERED_MS)[0]
    assert retried.duplicates == {0: (first.first_seq, 1)}


def test_with_few_other_ids_an_id_is_remembered_for_longer():
    machine = StateMachine()
    machine.apply(1, 1, with_ids("a"), log_time=0)
    for index in range(2, 20):
        machine.apply(index, 1, with_ids(f"{index}"), log_time=index * MIN_REMEMBERED_MS)
    assert machine.apply(20, 1, with_ids("a"), log_time=30 * MIN_REMEMBERED_MS)[0].duplicates == {0: (1, 1)}
    assert MIN_REMEMBERED_IDS >= DEDUPE_WINDOW, "it must remember at least as many as format 1"


entries = st.lists(
    st.tuples(st.integers(0, 60), st.lists(st.sampled_from("abcdefghijkl"), min_size=1, max_size=4)), min_size=1, max_size=40
)


@settings(max_examples=share(60), deadline=None)
@given(entries, st.integers(0, 40), st.integers(0, 12))
def test_ids_are_remembered_for_a_time_and_number_also_after_a_restart_and_a_snapshot(log, cut, switch):
    """The log begins with `switch` entries of format 1.

    The follower restarts after the entry `cut`.
    """
    with mock.patch.multiple(MessageIds, min_ms=100, min_ids=4):
        machine, follower, buffer = StateMachine(), StateMachine(), MemoryBuffer()
        now, published = 0, []  # (log time, id) of each record
        for index, (pause, ids) in enumerate(log, 1):
            now += pause
            log_time = now if index > switch else None
            placed = machine.apply(index, 1, with_ids(*ids), log_time=log_time)
            assert follower.apply(index, 1, with_ids(*ids), log_time=log_time) == placed
            for position, message_id in enumerate(ids):
                if position in placed[0].duplicates:
                    seq, _ = placed[0].duplicates[position]
                    assert published[seq - 1][1] == message_id
                    continue
                assert message_id not in [one for when, one in published if now - when <= 100], "forgotten too early"
                assert message_id not in [one for _, one in published[-4:]], "forgotten too early"
                published.append((now, message_id))
            if index == cut:
                stored(follower, buffer)
                follower = recovered(buffer)[0]
        stored(follower, buffer)
        assert machine.ids.count <= len(published[-4:]) + 12 * 5, "old generations must be dropped"
        for restarted in (recovered(buffer)[0], recovered(through_a_snapshot(buffer))[0]):
            assert remembered(restarted) == remembered(machine)


def with_digest(meaning, message_id="a"):
    return [encode_batch("t", 0, [[b"x", message_id, digest_header(call_digest(meaning))]])]


def test_a_digest_outlasts_a_restart_and_a_snapshot_and_counts_as_no_id():
    machine, buffer = StateMachine(), MemoryBuffer()
    machine.apply(1, 1, with_digest(b"book") + with_ids("old"), log_time=0, keeps_digests=True)
    stored(machine, buffer)
    for each in (machine, recovered(buffer)[0], recovered(through_a_snapshot(buffer))[0]):
        assert each.ids.count == 2
        batches = with_digest(b"book") + with_digest(b"pen") + with_ids("a") + with_digest(b"pen", "old")
        placed = each.apply(2, 1, batches, log_time=0, keeps_digests=True)
        assert placed == [(3, {0: (1, 1)}), (3, {0: (1, CONFLICT)}), (3, {0: (1, 1)}), (3, {0: (2, 1)})]


def stored(machine, buffer):
    """Write the changes as the buffer's writer does."""
    outcome = machine.take_changes()
    before = {remembered.message_id for remembered in buffer.load().dedupe}
    entered = dict(outcome.ids)
    buffer.write(
        BufferWrite(
            batches=outcome.batches,
            applied=machine.applied,
            dedupe_drop=[key for key in entered if key in before],
            dedupe_add=[remembered for remembered in entered.values() if remembered is not None],
            id_blocks=outcome.id_blocks,
            first_generation=outcome.first_generation,
        )
    )


def through_a_snapshot(buffer):
    other, content = MemoryBuffer(), io.BytesIO()
    dump(buffer, content)
    content.seek(0)
    restore(other, content, check(content), b"mark")
    return other


def remembered(machine):
    """Return everything that decides whether a later record is a duplicate."""
    ids = machine.ids
    found = {message_id: ids.find(digest_of(dedupe_key("t", message_id))) for message_id in "abcdefghijkl"}
    return machine._recent_ids, found, ids.count, ids.time, ids.first_generation


def test_clock_of_the_log_continues_with_the_next_leader():
    first, second = LogClock(), LogClock()
    assert [first.read(now, 1, 0) for now in (500.0, 500.25, 502.0)] == [0, 250, 2000]
    assert second.read(7.0, 2, 2000) == 2000, "the clock of another machine has another start"
    assert second.read(8.0, 2, 2000) == 3000
    assert first.read(900.0, 3, 3000) == 3000, "time without a leader does not count"
    assert first.read(900.1, 3, 5000) == 5000, "entries of an earlier leader were applied in between"


# -- the cluster ------------------------------------------------------------------------------------------------------------------

ALL = frozenset({"n1", "n2", "n3"})


def publish(node, message_id, timeout=WAIT):
    return node.publisher.ask(Publish("t", message_id.encode(), message_id=message_id, timeout=timeout), timeout=WAIT)


def formats(raft):
    return [entry.data[1] for entry in raft.log]


def test_records_with_ids_have_the_time_of_the_log_although_servers_are_down_or_run_go():
    with cluster("n1", "n2") as (n1, n2, raft):
        for node in (n1, n2):
            node.topology("n1", term=2, servers=ALL | {"go"}, makes={"go": False})
        first = [publish(node, f"id-{number}") for number, node in enumerate((n1, n2))]
        assert [publish(node, f"id-{number}") for number, node in enumerate((n2, n1))] == first
        n1.publisher.ask(Publish("t", b"plain"), timeout=WAIT)
        assert formats(raft) == [2, 2, 2, 2, 1], "records without ids need no time"


def test_digests_are_remembered_only_once_all_servers_are_known_to_read_them():
    def publish_as(message_id, meaning):
        return n1.publisher.ask(Publish("t", b"x", message_id=message_id, headers=digest_header(call_digest(meaning))), timeout=WAIT)

    with cluster("n1") as (n1, raft):
        makes = {"n1": True, "n2": True, "n3": False}
        for number, known in enumerate([{"makes": makes, "reads": {"n2": 14}}, {"makes": {"n1": True}}]):
            n1.topology("n1", term=2, servers=ALL, **known)
            assert publish_as(f"{number}", b"book") == publish_as(f"{number}", b"pen")
        n1.topology("n1", term=2, servers=ALL, makes=makes)
        assert publish_as("new", b"book").seq == 3
        n1.topology("n1", term=2, servers=ALL, makes={"n1": True})
        publish_as("later", b"book")
        with pytest.raises(IdConflict):
            publish_as("later", b"pen")
        assert formats(raft) == [2, 2, 2, 2, 15, 15, 15]


def test_with_too_many_ids_only_publishes_with_an_id_are_refused():
    with cluster("n1") as (n1, raft), mock.patch.object(MessageIds, "max_ids", 5):
        n1.topology("n1", term=2, servers=frozenset({"n1"}))
        for number in range(5):
            publish(n1, f"{number}")
        with pytest.raises(Overloaded, match="without message_id"):
            publish(n1, "6")
        assert n1.publisher.ask(Publish("t", b"plain"), timeout=WAIT).seq == 6
        assert decode_timed(raft.log[0].data)[0] is not None


def test_format_matches_the_documentation():
    batch = encode_batch("t", 7, [b"ab"])
    data = encode_entry([batch.data], 300)
    assert data == bytes.fromhex("93 02 cd012c 93 a1 74 07 91 c4 02 6162")
    assert decode_timed(data) == (300, [batch])

"""The buffer keeps what the positions in the shared state need, or may soon need."""

from __future__ import annotations

from coterie.actors.buffer.contract import UNBOUNDED, BufferWrite, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import Need
from coterie.actors.buffer.needs import ClusterNeeds
from coterie.actors.replication.following import FollowHub
from coterie.proto.command import STATE_TOPIC


def batch(topic: str, seq: int) -> StoredBatch:
    return StoredBatch(topic, seq, 1, 0, b"")


def test_everything_is_needed_until_the_state_is_loaded() -> None:
    needs = ClusterNeeds()
    needs.await_command(7)
    needs.applied(6)
    assert needs.first("orders", 0) == 1
    needs.applied(7)
    assert needs.first("orders", 0) == UNBOUNDED


def test_records_behind_an_unapplied_command_stay_only_until_it_is_applied() -> None:
    needs = ClusterNeeds()
    needs.arrived([batch("orders", 1)])
    for command in range(1, 20):  # the state is always one command behind
        needs.arrived([batch(STATE_TOPIC, command), batch("orders", command + 1)])
        needs.applied(command - 1)
        assert command <= needs.first("orders", 0) <= command + 1
    needs.applied(19)
    assert needs.first("orders", 0) == UNBOUNDED


def test_a_pattern_covers_topics_without_a_position() -> None:
    needs = ClusterNeeds()
    needs.change("billing", Need("orders.*", {"orders.a": 5}, anew=True, present=True), 60)
    needs.change("without a pattern", Need("", {"logs": 3}, anew=True, present=True), 60)
    assert [needs.first(topic, 1000) for topic in ("orders.a", "orders.b", "logs", "other")] == [5, 1, 3, UNBOUNDED]


def test_records_wait_for_a_while_after_the_last_process() -> None:
    needs = ClusterNeeds()
    needs.change("billing", Need("orders", {"orders": 5}, anew=True, present=False), 60)
    needs.change("billing", Need("orders", {"orders": 5}, anew=True, present=False), 100)  # after a snapshot
    assert (needs.first("orders", 59), needs.first("orders", 60)) == (5, UNBOUNDED)
    needs.change("billing", Need("orders", {}, anew=False, present=True), 200)
    assert needs.first("orders", 1000) == 5
    needs.change("billing", None, 200)
    assert needs.first("orders", 0) == UNBOUNDED


def test_a_new_member_gets_the_commands_before_the_records() -> None:
    buffer = MemoryBuffer()
    buffer.write(BufferWrite(batches=[batch(topic, seq) for topic in ("billing", STATE_TOPIC) for seq in range(1, 1001)]))
    streamed = FollowHub(buffer, buffer.load()).open({STATE_TOPIC: 1}).take(0)
    assert [each.topic for each in streamed] == [STATE_TOPIC] * 1000 + ["billing"] * 1000

"""Each position holds records beyond the retention within a budget of its own."""

from __future__ import annotations

from coterie.actors.buffer.budgets import Holding, Owner, Position, firsts_within, refused_topics
from coterie.actors.buffer.contract import UNBOUNDED, BufferWrite, StoredBatch, TopicState, Trim
from coterie.actors.buffer.held import Cursor, HeldRecords
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import Need
from coterie.actors.buffer.needs import ClusterNeeds
from coterie.proto.command import STATE_TOPIC
from coterie.proto.record_batch import encode_batch

BILLING = Position(Owner.CLUSTER, "billing", is_running=False)
RETAINED = 10


def record(second: int) -> bytes:
    return encode_batch("t", (1_800_000_000 + second) * 1000, [b"x" * 100]).data


SIZE = len(record(0))


class Topics:
    """Topics that retain ten records each, and positions with a budget of 50 records."""

    def __init__(self, **counts: int) -> None:
        buffer = MemoryBuffer()
        for name, count in counts.items():
            buffer.write(BufferWrite(batches=[StoredBatch(name, seq, 1, seq, record(seq)) for seq in range(1, count + 1)]))
        self.names = list(counts)
        self.held = HeldRecords("n1", buffer, "letters")

    def survey(self, *cursors: Cursor, now: float = 0.0, **limits: int) -> bool:
        def trim(name: str, topic: TopicState) -> Trim:
            return Trim(name, topic.next_seq - RETAINED, UNBOUNDED)._replace(**limits)

        for name in self.names:
            self.held.note(name)
        return self.held.survey(50 * SIZE, lambda name, topic: cursors, trim, lambda: now)

    def refused(self, *cursors: Cursor, **limits: int) -> list[str]:
        self.survey(*cursors, **limits)
        return sorted(self.held.verdict.refused)

    def warnings(self, *cursors: Cursor) -> list[str]:
        self.survey(*cursors)
        return list(self.held.verdict.warnings)


def test_only_records_beyond_the_retention_count() -> None:
    assert Topics(orders=59).refused((BILLING, 1)) == []
    assert Topics(orders=60).refused((BILLING, 1)) == ["orders"]
    assert Topics(orders=60).refused((BILLING, 2)) == []
    assert Topics(**{f"t{number}": RETAINED for number in range(100)}).warnings((BILLING, 1)) == []


def test_each_limit_of_the_retention_counts() -> None:
    assert Topics(orders=60).refused((BILLING, 1), below=0, size=10 * SIZE) == ["orders"]
    assert Topics(orders=60).refused((BILLING, 1), below=0, size=11 * SIZE) == []
    assert Topics(orders=60).refused((BILLING, 1), below=0, since=1_800_000_051_000) == ["orders"]
    assert Topics(orders=60).refused((BILLING, 1), below=0, since=1_800_000_050_000) == []


def test_records_that_are_newer_than_the_known_positions_do_not_count() -> None:
    assert Topics(orders=500).refused((BILLING, 1), ceiling=20) == []


def test_a_full_position_refuses_only_topics_with_an_equal_share() -> None:
    assert Topics(busy=70, steady=30, quiet=12, idle=3).refused((BILLING, 1)) == ["busy", "steady"]
    assert refused_topics({"a": Holding(1, 5, 50), "b": Holding(1, 5, 50)}, 100) == ["a", "b"]


def test_positions_share_no_budget() -> None:
    assert Topics(orders=50).refused((BILLING, 1), (BILLING._replace(name="audit"), 1)) == []


def test_internal_topics_and_dead_letters_are_never_refused() -> None:
    assert Topics(**{"letters": 100, "coterie.own": 100, "orders": 100}).refused((BILLING, 1)) == ["orders"]


def test_a_position_of_a_node_refuses_nobody_and_loses_its_oldest_records_once_it_has_ended() -> None:
    topics = Topics(orders=100)
    ended = Position(Owner.NODE, "audit", is_running=False)
    assert not topics.survey((ended._replace(is_running=True), 1))
    assert topics.held.first("orders", [(ended, 1)]) == 1
    assert topics.survey((ended, 1))
    assert (topics.held.verdict.refused, topics.held.first("orders", [(ended, 1)])) == ({}, 41)
    assert firsts_within({"busy": Holding(7, 90, 900), "quiet": Holding(1, 10, 100)}, 500) == {"busy": 57}


def test_records_stay_within_the_budget_until_a_server_has_had_time_to_catch_up() -> None:
    topics = Topics(orders=100, logs=RETAINED)
    topics.held.set_away(True, 0.0)
    topics.survey(now=300.0)
    assert (topics.held.verdict.refused, topics.held.first("orders", []), topics.held.first("logs", [])) == ({}, 41, 1)
    topics.held.set_away(False, 300.0)
    topics.survey(now=359.0)
    assert topics.held.first("orders", []) == 41
    assert topics.survey(now=360.0)
    assert topics.held.first("orders", []) == UNBOUNDED


def test_the_status_names_the_positions_that_hold_most_long_before_they_are_full() -> None:
    running = BILLING._replace(name="audit", is_running=True)
    assert Topics(orders=34).warnings((running, 1)) == []
    first, second = Topics(orders=35).warnings((BILLING, 25), (running, 1))
    assert "'audit' holds records beyond the retention, most in 'orders': 50 %" in first
    assert "2 %" in second and second.endswith("`coterie topics forget billing`")


def test_a_position_holds_without_a_process_until_it_is_forgotten() -> None:
    needs = ClusterNeeds()
    needs.change("of 0.11.0", Need("orders", {"orders": 2}, anew=True, present=False), 60)
    needs.change("billing", Need("orders", {"orders": 5}, anew=True, present=False, holds=True), 60)
    assert (needs.first("orders", 59), needs.first("orders", 1e9), needs.first_held("orders")) == (2, 5, 5)
    assert needs.holders("orders") == [(BILLING, 5)]
    needs.change("billing", Need("orders", {}, anew=False, present=False), 60)
    assert (needs.first_held("orders"), needs.holders("orders")) == (UNBOUNDED, [])


def test_a_full_disk_keeps_the_records_that_follow_a_command_until_it_is_applied() -> None:
    needs = ClusterNeeds()
    needs.arrived([StoredBatch(STATE_TOPIC, 1, 1, 1, b""), StoredBatch("orders", 7, 1, 2, b"")])
    assert needs.first_held("orders") == 7
    needs.applied(1)
    assert needs.first_held("orders") == UNBOUNDED

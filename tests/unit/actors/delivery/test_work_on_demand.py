"""Acknowledgements and the buffer's transactions are rare while nobody waits for them."""

from __future__ import annotations

import itertools
import queue
from types import SimpleNamespace

import pytest

from coterie.actors.buffer import writer
from coterie.actors.buffer.contract import StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import Changes, CommandsDone
from coterie.actors.delivery import ack_sender
from coterie.actors.delivery.ack_sender import ACK_PAUSE, SHORT_PAUSE, AckSender
from coterie.actors.messages import Publish, PublishMany
from coterie.actors.replication.messages import PROMPT_ACKS
from coterie.actors.replication.publish_queue import Limits
from coterie.proto.command import STATE_TOPIC
from coterie.proto.record_batch import encode_batch
from tests.support.cores.replication import cluster


@pytest.mark.parametrize(("leader_asks", "pause"), [(True, ACK_PAUSE), (False, SHORT_PAUSE)])
def test_acknowledgements_wait_unless_they_are_wanted(monkeypatch, leader_asks, pause):
    now, sent = [100.0], []
    monkeypatch.setattr(ack_sender, "time", SimpleNamespace(monotonic=lambda: now[0]))
    acks = AckSender("n2", {}, 1000.0, 128, print, lambda _, seqs, *more: sent.append(seqs) or True, lambda: leader_asks, lambda _: [])
    acks.set_leader("n1", 1)
    acks.flush()

    def handled(seq):
        sent.clear()
        acks.acknowledge("t", seq)
        acks.flush()
        return sent

    assert handled(1) == []
    assert acks.next_times()[0] == 100.0 + pause
    acks.wanted()
    assert handled(1) == [{"t": 1}]
    assert handled(2) == [{"t": 2}]
    now[0] += PROMPT_ACKS
    assert handled(3) == []
    acks.on_wake(now[0] + pause)
    assert sent == [{"t": 3}]


def test_a_full_window_asks_for_acknowledgements(monkeypatch):
    monkeypatch.setattr(ack_sender, "ACK_PAUSE", 3600.0)
    with cluster("n1", limits=Limits(window=64, slow_member_timeout=3600.0, request_timeout=30.0)) as (n1, _):
        n1.handle()
        n1.publisher.ask(Publish("t", b"too few to acknowledge by itself"), timeout=60)
        assert n1.publisher.ask(PublishMany("t", [b"needs the whole window"] * 64), timeout=60).first_seq == 2


@pytest.mark.parametrize(
    ("records", "gaps", "hurry", "expected"),
    [(1, 0, "", 1), (1, 3, "", 4), (1, 50, "", 11), (30, 50, "", 3), (1, 50, "reader", 2), (1, 50, "result", 2)],
    ids=["one record", "a trickle that ends", "a long trickle", "many records", "a reader waits", "a command has a result"],
)
def test_the_buffer_collects_a_trickle_within_limits(monkeypatch, records, gaps, hurry, expected):
    stored, buffer, numbers = queue.SimpleQueue(), MemoryBuffer(), iter(range(gaps + 1))

    def arrive(_=None):
        if (number := next(numbers, None)) is not None:
            if hurry == "result" and number == 1:
                ref.send(CommandsDone("commands", 2, None, {1: b"result"}, False))
            ref.send(
                Changes([StoredBatch("t", 1 + number * records, records, number + 1, encode_batch("t", 0, [b"x"] * records).data)], [])
            )

    monkeypatch.setattr(writer, "time", SimpleNamespace(monotonic=writer.time.monotonic, sleep=arrive))  # one batch in each gap
    ref = writer.BufferWriter.start("n1", buffer, buffer.load(), {}, stored.put, streams=lambda: hurry == "reader")
    try:
        arrive()
        assert stored.get(timeout=30).batches == expected
    finally:
        ref.stop()


@pytest.mark.parametrize(("size", "other_cursor", "expected"), [(10, False, 11), (50_000, False, 3), (10, True, 3)])
def test_commands_of_the_shared_state_are_collected_up_to_a_size(monkeypatch, size, other_cursor, expected):
    stored, buffer, numbers = queue.SimpleQueue(), MemoryBuffer(), itertools.count()

    def arrive(_=None):
        if (number := next(numbers)) <= 10:
            if other_cursor and number == 1:
                ref.send(CommandsDone("commands", 2, None, {}, False))
            data = encode_batch(STATE_TOPIC, 0, [b"x" * size] * 30).data
            ref.send(Changes([StoredBatch(STATE_TOPIC, 1 + number * 30, 30, number + 1, data)], []))

    monkeypatch.setattr(writer, "time", SimpleNamespace(monotonic=writer.time.monotonic, sleep=arrive))  # one batch in each gap
    ref = writer.BufferWriter.start("n1", buffer, buffer.load(), {}, stored.put, streams=lambda: False)
    try:
        arrive()
        assert stored.get(timeout=30).batches == expected
    finally:
        ref.stop()

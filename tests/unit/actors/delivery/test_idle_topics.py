"""Idle topics cost a few hundred bytes of memory each, and no network traffic."""

from __future__ import annotations

import gc
import tracemalloc
from unittest import mock

import pytest

from coterie.actors.buffer import lmdb_buffer
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.delivery import ack_sender, consumer
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.messages import Publish
from tests.support.cores.actors import actor_of
from tests.support.cores.replication import cluster
from tests.support.waiting import eventually

WAIT = 60.0
TOPICS = 3000
MOST = 700  # bytes


def fill(node, prefix, count):
    asked = [node.publisher.ask(Publish(f"{prefix}.{n:06}", b"x", timeout=WAIT), block=False) for n in range(count)]
    for future in asked:
        future.get(timeout=WAIT)


@pytest.mark.long
@pytest.mark.parametrize("with_handler", [True, False])
def test_idle_topic_costs_a_few_hundred_bytes_per_node(tmp_path, with_handler):
    buffers = {name: LmdbBuffer.open(tmp_path / name, Identity(name, "a" * 32)) for name in ("n1", "n2")}
    with (
        mock.patch.object(consumer, "MAX_IDLE_TOPICS", 16),
        mock.patch.object(lmdb_buffer, "MOST_RECENT", 16),
        cluster("n1", "n2", buffers=buffers) as (n1, n2, raft),
    ):
        seen = [node.handle() for node in (n1, n2)] if with_handler else []

        def settle(count):
            """Wait until everything is stored and delivered, then empty the logs of the fakes."""
            eventually(lambda: all(buffer.applied[0] == len(raft.log) for buffer in buffers.values()), within=WAIT)
            eventually(lambda: all(len(notes) == count for notes in seen), within=WAIT)
            raft.log[:] = [None] * len(raft.log)
            for notes in seen:
                notes.clear()
            eventually(lambda: not any(actor_of(node.publisher)._applier.moved for node in (n1, n2)), within=WAIT)
            gc.collect()

        fill(n1, "first", 500)
        settle(500)
        tracemalloc.start()
        try:
            before = tracemalloc.get_traced_memory()[0]
            fill(n1, "topic", TOPICS)
            settle(TOPICS)
            eventually(lambda: gc.collect() >= 0 and tracemalloc.get_traced_memory()[0] - before < 2 * TOPICS * MOST, within=WAIT)
        finally:
            tracemalloc.stop()
        assert n1.publisher.ask(Publish("topic.000007", b"again"), timeout=WAIT).seq == 2
    for buffer in buffers.values():
        buffer.close()


def test_acknowledgements_of_idle_topics_are_rarely_repeated():
    with mock.patch.object(ack_sender, "ANNOUNCED_PER_SECOND", 1), cluster("n1", "n2", retry=0.01) as (n1, n2, _):
        sender = actor_of(n2.replication.delivery)._acks
        sent, send = [], sender._send

        def note(leader, seqs, announce, troubles):
            sent.append((len(seqs), announce))
            return send(leader, seqs, announce, troubles)

        sender._send = note
        fill(n1, "topic", 100)
        eventually(lambda: sent[-3:] == [(0, False)] * 3)
        complete = sent.count((100, True))
        assert complete <= ack_sender.FREQUENT_ANNOUNCEMENTS + 1
        n2.links.down.add("n1")
        eventually(lambda: sent.count((100, True)) > complete)
        n2.links.down.clear()
        eventually(lambda: sent[-1] == (0, False) and (100, True) in sent[-4:])

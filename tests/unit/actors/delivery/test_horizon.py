"""The horizon: the log entry up to which a node has passed on all topics."""

from __future__ import annotations

import random

import pytest

from coterie import Cluster, NoQuorum, Publish
from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import Stored
from coterie.actors.replication.following import READ_BYTES, FollowHub
from coterie.actors.replication.messages import AwaitHorizon, StreamedBatches
from coterie.actors.replication.publisher import Publisher
from coterie.proto.record_batch import encode_batch
from coterie.testing import LocalCluster
from tests.support.cores.replication import cluster
from tests.support.ports import free_address
from tests.support.waiting import TIMEOUT


def test_a_voter_answers_once_it_has_the_entry_and_knows_that_after_a_restart():
    buffers = {"n1": MemoryBuffer()}
    with cluster("n1", buffers=buffers) as (n1, _):
        index = n1.publisher.ask(Publish("t", b"1"), timeout=TIMEOUT).index
        following, never = (n1.publisher.ask(AwaitHorizon(index + more), block=False) for more in (1, 100))
        assert n1.publisher.ask(AwaitHorizon(0), timeout=TIMEOUT) == index
        assert not following.done
        n1.publisher.tell(Publish("u", b"2"))
        assert following.get(timeout=TIMEOUT) == index + 1
    with pytest.raises(NoQuorum, match="stopping"):
        never.get(timeout=TIMEOUT)
    with cluster("n1", leader="", buffers=buffers) as (n1, _):
        assert n1.publisher.ask(AwaitHorizon(index), timeout=TIMEOUT) == index + 1


def test_only_the_mark_of_a_stream_moves_the_horizon_and_never_back():
    batch = StoredBatch("t", 1, 1, 9, encode_batch("t", 0, [b"1"]).data)
    with cluster("n9", leader="") as (n9, _):
        for message, horizon in ((StreamedBatches([batch]), 0), (StreamedBatches([], 7), 7), (StreamedBatches([], 3), 7)):
            n9.publisher.tell(message)
            assert n9.publisher.ask(AwaitHorizon(0), timeout=TIMEOUT) == horizon


@pytest.mark.parametrize("seed", range(10))
def test_a_stream_that_never_catches_up_advances_and_overtakes_no_batch(seed):
    rng = random.Random(seed)
    data = bytes(READ_BYTES // 3)
    unsent = set()

    class Busy(MemoryBuffer):
        def read(self, *arguments):
            found = super().read(*arguments)
            while busy and (len(unsent) < 20 or rng.random() < 0.5):
                commit()
            return found

    def commit():
        index = buffer.applied[0] + 1
        topics = rng.choices("aaabc", k=rng.randint(1, 4))
        for topic in topics:
            batch = StoredBatch(topic, buffer.state(topic).next_seq or 1, 1, index, data)
            buffer.write(BufferWrite(batches=[batch], applied=(index, 1)))
            unsent.add(batch)
        hub.stored(Stored(index, {topic: (1, buffer.state(topic).next_seq) for topic in topics}, 0))

    busy = True
    buffer = Busy()
    hub = FollowHub(buffer, buffer.load())
    commit()
    stream = hub.open({})
    horizons = []
    for _ in range(100):
        unsent.difference_update(stream.take(0.0))
        assert stream.horizon < min(batch.index for batch in unsent)
        horizons.append(stream.horizon)
    assert all(before < after for before, after in zip(horizons, horizons[10:], strict=False))
    busy = False
    while batches := stream.take(0.0):
        unsent.difference_update(batches)
    assert (stream.horizon, unsent) == (buffer.applied[0], set())


def test_a_member_outside_the_quorum_gets_the_horizon_of_an_idle_leader(tmp_path, monkeypatch):
    publishers = {}
    start = Publisher.start

    def noted(node, *args, **kwargs):
        publishers[node] = start(node, *args, **kwargs)
        return publishers[node]

    monkeypatch.setattr(Publisher, "start", noted)
    addresses = {name: free_address() for name in ("raft_addr", "mem_bind", "mgmt_addr")}
    with LocalCluster(1) as voters:
        index = voters.publish("t", 1).index
        for _ in range(2):  # after the restart, the leader has no batch to send
            with Cluster(
                node_id="n9", data_dir=tmp_path, isolation="thread", seeds_csv=voters.leader.ref.addresses()["gossip"], **addresses
            ):
                assert publishers["n9"].ask(AwaitHorizon(index), timeout=TIMEOUT) == index
                index = voters.publish("u", 2).index
                assert publishers["n9"].ask(AwaitHorizon(index), timeout=TIMEOUT) == index

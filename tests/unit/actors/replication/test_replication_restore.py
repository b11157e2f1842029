"""A snapshot replaces the replicated state of a running node."""

from __future__ import annotations

import io
import threading
import time

import pytest

from coterie.actors.buffer import snapshots
from coterie.actors.buffer.contract import BufferWrite, KnownMessageId, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.snapshots import dump, restore_roster
from coterie.actors.errors import Indeterminate, InvalidRequest
from coterie.actors.messages import Publish, ReplicationGap
from coterie.actors.raft.messages import Committed, InstallRoster, InstallSnapshot, MakeDurable
from coterie.actors.replication.messages import StreamedBatches
from coterie.actors.replication.state_machine import recovered
from coterie.proto.errors import WireError
from coterie.proto.raft_messages import NOOP, LogEntry
from coterie.proto.record_batch import encode_batch
from coterie.proto.roster import RosterRow, decode_document, encode_document
from tests.support.cores.actors import actor_of
from tests.support.cores.replication import cluster
from tests.support.cores.small_snapshot import snapshot_of
from tests.support.waiting import eventually

WAIT = 10.0


def test_failures_of_a_removed_record_do_not_count_for_the_next():
    """The handler fails on record 1 and is removed.

    Then the node gets a snapshot without that record.
    """
    attempts = []

    def behave(topic, data, record):
        attempts.append((record.seq, record.attempt))
        if data == b"bad":
            raise ValueError("no")

    with cluster("n1", retry=0.02) as (n1, _):
        n1.handle(behave)
        n1.publisher.ask(Publish("t", b"bad"), timeout=WAIT)
        eventually(lambda: len(attempts) >= 3)
        n1.replication.set_handler(None)
        eventually(lambda: n1.view().topics[0].acked == {"n1": 1})
        assert n1.publisher.ask(snapshot_of(9), timeout=WAIT)
        tried = len(attempts)
        n1.handle(behave)
        eventually(lambda: len(attempts) > tried)
        assert attempts[tried:] == [(5, 1)]
        assert n1.view().warnings == ()
        (gap,) = n1.events
        assert isinstance(gap, ReplicationGap) and (gap.first_missing, gap.last_missing) == (1, 4)


def test_a_streamed_batch_during_an_installation_does_not_hold_back_the_stored_index():
    arrived = threading.Event()

    class Slow(io.BytesIO):
        def read(self, size=-1):
            assert arrived.wait(WAIT)
            return super().read(size)

    with cluster("n2", leader="") as (n2, _):
        installed = n2.publisher.ask(InstallSnapshot(Slow(snapshot_of(9).content.getvalue()), 9, 1, b"mark"), block=False)
        n2.publisher.ask(StreamedBatches([StoredBatch("t", 5, 1, 9, encode_batch("t", 0, [b"five"]).data)]), timeout=WAIT)
        arrived.set()
        assert installed.get(timeout=WAIT)
        n2.publisher.tell(Committed([(LogEntry(10, 1, NOOP, None), None)]))
        assert n2.publisher.ask(MakeDurable(), timeout=WAIT) == 10


def test_publish_whose_result_is_in_a_snapshot_is_answered_at_once():
    """The node was deposed.

    Its entry was committed, and a snapshot with that entry came before the entry itself.
    """
    with cluster("n1") as (n1, raft):
        raft.hold = True
        publish = n1.publisher.ask(Publish("t", b"x", timeout=60.0), block=False)
        eventually(lambda: raft.log)
        assert n1.publisher.ask(snapshot_of(9), timeout=WAIT)
        raft.release()
        began = time.monotonic()
        with pytest.raises(Indeterminate, match="this node got the record in a snapshot"):
            publish.get(timeout=WAIT)
        assert time.monotonic() - began < WAIT
        raft.log += [None] * (9 - len(raft.log))  # the log continues after the snapshot
        assert n1.publisher.ask(Publish("t", b"next"), timeout=WAIT).seq == 6


def test_snapshot_with_an_invalid_roster_is_refused_without_a_change():
    with cluster("n1") as (n1, _):
        n1.publisher.ask(Publish("t", b"x"), timeout=WAIT)
        with pytest.raises(InvalidRequest, match="roster"):
            n1.publisher.ask(snapshot_of(9, roster=b"{}"), timeout=WAIT)
        assert n1.publisher.ask(Publish("t", b"y"), timeout=WAIT).seq == 2


# -- snapshots of a Go leader, which contain only the roster -------------------------------------------------------------------------


def roster_of(index, *names, after=0):
    return InstallRoster(encode_document(RosterRow(name, f"{name}:1", {"mgmt": "a:1"}) for name in names), index, 1, b"mark", after)


def test_roster_of_a_go_leader_keeps_the_sequence_numbers_and_reports_a_gap():
    with cluster("n1") as (n1, raft):
        seen = n1.handle()
        n1.publisher.ask(Publish("t", b"one", message_id="m"), timeout=WAIT)
        n1.publisher.ask(Publish("t", b"two"), timeout=WAIT)
        assert n1.publisher.ask(roster_of(9, "g1", "g2"), timeout=WAIT)
        machine = actor_of(n1.publisher)._machine
        assert (machine.applied, set(machine.roster.rows)) == ((9, 1), {"g1", "g2"})
        (gap,) = eventually(lambda: n1.events)
        assert isinstance(gap, ReplicationGap)
        assert (gap.topic, gap.first_missing, gap.last_missing, gap.first_index, gap.last_index) == ("", 0, 0, 3, 9)
        raft.log += [None] * (9 - len(raft.log))
        assert n1.publisher.ask(Publish("t", b"three"), timeout=WAIT).seq == 3
        assert n1.publisher.ask(Publish("t", b"one", message_id="m"), timeout=WAIT).seq == 1, "the message ids must be kept"
        eventually(lambda: [seq for _, seq, _ in seen] == [1, 2, 3])
        state = n1.buffer.load()
        assert (n1.buffer.mark(), decode_document(state.roster)[0].id) == (b"mark", "g1")
        assert n1.view().counters["gaps"] == 1


def test_gap_is_reported_once_there_is_a_handler():
    with cluster("n1") as (n1, _):
        assert n1.publisher.ask(roster_of(9, "g1"), timeout=WAIT)
        n1.view()
        assert not n1.events
        n1.handle()
        eventually(lambda: [(gap.first_index, gap.last_index) for gap in n1.events] == [(1, 9)])


def test_roster_is_refused_when_invalid_repeated_or_too_early():
    with cluster("n1") as (n1, _):
        n1.publisher.ask(Publish("t", b"x"), timeout=WAIT)
        with pytest.raises(InvalidRequest, match="the log has entries up to 5, but this node has only applied those up to 1"):
            n1.publisher.ask(roster_of(9, "g1", after=5), timeout=WAIT)
        with pytest.raises(InvalidRequest, match="roster"):
            n1.publisher.ask(InstallRoster(b"[]", 9, 2, b"mark", 0), timeout=WAIT)
        assert n1.publisher.ask(roster_of(1, "g1"), timeout=WAIT)
        assert not actor_of(n1.publisher)._machine.roster.rows and n1.buffer.mark() is None
        assert n1.publisher.ask(Publish("t", b"y"), timeout=WAIT).seq == 2


def test_restored_topics_continue_after_the_stored_batches():
    """Topic t has batches of the entries 3 and 12, which came by stream.

    Topic u has only a cursor.
    """
    buffer = MemoryBuffer()
    batches = [
        StoredBatch("t", 1, 1, 3, encode_batch("t", 0, [b"x"]).data),
        StoredBatch("t", 2, 2, 12, encode_batch("t", 0, [b"y", b"z"]).data),
    ]
    buffer.write(BufferWrite(batches, cursors={"u": 7}))
    content = restore_roster(buffer, encode_document(()), (9, 2), b"mark", [KnownMessageId(b"id", "t", 1, 3)])
    assert content.topics == {"t": (2, 1), "u": (7, 7)}
    assert [remembered.message_id for remembered in content.ids] == [b"id"]
    machine, _ = recovered(buffer)
    assert (machine.next_seqs, machine.applied) == ({"t": 2, "u": 7}, (9, 2)), "a restart must find the same"


def test_roster_is_refused_without_a_change_when_a_next_number_is_unknown():
    buffer = MemoryBuffer()
    buffer.write(BufferWrite([StoredBatch("t", 5, 1, 12, encode_batch("t", 0, [b"x"]).data)]))
    with pytest.raises(WireError, match="the next sequence number in the log is unknown"):
        restore_roster(buffer, encode_document(()), (9, 2), b"mark")
    assert buffer.load().applied == (0, 0) and buffer.mark() is None


class CutOff(io.BytesIO):
    """A snapshot that is installed while it arrives.

    Its connection breaks before the end.
    """

    def seekable(self):
        return False

    def read(self, size=-1):
        if self.tell() + size > len(self.getbuffer()) * 3 // 4:
            raise ConnectionAbortedError("its connection ended")
        return super().read(size)


@pytest.mark.parametrize("restarts", [False, True])
def test_node_continues_with_the_log_after_an_interrupted_snapshot(monkeypatch, restarts):
    monkeypatch.setattr(snapshots, "STEP_BYTES", 1)
    with cluster("n1") as (n1, raft):
        for seq in range(1, 13):
            n1.publisher.ask(Publish("t", b"%d" % seq * 500), timeout=WAIT)
        eventually(lambda: n1.buffer.applied[0] == 12)
        n1.buffer.write(BufferWrite(trim=[("t", 7)]))
        out = io.BytesIO()
        dump(n1.buffer, out)
        log = [(entry, None) for entry in raft.log]
    buffer = MemoryBuffer()
    with cluster("n2", leader="", buffers={"n2": buffer}) as (n2, _):
        seen = n2.handle()
        n2.publisher.tell(Committed(log[:3]))
        eventually(lambda: buffer.applied[0] == 3 and len(seen) == 3)
        with pytest.raises(InvalidRequest, match="its connection ended"):
            n2.publisher.ask(InstallSnapshot(CutOff(out.getvalue()), 12, 1, b"mark"), timeout=WAIT)
        assert buffer.applied[0] == 3 and 7 < buffer.state("t").next_seq < 13, "some of the new records are stored"
        if not restarts:
            n2.publisher.tell(Committed(log[3:]))
            eventually(lambda: buffer.applied[0] == 12 and len(seen) == 12)
            assert [seq for _, seq, _ in seen] == list(range(1, 13))
    if restarts:
        with cluster("n2", leader="", buffers={"n2": buffer}) as (n2, _):
            n2.publisher.tell(Committed(log[3:]))
            eventually(lambda: buffer.applied[0] == 12)
    assert buffer.state("t").next_seq == 13
    assert [batch.data for batch in buffer.read("t", 7, 1 << 20, 100)] == [batch.data for batch in n1.buffer.read("t", 7, 1 << 20, 100)]

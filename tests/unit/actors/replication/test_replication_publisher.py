"""The publisher with a fake Raft, and real delivery and buffer actors."""

from __future__ import annotations

import threading
import tracemalloc

import pykka
import pytest

from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import Stored
from coterie.actors.errors import Indeterminate, InvalidRequest, NoQuorum, NotLeader, Overloaded, PayloadTooLarge, StorageError
from coterie.actors.messages import Publish, Published
from coterie.actors.raft.messages import Committed
from coterie.actors.replication import applier
from coterie.actors.replication.applier import TELL_BYTES, TELL_ENTRIES
from coterie.actors.replication.messages import AcksArrived, CommandsUpTo, GetReplicationView, Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.publish_queue import Limits
from coterie.proto.formats import NEWEST_FORMAT
from coterie.proto.raft_messages import COMMAND, NOOP, LogEntry
from coterie.proto.record_batch import encode_batch, encode_entry
from tests.support.cores.publishing import ask
from tests.support.cores.replication import cluster
from tests.support.waiting import eventually

WAIT = 10.0


def test_publish_returns_its_position_and_reaches_every_handler():
    with cluster("n1", "n2", "n3") as (n1, n2, n3, _):
        seen = [node.handle() for node in (n1, n2, n3)]
        assert ask(n1, "orders", b"a").get(timeout=WAIT) == Published("orders", 1, 1)
        places = [ask(n1, topic, b"x").get(timeout=WAIT) for topic in ("orders", "other", "orders")]
        assert [(p.topic, p.seq) for p in places] == [("orders", 2), ("other", 1), ("orders", 3)]
        assert [p.index for p in places] == [2, 3, 4]
        for notes in seen:
            eventually(lambda notes=notes: len(notes) == 4)
            assert sorted(notes) == [("orders", 1, b"a"), ("orders", 2, b"x"), ("orders", 3, b"x"), ("other", 1, b"x")]
        eventually(lambda: n1.view().topics[0].acked == {"n1": 3, "n2": 3, "n3": 3})


def test_concurrent_publishes_share_entries_and_keep_their_order():
    with cluster("n1") as (n1, raft):
        notes = n1.handle()
        raft.hold = True
        futures = [ask(n1, "t", b"%d" % n) for n in range(500)]
        eventually(lambda: raft.log)
        raft.release()
        assert [f.get(timeout=WAIT).seq for f in futures] == list(range(1, 501))
        eventually(lambda: len(notes) == 500)
        assert [data for _, _, data in notes] == [b"%d" % n for n in range(500)]
        assert len(raft.log) < 50


def test_retry_with_the_same_message_id_returns_the_first_position():
    with cluster("n1") as (n1, _):
        notes = n1.handle()
        first = ask(n1, "t", b"pay", message_id="order-7").get(timeout=WAIT)
        burst = [ask(n1, "t", b"pay", message_id="order-7"), ask(n1, "t", b"next"), ask(n1, "t", b"pay", message_id="order-7")]
        again, after, third = [f.get(timeout=WAIT) for f in burst]
        assert again == third == first and after.seq == 2
        eventually(lambda: len(notes) == 2)
        assert [data for _, _, data in notes] == [b"pay", b"next"]


def test_headers_reach_the_handler():
    with cluster("n1") as (n1, _):
        got = []
        n1.handle(lambda topic, data, record: got.append((record.headers, record.index, record.attempt)))
        ask(n1, "t", b"x", headers={"trace": "1"}).get(timeout=WAIT)
        eventually(lambda: got)
        assert got == [({"trace": "1"}, 1, 1)]


def test_invalid_publish_does_not_affect_others():
    with cluster("n1") as (n1, _):
        futures = [ask(n1, "t", b"1"), ask(n1, "", b"x"), ask(n1, "t", "text"), ask(n1, "t", b"x" * (2 << 20)), ask(n1, "t", b"2")]
        n1.publisher.tell(Publish("", b"x"))
        assert futures[0].get(timeout=WAIT).seq == 1 and futures[4].get(timeout=WAIT).seq == 2
        for future, error in zip(futures[1:4], (InvalidRequest, InvalidRequest, PayloadTooLarge), strict=True):
            with pytest.raises(error):
                future.get(timeout=WAIT)
        eventually(lambda: n1.view().counters.get("told_InvalidRequest") == 1)


def test_acks_leader_responds_at_the_append_without_a_sequence_number():
    with cluster("n1") as (n1, raft):
        raft.hold = True
        mixed = [ask(n1, "t", b"1"), ask(n1, "t", b"2", acks="leader"), ask(n1, "t", b"3")]
        early = mixed[1].get(timeout=WAIT)
        assert early.seq == 0 and early.index >= 1
        assert not mixed[0].done and not mixed[2].done
        raft.release()
        assert [mixed[0].get(timeout=WAIT).seq, mixed[2].get(timeout=WAIT).seq] == [1, 3]


def test_refused_proposals_are_repeated_in_order():
    with cluster("n1") as (n1, raft):
        notes = n1.handle()
        raft.refuse = 3
        futures = [ask(n1, "t", b"%d" % n) for n in range(200)]
        assert [f.get(timeout=WAIT).seq for f in futures] == list(range(1, 201))
        eventually(lambda: len(notes) == 200)
        assert [data for _, _, data in notes] == [b"%d" % n for n in range(200)]


def test_lost_proposal_is_indeterminate_and_may_still_be_delivered():
    with cluster("n1") as (n1, raft):
        notes = n1.handle()
        raft.hold = True
        future = ask(n1, "t", b"?")
        eventually(lambda: raft.held)
        entry = raft.held[0][0]
        raft.lose(Indeterminate("deposed"))
        with pytest.raises(Indeterminate):
            future.get(timeout=WAIT)
        n1.publisher.tell(Committed([(entry, None)]))
        eventually(lambda: notes == [("t", 1, b"?")])


def test_request_for_the_commands_up_to_an_entry_waits_until_it_is_applied():
    with cluster("n1") as (n1, _):
        soon, never = (n1.publisher.ask(CommandsUpTo(index), block=False) for index in (2, 3))
        n1.publisher.tell(Committed([(LogEntry(1, 1, NOOP, None), None)]))
        assert not soon.done
        n1.publisher.tell(Committed([(LogEntry(2, 1, NOOP, None), None)]))
        assert soon.get(timeout=WAIT) == 0
        assert n1.publisher.ask(CommandsUpTo(1), timeout=WAIT) == 0
    with pytest.raises(NotLeader):
        never.get(timeout=WAIT)


def test_state_machine_reports_its_progress_to_raft_before_the_window_ends():
    with cluster("n1") as (n1, raft):
        for first in range(1, 2 * TELL_ENTRIES, 128):
            n1.publisher.tell(Committed([(LogEntry(index, 1, NOOP, None), None) for index in range(first, first + 128)]))
        eventually(lambda: raft.applied == [TELL_ENTRIES, 2 * TELL_ENTRIES])
        large = encode_entry([encode_batch("t", 0, [b"x" * TELL_BYTES]).data])
        n1.publisher.tell(Committed([(LogEntry(2 * TELL_ENTRIES + 1, 1, COMMAND, large), None)]))
        eventually(lambda: raft.applied[2:] == [2 * TELL_ENTRIES + 1])


class SlowDisk(MemoryBuffer):
    """Blocks every write until `available` is set."""

    def __init__(self):
        super().__init__()
        self.available = threading.Event()

    def write(self, change):
        assert self.available.wait(WAIT)
        return super().write(change)


def commit(node, entries, size=1):
    """Commit entries of one record each."""
    first = node.view().applied_index + 1
    data = encode_entry([encode_batch("t", 0, [b"x" * size]).data])
    node.publisher.tell(Committed([(LogEntry(index, 1, COMMAND, data), None) for index in range(first, first + entries)]))


def applied(node, raft):
    """Return the progress that was reported to Raft."""
    node.view()
    raft.actor_ref.ask(None, timeout=WAIT)
    return raft.applied


@pytest.mark.parametrize(("bound", "most", "size"), [("MOST_UNSTORED_BATCHES", 3000, 1), ("MOST_UNSTORED", 1 << 20, 600)])
def test_progress_is_not_reported_while_the_writer_is_far_behind(monkeypatch, bound, most, size):
    monkeypatch.setattr(applier, bound, most)
    disk = SlowDisk()
    with cluster("n1", buffers={"n1": disk}) as (n1, raft):
        commit(n1, 1500, size)
        assert applied(n1, raft) == [1500]
        commit(n1, 1600, size)
        assert applied(n1, raft) == [1500]
        commit(n1, 10, size)
        disk.available.set()
        eventually(lambda: applied(n1, raft) == [1500, 3110])
        eventually(lambda: disk.applied[0] == 3110)
        commit(n1, 1500, size)
        eventually(lambda: applied(n1, raft) == [1500, 3110, 4610])


def test_records_that_wait_for_a_slow_disk_are_in_memory_only_once():
    disk, size = SlowDisk(), 200 * 10_000
    with cluster("n1", buffers={"n1": disk}) as (n1, _):
        n1.view()
        tracemalloc.start()
        try:
            commit(n1, 200, 10_000)
            n1.view()
            assert size < tracemalloc.get_traced_memory()[0] < 1.5 * size
        finally:
            tracemalloc.stop()
            disk.available.set()


def test_progress_is_reported_again_once_the_writer_has_caught_up(monkeypatch):
    monkeypatch.setattr(applier, "MOST_UNSTORED_BATCHES", 1000)
    disk = SlowDisk()
    with cluster("n1", buffers={"n1": disk}) as (n1, raft):
        commit(n1, 2500)
        n1.publisher.tell(Stored(0, {}, 0, 1400))
        assert applied(n1, raft) == []
        n1.publisher.tell(Stored(0, {}, 0, 100))
        assert applied(n1, raft) == [2500]
        disk.available.set()


@pytest.mark.parametrize(
    "data",
    [b'{"Op":"AddNode","Payload":{}}', b"\x00binary", b"\x92\x01", None, b""],
    ids=["roster", "unknown", "cut", "none", "empty"],
)
def test_entry_of_another_kind_is_skipped_and_counted(data):
    with cluster("n1") as (n1, _):
        batch = encode_entry([encode_batch("t", 0, [b"x"]).data])
        n1.publisher.tell(
            Committed([(LogEntry(1, 1, NOOP, None), None), (LogEntry(2, 1, COMMAND, data), None), (LogEntry(3, 1, COMMAND, batch), None)])
        )
        view = eventually(lambda: (v := n1.view()).applied_index == 3 and v)
        assert [(t.topic, t.seq) for t in view.topics] == [("t", 1)]
        assert sum(n for reason, n in view.counters.items() if reason.startswith("entries_")) == (1 if data else 0)


def test_batch_of_a_later_format_stops_the_node():
    """Skipping it would give all later records other numbers than on newer nodes."""
    batch = encode_entry([encode_batch("t", 0, [b"x"]).data])
    later = bytes((batch[0], NEWEST_FORMAT + 1)) + batch[2:]
    with cluster("n1") as (n1, _):
        n1.publisher.tell(Committed([(LogEntry(index, 1, COMMAND, data), None) for index, data in enumerate((batch, later, batch), 1)]))
        (crash,) = eventually(lambda: n1.crashes)
        assert crash.fatal and isinstance(crash.error, StorageError)
        assert "entry 2 " in str(crash.error) and "upgrade this node" in str(crash.error)
        n1.crashes.clear()
        n1.replication.writer.stop()
        assert n1.buffer.state("t").next_seq <= 2


# -- deadlines ------------------------------------------------------------------------------------------------------------


def test_without_a_leader_a_publish_ends_with_no_quorum_at_its_deadline():
    with cluster("n1", leader="") as (n1, _):
        futures = [ask(n1, "t", b"x", timeout=0.15), ask(n1, "t", b"x", timeout=0.3)]
        n1.publisher.tell(Publish("t", b"x", timeout=0.1))
        for future in futures:
            with pytest.raises(NoQuorum):
                future.get(timeout=WAIT)
        eventually(lambda: n1.view().counters.get("told_NoQuorum") == 1)
        assert n1.view().waiting == 0


def test_waiting_publish_is_sent_once_there_is_a_leader():
    with cluster("n1", leader="") as (n1, raft):
        future = ask(n1, "t", b"x")
        assert n1.view().waiting == 1
        raft.leader = n1.publisher
        n1.topology("n1")
        assert future.get(timeout=WAIT).seq == 1


def test_timeout_is_indeterminate_only_for_proposed_records():
    with cluster("n1", limits=Limits(entries=1)) as (n1, raft):
        raft.hold = True
        first = ask(n1, "t", b"1", timeout=2)
        eventually(lambda: raft.held)
        behind = ask(n1, "t", b"2", timeout=0.5)
        with pytest.raises(Overloaded, match="earlier writes"):
            behind.get(timeout=WAIT)
        with pytest.raises(Indeterminate):
            first.get(timeout=WAIT)
        raft.release()
        assert ask(n1, "t", b"3").get(timeout=WAIT).seq == 2


def test_a_new_leader_is_overloaded_only_for_publishes_that_came_after_its_election():
    with cluster("n1", limits=Limits(entries=1)) as (n1, raft):
        raft.hold = True
        ask(n1, "t", b"1", timeout=WAIT)
        eventually(lambda: raft.held)
        n1.topology("")
        before = ask(n1, "t", b"2", timeout=0.2)
        n1.topology("n1")
        after = ask(n1, "t", b"3", timeout=0.1)
        with pytest.raises(NoQuorum, match="no leader"):
            before.get(timeout=WAIT)
        with pytest.raises(Overloaded, match="earlier writes"):
            after.get(timeout=WAIT)


def test_proposals_lost_by_raft_block_others_only_until_their_deadline():
    with cluster("n1", limits=Limits(entries=1)) as (n1, raft):
        raft.hold = True
        lost = ask(n1, "t", b"1", timeout=0.1)
        eventually(lambda: raft.held)
        with raft.lock:
            raft.held.clear()
            raft.log.clear()
            raft.hold = False
        with pytest.raises(Indeterminate):
            lost.get(timeout=WAIT)
        assert ask(n1, "t", b"2").get(timeout=WAIT).seq == 1


def test_full_window_causes_overloaded_with_topic_window_and_slowest_member():
    with cluster("n1", "n2", limits=Limits(window=5)) as (n1, n2, _):
        n1.handle()
        gate = threading.Event()
        n2.handle(lambda topic, data, record: gate.wait(WAIT) and None)
        ask(n1, "warm", b"").get(timeout=WAIT)
        eventually(lambda: "n2" in n1.view().topics[0].acked)
        futures = [ask(n1, "t", b"%d" % n, timeout=2) for n in range(8)]
        assert [f.get(timeout=WAIT).seq for f in futures[:5]] == [1, 2, 3, 4, 5]
        for future in futures[5:]:
            with pytest.raises(Overloaded) as caught:
                future.get(timeout=WAIT)
        text = str(caught.value)
        assert "'t'" in text and "repl_window=5" in text and "n2, has acknowledged up to seq 0" in text
        gate.set()
        assert [ask(n1, "t", b"again").get(timeout=WAIT).seq for _ in range(3)] == [6, 7, 8]


def test_failed_member_is_removed_from_the_window():
    with cluster("n1", "n2", limits=Limits(window=2)) as (n1, n2, _):
        n1.handle()
        gate = threading.Event()
        n2.handle(lambda topic, data, record: gate.wait(WAIT) and None)
        ask(n1, "warm", b"").get(timeout=WAIT)
        eventually(lambda: "n2" in n1.view().topics[0].acked)  # now the window counts n2
        futures = [ask(n1, "t", b"x") for _ in range(3)]
        assert futures[1].get(timeout=WAIT).seq == 2
        assert not futures[2].done
        n1.topology("n1", live=["n1"])
        assert futures[2].get(timeout=WAIT).seq == 3
        gate.set()


def test_closed_window_of_one_topic_does_not_block_others():
    with cluster("n1", limits=Limits(window=2)) as (n1, _):
        gate = threading.Event()
        n1.handle(lambda topic, data, record: gate.wait(WAIT) and None)
        assert ask(n1, "other", b"x").get(timeout=WAIT).seq == 1
        eventually(lambda: n1.view().topics[0].acked)  # now the window counts n1
        blocked = [ask(n1, "slow", b"x") for _ in range(5)]
        assert blocked[1].get(timeout=WAIT).seq == 2
        assert ask(n1, "other", b"x").get(timeout=WAIT).seq == 2
        assert not blocked[4].done
        gate.set()
        assert blocked[4].get(timeout=WAIT).seq == 5


def test_full_queue_refuses_immediately():
    with cluster("n1", leader="", limits=Limits(waiting_records=3)) as (n1, _):
        futures = [ask(n1, "t", b"x", timeout=30) for _ in range(4)]
        with pytest.raises(Overloaded):
            futures[3].get(timeout=WAIT)
        assert not futures[0].done


def test_stop_fails_every_pending_publish():
    with cluster("n1", limits=Limits(entries=1)) as (n1, raft):
        raft.hold = True
        proposed = ask(n1, "t", b"1")
        eventually(lambda: raft.held)
        waits = ask(n1, "t", b"2")
        n1.view()
        n1.stop()
        with pytest.raises(Indeterminate):
            proposed.get(timeout=WAIT)
        with pytest.raises(NoQuorum):
            waits.get(timeout=WAIT)
        with pytest.raises(pykka.ActorDeadError):
            ask(n1, "t", b"3").get(timeout=WAIT)


def test_future_resolved_by_its_owner_does_not_affect_others():
    with cluster("n1") as (n1, raft):
        raft.hold = True
        mine, other = ask(n1, "t", b"1"), ask(n1, "t", b"2")
        eventually(lambda: raft.held)
        mine.set("given up")
        raft.release()
        assert other.get(timeout=WAIT).seq == 2
        assert n1.view().counters["answers_lost"] == 1


def test_sequence_numbers_continue_with_the_next_leader():
    with cluster("n1", "n2") as (n1, n2, raft):
        ask(n1, "t", b"1").get(timeout=WAIT)
        raft.leader = n2.publisher
        for node in (n1, n2):
            node.topology("n2", term=2)
        assert ask(n2, "t", b"2").get(timeout=WAIT).seq == 2


def test_not_leader_names_the_leader():
    assert "n2" in str(NotLeader("n2", "host:1"))


def test_leader_elected_again_waits_for_the_outcome_of_its_earlier_proposals():
    with cluster("n1") as (n1, raft):
        notes = n1.handle()
        raft.hold = True
        futures = [ask(n1, "t", b"older")]
        eventually(lambda: raft.held)
        n1.topology("n2", live=["n1"], term=2)
        n1.topology("n1", term=3)
        futures.append(ask(n1, "t", b"younger"))
        n1.view()
        raft.lose(NotLeader())
        raft.release()
        assert [future.get(timeout=WAIT).seq for future in futures] == [1, 2]
        eventually(lambda: [data for _, _, data in notes] == [b"older", b"younger"])


def test_payload_of_a_refused_tell_is_not_logged(caplog):
    with cluster("n1") as (n1, _):
        n1.publisher.tell(Publish("t", "the-payload"))
        eventually(lambda: n1.view().counters.get("told_InvalidRequest") == 1)
        assert "InvalidRequest" in caplog.text and "the-payload" not in caplog.text


class RecordedMetrics(ReplicationMetrics):
    """Records what the metrics get about members.

    Ignores it while `leads` is false, like the real ones.
    """

    def __init__(self, leads=True):
        self.leads, self.early = leads, 0
        self.counted = 0
        self.acks = {}
        self.lags = {}

    def acked(self, node, topic, n, seq):
        if not self.leads:
            self.early += 1
            return
        self.counted += n
        self.acks[node, topic] = seq

    def lag(self, node, topic, n, slow=False):
        self.lags[node, topic] = n


def test_new_leader_counts_no_acknowledgement_twice_and_shows_the_lag_without_new_publishes():
    metrics, gate = RecordedMetrics(), threading.Event()
    with cluster("n1", "n2", metrics=metrics) as (n1, n2, raft):
        n1.handle()
        n2.handle(lambda topic, data, record: topic == "t" and gate.wait(WAIT) and None)
        ask(n1, "u", b"x").get(timeout=WAIT)
        eventually(lambda: metrics.acks.get(("n2", "u")) == 1)  # Topics have no common order, and "t" blocks the handler of n2.
        for _ in range(5):
            ask(n1, "t", b"x").get(timeout=WAIT)
        acks = {("n1", "u"): 1, ("n2", "u"): 1, ("n1", "t"): 5, ("n2", "t"): 0}
        lags = {("n1", "u"): 0, ("n2", "u"): 0, ("n1", "t"): 0, ("n2", "t"): 5}
        eventually(lambda: (metrics.acks, metrics.lags) == (acks, lags))
        assert metrics.counted == 7
        metrics.__init__(leads=False)
        raft.leader = n2.publisher
        for node in (n1, n2):  # elected, but no entry of its term is committed yet: it already gets its own acknowledgements
            node.publisher.tell(Topology(term=2, leader_id="n2", leads=False, in_quorum=True, live=frozenset({"n1", "n2"})))
        eventually(lambda: metrics.early)
        metrics.leads = True
        for node in (n1, n2):
            node.topology("n2", term=2)
        eventually(lambda: (metrics.acks, metrics.lags) == (acks, lags))
        assert metrics.counted == 0
        gate.set()


def test_acknowledgement_of_a_failed_member_is_not_shown():
    metrics = RecordedMetrics()
    with cluster("n1", "n2", metrics=metrics) as (n1, _n2, _):
        n1.handle()
        n1.topology("n1", live=["n1"])
        n1.replication.subscribers.acks_arrived(AcksArrived("n2", {"t": 0}, True))
        ask(n1, "t", b"x").get(timeout=WAIT)
        eventually(lambda: metrics.lags.get(("n1", "t")) == 0)
        assert not [node for node, _ in (*metrics.lags, *metrics.acks) if node == "n2"]
        n1.topology("n1")
        eventually(lambda: ("n2", "t") in metrics.lags)


def test_view_is_limited_to_the_requested_number_of_topics():
    with cluster("n1") as (n1, _):
        n1.handle()
        for topic in "dbca":
            ask(n1, topic, b"x").get(timeout=WAIT)
        eventually(lambda: all(row.delivered == 1 for row in n1.view().topics))
        for most, topics, left_out in ((None, "abcd", 0), (4, "abcd", 0), (3, "abc", 1), (0, "", 4)):
            view = n1.publisher.ask(GetReplicationView(most), timeout=WAIT)
            assert ("".join(row.topic for row in view.topics), view.left_out, view.applied_index) == (topics, left_out, 4)

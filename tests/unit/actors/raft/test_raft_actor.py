"""The Raft actor, where it decides something that the core doesn't."""

from __future__ import annotations

import time
from contextlib import contextmanager
from io import BytesIO
from queue import Queue
from threading import Event

import pytest

from coterie.actors.errors import DiskFull, NotLeader, StorageError, Unreachable
from coterie.actors.messages import TransferLeadership
from coterie.actors.raft import leader, snapshot_manager
from coterie.actors.raft.actor import RaftActor
from coterie.actors.raft.log import HardState, MemoryLog
from coterie.actors.raft.messages import ChangeQuorum, GetRaftView, InstallSnapshot, PeerRequest, Propose, SetSink
from coterie.actors.raft.node import Transfer
from coterie.actors.raft.settings import Settings
from coterie.actors.runtime import LightFuture
from coterie.proto.raft_codec import encode_configuration, encode_request
from coterie.proto.raft_messages import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    OWN_SNAPSHOT,
    AppendRequest,
    Configuration,
    Header,
    LogEntry,
    Notes,
    Seen,
    Server,
    SnapshotRequest,
    VoteRequest,
    VoteResponse,
)
from coterie.transport.raft_client import RaftPeer
from coterie.transport.raft_snapshot import send_snapshot
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

WAIT = 10.0


@contextmanager
def leader_alone():
    ref = RaftActor.start("n1", "127.0.0.1:0", MemoryLog(), Settings(), bootstrap=True)
    try:
        eventually(lambda: ref.ask(GetRaftView()).ready, "it is the leader", within=WAIT)
        yield ref
    finally:
        ref.stop()


def start_transfer(ref, seconds):
    """Start a transfer that the target never completes."""
    actor_of(ref).core.transferring = Transfer("n2", time.monotonic() + seconds)


def test_proposals_wait_for_the_end_of_a_transfer_and_keep_their_order():
    with leader_alone() as ref:
        last = ref.ask(GetRaftView()).last_index
        start_transfer(ref, 0.5)
        older = [ref.ask(Propose(b"older %d" % n), block=False) for n in range(3)]
        ref.ask(GetRaftView())
        younger = ref.ask(Propose(b"younger"), block=False)
        assert [future.get(timeout=WAIT) for future in (*older, younger)] == [last + n for n in range(1, 5)]
        assert ref.ask(GetRaftView()).counters["proposals refused"] == 0


@pytest.mark.parametrize(("target", "winner", "succeeds"), [("n2", "n2", True), ("n2", "n3", False), (None, "n3", True)])
def test_transfer_succeeds_only_if_its_target_leads_next(target, winner, succeeds):
    servers = Configuration(tuple(Server(f"n{n}", f"127.0.0.1:{n}") for n in (1, 2, 3)))
    with leader_alone() as ref:
        actor = actor_of(ref)
        with actor._actor_turn:  # the other servers never answer, so they can't join
            leader.append_configuration(actor.core, servers, None)
            transfer = ref.ask(TransferLeadership(target), block=False)
            ref.tell(PeerRequest(Answers([]), AppendRequest(Header(winner, servers.get(winner).address), 9, 0, 0, 0, ()), None))
        if succeeds:
            assert transfer.get(timeout=WAIT) is True
        else:
            with pytest.raises(Unreachable, match="not transferred to n2: n3 won the election"):
                transfer.get(timeout=WAIT)


def test_proposal_with_an_earlier_term_is_refused():
    with leader_alone() as ref, pytest.raises(NotLeader):
        ref.ask(Propose(b"late", term=1), timeout=WAIT)


def test_stop_answers_all_waiting_requests():
    with leader_alone() as ref:
        start_transfer(ref, 30.0)
        waits = ref.ask(Propose(b"waits"), block=False)
        change = ref.ask(ChangeQuorum("join", "n2", "127.0.0.1:1", time.monotonic() + 30.0), block=False)
        ref.ask(GetRaftView())
    with pytest.raises(NotLeader):
        waits.get(timeout=WAIT)
    assert change.error is not None


def test_restarted_voter_refuses_votes_while_a_lease_may_depend_on_it():
    """The candidate asks over a socket, as soon as the port is open."""
    log, answers = MemoryLog(), Queue()
    servers = Configuration((Server("n1", "127.0.0.1:1"), Server("n2", "127.0.0.1:2"), Server("n3", "127.0.0.1:3")))
    log.append([LogEntry(1, 1, CONFIGURATION, encode_configuration(servers))], HardState(2, "n1"))
    patient = Settings(heartbeat_timeout=60.0, disconnect_grace=60.0)
    ref = RaftActor.start("n2", "127.0.0.1:0", log, patient)
    address = actor_of(ref).started.get(timeout=WAIT)
    connected = Event()
    peer = RaftPeer(address, lambda _, answer: answers.put(answer), connected.set, lambda: None)
    try:
        assert connected.wait(WAIT)
        peer.send(encode_request(VoteRequest(Header("n3", "127.0.0.1:3"), 3, 1, 1)), VoteRequest, None)
        assert answers.get(timeout=WAIT) == VoteResponse(Header("n2", address), 2, granted=False)
    finally:
        peer.close()
        ref.stop()


def test_leader_that_contradicts_a_committed_entry_stops_the_server():
    log, header, crashes = MemoryLog(), Header("n1", "127.0.0.1:1"), Queue()
    servers = Configuration((Server("n1", "127.0.0.1:1"), Server("n2", "127.0.0.1:2")))
    first = LogEntry(1, 1, CONFIGURATION, encode_configuration(servers))
    log.append([first, LogEntry(2, 1, COMMAND, b"PAID")], HardState(1, "n1"))
    ref = RaftActor.start("n2", "127.0.0.1:0", log, Settings(), on_crash=crashes.put)
    ref.tell(PeerRequest(Answers([]), AppendRequest(header, 1, 2, 1, 2, ()), None))
    ref.tell(PeerRequest(Answers([]), AppendRequest(header, 3, 1, 1, 2, (LogEntry(2, 3, COMMAND, b"other"),)), None))
    crash = crashes.get(timeout=WAIT)
    assert crash.fatal
    assert isinstance(crash.error, StorageError)
    assert "entry 2 of the leader n1 (term 3) contradicts a committed entry of this node (term 1)" in str(crash.error)
    assert "move the data directory" in str(crash.error)
    assert log.entries(2, 2, 1)[0].data == b"PAID"


@pytest.mark.parametrize("seen", [(1, 9), (7, 3)])
def test_outdated_copy_of_a_single_voter_stops_the_server(seen):
    """It elects itself before the current leader contacts it.

    That leader knows it as a voter of a larger quorum.
    """
    log, crashes = MemoryLog(), Queue()
    only_voter = LogEntry(1, 1, CONFIGURATION, encode_configuration(Configuration((Server("n1", "127.0.0.1:1"),))))
    log.append([only_voter, LogEntry(2, 1, COMMAND, b"x")], HardState(1, "n1"))
    ref = RaftActor.start("n1", "127.0.0.1:0", log, Settings(), on_crash=crashes.put)
    eventually(lambda: ref.ask(GetRaftView()).ready, "it is the leader", within=WAIT)
    notes = Notes(seen=(Seen("n1", *seen), Seen("n3", 7, 9)))
    ref.tell(PeerRequest(Answers([]), AppendRequest(Header("n3", "127.0.0.1:3"), 7, 9, 7, 9, (), notes), None))
    crash = crashes.get(timeout=WAIT)
    assert crash.fatal
    assert "its data directory is an older copy" in str(crash.error)
    assert log.doubt() is not None, "it must not elect itself again"


class Answers:
    """A connection of a leader. Records when responses are sent on it."""

    def __init__(self, calls):
        self._serving, self._calls = self, calls

    def deliver(self, answers):
        self._calls.extend("answered" for _ in answers)


class RecordingLog(MemoryLog):
    """A log and a sink that record the order of their calls."""

    def __init__(self):
        super().__init__()
        self.calls = []

    def append(self, entries, *more):
        super().append(entries, *more)
        self.calls += [f"stored {entry.index}" for entry in entries]

    def send(self, message):
        self.calls += [f"committed {entry.index}" for entry, _ in message.entries]
        return True

    run = send


def test_follower_stores_and_answers_before_it_delivers_committed_entries():
    log = RecordingLog()
    ref = RaftActor.start("n2", "127.0.0.1:0", log, Settings())
    header = Header("n1", "127.0.0.1:1")
    servers = Configuration((Server("n1", header.address), Server("n2", "127.0.0.1:2")))
    first = LogEntry(1, 1, CONFIGURATION, encode_configuration(servers))
    try:
        ref.ask(GetRaftView())
        ref.tell(SetSink(log))
        ref.tell(PeerRequest(Answers(log.calls), AppendRequest(header, 1, 0, 0, 0, (first, LogEntry(2, 1, NOOP, b""))), None))
        ref.ask(GetRaftView())
        ref.tell(PeerRequest(Answers(log.calls), AppendRequest(header, 1, 2, 1, 2, (LogEntry(3, 1, COMMAND, b"x"),)), None))
        ref.ask(GetRaftView())
    finally:
        ref.stop()
    assert log.calls == ["stored 1", "stored 2", "answered", "stored 3", "answered", "committed 1", "committed 2"]


class FullOnce(MemoryLog):
    """Raises DiskFull once for the write that `full` names."""

    full = ""

    def append(self, *change):
        self._check_space("append")
        super().append(*change)

    def reset(self, mark):
        self._check_space("reset")
        super().reset(mark)

    def _check_space(self, write):
        if self.full == write:
            self.full = ""
            raise DiskFull("the disk is full")


class SlowLog(MemoryLog):
    """Waits in `append` while `answers` is not set."""

    def __init__(self):
        super().__init__()
        self.answers = Event()
        self.answers.set()

    def append(self, *change):
        assert self.answers.wait(WAIT)
        super().append(*change)


def test_thread_that_must_not_wait_for_the_disk_can_propose():
    log = SlowLog()
    ref = RaftActor.start("n1", "127.0.0.1:0", log, Settings(store_timeout=WAIT), bootstrap=True)
    try:
        eventually(lambda: ref.ask(GetRaftView()).ready, "it is the leader", within=WAIT)
        last = log.last_index
        outcomes = [LightFuture() for _ in range(3)]
        log.answers.clear()
        for number, outcome in enumerate(outcomes):
            assert ref.run(Propose(b"%d" % number, outcome), may_block=False)
        assert log.last_index == last  # all calls have returned, although the disk does not answer
        assert not any(outcome.done for outcome in outcomes)
        log.answers.set()
        assert [outcome.get(timeout=WAIT) for outcome in outcomes] == [last + 1, last + 2, last + 3]
    finally:
        log.answers.set()
        ref.stop()


class StateMachine:
    """Returns the configured answers. Other questions are never answered."""

    def __init__(self, **answers):
        self._answers = answers

    def ask(self, question, block):
        future = LightFuture()
        if isinstance(question, InstallSnapshot):
            question.content.close()
        if type(question).__name__ in self._answers:
            future.set(self._answers[type(question).__name__])
        return future

    def send(self, message):
        return True

    run = send


def test_full_disk_does_not_stop_a_server_with_a_busy_state_machine(monkeypatch):
    monkeypatch.setattr(snapshot_manager, "MAKE_ROOM_PATIENCE", 0.01)
    log = FullOnce()
    ref = RaftActor.start("n1", "127.0.0.1:0", log, Settings(), bootstrap=True)
    try:
        eventually(lambda: ref.ask(GetRaftView()).ready, "it is the leader", within=WAIT)
        ref.tell(SetSink(StateMachine()))
        log.full = "append"
        assert ref.ask(Propose(b"x"), timeout=WAIT) == log.last_index
    finally:
        ref.stop()


def test_full_disk_compacts_the_log_although_a_follower_lacks_entries():
    """While its write waits, a server can't learn what the follower has."""

    class FullUntilCompacted(FullOnce):
        def _check_space(self, write):
            if self.full:
                raise DiskFull("the disk is full")

        def compact(self, index):
            super().compact(index)
            self.full = ""

    log = FullUntilCompacted()
    ref = RaftActor.start("n1", "127.0.0.1:0", log, Settings(heartbeat_timeout=0.2, lease_timeout=0.1), bootstrap=True)
    try:
        eventually(lambda: ref.ask(GetRaftView()).ready, "it is the leader", within=WAIT)
        ref.tell(SetSink(StateMachine(MakeDurable=1)))
        actor_of(ref).core.followers_have = lambda: 0
        log.full = "append"
        assert ref.ask(Propose(b"x"), timeout=WAIT) == log.last_index
        assert log.first_index == 2
    finally:
        log.full = ""
        ref.stop()


def test_disk_full_during_a_log_reset_does_not_stop_the_server():
    log = FullOnce()
    ref = RaftActor.start("n2", "127.0.0.1:0", log, Settings())
    try:
        address = actor_of(ref).started.get(timeout=WAIT)
        ref.tell(SetSink(StateMachine(InstallSnapshot=True, MakeDurable=7)))
        log.full = "reset"
        servers = encode_configuration(Configuration((Server("n1", "127.0.0.1:1"), Server("n2", address))))
        request = SnapshotRequest(Header("n1", "127.0.0.1:1"), 3, 7, 1, servers, 1, 4, snapshot_version=OWN_SNAPSHOT)
        assert send_snapshot(address, request, BytesIO(b"more")).success
        assert (log.first_index, log.last_index, log.full) == (8, 7, "")
    finally:
        ref.stop()

"""Replication: what leaders send, and what followers accept."""

from typing import Any

import attrs
import pytest

from coterie.actors.raft import refusals
from coterie.actors.raft.node import Progress, ProgressState, RaftRole
from coterie.actors.raft.ready import AppendToken, Send
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import (
    ADD_PEER_DEPRECATED,
    COMMAND,
    CONFIGURATION,
    GO_SNAPSHOT,
    NOOP,
    OWN_SNAPSHOT,
    AppendRequest,
    AppendResponse,
    Configuration,
    Header,
    LogEntry,
    RpcError,
    Server,
    SnapshotRequest,
    SnapshotResponse,
    VoteResponse,
)
from tests.sim.disk import SimDisk
from tests.support.cores.raft_cluster import Member, RaftCluster, header


def commands(first: int, *terms: int) -> tuple[LogEntry, ...]:
    return tuple(LogEntry(first + n, term, COMMAND, b"%d/%d" % (first + n, term)) for n, term in enumerate(terms))


def follower(*terms: int, term: int = 0) -> Member:
    """Return a server whose log has entries of these terms."""
    disk = SimDisk()
    disk.write(list(commands(1, *terms)), None, None)
    disk.hard = attrs.evolve(disk.hard, term=term or max(terms, default=0))
    return Member("n1", Settings(), 100.0, disk)


def append(term: int, prev: int, prev_term: int, entries: tuple[LogEntry, ...] = (), commit: int = 0) -> AppendRequest:
    return AppendRequest(header("n2"), term, prev, prev_term, commit, entries)


class Leader(Member):
    """A leader. The test plays its only follower, n2."""

    def __init__(self, *terms: int, settings: Settings | None = None) -> None:
        cluster = RaftCluster("n1", "n2", settings=settings)
        super().__init__("n1", cluster.settings, 100.0)
        self.core.bootstrap(cluster.configuration, 100.0)
        self.drain()
        if terms:
            self.disk.write(list(commands(2, *terms)), attrs.evolve(self.disk.hard, term=max(terms)), None)
            super().__init__("n1", cluster.settings, 100.0, self.disk)
        self.core.connected("n2", 100.0)
        self.core.tick(103.0)
        self.drain()
        (ask,) = self.outgoing
        self.core.response("n2", ask.token, RpcError("unexpected command"), 103.0)
        self.drain()
        vote = self.outgoing[-1]
        self.core.response("n2", vote.token, VoteResponse(header("n2"), self.core.term, True), 103.0)
        assert self.core.role is RaftRole.LEADER
        self.outgoing.clear()

    def sends(self) -> list[Send]:
        self.drain()
        sends, self.outgoing = self.outgoing, []
        return sends

    def accept(self, send: Send, now: float = 103.0) -> None:
        assert isinstance(send.request, AppendRequest)
        self.core.response("n2", send.token, AppendResponse(header("n2"), self.core.term, 0, success=True), now)

    def refuse(self, send: Send, last: int, conflict: tuple[int, int] | None = None) -> None:
        answer = AppendResponse(header("n2"), self.core.term, last, success=False, no_retry_backoff=True, conflict=conflict)
        self.core.response("n2", send.token, answer, 103.0)

    def view(self) -> Progress:
        (view,) = self.core.followers.values()
        return view


# -- the follower ------------------------------------------------------------------------------------------------------------------------


def test_follower_commits_only_entries_that_match_the_request() -> None:
    one = follower(1, 1, 1)
    answer = one.answer(append(2, 2, 1, commit=9), 100.0)
    assert answer.success
    assert one.core.commit == 2, "entry 3 has not been compared yet"
    assert one.answer(append(2, 3, 1, commands(4, 2, 2), commit=4), 100.0).success
    assert (one.core.commit, one.disk.last_index) == (4, 5)


def test_mismatch_response_names_the_conflicting_term() -> None:
    one = follower(1, 2, 2, 2, 4)
    answer = one.answer(append(5, 4, 3), 100.0)
    assert (answer.success, answer.no_retry_backoff, answer.last_index, answer.conflict) == (False, True, 5, (2, 2))
    answer = one.answer(append(5, 9, 4), 100.0)
    assert (answer.success, answer.last_index, answer.conflict) == (False, 5, None)


def test_only_a_real_conflict_truncates_the_log() -> None:
    one = follower(1, 1, 2, 2)
    assert one.answer(append(3, 0, 0, commands(1, 1, 1)), 100.0).success
    assert one.disk.last_index == 4, "a delayed request that repeats entries must not truncate"
    assert one.answer(append(3, 1, 1, commands(2, 1, 3)), 100.0).success
    assert [entry.term for entry in one.disk.log] == [1, 1, 3]


def test_committed_entry_is_never_truncated() -> None:
    one = follower(1, 1, 2)
    one.answer(append(3, 3, 2, commit=3), 100.0)
    assert isinstance(one.answer(append(3, 1, 1, commands(2, 3)), 100.0), RpcError)
    assert [entry.term for entry in one.disk.log] == [1, 1, 2]
    assert one.core.counters["committed_entry_contradicted"] == 1


def with_committed_entries(compacted: int) -> Member:
    """Return a follower in term 5 that has committed entries of the terms 1, 2, 2, 4, 4, and has one more entry of term 4."""
    one = follower(1, 2, 2, 4, 4, 4)
    assert one.answer(append(5, 6, 4, commit=5), 100.0).success
    if compacted:
        one.disk.compact(compacted)
    return one


def snapshot_up_to(index: int, term: int) -> SnapshotRequest:
    configuration = encode_configuration(Configuration((Server("n2", "n2:9520"),)))
    return SnapshotRequest(header("n2"), 5, index, term, configuration, 1, 9, snapshot_version=OWN_SNAPSHOT)


@pytest.mark.parametrize(
    ("compacted", "request_"),
    [
        pytest.param(0, append(5, 4, 5), id="another term at a committed entry"),
        pytest.param(0, append(5, 9, 2), id="an earlier term after the committed entries"),
        pytest.param(3, append(5, 2, 5), id="a later term among the compacted entries"),
        pytest.param(5, append(5, 3, 2, commands(4, 5, 5, 5)), id="another term at the last compacted entry"),
        pytest.param(0, snapshot_up_to(4, 5), id="a snapshot that ends at a committed entry"),
        pytest.param(3, snapshot_up_to(2, 5), id="a snapshot that ends at a compacted entry"),
        pytest.param(0, snapshot_up_to(9, 2), id="a longer snapshot of an earlier term"),
    ],
)
def test_every_request_that_contradicts_a_committed_entry_is_reported(compacted: int, request_: Any) -> None:
    one = with_committed_entries(compacted)
    answer = one.answer(request_, 100.0)
    assert isinstance(answer, RpcError) and "contradicts a committed entry" in answer.error
    assert one.core.counters["committed_entry_contradicted"] == 1
    assert (one.disk.last_index, one.disk.last_term) == (6, 4)


@pytest.mark.parametrize(
    ("compacted", "request_"),
    [
        pytest.param(0, append(5, 6, 5), id="another term at an uncommitted entry"),
        pytest.param(0, append(5, 9, 4), id="a longer log"),
        pytest.param(3, append(5, 1, 1), id="an earlier term among the compacted entries"),
        pytest.param(5, append(5, 3, 2, commands(4, 4, 4, 5)), id="the same term at the last compacted entry"),
        pytest.param(3, snapshot_up_to(2, 2), id="a late snapshot"),
    ],
)
def test_request_that_agrees_with_the_committed_entries_is_no_contradiction(compacted: int, request_: Any) -> None:
    one = with_committed_entries(compacted)
    assert not isinstance(one.answer(request_, 100.0), RpcError)
    assert not one.core.counters["committed_entry_contradicted"]


def test_catch_up_target_survives_a_pause_of_the_leader() -> None:
    """The target is the leader's last entry at its first contact in a term."""
    n1 = follower(1)
    n1.answer(append(1, 900, 1, commit=900), 100.0)
    n1.core.tick(110.0)
    n1.answer(append(1, 1, 1, commands(2, 1, 1), commit=3), 110.1)
    assert n1.core.catch_up_to == 900
    n1.answer(append(2, 500, 1), 111.0)
    assert n1.core.catch_up_to == 500, "a later leader may have fewer entries"


def test_request_of_an_earlier_term_is_refused() -> None:
    one = follower(1, 4)
    answer = one.answer(append(3, 2, 4, commands(3, 3)), 100.0)
    assert (answer.success, answer.term, answer.no_retry_backoff) == (False, 4, False)


@pytest.mark.parametrize("entries", [None, ()])
def test_heartbeat_of_hashicorp_raft_is_answered_with_success(entries: tuple[LogEntry, ...] | None) -> None:
    one = follower(1, 1)
    answer = one.answer(AppendRequest(header("n2"), 7, 0, 0, 0, entries), 100.0)
    assert answer.success
    assert one.core.leader is not None
    assert one.core.leader.id == "n2"


@pytest.mark.parametrize(
    ("entries", "complaint"),
    [
        ((LogEntry(5, 1, COMMAND, b""),), "are not consecutive"),
        ((LogEntry(3, 1, COMMAND, b""), LogEntry(5, 1, COMMAND, b"")), "are not consecutive"),
        ((LogEntry(3, 1, ADD_PEER_DEPRECATED, b""),), "entry types [2]"),
        ((LogEntry(3, 1, 77, b""),), "entry types [77]"),
        ((LogEntry(3, 1, CONFIGURATION, b"\xc1"),), "does not decode"),
        ((LogEntry(3, 1, CONFIGURATION, None),), "does not decode"),
        ((LogEntry(3, 9, COMMAND, b""),), "terms outside"),
        ((LogEntry(3, 2, COMMAND, b""), LogEntry(4, 1, COMMAND, b"")), "on decrease"),
    ],
)
def test_malformed_entries_are_refused_as_a_whole(entries: tuple[LogEntry, ...], complaint: str) -> None:
    one = follower(1, 1)
    answer = one.answer(append(2, 2, 1, entries), 100.0)
    assert isinstance(answer, RpcError)
    assert complaint in answer.error
    assert one.core.last_index == one.disk.last_index == 2


@pytest.mark.parametrize("version", [0, 1, 4])
def test_unsupported_protocol_versions_are_refused(version: int) -> None:
    one = follower(1)
    request = attrs.evolve(append(2, 1, 1), header=Header("n2", "n2:9520", version))
    assert one.answer(request, 100.0) == RpcError("operation not supported with current protocol version")


def snapshot(last: int, configuration: bytes, at: int, size: int = 9, version: int = OWN_SNAPSHOT) -> SnapshotRequest:
    return SnapshotRequest(header("n2"), 2, last, 1, configuration, at, size, snapshot_version=version)


@pytest.mark.parametrize(
    ("request_", "why"),
    [
        (snapshot(10, b"", 1, size=0), "the snapshot is empty"),
        (snapshot(10, b"", 1), "does not decode"),
        (snapshot(10, b"", 11), "not possible"),
        (snapshot(0, b"", 0), "not possible"),
        (snapshot(10, encode_configuration(Configuration()), 1), "no voter"),
        (snapshot(10, b"", 1, version=101), "version 101"),
        (snapshot(10, b"", 1, version=0), "version 0"),
        (snapshot(10, b"", 1, version=GO_SNAPSHOT), "does not decode"),
    ],
)
def test_malformed_snapshot_request_is_refused_with_a_response_body(request_: SnapshotRequest, why: str) -> None:
    one = follower(1)
    answer = one.answer(request_, 100.0)
    assert isinstance(answer, RpcError)
    assert why in answer.error
    assert answer.body == SnapshotResponse(header("n1"), 1, success=False)
    assert one.core.term == 1


@pytest.mark.parametrize("version", [GO_SNAPSHOT, OWN_SNAPSHOT])
def test_snapshot_is_accepted_in_both_forms(version: int) -> None:
    """The actor adds what the snapshot of a Go leader lacks."""
    one = follower(1)
    configuration = encode_configuration(Configuration((Server("n2", "n2:9520"),)))
    request = snapshot(10, configuration, 1, version=version)
    assert one.answer(AppendRequest(request.header, request.term, 0, 0, 0, ()), 100.0).success
    assert one.core.request("handle", request, 100.0) is True


def test_snapshot_of_an_unknown_term_is_refused_until_the_leader_was_heard() -> None:
    """Otherwise the later term would hide from a server with an older disk that it has lost entries, and it could vote twice in that term."""
    one = follower(1)
    term = one.core.term
    request = snapshot(10, encode_configuration(Configuration((Server("n2", "n2:9520"),))), 1)
    assert request.term > term
    assert not one.answer(request, 100.0).success
    assert one.core.term == term


# -- the leader --------------------------------------------------------------------------------------------------------------------------


def test_proposals_are_sent_together_with_the_latest_commit_index() -> None:
    one = Leader()
    (noop,) = one.sends()
    one.accept(noop)
    one.sends()
    one.core.propose([b"a", b"b"], [1, 2], 103.0)
    one.core.propose([b"c"], [3], 103.0)
    (send,) = one.sends()
    assert [entry.data for entry in send.request.entries] == [b"a", b"b", b"c"]
    assert send.request.commit == 2
    one.accept(send)
    one.core.propose([b"d"], [4], 103.0)
    (send,) = one.sends()
    assert send.request.commit == 5, "the commit index needs no message of its own"
    assert one.contexts[-3:] == [1, 2, 3]


def test_idle_follower_gets_the_commit_index_after_a_short_pause() -> None:
    one = Leader()
    (noop,) = one.sends()
    one.accept(noop)
    assert one.sends() == []
    pause = Settings().commit_pause
    assert one.core.deadline() == pytest.approx(103.0 + pause)
    one.core.tick(103.0 + pause)
    (told,) = one.sends()
    assert (told.request.entries, told.request.commit) == ((), 2)
    one.core.tick(103.0 + 2 * pause)
    assert one.sends() == []


def test_followers_at_the_same_index_share_one_tuple_of_entries() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    one.core.propose([b"a"] * 10, [None] * 10, cluster.now)
    one.drain()
    first, second = one.outgoing
    assert first.request.entries is second.request.entries


def test_requests_in_flight_are_limited_in_number_and_bytes() -> None:
    one = Leader(settings=Settings(max_inflight=2, max_append_entries=1))
    (noop,) = one.sends()
    one.accept(noop)
    one.sends()
    one.core.propose([b"a", b"b", b"c", b"d"], [None] * 4, 103.0)
    sends = one.sends()
    assert [send.request.prev_index for send in sends] == [2, 3]
    one.accept(sends[0])
    assert [send.request.prev_index for send in one.sends()] == [4]
    one = Leader(settings=Settings(max_append_bytes=100, max_inflight_bytes=150))
    (noop,) = one.sends()
    one.accept(noop)
    one.sends()
    one.core.propose([b"x" * 90] * 5, [None] * 5, 103.0)
    assert len(one.sends()) == 1, "154 bytes are in flight, so the limit is exceeded only once"


def test_match_index_comes_from_the_request_and_not_from_the_response() -> None:
    one = Leader()
    (noop,) = one.sends()
    answer = AppendResponse(header("n2"), one.core.term, 99, success=True)
    one.core.response("n2", noop.token, answer, 103.0)
    assert one.view().match == 2


def test_conflict_hint_skips_a_whole_term_at_a_time() -> None:
    one = Leader(2, 2, 2, 5, 5, 5)
    (first,) = one.sends()
    assert first.request.prev_index == 7
    one.refuse(first, last=7, conflict=(3, 4))
    (second,) = one.sends()
    assert (second.request.prev_index, second.request.entries) == (3, ()), "terms 3 and 5 must be skipped in one step"
    one.accept(second)
    assert [entry.index for send in one.sends() for entry in send.request.entries] == [4, 5, 6, 7, 8]
    assert one.view().state is ProgressState.REPLICATE


def test_follower_with_a_shorter_log_is_probed_at_its_end() -> None:
    one = Leader(2, 2, 2, 2)
    (first,) = one.sends()
    one.refuse(first, last=2)
    (second,) = one.sends()
    assert second.request.prev_index == 2


def test_without_hints_the_step_doubles() -> None:
    one = Leader(*[2] * 40)
    tried = []
    (send,) = one.sends()
    while send.request.prev_index > 1:
        tried.append(send.request.prev_index)
        one.refuse(send, last=99)
        (send,) = one.sends()
    assert tried[:6] == [41, 40, 38, 34, 26, 10]
    assert len(tried) <= 8


def test_next_index_never_falls_below_the_match_index_on_one_connection() -> None:
    one = Leader(2, 2, 2)
    (send,) = one.sends()
    one.accept(send)
    one.sends()
    one.core.propose([b"a"], [None], 103.0)
    (send,) = one.sends()
    one.refuse(send, last=0)
    assert (one.view().match, one.view().next) == (5, 6)


def test_response_of_an_earlier_connection_is_ignored() -> None:
    one = Leader(2, 2)
    (old,) = one.sends()
    one.core.disconnected("n2", 103.0)
    one.core.connected("n2", 103.0)
    one.accept(old)
    assert one.view().match == 0
    assert one.core.counters["late_answers"] == 1


def test_failed_requests_are_retried_with_back_off() -> None:
    one = Leader()
    (send,) = one.sends()
    times, now = [], 103.0
    for _ in range(4):
        one.core.response("n2", send.token, RpcError("no"), now)
        assert one.sends() == []
        while True:
            now += 0.001
            one.core.tick(now)
            entries = [send for send in one.sends() if send.token.size >= 0]
            if entries:
                break
        times.append(round(now - 103.0, 3))
        (send,) = entries
    steps = [b - a for a, b in zip([0.0, *times], times, strict=False)]
    assert steps == sorted(steps)
    assert steps[-1] >= 0.07


def test_heartbeats_stop_after_a_few_without_a_response() -> None:
    one = Leader(settings=Settings(lease_timeout=1.0))
    one.sends()
    now, beats = 103.0, 0
    for _ in range(90):
        now += 0.01
        one.core.tick(now)
        beats += len(one.sends())
    assert beats == 4


def test_entries_of_earlier_terms_are_committed_only_with_one_of_the_current_term() -> None:
    one = Leader(2, 2, settings=Settings(max_append_entries=1))
    assert one.core.term == 3
    (first,) = one.sends()
    one.refuse(first, last=2)
    (probe,) = one.sends()
    one.accept(probe)
    old, noop = one.sends()
    one.accept(old)
    assert one.core.commit == 0, "entry 3 of term 2 is on both disks, but that does not commit it (Raft paper, figure 8)"
    one.accept(noop)
    assert one.core.commit == 4


def test_follower_that_needs_compacted_entries_gets_heartbeats_and_a_snapshot() -> None:
    one = Leader(2, 2, 2)
    one.disk.compact(3)
    (first,) = one.sends()
    one.refuse(first, last=0)
    one.core.tick(103.2)
    sends = one.sends()
    assert one.view().state is ProgressState.SNAPSHOT
    assert [(send.request.prev_index, send.request.commit) for send in sends] == [(0, 0)]


def test_committed_entries_are_delivered_in_limited_chunks() -> None:
    disk = SimDisk()
    disk.write(list(commands(1, *[1] * 10)), None, None)
    one = Member("n1", Settings(apply_chunk_entries=3, apply_window_entries=5), 100.0, disk)
    one.core.request(None, append(2, 10, 1, commit=10), 100.0)
    handed = []
    while (ready := one.core.ready()) is not None:
        handed.append([entry.index for entry, _ in ready.committed])
        if ready.must_store:
            one.core.stored(10, 1)
    assert [chunk for chunk in handed if chunk] == [[1, 2, 3], [4, 5]]
    one.core.applied_to(3)
    ready = one.core.ready()
    assert ready is not None
    assert [entry.index for entry, _ in ready.committed] == [6, 7, 8]


def test_inconsistent_report_of_stored_entries_raises_value_error() -> None:
    one = follower(1)
    one.core.request(None, append(2, 1, 1, commands(2, 2)), 100.0)
    one.core.ready()
    with pytest.raises(ValueError, match="ends at index 2 of term 2"):
        one.core.stored(1, 1)


def test_state_machine_ahead_of_the_log_is_refused() -> None:
    with pytest.raises(refusals.LogBehindState, match="ends at 1"):
        Member("n1", Settings(), 100.0, follower(1).disk, applied=5)


def test_response_to_a_request_of_an_earlier_term_is_ignored() -> None:
    one = Leader()
    (send,) = one.sends()
    assert isinstance(send.token, AppendToken)
    one.core.response("n2", send.token._replace(term=1), AppendResponse(header("n2"), one.core.term, 0, success=True), 103.0)
    assert one.view().match == 0


def test_first_entry_of_a_new_term_is_a_no_op() -> None:
    one = Leader()
    (send,) = one.sends()
    assert [entry.kind for entry in send.request.entries] == [NOOP]


def test_follower_without_heartbeat_responses_does_not_make_the_leader_spin() -> None:
    """The leader may send no more heartbeats, so it must wait."""
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    progress = leader.core.followers["n2"]
    progress.unanswered_heartbeats = cluster.settings.max_unanswered_heartbeats
    progress.commit_sent = leader.core.commit - 1
    cluster.now += 0.1
    leader.core.tick(cluster.now)
    assert leader.core.deadline() > cluster.now + cluster.settings.heartbeat_interval / 2


def test_follower_whose_response_was_lost_gets_no_second_snapshot() -> None:
    """It installed the snapshot after the leader's timeout.

    A second one would take as long.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.stop("n3")
    cluster.propose(b"a", b"b")
    cluster.pass_time(0.1)
    one.disk.compact(one.core.applied)
    sent = []

    def lost(peer: str, token: Any, index: int, message: Any, now: float) -> None:
        sent.append(message)
        heard(peer, token, index, None, now)

    heard, one.core.snapshot_sent = one.core.snapshot_sent, lost  # type: ignore[method-assign]
    cluster.restart("n3")
    cluster.pass_time(3)
    cluster.propose(b"c")
    cluster.pass_time(0.1)
    assert cluster["n3"].commands() == [b"a", b"b", b"c"]
    assert len(sent) == 1 and sent[0].success


def test_entries_from_disk_are_sent_in_small_requests_beside_new_ones() -> None:
    """Entries for a slow follower must not delay new ones for the others."""
    settings = Settings(max_catch_up_entries=10, max_catch_up_inflight=2, cache_bytes=1000)
    cluster = RaftCluster("n1", "n2", "n3", settings=settings)
    one = cluster.bootstrap("n1")
    cluster.stop("n3")
    for n in range(200):
        cluster.propose(b"%d" % n)
    assert one.core.log.first_in_memory > 150
    cluster.gone.discard("n3")
    cluster.sent.clear()
    most = 0

    def note(name: str, peer: str) -> bool:
        nonlocal most
        most = max(most, one.core.followers["n3"].inflight)
        return True

    cluster._passes = note  # type: ignore[method-assign]
    cluster.pass_time(2.0)
    sizes = [len(send.request.entries) for _, send in cluster.sent if send.peer == "n3" and isinstance(send.request, AppendRequest)]
    from_disk = [size for size in sizes if size][:14]
    assert set(from_disk) == {10}
    assert most <= 2
    assert cluster["n3"].commands() == one.commands()

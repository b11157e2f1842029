"""Forcing a configuration on stopped nodes, whatever logs are left."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.format import pack_applied, pack_document
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.delivery.positions import KeptPositions
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.disk.lmdb_format import seal
from coterie.actors.errors import InvalidRequest, StorageError
from coterie.actors.raft.log import FORCED_TERMS, Doubt, HardState, SnapshotMark
from coterie.actors.raft.log_format import pack_doubt, pack_mark
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.configuration import check_among, forced_entries, forced_state, parse_peers
from coterie.node.maintenance.recover import plan, recover
from coterie.node.maintenance.stopped import stopped_node
from coterie.node.maintenance.stores import read_entries
from coterie.proto.command import STATE_TOPIC
from coterie.proto.raft_messages import COMMAND, NONVOTER, VOTER, Configuration, LogEntry, Server
from tests.sim.disk import SimDisk
from tests.support.campaigns import share
from tests.support.cores.raft_cluster import Member, RaftCluster, server
from tests.support.cores.stored import SERVERS, TERM, change, fingerprints, make

ALONE = Configuration((Server("n1", "127.0.0.1:9521"),))


def silent(part: str, done: int, total: int) -> None:
    pass


# -- the file ---------------------------------------------------------------------------------------------------------------------


def test_peers_file_has_the_format_of_hashicorp_raft() -> None:
    found = parse_peers('[{"id": "n1", "address": "10.0.0.1:9520"}, {"id": "n2", "address": "n2.lan:9520", "non_voter": true}]')
    assert found == Configuration((Server("n1", "10.0.0.1:9520"), Server("n2", "n2.lan:9520", NONVOTER)))
    check_among("n2", found)


N1 = {"id": "n1", "address": "10.0.0.1:9520"}


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("[", "the file is not JSON"),
        ({}, "the file has no list of servers"),
        ([], "the file has no list of servers"),
        (["10.0.0.1:9520"], "is not an object with id and address"),
        ([{**N1, "nonvoter": True}], r"peers\[0\].nonvoter: no such field"),
        ([{**N1, "non_voter": "yes"}], r"peers\[0\].non_voter='yes'"),
        ([{"address": "10.0.0.1:9520"}], r"peers\[0\].id=None"),
        ([{**N1, "id": ""}], r"peers\[0\].id=''"),
        ([{**N1, "id": "a\nb"}], r"peers\[0\].id="),
        ([{**N1, "address": "10.0.0.1"}], r"peers\[0\].address='10.0.0.1'"),
        ([{**N1, "address": ":9520"}], "give the host and port"),
        ([{**N1, "address": "0.0.0.0:9520"}], "give the host and port"),
        ([{**N1, "address": 9520}], r"peers\[0\].address=9520"),
        ([N1, {"id": "n1", "address": "10.0.0.2:9520"}], r"peers\[1\].id='n1' is listed twice"),
        ([N1, {"id": "n2", "address": "10.0.0.1:9520"}], r"peers\[1\].address='10.0.0.1:9520' is listed twice"),
        ([{**N1, "non_voter": True}], "at least one must be a voter"),
    ],
)
def test_invalid_peers_file_is_refused_with_row_and_field(content: object, expected: str) -> None:
    with pytest.raises(InvalidRequest, match=expected):
        parse_peers(content if isinstance(content, str) else json.dumps(content))


def test_peers_file_must_contain_the_node_itself() -> None:
    with pytest.raises(InvalidRequest, match="belongs to 'n9', which is not one of n1"):
        check_among("n9", ALONE)


# -- one node ---------------------------------------------------------------------------------------------------------------------


def test_plan_reports_the_change_and_changes_nothing(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    before = fingerprints(path)
    planned = plan(path, None, ALONE)
    assert fingerprints(path) == before
    assert (planned.before, planned.configuration_index, planned.after) == (SERVERS, 1, ALONE)
    assert (planned.last, planned.applied, planned.taken_as_committed) == ((40, TERM), 35, 5)
    assert (planned.entry.index, planned.entry.term) == (41, TERM + FORCED_TERMS)
    assert planned.hard_state == (HardState(TERM, "n1"), HardState(TERM + 2 * FORCED_TERMS, "n1"))


def test_recover_copies_the_directory_before_it_changes_it(tmp_path: Path) -> None:
    path, copy = make(tmp_path / "n1"), tmp_path / "copy"
    before = fingerprints(path)
    told: list[tuple[str, int, int]] = []
    recover(path, None, ALONE, copy, lambda *progress: told.append(progress))
    assert {name: digest for name, digest in fingerprints(copy).items() if name != "LOCK"} == {
        name: digest for name, digest in before.items() if name != "LOCK"
    }
    assert told[-1][0] == "copy" and told[-1][1] == told[-1][2]
    seen = inspect(path)
    assert seen.log is not None and seen.damage == 0
    assert (seen.log.last, seen.log.configuration_index, seen.log.configuration) == (41, 41, ALONE)
    assert seen.log.hard_state == HardState(TERM + 2 * FORCED_TERMS, "n1")
    again = recover(path, None, ALONE, tmp_path / "copy2", silent)
    assert (again.entry.index, again.entry.term) == (42, TERM + 2 * FORCED_TERMS), "it can be repeated"


def test_recover_lowers_positions_after_the_end_of_a_topic(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    for name in ("positions.jsonl", "handlers.jsonl"):
        KeptPositions(path / name).keep("billing", {"lost": 1000})
    recover(path, None, ALONE, tmp_path / "copy", silent)
    for name in ("positions.jsonl", "handlers.jsonl"):
        assert KeptPositions(path / name).of("billing") == {"lost": 1}


def test_recover_first_finishes_an_interrupted_snapshot_installation(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    mark = SnapshotMark(50, TERM, 1, SERVERS)
    for key, body in ((b"installed", pack_document(pack_mark(mark))), (b"applied", pack_applied((50, TERM)))):
        change(path, "buffer", "meta", key, seal(key, body))
    assert plan(path, None, ALONE).entry.index == 51
    assert recover(path, None, ALONE, tmp_path / "copy", silent).entry.index == 51
    seen = inspect(path)
    assert seen.log is not None
    assert (seen.damage, seen.log.first, seen.log.last, seen.log.configuration) == (0, 51, 51, ALONE)


def test_recover_reports_lost_entries_and_lets_the_node_vote_again(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    change(path, "raft", "meta", b"doubt", seal(b"doubt", pack_doubt(Doubt(44, TERM))))
    seen = inspect(path)
    assert seen.log is not None
    assert (seen.damage, seen.log.doubt) == (0, Doubt(44, TERM))
    assert any("lost acknowledged entries, up to entry 44" in finding.what for finding in seen.findings)
    assert recover(path, None, ALONE, tmp_path / "copy", silent).doubt == Doubt(44, TERM)
    seen = inspect(path)
    assert seen.log is not None and seen.log.doubt is None


def test_recover_refuses_a_node_that_is_running_unlisted_or_inconsistent(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    copy = tmp_path / "copy"
    held = DataDir.open(path, "n1")
    with pytest.raises(StorageError, match="in use by process"):
        recover(path, None, ALONE, copy, silent)
    held.close()
    before = fingerprints(path)
    with pytest.raises(InvalidRequest, match="is not one of"):
        recover(path, None, Configuration((Server("n2", "n2:1"),)), copy, silent)
    copy.mkdir()
    with pytest.raises(StorageError, match="the copy failed"):
        recover(path, None, ALONE, copy, silent)
    with pytest.raises(StorageError, match="name the data directory of a node"):
        plan(tmp_path, None, ALONE)
    assert {name: d for name, d in fingerprints(path).items() if name != "LOCK"} == {n: d for n, d in before.items() if n != "LOCK"}
    change(path, "buffer", "meta", b"applied", seal(b"applied", pack_applied((45, TERM))))
    with pytest.raises(StorageError, match="the Raft log ends at 40: entries are lost"):
        plan(path, None, ALONE)


# -- several nodes ----------------------------------------------------------------------------------------------------------------


def test_recovered_logs_of_different_lengths_with_shared_state_differ_in_their_terms(tmp_path: Path) -> None:
    """Otherwise Raft takes them for equal, and the server with the shorter log never gets the entries that it lacks."""
    logs = []
    for name, last in (("n1", 40), ("n2", 41)):
        path = make(tmp_path / name, name, last)
        with closing(DataDir.open(path, name)) as held, closing(LmdbBuffer.open(held.buffer_path(), held.identity)) as buffer:
            buffer.write(BufferWrite(topics={STATE_TOPIC: 2}))
        planned = recover(path, None, SERVERS, tmp_path / f"{name}.copy", silent)
        with stopped_node(path, None) as node:
            logs.append(list(read_entries(node.log, 40, node.last[0])))
        assert (logs[-1][-1], len(logs[-1])) == (planned.entry, last - 37), "it appends a skip of revisions, and the configuration"
    for index, (one, other) in enumerate(zip(*logs, strict=False), 1):
        assert one.term != other.term or logs[0][:index] == logs[1][:index], f"both logs have entry {one.index} of term {one.term}"


def ends(log: list[LogEntry]) -> tuple[int, int]:
    return log[-1].term, log[-1].index


@st.composite
def survivors(draw: st.DrawFn) -> list[list[LogEntry]]:
    """Return prefixes of histories that branch off with later terms."""
    random = Random(draw(st.integers(0, 1 << 32)))
    histories = [[LogEntry(1, 1, COMMAND, b"begin")]]
    for term in range(2, 2 + draw(st.integers(1, 8))):
        base = random.choice(histories)
        cut = base[: random.randint(1, len(base))]
        histories.append([*cut, *(LogEntry(len(cut) + n, term, COMMAND, b"%d" % term) for n in range(1, random.randint(2, 5)))])
    return [history[: random.randint(1, len(history))] for history in random.choices(histories, k=draw(st.integers(2, 4)))]


@settings(max_examples=share(300))
@given(survivors(), st.integers(1, 10))
def test_forced_entries_keep_the_order_of_the_logs_and_the_log_matching_property(logs: list[list[LogEntry]], shared_in: int) -> None:
    """The leader of the term `shared_in` wrote commands for the shared state."""
    configuration = Configuration(tuple(Server(f"n{n}", f"n{n}:1") for n in range(len(logs))))
    forced = [log + forced_entries(log[-1].index, log[-1].term, configuration, any(e.term == shared_in for e in log)) for log in logs]
    states = [forced_state(HardState(log[-1].term), log[-1].term, "n0", configuration) for log in logs]
    for a, before_a in zip(forced, logs, strict=True):
        for b, before_b in zip(forced, logs, strict=True):
            assert (ends(a) < ends(b)) == (ends(before_a) < ends(before_b)), "votes must go to the same server as before"
            for index, (one, other) in enumerate(zip(a, b, strict=False), 1):
                if one.term == other.term:
                    assert a[:index] == b[:index], "log matching"
    assert max(entry.term for log in forced for entry in log) < min(state.term for state in states), (
        "a later leader has a term that is already used"
    )


def recovered(logs: list[list[LogEntry]], configuration: Configuration) -> RaftCluster:
    """Recover servers with these logs, and commit one more command."""
    cluster = RaftCluster(*(f"n{number}" for number in range(1, len(logs) + 1)))
    for name, log in zip(list(cluster.members), logs, strict=True):
        disk, index, term = SimDisk(), log[-1].index, log[-1].term
        disk.write(
            log + forced_entries(index, term, configuration, shared=True), forced_state(HardState(term), term, name, configuration), None
        )
        cluster.members[name] = Member(name, cluster.settings, cluster.now, disk)
    cluster.pass_time(8, 0.05)
    cluster.propose(b"new")
    cluster.pass_time(0.5)
    return cluster


def servers(logs: list[list[LogEntry]], *voters: int) -> Configuration:
    """Return a configuration of all servers.

    `voters` are the numbers of the voters, from 0. Default: all.
    """
    return Configuration(tuple(server(f"n{n + 1}", VOTER if n in voters or not voters else NONVOTER) for n in range(len(logs))))


@settings(max_examples=share(60), deadline=None)
@given(survivors())
def test_recovered_servers_become_one_cluster_whatever_logs_are_left(logs: list[list[LogEntry]]) -> None:
    members = recovered(logs, servers(logs)).alive()
    first = members[0].applied
    assert [entry.data for entry in first if entry.data == b"new"] == [b"new"]
    assert all(member.applied == first for member in members)
    assert any(first[: len(log)] == log for log in logs), "the complete log of one server must be kept"
    if len(logs) == 2:  # neither can be elected without the other
        longest = max(logs, key=ends)
        assert first[: len(longest)] == longest


@settings(max_examples=share(60), deadline=None)
@given(survivors())
def test_server_with_the_longest_log_as_the_only_voter_loses_nothing(logs: list[list[LogEntry]]) -> None:
    longest = max(range(len(logs)), key=lambda number: ends(logs[number]))
    members = recovered(logs, servers(logs, longest)).alive()
    for member in members:
        assert member.applied[: len(logs[longest])] == logs[longest]
        assert member.applied[-1].data == b"new"


def test_single_voter_gets_its_own_vote() -> None:
    learner = Configuration((*ALONE.servers, Server("n2", "n2:1", NONVOTER)))
    both = Configuration((*ALONE.servers, Server("n2", "n2:1")))
    before = HardState(3, "n3")
    assert forced_state(before, 3, "n1", ALONE).voted_for == forced_state(before, 3, "n1", learner).voted_for == "n1"
    assert forced_state(before, 3, "n2", learner).voted_for == forced_state(before, 3, "n1", both).voted_for == ""
    assert forced_state(HardState(5 * FORCED_TERMS, "n3"), 3, "n1", ALONE) == HardState(5 * FORCED_TERMS + 1, "n1")

"""Snapshots of a Go leader contain only the roster.

A node gets the rest from another coterie node.
"""

from __future__ import annotations

import io
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.errors import Unreachable
from coterie.actors.management.messages import StateEnd, StateReach
from coterie.actors.raft.log import MemoryLog, SnapshotMark
from coterie.actors.raft.log_format import unpack_mark
from coterie.actors.raft.messages import InstallRoster, InstallSnapshot, MakeDurable, RaftSnapshot, TakeSnapshot
from coterie.actors.raft.snapshot_manager import ForeignSnapshots
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.node.gocluster import snapshots
from coterie.node.gocluster.snapshots import (
    MOST_DOCUMENT,
    GoSnapshots,
    NothingStored,
    RosterSnapshot,
    StateFound,
    StateSearch,
    StateUnavailable,
    possible_sources,
    without_state,
)
from coterie.node.peers import StateForOthers
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import CONFIGURATION, OTHER_FORM, Configuration, LogEntry, Server
from coterie.proto.roster import RosterRow, encode_document
from coterie.transport.limits import Complaints, Counters
from coterie.transport.logs import Log

WAIT = 20.0
OURS, GO = {"mgmt": "a:1", "grpc": "a:2"}, {"mgmt": "a:1"}
SERVERS = Configuration((Server("g1", "g1:1"), Server("n1", "n1:1"), Server("n2", "n2:1")))
MARK = SnapshotMark(40, 3, 7, SERVERS)
DOCUMENT = encode_document((RosterRow("g1", "g1:1", GO),))

# -- which nodes to ask ------------------------------------------------------------------------------------------------------------


def test_possible_sources_are_all_but_known_go_nodes_quorum_first() -> None:
    rows = [RosterRow("g2", "", GO), RosterRow("n5", "", OURS), RosterRow("x", "", None)]
    makes = {"n1": True, "g1": False, "n9": True, "n3": True}
    assert possible_sources("n1", ["n1", "g1", "g2", "n3", "nobody-knows", "x"], rows, makes) == ["n3", "nobody-knows", "x", "n5", "n9"]


def test_gossip_overrides_the_roster_about_the_kind_of_a_node() -> None:
    assert possible_sources("n1", ["a", "b"], [RosterRow("a", "", OURS), RosterRow("b", "", GO)], {"a": False, "b": True}) == ["b"]


@given(st.sets(st.sampled_from("abcdef")), st.dictionaries(st.sampled_from("abcdefgh"), st.booleans()))
def test_only_known_go_nodes_are_excluded_as_sources(servers: set[str], makes: dict[str, bool]) -> None:
    found = possible_sources("a", servers, [], makes)
    assert len(found) == len(set(found))
    assert set(found) == {name for name in servers | makes.keys() if name != "a" and makes.get(name, True)}


def test_roster_alone_is_used_only_when_no_other_node_has_records() -> None:
    empty, behind = StateReach(0, True), StateReach(12, False)
    assert without_state(40, {}) == without_state(40, {"n2": empty, "n3": empty}) == NothingStored()
    assert without_state(40, {"n2": empty, "n3": behind}) == StateUnavailable("n3 has entries up to 12, but 40 is needed")
    assert without_state(40, {"n2": "is down", "n3": behind}) == StateUnavailable("n2 is down; n3 has entries up to 12, but 40 is needed")
    assert isinstance(without_state(40, {"n2": StateReach(0, False)}), StateUnavailable), "n2 followed a stream and has records"


# -- handling the snapshot ---------------------------------------------------------------------------------------------------------


class Core:
    """A core that has applied and committed entries up to 20 in term 4."""

    applied, commit, term = 20, 20, 4

    def __init__(self) -> None:
        self.has: set[tuple[int, int]] = set()
        self.answers: list[Any] = []

    def has_entry(self, index: int, term: int) -> bool:
        return (index, term) in self.has

    def installed(self, handle: object, mark: SnapshotMark, now: float) -> None:
        self.answers.append(mark)

    def not_installed(self, handle: object, reason: str, now: float) -> None:
        self.answers.append(reason)


class Follower:
    """Connects the code under test to a fake core, state machine and peers."""

    def __init__(self, asks: bool = True) -> None:
        self.core, self.counts = Core(), Counters()
        self.asked: list[tuple[RosterSnapshot, LightFuture]] = []
        self.installs: list[tuple[InstallSnapshot | InstallRoster, SnapshotMark, LightFuture]] = []
        factory = partial(GoSnapshots, self._ask_others) if asks else ForeignSnapshots
        complain = Complaints("n2/raft", self.counts)
        self.foreign = factory(lambda: self.core, lambda: 4, self._install, self._when_done, complain, Log("test"))  # type: ignore[arg-type, return-value]

    def _install(self, question: Any, handle: object, mark: SnapshotMark) -> LightFuture:
        self.installs.append((question, mark, LightFuture()))
        return self.installs[-1][2]

    def _ask_others(self, snapshot: RosterSnapshot) -> LightFuture:
        self.asked.append((snapshot, LightFuture()))
        return self.asked[-1][1]

    def _when_done(self, future: LightFuture, then: Callable[[LightFuture], object]) -> None:
        future.on_done(lambda: then(future))

    def receive(self, document: bytes = DOCUMENT) -> None:
        self.foreign.arrived("handle", "g1", MARK, io.BytesIO(document))  # type: ignore[arg-type]

    def others_answer(self, outcome: Any) -> None:
        self.asked[-1][1].set(outcome)


def found(index: int = 45, term: int = 4, at: int = 7, configuration: Configuration = SERVERS) -> StateFound:
    return StateFound("n1", io.BytesIO(b"state"), index, term, at, encode_configuration(configuration))


def test_follower_with_the_last_entry_in_its_log_skips_the_snapshot() -> None:
    server = Follower()
    server.core.has.add((40, 3))
    server.receive()
    assert server.core.answers == [MARK] and not server.asked and not server.foreign.waits_for


def test_state_of_another_coterie_node_is_installed_instead() -> None:
    server = Follower()
    server.receive()
    assert server.asked[0][0] == RosterSnapshot("g1", 40, 3, ("g1", "n1", "n2"), DOCUMENT)
    assert "has only the roster" in server.foreign.waits_for, "the reason must be shown before anyone answers"
    server.others_answer(found())
    ((question, mark, _),) = server.installs
    assert isinstance(question, InstallSnapshot) and (question.index, question.term) == (45, 4)
    assert mark == unpack_mark(question.mark) == SnapshotMark(45, 4, 7, SERVERS)
    server.core.commit = 45
    assert not server.foreign.waits_for


@pytest.mark.parametrize(
    ("outcome", "why"),
    [
        (found(39), "it ends at entry 39"),
        (found(41, 2), "of term 2"),
        (found(40, 4), "of term 4, but entry 40 of term 3 is needed"),
        (found(45, 5), "only seen term 4"),
        (found(at=46), "after its end"),
        (found(configuration=Configuration((Server("n1", "n1:1"),))), "g1 is not in its quorum, so it belongs to another cluster"),
        (StateFound("n1", io.BytesIO(), 45, 4, 7, b"\x00"), "does not decode"),
    ],
)
def test_unsuitable_state_is_refused_and_requested_again(outcome: StateFound, why: str) -> None:
    server = Follower()
    server.receive()
    server.others_answer(outcome)
    assert not server.installs and outcome.content.closed
    assert why in server.core.answers[0] and why in server.foreign.waits_for
    server.receive()
    assert len(server.asked) == 2
    assert why in server.foreign.waits_for, "the reason must stay until there is a new one"


def test_follower_waits_and_reports_which_node_it_needs() -> None:
    server = Follower()
    server.receive()
    server.others_answer(StateUnavailable("n1 is down"))
    assert server.core.answers == ["n1 is down"]
    assert server.foreign.waits_for.endswith("this node waits for the state of another coterie node: n1 is down")
    assert server.counts.snapshot() == {"snapshots of hashicorp/raft put off": 1}
    server.core.commit = 40
    assert not server.foreign.waits_for, "the leader's log has brought the entries"


def test_roster_is_installed_when_no_node_has_records() -> None:
    server = Follower()
    server.receive()
    server.others_answer(NothingStored())
    ((question, mark, outcome),) = server.installs
    assert isinstance(question, InstallRoster)
    assert (question.document, question.index, question.term, question.after) == (DOCUMENT, 40, 3, 20)
    assert mark == unpack_mark(question.mark) == MARK
    server.receive()
    assert "still being completed" in server.core.answers[-1], "only one installation at a time"
    outcome.set(True)
    server.receive()
    assert len(server.asked) == 2


def test_invalid_roster_is_refused_without_waiting() -> None:
    server = Follower()
    server.receive(b"x" * (MOST_DOCUMENT + 1))
    assert "cannot be a roster" in server.core.answers[-1] and not server.asked
    server.receive()
    server.others_answer(StateUnavailable("no roster", retry=False))
    assert server.core.answers[-1] == "no roster" and not server.foreign.waits_for
    assert server.counts.snapshot() == {"snapshots of hashicorp/raft refused": 2}
    alone = Follower(asks=False)
    alone.receive()
    assert alone.core.answers[0].startswith(OTHER_FORM)


# -- asking other nodes ------------------------------------------------------------------------------------------------------------


class Stream:
    def close(self) -> None:
        """Do nothing."""


class Client:
    """Fakes the other nodes by address. Each has a list of parts to send.

    An exception ends its stream, `...` leaves it open.
    """

    def __init__(self, **nodes: list[Any]) -> None:
        self.nodes, self.asked = nodes, []

    def state(self, address: str, at_least: int, on_part: Callable[[Any], None], on_closed: Callable[[Exception | None], None]) -> Stream:
        self.asked.append(address)

        def run() -> None:
            for part in self.nodes[address]:
                if part is ...:
                    return
                if isinstance(part, Exception):
                    on_closed(part)
                    return
                on_part(part)
            on_closed(None)

        threading.Thread(target=run).start()
        return Stream()


def answer(client: Client, *, servers: tuple[str, ...] = ("g1", "n1", "n2", "n3"), document: bytes = DOCUMENT, sender: str = "g1") -> Any:
    topology = Topology(
        grpc_addr={name: name for name in client.nodes} | {"n1": "n1"}, makes={"g1": False, "n1": True, **dict.fromkeys(client.nodes, True)}
    )
    others = StateSearch("n1", client, lambda: topology, None)  # type: ignore[arg-type]
    return others(RosterSnapshot(sender, 40, 3, servers, document)).get(timeout=WAIT)


def whole(*pieces: bytes, size: int | None = None) -> list[Any]:
    return [StateReach(45, False), StateEnd(45, 4, 7, b"c", sum(map(len, pieces)) if size is None else size), *pieces]


def test_nodes_are_asked_in_turn_until_one_has_the_state() -> None:
    client = Client(n2=[StateReach(12, False)], n3=whole(b"sta", b"te"), n4=whole(b"not asked"))
    got = answer(client)
    assert client.asked == ["n2", "n3"]
    with got.content:
        assert (got.node, got.index, got.term, got.configuration_index, got.configuration) == ("n3", 45, 4, 7, b"c")
        assert got.content.read() == b"state"


def test_broken_or_silent_streams_are_skipped_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "REACH_PATIENCE", 0.0)
    monkeypatch.setattr(snapshots, "SILENCE", 0.0)
    monkeypatch.setattr(snapshots, "CHECK_EVERY", 0.05)
    client = Client(
        n2=whole(b"state", size=9),
        n3=[*whole(b"sta", size=5), Unreachable("it died")],
        n4=[...],
        n5=[*whole(b"s", size=5), ...],
        n6=whole(size=1 << 60),
    )
    got = answer(client, servers=("n2", "n3", "n4", "n5", "n6", "n7"))
    assert isinstance(got, StateUnavailable) and got.retry
    reasons = got.reason.split("; ")
    assert "n2 at n2 did not send its state: the stream ended early" in reasons[0]
    assert "it died" in reasons[1]
    assert "stopped answering" in reasons[2] and "stopped answering" in reasons[3]
    assert "free space" in "; ".join(reasons[4:])
    assert reasons[-1] == "n7 is down"


def test_empty_nodes_do_not_wait_for_each_other() -> None:
    assert answer(Client(n2=[StateReach(0, True)]), servers=("g1", "n1", "n2")) == NothingStored()


def test_invalid_roster_and_snapshot_in_the_wrong_form_are_refused() -> None:
    got = answer(Client(), document=b"PostgreSQL")
    assert isinstance(got, StateUnavailable) and not got.retry and "not a roster of go-cluster" in got.reason
    got = answer(Client(n2=[]), sender="n2")
    assert isinstance(got, StateUnavailable) and not got.retry and got.reason.startswith(OTHER_FORM)


# -- giving the state to others ----------------------------------------------------------------------------------------------------


@contextmanager
def giver(applied: int) -> Iterator[tuple[StateForOthers, MemoryLog, MemoryBuffer]]:
    log, buffer = MemoryLog(), MemoryBuffer()

    def ask(question: Any) -> LightFuture:
        reply = LightFuture()
        reply.set(applied if isinstance(question, MakeDurable) else RaftSnapshot(applied, 3, io.BytesIO(b"state"), 5, False))
        assert isinstance(question, MakeDurable | TakeSnapshot)
        return reply

    yield StateForOthers("n1", log, buffer, ask), log, buffer
    log.close()


def test_node_counts_as_empty_only_without_log_and_records() -> None:
    with giver(0) as (states, log, buffer):
        assert states.reach().get(timeout=WAIT) == StateReach(0, True)
        buffer.write(BufferWrite(cursors={"t": 9}))  # it once had records
        assert states.reach().get(timeout=WAIT) == StateReach(0, False)
    with giver(0) as (states, log, _):
        log.append([LogEntry(1, 1, CONFIGURATION, encode_configuration(SERVERS))])
        assert states.reach().get(timeout=WAIT) == StateReach(0, False)
    with giver(5) as (states, _, _):
        assert states.reach().get(timeout=WAIT) == StateReach(5, False)


def test_state_comes_with_the_configuration_of_its_last_entry() -> None:
    later = Configuration(SERVERS.servers[:2])
    with giver(2) as (states, log, _):
        log.append([LogEntry(n, 1, CONFIGURATION, encode_configuration(later if n == 3 else SERVERS)) for n in (1, 2, 3)])
        got = states.whole().get(timeout=WAIT)
        assert (got.snapshot.index, got.configuration_index, got.configuration) == (2, 2, encode_configuration(SERVERS))


def test_starting_node_gives_no_state() -> None:
    with pytest.raises(Exception, match="still starting"):
        StateForOthers("n1", MemoryLog(), MemoryBuffer(), lambda question: None).reach().get(timeout=WAIT)

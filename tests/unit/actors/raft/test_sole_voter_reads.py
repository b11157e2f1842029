"""The only voter reuses a read index, and never returns a stale value."""

from functools import partial

import pytest

from coterie.actors.commands.channel import ChannelPorts
from coterie.actors.commands.progress import CommandProgress
from coterie.actors.commands.reads import CurrentReads, WaitingRead
from coterie.actors.raft.configurations import AddNonvoter, AddVoter, RemoveServer
from coterie.actors.replication.messages import ReadFrom, Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.raft_messages import AppendRequest, Notes
from coterie.state.core import CHANNEL
from tests.support.cores.raft_cluster import Member, RaftCluster, header, server


class Reader:
    """Counts the commands in the copy of n1. Its topology always says that n1 leads."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.questions = []
        self.progress = CommandProgress(cluster.now)
        ports = ChannelPorts(now=lambda: cluster.now, when_done=lambda done, then: done.on_done(partial(then, done)), read_index=self._ask)
        self.reads = CurrentReads(CHANNEL, ports, self.progress)
        self.reads.set_topology(Topology(term=1, leader_id="n1", leads=True))

    def _ask(self, leader, timeout):
        self.questions.append(LightFuture())
        if "n1" in self.cluster.leaders():
            self.cluster["n1"].read(self.questions[-1], self.cluster.now)
        return self.questions[-1]

    def read(self, applies=True):
        """Return the count, or None if the read must wait."""
        member = self.cluster["n1"]
        found = []
        self.reads.add(WaitingRead("count", 0, LightFuture(), 1e9, lambda: found.append(self.progress.applied), 1e9))
        for _ in range(3):  # an earlier read's question, this read's question, and its answer
            self.reads.flush(self.cluster.now)
            self.cluster.settle()
            while member.confirmed:
                question, index, by_lease = member.confirmed.pop()
                question.set(ReadFrom(len(member.commands()), by_lease, member.core.watch_read_index(index)))
            if applies:
                self.progress.advance(len(member.commands()), self.cluster.now)
        return found[0] if found else None

    def questions_for_reads(self, count):
        before = len(self.questions)
        assert [self.read() for _ in range(count)] == [len(self.cluster["n1"].commands())] * count
        return len(self.questions) - before


def started(*names):
    cluster = RaftCluster(*names)
    cluster.bootstrap("n1")
    cluster.propose(b"first")
    return cluster, Reader(cluster)


def test_only_the_first_read_after_a_write_asks_raft():
    cluster, reader = started("n1")
    assert reader.questions_for_reads(5) == 1
    cluster.pass_time(5)
    assert reader.questions_for_reads(5) == 0
    assert reader.progress.confirmed_at == cluster.now
    cluster.propose(b"second")
    assert reader.questions_for_reads(5) == 1


def test_reads_wait_for_a_commit_that_the_copy_has_not_heard_of():
    cluster, reader = started("n1")
    assert reader.read() == 1
    cluster.propose(b"second")  # a member outside the quorum may already have shown it
    assert [reader.read(applies=False) for _ in range(2)] == [None, None]
    assert reader.read() == 2


@pytest.mark.parametrize("last_read", range(8))
def test_no_read_is_stale_after_the_nodes_that_joined_elect_a_leader(last_read):
    cluster, reader = started("n1")
    steps = []
    for name in ("n2", "n3"):
        cluster.members[name] = Member(name, cluster.settings, cluster.now)
        for kind in (AddNonvoter, AddVoter):
            change = kind(name, server(name).address)
            steps += [lambda change=change: cluster["n1"].core.change(change, None, cluster.now), partial(cluster.pass_time, 0.5)]
    for number, step in enumerate(steps):
        if number <= last_read:
            assert reader.read() == 1
        step()

    cluster.cut_off.add("n1")
    cluster.gone.add("n1")  # it is paused, so it still believes that it leads
    cluster.pass_time(10)
    cluster.propose(b"second")
    assert cluster.leader().commands() == [b"first", b"second"]
    cluster.gone.clear()
    assert "n1" in cluster.leaders()
    assert reader.read() is None


def test_second_voter_counts_before_its_entry_is_committed():
    cluster, reader = started("n1")
    assert reader.read() == 1
    cluster["n1"].core.change(AddVoter("n2", server("n2").address), None, cluster.now)
    assert reader.read() is None


def test_reads_ask_until_the_removal_of_the_second_voter_is_committed():
    cluster, reader = started("n1", "n2")
    assert reader.questions_for_reads(3) == 3
    cluster["n1"].stuck = True
    cluster["n1"].core.change(RemoveServer("n2"), None, cluster.now)
    assert reader.questions_for_reads(3) == 3
    cluster["n1"].stuck = False
    cluster.settle()
    assert reader.questions_for_reads(3) == 1


def test_restarted_node_replays_its_log_before_it_reads():
    cluster, _ = started("n1")
    cluster.restart("n1")
    cluster.pass_time(5)
    reader = Reader(cluster)
    assert [reader.read(applies=False) for _ in range(2)] == [None, None]
    assert reader.read() == 1


def test_node_that_learns_that_it_is_an_old_copy_stops_reading():
    cluster, reader = started("n1")
    cluster.restart("n1")
    cluster.pass_time(5)
    assert reader.read() == 1
    notes = Notes(seen=(("n1", 9, 100),))  # the leader of a larger cluster has seen n1 with a longer log
    cluster["n1"].answer(AppendRequest(header("n2"), 9, 0, 0, 0, (), notes), cluster.now)
    assert reader.read() is None

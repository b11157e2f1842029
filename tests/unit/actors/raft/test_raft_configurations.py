"""Configuration changes: one at a time, and in force on append."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.raft import refusals
from coterie.actors.raft.configurations import AddNonvoter, AddVoter, Change, RemoveServer, changed
from coterie.actors.raft.log import Configurations, quorum
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import ConfigurationChanged, LostLeadership
from coterie.proto.raft_codec import decode_configuration, encode_configuration
from coterie.proto.raft_messages import CONFIGURATION, NONVOTER, VOTER, AppendRequest, Configuration, LogEntry, Server
from tests.support.cores.raft_cluster import Member, RaftCluster, header, server

TWO = Configuration((server("n1"), server("n2")))


def test_learner_gets_the_log_and_then_a_vote() -> None:
    cluster = RaftCluster("n1")
    one = cluster.bootstrap("n1")
    cluster.members["n2"] = Member("n2", cluster.settings, cluster.now)
    cluster.propose(b"a")
    one.core.change(AddNonvoter("n2", "n2:9520"), "learner", cluster.now)
    cluster.settle()
    assert cluster["n2"].commands() == [b"a"]
    assert one.contexts[-1] == "learner"
    one.core.change(AddVoter("n2", "n2:9520"), "voter", cluster.now)
    cluster.settle()
    assert [peer.suffrage for peer in cluster["n2"].core.configuration.servers] == [VOTER, VOTER]
    cluster.gone.add("n2")
    one.core.propose([b"b"], [None], cluster.now)
    cluster.settle()
    assert one.commands() == [b"a"], "nothing commits without the second voter"


def test_only_one_change_at_a_time_and_only_by_the_leader() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.gone = {"n2", "n3"}
    index = one.core.change(RemoveServer("n3"), None, cluster.now)
    with pytest.raises(refusals.ChangeInProgress, match=f"index {index}"):
        one.core.change(AddNonvoter("n4", "n4:9520"), None, cluster.now)
    fresh = RaftCluster("n1", "n2")
    fresh["n1"].core.bootstrap(fresh.configuration, fresh.now)
    fresh["n1"].stuck = False
    fresh["n2"].stuck = True
    with pytest.raises(refusals.NotLeading):
        fresh["n2"].core.change(RemoveServer("n1"), None, fresh.now)


def test_new_leader_refuses_changes_before_its_first_entry_is_committed() -> None:
    cluster = RaftCluster("n1")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    one.drain()
    one.core.tick(cluster.now)
    ready = one.core.ready()
    assert ready is not None
    one.disk.write(ready.entries, ready.hard_state, ready.truncate_from)
    one.core.stored(one.disk.last_index, one.disk.last_term)
    assert one.core.role is RaftRole.LEADER
    with pytest.raises(refusals.NoEntryInTerm, match="term 2"):
        one.core.change(AddVoter("n2", "n2:9520"), None, cluster.now)


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        (AddVoter("n2", "n2:9520"), refusals.AlreadyConfigured),
        (AddNonvoter("n2", "elsewhere:1"), refusals.AlreadyConfigured),
        (AddVoter("n3", "n2:9520"), refusals.AddressInUse),
        (RemoveServer("n3"), refusals.UnknownServer),
    ],
)
def test_invalid_changes_are_refused(change: Change, refusal: type[refusals.Refusal]) -> None:
    with pytest.raises(refusal):
        changed(TWO, change)


def test_last_voter_cannot_be_removed() -> None:
    with pytest.raises(refusals.LastVoter, match="n1"):
        changed(Configuration((server("n1"), server("n2", NONVOTER))), RemoveServer("n1"))


def test_address_of_a_server_can_change() -> None:
    assert changed(TWO, AddVoter("n2", "new:1")).get("n2") == Server("n2", "new:1", VOTER)


def test_removed_leader_leads_until_its_removal_is_committed() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    one.core.change(RemoveServer("n1"), None, cluster.now)
    assert one.core.role is RaftRole.LEADER
    cluster.settle()
    assert LostLeadership(2, "this server was removed from the voters") in one.events
    cluster.pass_time(4)
    assert cluster.leaders() in (["n2"], ["n3"])
    assert cluster.leader().core.configuration.get("n1") is None
    assert one.core.role is RaftRole.FOLLOWER


def test_removed_server_learns_of_its_removal_and_is_then_dropped() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    index = one.core.change(RemoveServer("n3"), None, cluster.now)
    cluster.pass_time(0.3)
    assert cluster["n3"].core.configuration.get("n3") is None
    assert cluster["n3"].core.commit == index, "it must know that its removal is committed, so that it never campaigns"
    assert [view.id for view in one.core.followers.values()] == ["n2"]
    assert [peer.id for peer in one.core.peers()] == ["n2"]


def test_removed_server_that_is_dead_is_dropped_after_an_election_timeout() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.stop("n3")
    one.core.change(RemoveServer("n3"), None, cluster.now)
    cluster.settle()
    assert [(view.id, view.removal_index > 0) for view in one.core.followers.values()] == [("n2", False), ("n3", True)]
    assert Server("n3", "n3:9520") in one.core.peers()
    cluster.pass_time(1.1)
    assert [view.id for view in one.core.followers.values()] == ["n2"]


def test_removed_server_that_was_silent_for_long_is_dropped_at_once() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.stop("n3")
    cluster.pass_time(1.5)
    one.core.change(RemoveServer("n3"), None, cluster.now)
    cluster.pass_time(0.1)
    assert [view.id for view in one.core.followers.values()] == ["n2"]


def test_server_distinguishes_its_removal_from_one_before_its_start() -> None:
    """n3 was removed while down, and restarts before the leader drops it."""
    cluster = RaftCluster("n1", "n2", "n3", "n4")
    one = cluster.bootstrap("n1")
    cluster.propose(b"x")
    one.core.change(RemoveServer("n4"), None, cluster.now)
    cluster.settle()
    assert cluster["n4"].core.configuration.get("n4") is None
    assert cluster["n4"].core.configuration_is_news, "n4 was running when it was removed"

    cluster.stop("n3")
    one.core.change(RemoveServer("n3"), None, cluster.now)
    cluster.settle()
    cluster.restart("n3")
    three = cluster["n3"].core
    cluster.pass_time(0.3)
    assert three.configuration.get("n3") is None
    assert not three.configuration_is_news


def test_configuration_is_in_force_on_append_and_undone_by_truncation() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    last = one.core.last_index
    smaller = encode_configuration(TWO)
    entry = LogEntry(last + 1, 3, CONFIGURATION, smaller)
    assert one.answer(AppendRequest(header("n2"), 3, last, 2, 0, (entry,)), cluster.now).success
    assert (one.core.configuration_index, one.core.configuration) == (last + 1, TWO)
    other = LogEntry(last + 1, 4, CONFIGURATION, encode_configuration(cluster.configuration))
    noop = LogEntry(last + 1, 4, 1, None)
    assert one.answer(AppendRequest(header("n3"), 4, last, 2, 0, (noop,)), cluster.now).success
    assert one.core.configuration_index == 1
    assert one.core.configuration == cluster.configuration
    assert one.events[-1] == ConfigurationChanged(1, cluster.configuration)
    assert decode_configuration(other.data or b"") == cluster.configuration


def test_earlier_configuration_is_read_from_storage() -> None:
    asked = []

    def before(index: int) -> tuple[int, Configuration]:
        asked.append(index)
        return 1, TWO

    configurations = Configurations((5, Configuration((server("n1"),))), before)
    assert not configurations.truncate(6)
    assert configurations.truncate(4)
    assert (configurations.index, configurations.latest, asked) == (1, TWO, [4])


names = st.sampled_from(["a", "b", "c", "d"])
addresses = st.sampled_from(["1:1", "2:2", "3:3", "4:4"])
changes = st.one_of(st.builds(AddVoter, names, addresses), st.builds(AddNonvoter, names, addresses), st.builds(RemoveServer, names))


@given(st.lists(changes, max_size=30))
def test_random_changes_keep_overlapping_quorums_and_unique_names(series: list[Change]) -> None:
    configuration = Configuration((Server("a", "1:1"),))
    for change in series:
        before = {voter.id for voter in configuration.voters()}
        try:
            configuration = changed(configuration, change)
        except refusals.Refusal:
            continue
        after = {voter.id for voter in configuration.voters()}
        assert after
        assert quorum(len(before)) + quorum(len(after)) > len(before | after), "two quorums without a common server"
        assert len({peer.id for peer in configuration.servers}) == len(configuration.servers)
        assert len({peer.address for peer in configuration.servers}) == len(configuration.servers)


def test_leader_that_removed_itself_leads_again_until_that_is_committed() -> None:
    """Only its log has that entry, so it would never vote for the other server."""
    cluster = RaftCluster("n1", "n2")
    cluster.bootstrap("n1")
    cluster.cut_off = {"n2"}
    cluster["n1"].core.change(RemoveServer("n1"), None, cluster.now)
    cluster.pass_time(1)
    cluster.stop("n1")
    cluster.restart("n1")
    cluster.pass_time(1)
    assert cluster.leaders() == []
    cluster.cut_off = set()
    cluster.pass_time(8)
    assert cluster.leaders() == ["n2"]
    assert [server.id for server in cluster["n2"].core.configuration.servers] == ["n2"]
    cluster.pass_time(8)
    assert cluster["n1"].core.role is RaftRole.FOLLOWER, "it must know of its removal"


def test_voter_cannot_be_removed_when_the_others_would_lack_a_quorum() -> None:
    """Two of three servers are alive.

    After removing one of them, nothing could be committed.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.stop("n2")
    with pytest.raises(refusals.NotCaughtUp, match="n2"):
        one.core.change(RemoveServer("n3"), None, cluster.now)
    one.core.change(RemoveServer("n2"), None, cluster.now)
    cluster.propose(b"a")
    assert one.commands() == [b"a"]


def test_wait_for_the_leaders_own_disk_does_not_let_a_hung_voter_count_for_a_removal() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1").core
    cluster["n3"].stuck = True
    leader.stood_still(cluster.now, cluster.now + 1.4)
    cluster.now += 1.4
    cluster.pass_time(0.3)
    with pytest.raises(refusals.NotCaughtUp, match="n3"):
        leader.change(RemoveServer("n2"), None, cluster.now)

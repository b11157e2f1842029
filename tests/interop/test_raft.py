"""A quorum of hashicorp/raft servers and ours.

Each side in every role, and identical logs at the end.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import MemoryLog
from coterie.proto.raft_messages import COMMAND, CONFIGURATION, LogEntry
from tests.interop.our_raft import RaftPeer
from tests.interop.raft_steps import agree, apply, go_leads, lead, new_leader
from tests.interop.support import LinePeer, PeerError, from_go

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(300)]

StartGo = Callable[[str], LinePeer]
StartOurs = Callable[..., RaftPeer]


# -- helpers for both kinds -------------------------------------------------------------------------------------------------------


# -- Go servers only --------------------------------------------------------------------------------------------------------------


def test_two_go_servers_replicate_commands(go_server: StartGo) -> None:
    first, second = lead(go_server("g1")), go_server("g2")
    first.ask("voter", node="g2", addr=second.address)
    agree([first, second], apply(first, "a", 20))
    with pytest.raises(PeerError, match="not the leader"):
        second.ask("apply", prefix="b", count=1)


# -- our server follows -----------------------------------------------------------------------------------------------------------


def test_our_server_follows_a_go_leader_and_continues_after_its_death(go_server: StartGo, our_server: StartOurs) -> None:
    first, second, ours = lead(go_server("g1")), go_server("g2"), our_server("o1")
    first.ask("voter", node="g2", addr=second.address)
    first.ask("voter", node="o1", addr=ours.address)
    commands = apply(first, "a", 500)
    agree([first, second, ours], commands)
    assert ours.view().leader_id == "g1"

    marks = {"g2": second.mark()}
    first.kill()
    leader = new_leader([second, ours], marks)
    commands += apply(leader, "b", 100)
    agree([second, ours], commands)


def test_two_of_our_servers_follow_a_go_leader(go_server: StartGo, our_server: StartOurs) -> None:
    go, one, two = lead(go_server("g1")), our_server("o1"), our_server("o2")
    commands = apply(go, "before", 30)
    go.ask("voter", node="o1", addr=one.address)
    go.ask("voter", node="o2", addr=two.address)
    commands += apply(go, "a", 500)
    agree([go, one, two], commands)

    go.kill()
    leader = new_leader([one, two], {})
    commands += apply(leader, "b", 100)
    agree([one, two], commands)


def test_a_go_leader_overwrites_the_diverged_log_of_our_server(go_server: StartGo, our_server: StartOurs) -> None:
    go = lead(go_server("g1"))
    commands = apply(go, "a", 20)
    bootstrap = from_go(go.ask("log")["entries"])[0]
    assert bootstrap.kind == CONFIGURATION
    stale = MemoryLog()
    stale.append([LogEntry(*bootstrap), *(LogEntry(index, bootstrap.term, COMMAND, b"never committed") for index in range(2, 60))])
    ours = our_server("o1", log=stale)
    go.ask("voter", node="o1", addr=ours.address)
    agree([go, ours], commands + apply(go, "b", 100))


def test_our_server_becomes_a_nonvoter_and_a_voter_and_is_removed_without_an_election(go_server: StartGo, our_server: StartOurs) -> None:
    first, second, ours = lead(go_server("g1")), go_server("g2"), our_server("o1")
    first.ask("voter", node="g2", addr=second.address)
    first.ask("nonvoter", node="o1", addr=ours.address)
    commands = apply(first, "a", 50)
    agree([first, second, ours], commands)
    first.ask("voter", node="o1", addr=ours.address)
    commands += apply(first, "b", 50)
    agree([first, second, ours], commands)

    term, marks = first.ask("state")["term"], {peer.name: peer.mark() for peer in (first, second)}
    first.ask("remove", node="o1")
    # Go often stops the replication before the removed server knows about it. The server then asks for pre-votes, which raise no term.
    ours.wait_view(lambda view: view.role == "pre-candidate" or "o1" not in {server.id for server in view.servers})
    agree([first, second], commands + apply(first, "c", 50))
    assert first.ask("state")["term"] == second.ask("state")["term"] == term == ours.view().term
    assert not any(peer.said("role", since=marks[peer.name]) for peer in (first, second))


def test_our_server_restarts_from_its_disk_and_catches_up(go_server: StartGo, our_server: StartOurs, tmp_path: Path) -> None:
    first, second = lead(go_server("g1")), go_server("g2")
    identity = Identity("o1", "0123456789abcdef")
    ours = our_server("o1", log=LmdbLog.open(tmp_path, identity))
    first.ask("voter", node="g2", addr=second.address)
    first.ask("voter", node="o1", addr=ours.address)
    commands = apply(first, "a", 200)
    agree([first, second, ours], commands)

    ours.close()
    commands += apply(first, "b", 300)
    ours = our_server("o1", log=LmdbLog.open(tmp_path, identity), bind=ours.address)
    agree([first, second, ours], commands + apply(first, "c", 10))


# -- our server leads -------------------------------------------------------------------------------------------------------------


def test_leadership_moves_from_a_go_server_to_ours_and_back(go_server: StartGo, our_server: StartOurs) -> None:
    first, second, ours = lead(go_server("g1")), go_server("g2"), our_server("o1")
    first.ask("voter", node="g2", addr=second.address)
    first.ask("voter", node="o1", addr=ours.address)
    commands = apply(first, "a", 50)

    first.ask("transfer", node="o1", addr=ours.address)
    ours.leads()
    commands += apply(ours, "b", 500)
    agree([ours, first, second], commands)

    mark = second.mark()
    ours.transfer("g2")
    go_leads(second, since=mark)
    commands += apply(second, "c", 50)
    agree([second, first, ours], commands)


def test_our_bootstrapped_server_adds_go_servers(go_server: StartGo, our_server: StartOurs) -> None:
    ours, first, second = our_server("o1", bootstrap=True), go_server("g1"), go_server("g2")
    ours.leads()
    commands = apply(ours, "before", 200)
    ours.add("g1", first.address)
    ours.add("g2", second.address)
    commands += apply(ours, "a", 500)
    agree([ours, first, second], commands)
    assert {server["suffrage"] for server in first.ask("servers")["servers"]} == {"Voter"}

    marks = {peer.name: peer.mark() for peer in (first, second)}
    ours.stop()
    leader = new_leader([first, second], marks)
    commands += apply(leader, "b", 50)
    agree([first, second], commands)


def test_our_leader_overwrites_the_diverged_log_of_a_go_server(go_server: StartGo, our_server: StartOurs) -> None:
    go, one, two = lead(go_server("g1")), our_server("o1"), our_server("o2")
    go.ask("voter", node="o1", addr=one.address)
    go.ask("voter", node="o2", addr=two.address)
    commands = apply(go, "a", 50)
    agree([go, one, two], commands)

    # Alone, the Go leader stores entries that no quorum will ever have. Freeze it before it meets the others again.
    one.close()
    two.close()
    with pytest.raises(PeerError, match=r"leadership lost|not the leader"):
        go.ask("apply", prefix="lost", count=10)
    assert go.ask("state")["last"] > from_go(go.said("applied"))[-1].index
    go.pause()
    one = our_server("o1", log=one.log, bind=one.address)
    two = our_server("o2", log=two.log, bind=two.address)
    leader = new_leader([one, two], {})
    commands += apply(leader, "b", 200)
    go.resume()
    agree([one, two, go], commands)

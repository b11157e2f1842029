"""Identities and addresses of servers, and the file that stores them."""

from __future__ import annotations

import json
import threading
import time
from typing import Any

import pytest

from coterie.actors.config import Config
from coterie.actors.errors import StorageError
from coterie.actors.membership.messages import Member
from coterie.actors.quorum import identities as quorum_file
from coterie.actors.quorum.identities import Identities, QuorumFile, QuorumState, formed_alone, may_follow, strangers, two_clusters
from coterie.actors.quorum.topology import META_CLUSTER, META_DIRECTORY, META_RAFT, NO_CLUSTER, SOME_CLUSTER
from coterie.actors.raft.log import HardState
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.node.maintenance.configuration import forced_state
from coterie.proto.raft_messages import Configuration, Server

SERVERS = [ServerView(name, f"{name}:9520", "voter") for name in ("n1", "n2", "n3")]


def member(name: str, directory: str, raft: str = "", state: str = "alive") -> Member:
    return Member(name, f"{name}:7946", {META_RAFT: raft or f"{name}:9520", META_DIRECTORY: directory}, state)


def test_moved_server_is_found_at_its_published_address() -> None:
    known = Identities("n1", {})
    known.update(SERVERS, [member("n2", "d2"), member("n3", "d3")])
    assert known.known == {"n2": "d2", "n3": "d3"}
    moved = [member("n2", "d2", "elsewhere:9520"), member("n3", "d3")]
    known.update(SERVERS, moved)
    assert known.known == {"n2": "d2", "n3": "d3"}
    assert (known.elsewhere, known.warnings) == ({"n2": "elsewhere:9520"}, [])


def test_restarted_node_finds_moved_servers_with_its_file() -> None:
    known = Identities("n1", {"n2": "d2"})
    moved = [member("n2", "d2", "elsewhere:9520"), member("n3", "d3", "there:9520")]
    known.update(SERVERS, moved)
    assert known.elsewhere == {"n2": "elsewhere:9520", "n3": "there:9520"}, "n3 had no known directory that contradicts"


def test_same_id_with_another_directory_is_another_server() -> None:
    known = Identities("n1", {"n2": "d2"})
    stranger = [member("n2", "dX", "elsewhere:9520")]
    known.update(SERVERS, stranger)
    assert (known.known, known.elsewhere) == ({"n2": "d2"}, {})
    (warning,) = known.warnings
    assert "n2 at n2:7946" in warning
    assert "remove n2 from the quorum and join it again" in warning
    silent = [Member("n2", "n2:7946", {META_RAFT: "elsewhere:9520"})]
    known.update(SERVERS, silent)
    assert known.elsewhere == {}, "a member without a directory token is not trusted"


def test_server_that_left_may_rejoin_with_another_directory() -> None:
    known = Identities("n1", {"n2": "d2", "n3": "d3"})
    known.update([SERVERS[0], SERVERS[2]], [])
    assert known.known == {"n3": "d3"}
    known.update(SERVERS, [member("n2", "dX")])
    assert known.known["n2"] == "dX"
    assert Identities("n1", {"n2": "d2"}).known == {"n2": "d2"}
    back = Identities("n1", {"n2": "d2"})
    back.update(SERVERS, [member("n2", "dX")])
    assert back.known["n2"] == "dX", "the join at this address confirms the new directory"
    back.update([], [])
    assert back.known["n2"] == "dX", "a node outside the quorum keeps its knowledge"


def test_warning_ends_after_the_replaced_server_has_joined_again() -> None:
    replaced = [member("n2", "dX", "10.0.0.9:9520")]
    joined = [SERVERS[0], ServerView("n2", "new.example:9520", "voter")]
    for between in ([SERVERS[0]], None):  # n2 left while this node watched, or while it was away
        known = Identities("n1", {"n2": "d2"})
        known.update(SERVERS[:2], replaced)
        assert len(known.warnings) == 1
        if between is not None:
            known.update(between, replaced)
        known.update(joined, replaced)
        assert known.warnings == []


def test_emptied_server_at_its_old_address_needs_no_action() -> None:
    """Raft prevents it from voting until it has caught up."""
    known = Identities("n1", {"n2": "d2", "n3": "d3"})
    emptied = [member("n2", "dX"), member("n3", "d3")]
    known.update(SERVERS, emptied)
    assert (known.known["n2"], known.warnings) == ("dX", [])


def test_members_of_another_cluster_are_reported() -> None:
    def of(name: str, cluster: str, state: str = "alive") -> Member:
        return Member(name, f"{name}:7946", {META_CLUSTER: cluster}, state)

    members = [
        of("n2", "c2"),
        of("m1", "c1"),
        of("m2", "c2"),
        of("m3", NO_CLUSTER),
        of("m4", SOME_CLUSTER),
        of("m5", "c2", "failed"),
        of("m6", ""),
    ]
    found = strangers("c1", members)
    assert found == {"n2": "c2", "m2": "c2"}
    other, server = two_clusters("c1", SERVERS, found)
    assert other.startswith("m2 belongs to another cluster (c2, this one is c1)")
    assert server.startswith("n2 is a server of this cluster (c1) but has the log of another one (c2)")
    assert strangers("", members) == {}, "a node that doesn't know its own cluster reports nobody"


@pytest.mark.parametrize(
    ("raft", "state"),
    [("elsewhere:9520", "failed"), ("elsewhere:9520", "left"), ("nonsense", "alive"), (":9520", "alive"), ("h:0", "alive")],
)
def test_dead_members_and_invalid_addresses_are_not_followed(raft: str, state: str) -> None:
    known = Identities("n1", {})
    known.update(SERVERS, [member("n2", "d2", raft, state)])
    assert known.elsewhere == {}


SECURED = {"tls_enable": True, "tls_ca": "ca.pem", "tls_cert": "n1.pem", "tls_key": "n1-key.pem"}


@pytest.mark.parametrize(
    ("settings", "followed"),
    [
        ({}, {"127.0.0.1:1"}),
        ({"raft_addr": "n1:9520"}, set()),
        ({"raft_addr": ":9520", "insecure_network": True}, {"127.0.0.1:1", "10.0.0.9:1"}),
        ({"raft_addr": ":9520", **SECURED}, {"127.0.0.1:1", "10.0.0.9:1"}),
        ({"raft_addr": ":9520", **SECURED, "tls_verify_ids": False}, set()),
        ({"raft_addr": ":9520", **SECURED, "tls_skip_verify": True}, set()),
    ],
)
def test_server_is_followed_only_with_a_verified_id_or_in_a_trusted_network(settings: dict[str, Any], followed: set[str]) -> None:
    """Anybody can repeat a directory token from gossip with another address."""
    known = Identities("n1", {"n2": "d2"}, may_follow(Config(node_id="n1", **settings)))
    for address in ("127.0.0.1:1", "10.0.0.9:1"):
        known.update(SERVERS, [member("n2", "d2", address)])
        assert known.elsewhere == ({"n2": address} if address in followed else {})
        assert [f"n2 reports in gossip that its Raft address is now {address}" in text for text in known.warnings] == [True] * (
            address not in followed
        )


def test_node_does_not_look_for_itself() -> None:
    known = Identities("n1", {})
    known.update(SERVERS, [member("n1", "d1", "elsewhere:9520")])
    assert known.elsewhere == {}


# -- the file --------------------------------------------------------------------------------------------------------------------------


def test_quorum_file_survives_a_restart(tmp_path) -> None:
    path = tmp_path / "quorum.json"
    file = QuorumFile(path)
    assert file.now == QuorumState()
    file.promise("n1#a.1", 1)
    assert QuorumFile(path).now == QuorumState(founder="n1#a.1", promises=1), "promises are written at once"
    file.keep(cluster="c1", directories={"n2": "d2"})
    file.close()
    assert QuorumFile(path).now == QuorumState("c1", {"n2": "d2"}, "n1#a.1", 1)
    before, again = path.stat().st_mtime_ns, QuorumFile(path)
    again.keep(cluster="c1")
    again.promise("n1#a.1", 1)
    again.close()
    assert path.stat().st_mtime_ns == before, "unchanged values must not be written"


def test_saving_does_not_wait_for_a_hanging_disk(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    hangs, written = threading.Event(), []

    def write(path, data: bytes) -> None:
        assert hangs.wait(10)
        written.append(json.loads(data)["cluster"])

    monkeypatch.setattr(quorum_file, "write_durably", write)
    file = QuorumFile(tmp_path / "quorum.json")
    for number in range(100):
        file.keep(cluster=f"c{number}")
    assert (file.now.cluster, written) == ("c99", [])
    hangs.set()
    file.close()
    assert written[-1] == "c99", "the latest value must be written"


def test_a_write_in_the_background_does_not_undo_a_promise(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, write_durably = QuorumFile(tmp_path / "quorum.json"), quorum_file.write_durably

    def write_slowly(path, data: bytes) -> None:
        monkeypatch.setattr(quorum_file, "write_durably", write_durably)
        file.keep(cluster="c1")
        time.sleep(0.1)  # the disk is slow, so the other write begins meanwhile
        write_durably(path, data)

    monkeypatch.setattr(quorum_file, "write_durably", write_slowly)
    file.promise("n1#a.1", 1)
    file.close()
    assert QuorumFile(tmp_path / "quorum.json").now == file.now == QuorumState("c1", founder="n1#a.1", promises=1)


def test_failed_write_is_reported(tmp_path) -> None:
    errors: list[StorageError] = []
    file = QuorumFile(tmp_path / "gone" / "quorum.json", failed=errors.append)
    file.keep(cluster="c1")
    file.close()
    assert "cannot be written: No such file or directory. Check that file system" in str(errors[0])


@pytest.mark.parametrize("text", ["", "{", "[]", '{"format": 2}', '{"format": 1, "cluster": 1, "directories": {}, "founder": ""}'])
def test_invalid_quorum_file_is_refused_with_a_remedy(tmp_path, text: str) -> None:
    path = tmp_path / "quorum.json"
    path.write_text(text)
    with pytest.raises(StorageError, match="If this node has a Raft log, move the file away"):
        QuorumFile(path)


def test_node_without_a_data_directory_keeps_the_values_in_memory() -> None:
    file = QuorumFile(None)
    file.keep(cluster="c1")
    assert file.now.cluster == "c1"


def test_restored_cluster_does_not_give_way_to_the_old_one() -> None:
    """A node of the old cluster may still run, and its log lists this node as a voter."""
    alone = (ServerView("n1", "n1:9520", "voter"),)
    restored = forced_state(HardState(7), 7, "n1", Configuration((Server("n1", "n1:9520"),)))
    assert formed_alone(RaftView(term=2, servers=alone), "n1")
    assert not formed_alone(RaftView(term=restored.term, servers=alone), "n1")
    assert not formed_alone(RaftView(term=2, servers=(*alone, ServerView("n2", "n2:9520", "voter"))), "n1")

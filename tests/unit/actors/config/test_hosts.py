"""What `hosts` means for a node: entries, id, addresses, seeds and readiness."""

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import Config, ConfigError, StorageError
from coterie.actors.config.hosts import DEFAULT_PORTS, Host, Ports, parse_hosts
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.disk.node_id import with_node_id
from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.membership.replica_seeds import FORGET, SETTLE, HostSeeds, RecentSeeds
from coterie.actors.membership.seed_source import Found
from coterie.actors.quorum.manager import QuorumPolicy
from coterie.actors.quorum.readiness import DETECTION, REPLACE_PATIENCE, Newcomer
from coterie.actors.quorum.replicas import ReplicaFounding
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.node import replica
from coterie.transport.errors import AddressError
from coterie.transport.secret import new_secret


def test_an_entry_has_the_default_ports_or_five_in_a_row():
    assert parse_hosts("Shop, b:7000,::1,[::1]:7000,shop") == (
        Host("shop", Ports(7946, 9520, 17946, 17947, 17948)),
        Host("b", Ports(7000, 7001, 7002, 7003, 7004)),
        Host("::1", DEFAULT_PORTS),
        Host("::1", Ports(7000, 7001, 7002, 7003, 7004)),
    )


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("a:7000,a:7001", "both need port 7001"),
        ("a:0", "from 1 to 65531"),
        ("a:65532", "from 1 to 65531"),
        (":7000", "names no machine"),
        ("0.0.0.0", "names no machine"),
        ("http://a", "neither a name nor an IP address"),
    ],
)
def test_bad_entries_are_refused(text, said):
    with pytest.raises(AddressError, match=said):
        parse_hosts(text)


def test_processes_that_start_together_choose_one_id(tmp_path):
    config = Config(hosts="shop", data_dir=tmp_path / "data")
    with ThreadPoolExecutor(8) as pool:
        (chosen,) = set(pool.map(lambda _: with_node_id(config).node_id, range(32)))
    DataDir.open(config.data_dir, chosen).close()
    assert with_node_id(config).node_id == chosen != with_node_id(config.replace(data_dir=tmp_path / "other")).node_id


def test_a_directory_from_before_hosts_keeps_its_id(tmp_path):
    DataDir.open(tmp_path / "data", "n1").close()
    assert with_node_id(Config(hosts="shop", data_dir=tmp_path / "data")).node_id == "n1"
    assert json.loads((tmp_path / "data" / "node.json").read_text())["node_id"] == "n1"


def test_a_directory_with_other_files_gets_no_id(tmp_path):
    (tmp_path / "thesis.txt").touch()
    with pytest.raises(StorageError, match="nothing was changed"):
        DataDir.open(tmp_path, with_node_id(Config(hosts="shop", data_dir=tmp_path)).node_id)
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.txt"]


@pytest.fixture
def names(monkeypatch):
    """A machine with the addresses 10.0.0.2 and 172.17.0.2, whose default route uses the second."""
    table = {}

    def getaddrinfo(name, *_, **__):
        if name not in table:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (ip, 0)) for ip in table[name]]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(replica, "_is_local", lambda ip: ip in ("10.0.0.2", "172.17.0.2") or ip.startswith("127."))
    monkeypatch.setattr(replica, "_source", lambda ip: "10.0.0.2" if ip.startswith("10.") else "")
    monkeypatch.setattr(replica, "local_ipv4", lambda: "172.17.0.2")
    monkeypatch.setattr(replica, "LOOKUP_PATIENCE", 0)
    return table


def complete(directory, **settings):
    with replica.as_replica(Config(data_dir=directory, **{"secret": new_secret(), **settings})) as config:
        return config


@pytest.mark.parametrize(
    ("hosts", "table", "gossip"),
    [
        ("shop", {"shop": ["10.0.0.1", "10.0.0.2", "fd00::1"]}, "10.0.0.2:7946"),
        ("shop", {"shop": ["10.0.0.1"]}, "10.0.0.2:7946"),
        ("shop", {}, "172.17.0.2:7946"),
        ("a:7000,b:8000", {"a": ["10.0.0.1"], "b": ["127.0.1.1"]}, "10.0.0.2:8000"),
    ],
)
def test_a_node_listens_where_it_reaches_the_others(names, tmp_path, hosts, table, gossip):
    names.update(table)
    assert complete(tmp_path, hosts=hosts).mem_bind == gossip


@pytest.mark.parametrize("ipv4", ["127.0.0.1", "169.254.172.2"])
def test_a_machine_without_a_useful_ipv4_address_guesses_its_ipv6_address(names, tmp_path, monkeypatch, ipv4):
    monkeypatch.setattr(replica, "local_ipv4", lambda: ipv4)
    monkeypatch.setattr(replica, "_source", lambda ip: "fd00::2" if ":" in ip else "")
    monkeypatch.setattr(replica, "_is_local", lambda ip: ip in ("fd00::2", ipv4))
    assert complete(tmp_path, hosts="shop").mem_bind == "[fd00::2]:7946"


class Once(threading.Event):
    """Is set by the first wait."""

    def wait(self, timeout=None):
        self.set()


def test_a_node_stays_at_its_address_while_only_its_own_name_resolves(names, tmp_path, monkeypatch):
    monkeypatch.setattr(replica, "_source", lambda ip: "10.0.0.2" if ip.startswith("10.") else "127.0.0.1")
    names.update({"a": ["10.0.0.1"], "b": ["127.0.1.1"]})
    running = complete(tmp_path, hosts="a,b")
    del names["a"]
    assert replica.wait_for_own_name(Config(hosts="a,b", data_dir=tmp_path, secret=new_secret()), running, Once()) is None


@pytest.mark.parametrize(
    ("later", "moves"), [(["172.17.0.2"], False), (["10.0.0.2"], True), (["10.0.0.1"], True), (["192.168.0.1"], False), ([], False)]
)
def test_a_node_that_has_guessed_its_address_moves_only_if_the_name_shows_a_better_one(names, tmp_path, later, moves):
    running = complete(tmp_path, hosts="shop")
    names.update({"shop": later} if later else {})
    error = replica.wait_for_own_name(Config(hosts="shop", data_dir=tmp_path, secret=new_secret()), running, Once())
    assert "at 10.0.0.2 instead of 172.17.0.2" in str(error) if moves else error is None


def test_explicit_settings_override_what_hosts_implies(names, tmp_path):
    names["shop"] = ["10.0.0.2"]
    implied = complete(tmp_path, hosts="shop")
    assert (implied.raft_addr, implied.client_addr) == ("10.0.0.2:9520", "10.0.0.2:17948")
    assert (implied.bootstrap_expect, implied.auto_join, implied.remove_dead_after) == (3, True, 10)
    given = complete(
        tmp_path, hosts="shop", node_id="n1", mgmt_addr="127.0.0.1:17946", auto_join=False, remove_dead_after=0, bootstrap=True
    )
    assert (given.node_id, given.mgmt_addr, given.grpc_addr, given.raft_addr) == ("n1", "127.0.0.1:17946", "", "10.0.0.2:9520")
    assert (given.bootstrap_expect, given.auto_join, given.remove_dead_after) == (0, False, 0)


def test_a_node_that_other_machines_can_reach_needs_a_secret(names, tmp_path):
    names["shop"] = ["10.0.0.2"]
    with pytest.raises(ConfigError, match=r"reach this node at 10\.0\.0\.2; set secret"):
        complete(tmp_path, hosts="shop", secret="")


def test_seeds_name_this_node_by_its_real_address_and_report_unknown_names(names):
    names.update(a=["10.0.0.1"], b=["127.0.1.1"])
    found = HostSeeds(parse_hosts("a,b,c"), "10.0.0.2", 5).find()
    assert found == Found(("10.0.0.1:7946", "10.0.0.2:7946"), ("c does not resolve: Name or service not known",))


class Answers:
    refresh, now, answer = 1.0, 0.0, Found()

    def __init__(self):
        self.recent = RecentSeeds(self, clock=lambda: self.now)

    def find(self):
        return self.answer

    def give(self, answer, seconds, every=0.5):
        self.answer = answer
        for _ in range(round(seconds / every)):
            self.now += every
            found = self.recent.find()
        return found


def test_seeds_settle_and_expire_only_while_lookups_succeed():
    dns = Answers()
    assert not dns.give(Found(("a:1",)), SETTLE).settled
    assert dns.give(Found(("b:1",)), 0.5) == Found(("b:1", "a:1"), (), False)
    assert dns.give(Found((), ("down",)), 2 * FORGET) == Found(("b:1", "a:1"), ("down",), False)
    assert dns.give(Found(("b:1",)), 2 * FORGET, every=2 * FORGET) == Found(("b:1", "a:1"), (), False)  # the process was paused
    assert dns.give(Found(("b:1",)), SETTLE) == Found(("b:1", "a:1"))
    assert dns.give(Found(("b:1",)), FORGET) == Found(("b:1",))


def test_a_single_replica_says_how_to_run_alone():
    view = MembershipView((Member("a", "a:1", {}),), seeds={"a:1": "this node"}, sought=True)
    decision = ReplicaFounding("a", "a:2", "d", 3).decide(view, 0)
    assert not decision.servers and "1 of 3 replicas found so far (a); start more, or set bootstrap_expect=1" in decision.note
    assert ReplicaFounding("a", "a:2", "d", 1).decide(view, 0).servers == (("a", "a:2"),)


def test_a_dead_member_that_a_seed_reports_shows_that_a_cluster_exists():
    dead = Member("old", "o:1", {"raft": "o:2", "cluster": "c1"}, "failed")
    view = MembershipView((Member("a", "a:1", {}),), seeds={"a:1": "this node"}, sought=True, unheard=(dead,))
    founding = ReplicaFounding("a", "a:2", "d", 1)
    for now in (0, 100 * FORGET):
        decision = founding.decide(view, now)
        assert (decision.servers, decision.saw) == ((), "c1")


def servers(**suffrages):
    return [ServerView(name, f"{name}:2", suffrage) for name, suffrage in suffrages.items()]


def alive(names):
    return [Member(name, f"{name}:1", {"wants": "t"}) for name in names]


def following(voters, learners="", **fields):
    """Return the view of a server that has caught up."""
    listed = servers(**dict.fromkeys(voters, "voter"), **dict.fromkeys(learners, "learner"))
    return RaftView(leader_id="b", servers=tuple(listed), **{"last_index": 9, "commit_index": 9, "catch_up_to": 5, **fields})


def test_a_replacement_is_ready_only_when_it_votes_in_place_of_the_dead_voter():
    new = Newcomer("d", 3, 5)
    for now, raft, members in (
        (0, following(""), "abcd"),
        (1, following("abc", "d"), "abcd"),  # gossip has not noticed yet
        (20, following("abc", "d"), "bcd"),
        (1000, following("abc", "d"), "bcd"),
        (2000, following("abcd"), "bcd"),  # a leader of 0.2.0 promotes first
        (3000, following("bc", "d"), "bcd"),
        (4000, following("bcd", last_index=10), "bcd"),  # not committed
    ):
        new.update(raft, alive(members), now)
        assert new.waits_for
    new.update(following("bcd", last_index=12, commit_index=10), alive("bcd"), 4001)
    assert not new.waits_for


@pytest.mark.parametrize(
    ("voters", "members", "seconds"), [("abc", "abcd", DETECTION), ("b", "bd", DETECTION), ("abcef", "bcdef", REPLACE_PATIENCE)]
)
def test_a_spare_becomes_ready_and_stays_so(voters, members, seconds):
    new, raft = Newcomer("d", 3, 5), following(voters, "d")
    for now in (0, seconds - 0.1):
        new.update(raft, alive(members), now)
        assert new.waits_for
    new.update(raft, alive(members), seconds)
    new.update(raft, alive("cd"), seconds + 1)
    assert not new.waits_for


@pytest.mark.parametrize(
    ("raft", "ready"),
    [(following("bcd"), True), (following("bc", "d"), False), (following("bcd", catch_up_to=50), False)],
    ids=["voter", "learner", "voter in its old log"],
)
def test_a_replica_that_restarts_is_ready_if_it_votes(raft, ready):
    back = Newcomer("d", 3, 5, returns=True)
    for now in (0, 1000):
        back.update(raft, alive("bd" if ready else "bcd"), now)
    assert (not back.waits_for) is ready


def test_the_leader_of_one_of_two_clusters_adds_nobody():
    policy = QuorumPolicy(Config(node_id="a", hosts="shop", auto_join=True))
    raft = RaftView("leader", 1, "a", servers=tuple(servers(a="voter")))
    new, stranger = Member("n", "n:1", {"raft": "n:2", "cluster": "new", "wants": "t"}), Member("x", "x:1", {"cluster": "c2"})
    assert policy.next_step(raft, [new, stranger], {}, "c1", 0) is None
    assert policy.next_step(raft, [new], {}, "c1", 0).kind == "learn"

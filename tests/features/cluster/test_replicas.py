"""Identical replicas on one machine, which have only `hosts`, a secret and a directory."""

import math
import shutil
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from coterie import BindFailed, Cluster
from coterie.actors.quorum import manager
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually

LONG = 90


class Replicas:
    def __init__(self, directory, count):
        self.directory, self.entries, self.secret = directory, [free_entry() for _ in range(count)], new_secret()
        self.running = {}

    def start(self, *names, **settings):
        def start(name):
            given = {"hosts": self.entries, "secret": self.secret, "isolation": "thread", **settings}
            self.running[name] = Cluster(data_dir=self.directory / name, **given).start()

        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(start, names))

    def stop(self, *names):
        for name in names or list(self.running):
            self.running.pop(name).stop()

    def ids(self):
        return {name: cluster.ref.node for name, cluster in self.running.items()}

    def servers(self, name):
        return {m.id: m for m in self.running[name].status(local=True).members if m.suffrage != "none"}

    def wait_one_quorum(self):
        wanted = dict.fromkeys(self.ids().values(), "voter")
        for name, cluster in self.running.items():
            eventually(lambda name=name: {m.id: m.suffrage for m in self.servers(name).values()} == wanted, within=LONG)
            eventually(lambda cluster=cluster: cluster.status(local=True).leader_id, within=LONG)

    def waits(self, name, text):
        eventually(lambda: any(text in warning for warning in self.running[name].status(local=True).warnings), text, within=LONG)

    def readiness(self, name):
        return httpx.get(f"http://{self.running[name].ref.addresses()['http']}/readyz", trust_env=False, timeout=LONG)

    def place(self, name):
        return (self.directory / name / "address").read_text().strip()


@pytest.fixture
def replicas(tmp_path):
    made = Replicas(tmp_path, 3)
    yield made
    made.stop()


@pytest.mark.smoke
def test_three_replicas_found_one_cluster_and_keep_it_when_they_swap_addresses(replicas):
    replicas.start("a", "b")
    replicas.waits("a", "no replica answers at 127.0.0.1:")
    replicas.start("c")
    replicas.wait_one_quorum()
    replicas.running["a"].map("flags").put("sale", 7, timeout=LONG)
    ids, places = replicas.ids(), {name: replicas.place(name) for name in "abc"}
    assert sorted(places.values()) == sorted(replicas.entries)
    with pytest.raises(BindFailed, match="all entries of this machine are in use"):
        replicas.start("d")

    replicas.stop()
    moved = dict(zip("abc", (places[name] for name in "bca"), strict=True))
    for name, place in moved.items():
        (replicas.directory / name / "address").write_text(place)
    replicas.start("a", "b", "c")
    assert replicas.ids() == ids
    raft = {ids[name]: f"127.0.0.1:{int(place.rpartition(':')[2]) + 1}" for name, place in moved.items()}
    eventually(lambda: {m.id: m.raft_addr for m in replicas.servers("a").values()} == raft, within=LONG)
    assert replicas.running["c"].map("flags").get("sale", timeout=LONG) == 7


@pytest.mark.long
def test_an_emptied_replica_replaces_its_former_self_at_the_same_address(replicas):
    replicas.start("a", "b", "c", remove_dead_after=1)
    replicas.wait_one_quorum()
    replicas.running["a"].map("flags").put("sale", 7, timeout=LONG)
    before = replicas.ids()["b"]
    replicas.stop("b")
    shutil.rmtree(replicas.directory / "b")
    replicas.start("b", remove_dead_after=1)
    assert replicas.ids()["b"] != before
    replicas.wait_one_quorum()
    assert replicas.running["b"].map("flags").get("sale", timeout=LONG) == 7


@pytest.mark.long
def test_a_replacement_is_not_ready_before_it_votes_even_after_a_restart(replicas, monkeypatch):
    replicas.secret = ""  # for plain HTTP
    replicas.start("a", "b", "c", remove_dead_after=1)
    replicas.wait_one_quorum()
    replicas.stop("b")
    shutil.rmtree(replicas.directory / "b")
    with monkeypatch.context() as slow:
        slow.setattr(manager, "STEADY", math.inf)  # no learner keeps up for long enough
        for _ in range(2):
            replicas.start("b", remove_dead_after=1)
            eventually(lambda: "keeps up with the leader and becomes a voter" in replicas.readiness("b").text, within=LONG)
            assert replicas.readiness("b").status_code == 503
            replicas.stop("b")
    replicas.start("b", remove_dead_after=1)
    eventually(lambda: replicas.readiness("b").status_code == 200, within=LONG)
    assert replicas.servers("b")[replicas.ids()["b"]].suffrage == "voter"


@pytest.mark.long
def test_empty_replicas_that_met_a_lost_cluster_found_no_second_one(replicas):
    replicas.start("a", "b", "c")
    replicas.wait_one_quorum()
    replicas.running["a"].map("flags").put("sale", 7, timeout=LONG)
    eventually(lambda: '"cluster": ""' not in (replicas.directory / "c" / "quorum.json").read_text(), within=LONG)
    replicas.stop("a", "b")
    replicas.start("d", "e")
    replicas.waits("d", "knows of cluster")
    replicas.stop()
    replicas.start("d", "e", "f")
    for name in "def":
        replicas.waits(name, "knows of cluster")
        assert replicas.servers(name) == {}


def test_the_processes_of_a_single_replica_learn_the_id_that_it_chose(tmp_path):
    settings = {"hosts": free_entry(), "secret": new_secret(), "data_dir": tmp_path / "data", "bootstrap_expect": 1}
    with Cluster(**settings) as first, Cluster(**settings) as second:
        with second.lock("report", wait=LONG):
            status = first.status(local=True)
        assert [member.id for member in status.members] == [first.ref.node] == [second.ref.node] == [status.leader_id]
        assert first.config.node_id == ""


@pytest.mark.long
def test_two_clusters_that_meet_report_it_as_an_error(replicas, caplog):
    for name, entry in zip("ab", replicas.entries, strict=False):
        replicas.start(name, hosts=entry, bootstrap_expect=1)
        replicas.running[name].map("flags").put("sale", name, timeout=LONG)
    replicas.stop("b")
    replicas.start("b", hosts=replicas.entries[:2], bootstrap_expect=1)
    for name in "ab":
        replicas.waits(name, "belongs to another cluster")
        assert not replicas.running[name].status(local=True).healthy
    eventually(lambda: any(r.levelname == "ERROR" and "belongs to another cluster" in r.getMessage() for r in caplog.records), within=LONG)


@pytest.mark.long
def test_a_replica_that_was_removed_while_it_was_down_joins_again(replicas):
    replicas.entries.append(free_entry())
    replicas.start(*"abcd", remove_dead_after=1)
    ids = replicas.ids()
    eventually(lambda: len(replicas.servers("a")) == 4, within=LONG)
    name = next(name for name in "bcd" if replicas.servers("a")[ids[name]].suffrage == "voter")
    replicas.stop(name)
    replicas.wait_one_quorum()
    replicas.running["a"].map("flags").put("sale", 7, timeout=LONG)
    replicas.start(name, remove_dead_after=1)
    eventually(lambda: ids[name] in replicas.servers("a"), within=LONG)
    assert replicas.running[name].map("flags").get("sale", timeout=LONG) == 7


def test_a_host_that_grows_to_three_is_ready_but_degraded_until_the_others_join(replicas):
    def codes():
        return [each.code for each in replicas.running["a"].status().warning_records]

    def wait(seconds):
        address = replicas.running["a"].ref.addresses()["http"]
        return clusterctl("status", "--addr", address, "--data", str(replicas.directory / "a"), "--wait", seconds, timeout=LONG)

    replicas.secret = ""
    replicas.start("a", hosts=replicas.entries[:1])
    assert wait("80s").returncode == 0
    replicas.stop()

    replicas.start("a")
    eventually(lambda: replicas.readiness("a").status_code == 200, within=LONG)
    alone = wait("0")
    assert alone.returncode == 1
    assert "1 of 3 replicas" in alone.stdout
    assert codes() == ["replicas_missing"]
    metrics = httpx.get(f"http://{replicas.running['a'].ref.addresses()['http']}/metrics", trust_env=False, timeout=LONG)
    assert 'coterie_problem{kind="replicas_missing"} 1' in metrics.text

    replicas.start("b", "c")
    assert wait("80s").returncode == 0
    assert codes() == []

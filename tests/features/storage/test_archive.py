"""A cluster keeps its history in a directory, and a restore gives any moment of it."""

import json
import shutil
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coterie import Cluster, ClusterActor, Rows
from tests.support.ports import free_address
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually

KEY = "a key that has more than thirty-two characters"


class Account(ClusterActor[int]):
    entries = Rows[int, int]()

    def book(self, cents: int) -> None:
        self.state += cents
        self.entries.append(cents)


class Site:
    """An archive, and the directories of single nodes that use it."""

    def __init__(self, root: Path) -> None:
        self.root, self.archive = root, root / "archive"
        self.archive.mkdir()
        self.url = f"file://{self.archive}"

    def cluster(self, directory="data", **settings) -> Cluster:
        addresses = {each: free_address() for each in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")}
        settings = {"archive": self.url, "archive_interval": 0.05, **addresses, **settings}
        cluster = Cluster(node_id="n1", data_dir=self.root / directory, bootstrap=True, **settings)
        cluster.actor(name="account", each="key")(Account)
        return cluster

    def lineages(self) -> list[str]:
        return sorted(path.name for path in self.archive.iterdir())

    def await_base(self, lineages=1) -> None:
        eventually(lambda: len({path.parts[-3] for path in self.archive.glob("*/bases/0*")}) == lineages, "a base", within=60)

    def restore(self, directory, *flags):
        return clusterctl("restore", self.url, str(self.root / directory), "--id", "n1", "--raft-addr", free_address(), *flags)

    def books(self, directory, *flags) -> list[int]:
        done = self.restore(directory, *flags)
        assert done.returncode == 0, done.stderr
        with self.cluster(directory, archive="") as cluster:
            entries = [cents for _, cents in account(cluster).rows(Account.entries).items()]
            assert account(cluster).state() == sum(entries)
        return entries


def account(cluster):
    return cluster.actor_named("account", Account, key="ada")


def book(cluster, *amounts):
    for cents in amounts:
        account(cluster).ask(Account.book, cents)


def moment() -> str:
    """Return a time that no entry shares, since `--at` counts in milliseconds."""
    time.sleep(0.002)
    now = datetime.now(UTC).isoformat()
    time.sleep(0.002)
    return now


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.smoke
def test_a_restore_gives_the_latest_state_or_an_earlier_one(site):
    with site.cluster() as cluster:
        book(cluster, 1)
        site.await_base()
        book(cluster, 2, 3)
        before = moment()
        book(cluster, -500)
        for _ in range(2):
            cluster.publish("orders", b"paid", message_id="17")
    shutil.rmtree(site.root / "data")
    assert json.loads(clusterctl("check", site.url).stdout)["sound"]
    assert "restored 1 records of n1, 1 keys, 4 rows and 0 unfinished tasks" in site.restore("counted", "--output", "table").stdout
    assert site.books("data") == [1, 2, 3, -500]
    assert site.books("earlier", "--at", before) == [1, 2, 3]


def test_a_restart_continues_its_lineage_and_a_restore_begins_another(site):
    for cents in (1, 2):
        with site.cluster() as cluster:
            book(cluster, cents)
            site.await_base()
    (old,) = site.lineages()
    assert site.restore("staging").returncode == 0
    with site.cluster("staging") as cluster:
        book(cluster, 30)
        site.await_base(lineages=2)
    (new,) = set(site.lineages()) - {old}
    refused = site.restore("guess")
    assert refused.returncode == 2 and old in refused.stderr and new in refused.stderr
    assert (site.books("old", "--lineage", old), site.books("new", "--lineage", new)) == ([1, 2], [1, 2, 30])
    assert "--force" in clusterctl("archive", "delete", site.url, new).stderr
    assert clusterctl("archive", "delete", site.url, new, "--force").returncode == 0
    assert [each["lineage"] for each in json.loads(clusterctl("archive", "list", site.url).stdout)["lineages"]] == [old]


def test_a_run_that_ends_at_once_can_be_restored(site, monkeypatch):
    monkeypatch.setattr("coterie.node.archive.archiver.STOP_PATIENCE", 60.0)  # The test must not depend on the host's speed.
    with site.cluster(isolation="thread") as cluster:
        book(cluster, 1)
    assert site.books("restored") == [1]


def test_a_lineage_without_objects_can_be_deleted(site):
    name = "20270103T080000Z-5f1c09aa-3b7e21"
    (site.archive / name / "log" / "000000000").mkdir(parents=True)
    assert clusterctl("archive", "delete", site.url, name).returncode == 0
    assert site.lineages() == []


def test_a_copied_directory_leaves_the_lineage_of_its_original_alone(site):
    with site.cluster() as cluster:
        book(cluster, 1)
        site.await_base()
    (original,) = site.lineages()
    shutil.copytree(site.root / "data", site.root / "copy")
    with site.cluster() as cluster:
        book(cluster, 2)
    with site.cluster("copy") as cluster:
        book(cluster, 30, 40, 50)
        site.await_base(lineages=2)
    assert site.books("restored", "--lineage", original) == [1, 2]


def test_an_empty_node_founds_no_cluster_beside_its_archive(site):
    with site.cluster() as cluster:
        book(cluster, 1)
        site.await_base()
    shutil.rmtree(site.root / "data")
    site.archive.rename(site.root / "unmounted")
    with site.cluster() as cluster:
        eventually(lambda: "mount its disk" in str(cluster.status().warnings), within=30)
        assert not site.archive.exists()
        (site.root / "unmounted").rename(site.archive)
        eventually(lambda: f"coterie restore {site.url} {site.root / 'data'}" in str(cluster.status().warnings), within=30)
        assert not cluster.status().leader_id
    assert site.books("data") == [1]


def test_a_restore_leaves_a_directory_with_data_alone(site):
    with site.cluster() as cluster:
        book(cluster, 1)
        site.await_base()
    refused = site.restore("data")
    assert refused.returncode == 1 and "is not empty" in refused.stderr
    with site.cluster() as cluster:
        assert account(cluster).state() == 1


def test_writes_continue_through_an_outage_that_outlasts_the_log(site):
    with site.cluster(trailing_entries=8) as cluster:
        book(cluster, 1)
        site.await_base()
        site.archive.rename(site.root / "unmounted")
        eventually(lambda: book(cluster, 0) or "mount its disk" in str(cluster.status().warnings), within=30)
        book(cluster, *range(100))
        in_gap = moment()
        book(cluster, *range(100))
        expected = [cents for _, cents in account(cluster).rows(Account.entries).items()]
    with site.cluster(trailing_entries=8) as cluster:
        (site.root / "unmounted").rename(site.archive)
        eventually(lambda: "the archive lacks the entries" in str(cluster.status().notices), within=60)
        eventually(lambda: len(list(site.archive.glob("*/bases/0*"))) == 2, within=60)
    assert site.books("latest") == expected
    refused = site.restore("in-gap", "--at", in_gap)
    assert refused.returncode == 1 and "were compacted before the leader could upload them" in refused.stderr
    (checked,) = json.loads(clusterctl("check", site.url).stdout)["lineages"]
    assert (len(checked["gaps"]), checked["damage"]) == (1, [])


def test_a_key_hides_and_guards_all_objects(site, monkeypatch):
    with site.cluster(archive_key=KEY) as cluster:
        book(cluster, 1)
        site.await_base()
        book(cluster, 2)
    objects = [path.read_bytes() for path in site.archive.rglob("*") if path.is_file()]
    assert {each[:17] for each in objects} == {b"coterie archive\x01\x01"}
    assert "is encrypted; set COTERIE_ARCHIVE_KEY" in site.restore("without").stderr
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", KEY[::-1])
    assert "has another key" in site.restore("wrong").stderr
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", KEY)
    assert site.books("right") == [1, 2]


@pytest.mark.parametrize(("at", "remedy"), [("2027-01-03T09:41", "has no time zone"), ("noon", "such as"), ("2999-01-01T00:00Z", "future")])
def test_an_unclear_moment_is_refused(site, at, remedy):
    refused = site.restore("data", "--at", at)
    assert refused.returncode == 2 and remedy in refused.stderr

"""The status, the metrics and an erasure's answer show the archive."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console

from coterie import Cluster, ClusterActor
from coterie.actors.management.requests import parse_status
from coterie.cli import tables
from coterie.cli.output import OK, status_code
from coterie.node.archive import archiver
from coterie.testing import LocalCluster, LocalNode
from tests.support.http import fetch
from tests.support.monitoring import metric, warned
from tests.support.processes.commands import clusterctl
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT, eventually

OLD = "20260101T000000Z-00000000-000000"  # the name of another lineage
BEHIND = "coterie_archive_behind_seconds"


class Counter(ClusterActor[int]):
    def add(self) -> None:
        self.state += 1


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    (tmp_path / "archive").mkdir()
    return tmp_path / "archive"


@pytest.fixture
def cluster(tmp_path: Path, archive: Path) -> Iterator[LocalCluster]:
    """Return two nodes, whose archive has another lineage too."""
    with LocalCluster(2, directory=tmp_path / "nodes", archive=archive.as_uri(), archive_keep="2d", request_timeout=TIMEOUT) as cluster:
        (archive / OLD).mkdir()
        eventually(lambda: (shown := cluster.leader.status().archive) and shown.base_at and shown.other_lineages and not shown.why)
        yield cluster


def address(node: LocalNode) -> str:
    return node.ref.addresses()["http"]


def test_a_follower_shows_the_archive_of_its_leader(cluster: LocalCluster, archive: Path) -> None:
    leader, follower = cluster["n1"], cluster["n2"]
    (lineage,) = {path.name for path in archive.iterdir()} - {OLD}
    document = json.loads(fetch(f"http://{address(follower)}/status")[1])
    for status in (leader.status(), follower.status(), parse_status(document)):
        assert status.archive is not None
        assert (status.archive.url, status.archive.lineage, status.archive.other_lineages) == (archive.as_uri(), lineage, (OLD,))
        assert status.archive.encrypted is False
    assert follower.status(local=True).archive is None
    assert warned(follower, "has the archive") == []
    eventually(lambda: f"\n{BEHIND} " in fetch(f"http://{address(leader)}/metrics")[1])
    assert f"\n{BEHIND} " not in fetch(f"http://{address(follower)}/metrics")[1]
    assert metric(address(follower), "coterie_archive_configured") == 1
    del document["Archive"]
    assert parse_status(document).archive is None, "a node of go-cluster has no such field"


def test_the_command_says_why_the_archive_is_behind(cluster: LocalCluster, archive: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    archive.rename(archive.with_name("unmounted"))
    cluster.leader.publish("orders", b"1")
    eventually(lambda: (shown := cluster["n2"].status().archive) and shown.why)
    monkeypatch.setenv("COLUMNS", "500")
    printed = clusterctl("status", "--addr", address(cluster["n2"]), "--output", "table").stdout
    assert "archive: not encrypted, " in printed
    assert f" s behind; {archive.as_uri()}: there is no such directory" in printed
    assert f"other lineages in the archive: {OLD}; each stays until you run" in printed


def test_a_new_leader_says_that_it_has_not_read_the_archive(tmp_path: Path, archive: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It counts `behind` from its election, so that figure alone would look healthy."""
    reads, answers, take_over = threading.Event(), threading.Event(), archiver.take_over

    def slowly(*arguments):
        reads.set()
        answers.wait(TIMEOUT)
        return take_over(*arguments)

    monkeypatch.setattr(archiver, "take_over", slowly)
    with LocalCluster(1, directory=tmp_path / "nodes", archive=archive.as_uri(), request_timeout=TIMEOUT) as cluster:
        assert reads.wait(TIMEOUT)
        shown = cluster.leader.status().archive
        answers.set()
        assert shown is not None and (shown.lineage, shown.why) == ("", "the leader has not read it yet")
        eventually(lambda: (shown := cluster.leader.status().archive) and shown.base_at and not shown.why)


def test_the_lines_of_the_archive_in_a_table() -> None:
    archive = {"URL": "file:///mnt/my shop", "Behind": 0.8, "Why": "", "OtherLineages": [OLD]}
    console = Console(width=200)
    with console.capture() as captured:
        tables.show(tables.status_view({"Archive": archive}), console)
    *_, behind, others = captured.get().splitlines()
    assert behind == "archive: 1 s behind"
    assert others.endswith(" archive delete 'file:///mnt/my shop' LINEAGE")


def test_an_erasure_says_where_the_key_stays(cluster: LocalCluster, archive: Path) -> None:
    follower = cluster["n2"]
    follower.register(Counter, name="counter", each="key")
    follower.actor_named("counter", Counter, key="ada").ask(Counter.add)
    answer = follower.actor_operator("counter").delete(key="ada", erase=True)
    assert answer["archive"] == {"url": archive.as_uri(), "keepSeconds": 2 * 86400, "otherLineages": [OLD]}
    erased = clusterctl("actors", "delete", "counter", "--key", "ada", "--erase", "--addr", address(follower))
    assert erased.returncode == 0, erased.stderr
    assert "the archive keeps the key for 2 days (archive_keep), plus up to a day" in erased.stderr
    assert f"archive delete {archive.as_uri()} LINEAGE`: {OLD}" in erased.stderr


@pytest.mark.parametrize("leader_has", ["none", "another one"])
def test_the_status_warns_if_the_leader_lacks_the_archive_of_a_replica(tmp_path: Path, archive: Path, leader_has: str) -> None:
    (tmp_path / "other").mkdir()
    theirs = "" if leader_has == "none" else (tmp_path / "other").as_uri()
    with Cluster(**ALONE | {"data_dir": tmp_path / "n1", "archive": theirs}) as leader:
        eventually(lambda: leader.status().leader_id)
        joining = {"node_id": "n2", "bootstrap": False, "auto_join": True, "seeds_csv": leader.ref.addresses()["gossip"]}
        with Cluster(**ALONE | joining | {"data_dir": tmp_path / "n2", "archive": archive.as_uri()}) as follower:
            for node in (leader, follower):
                (text,) = eventually(lambda node=node: warned(node, f"n2 has the archive {archive.as_uri()}, but nothing is uploaded"))
                assert f"the leader n1 has {leader_has};" in text
            url = f"http://{leader.ref.addresses()['http']}/status"
            eventually(lambda: status_code(json.loads(fetch(url)[1]), work=False) == OK, "a rolling deploy would go on")
            leader.register(Counter, name="counter", each="key")
            assert follower.actor_operator("counter").delete(key="ada", erase=True)["archive"]["otherLineages"] is None

"""`coterie backup`, `restore` and `recover`."""

from __future__ import annotations

import contextlib
import errno
import io
import json
import os
import re
import shutil
import socket
import threading
import time
import urllib.request
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import httpx
import pytest

from coterie import AlreadyApplied, Cluster, Config, IdConflict
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.errors import InvalidRequest
from coterie.actors.management.messages import TakeBackup, TakenBackup
from coterie.actors.raft.core import Applying
from coterie.actors.raft.doubt import EMPTY
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.node import backups
from coterie.proto import backup
from coterie.proto.raft_messages import Configuration, Server
from coterie.testing import LocalCluster
from coterie.transport.http_server import HttpServer
from tests.support.cores.stored import change, fingerprints, make, rows
from tests.support.management_world import FakeCluster, node_app
from tests.support.ports import free_entry
from tests.support.waiting import eventually

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]

ANY = "127.0.0.1:0"


@pytest.fixture
def clusterctl(clusterctl: Any) -> Any:
    """Also parse JSON output, and join the lines of errors."""

    def run(*arguments: object) -> tuple[int, Any, str]:
        code, out, err = clusterctl(*arguments)
        with contextlib.suppress(ValueError):
            out = json.loads(out)
        return code, out, " ".join(err.split())

    return run


@pytest.fixture
def stopped(tmp_path: Path) -> Path:
    return make(tmp_path / "n1")


def names(path: Path) -> set[str]:
    return {entry.name for entry in path.iterdir()}


# -- a stopped node ---------------------------------------------------------------------------------------------------------------


def test_stopped_node_is_backed_up_checked_and_restored_without_changing_it(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    file, before = tmp_path / "n1.backup", fingerprints(stopped)
    code, document, err = clusterctl("backup", stopped, file)
    assert (code, err, document["index"], document["entries"], document["records"], document["online"]) == (0, "", 40, 5, 33, False)
    assert (fingerprints(stopped), names(tmp_path)) == (before, {"n1", "n1.backup"})
    assert file.stat().st_mode & 0o777 == 0o600, "only the owner may read the published data"
    code, checked, _ = clusterctl("check", file)
    assert (code, checked["sound"], {**checked, "sound": None, "findings": None}) == (
        0,
        True,
        {**document, "sound": None, "findings": None},
    )
    code, text, _ = clusterctl("check", file, "--output", "table")
    assert code == 0 and "of n1 (stopped)" in text and "n1, n2, n3 (entry 1)" in text and "5 of them after the snapshot" in text
    code, made, _ = clusterctl("restore", file, tmp_path / "m1", "--id", "m1", "--raft-addr", "10.0.0.1:9520")
    assert (code, made["last_index"], made["servers"]) == (0, 41, [{"id": "m1", "address": "10.0.0.1:9520", "non_voter": False}])
    assert clusterctl("check", tmp_path / "m1")[0] == 0
    code, text, _ = clusterctl("restore", file, tmp_path / "m2", "--id", "m2", "--raft-addr", "h:1", "--output", "table", "--deliver-again")
    assert code == 0 and "restored 33 records of n1" in text and "start m2 without --bootstrap" in text


def test_existing_backup_is_only_replaced_with_force(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    file = tmp_path / "n1.backup"
    file.write_text("mine")
    code, _, err = clusterctl("backup", stopped, file)
    assert (code, file.read_text()) == (1, "mine") and "--force" in err
    assert clusterctl("backup", stopped, file, "--force")[0] == 0
    assert clusterctl("check", file)[0] == 0
    assert names(tmp_path) == {"n1", "n1.backup"}


def test_backup_works_on_a_file_system_without_hard_links(
    tmp_path: Path, stopped: Path, clusterctl: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Examples are exFAT, many SMB shares and mounted object stores."""

    def link(*arguments: object, **options: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", link)
    file = tmp_path / "n1.backup"
    for flags in ([], ["--force"]):
        code, _, err = clusterctl("backup", stopped, file, *flags)
        assert (code, err, names(tmp_path)) == (0, "", {"n1", "n1.backup"})
    assert clusterctl("check", file)[0] == 0


def test_failed_backup_leaves_no_file(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    key, value = rows(stopped, "raft", "log")[28]
    change(stopped, "raft", "log", key, value[:-1] + b"?")
    file = tmp_path / "b"
    for arguments, code, expected in (
        ((stopped, file), 1, "entry 39 is damaged"),
        ((tmp_path / "none", file), 2, "name the data directory of a node"),
        ((stopped, tmp_path / "none" / "b"), 2, "give a directory that this user may write to"),
        ((stopped, stopped), 1, "already exists"),
        ((stopped, file, file), 2, "3 paths"),
    ):
        ended, _, err = clusterctl("backup", *arguments)
        assert (ended, expected in err) == (code, True), err
    assert names(tmp_path) == {"n1"}


def test_damaged_backup_is_reported_and_not_restored(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    file = tmp_path / "n1.backup"
    clusterctl("backup", stopped, file)
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 4
    file.write_bytes(content)
    code, document, _ = clusterctl("check", file)
    assert (code, document["sound"]) == (1, False) and "its checksum does not match" in document["findings"][0]["what"]
    code, text, _ = clusterctl("check", file, "--output", "table")
    assert code == 1 and "damaged" in text and "remedy" in text
    code, _, err = clusterctl("restore", file, tmp_path / "m1", "--id", "m1", "--raft-addr", "h:1")
    assert code == 1 and "its checksum does not match" in err and "m1" not in names(tmp_path)


def test_restore_refuses_invalid_arguments_and_existing_directories(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    file, peers = tmp_path / "n1.backup", tmp_path / "peers.json"
    clusterctl("backup", stopped, file)
    peers.write_text('[{"id": "n5", "address": "h:1"}]')
    for arguments, code, expected in (
        (("--id", "m1"), 2, "give either --raft-addr"),
        (("--id", "m1", "--raft-addr", "h:1", "--peers", str(peers)), 2, "give either --raft-addr"),
        (("--id", "m1", "--raft-addr", "h"), 2, "--raft-addr='h'"),
        (("--id", "m1", "--peers", str(peers)), 2, "belongs to 'm1', which is not one of n5"),
        (("--id", "m1", "--peers", "none"), 2, "give a file that you can read"),
    ):
        ended, _, err = clusterctl("restore", file, tmp_path / "new", *arguments)
        assert (ended, expected in err) == (code, True), err
    code, _, err = clusterctl("restore", file, stopped, "--id", "m1", "--raft-addr", "h:1")
    assert code == 1 and "is not empty" in err
    code, _, err = clusterctl("restore", tmp_path / "none", tmp_path / "new", "--id", "m1", "--raft-addr", "h:1")
    assert code == 2 and "give a backup that you can read" in err
    assert not (tmp_path / "new").exists()


def test_a_buffer_in_another_directory_must_be_named(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    (stopped / "buffer").rename(tmp_path / "elsewhere")
    file, peers = tmp_path / "b", tmp_path / "peers.json"
    peers.write_text('[{"id": "n1", "address": "h:1"}]')
    code, document, _ = clusterctl("check", stopped)
    assert (code, "add --repl-buffer-dir" in document["findings"][0]["what"]) == (1, True)
    for arguments in (("backup", stopped, file), ("recover", stopped, "--peers", peers)):
        code, _, err = clusterctl(*arguments)
        assert (code, "add --repl-buffer-dir" in err) == (1, True), err
    assert clusterctl("backup", stopped, file, "--repl-buffer-dir", tmp_path / "elsewhere")[0] == 0
    code, _, err = clusterctl("restore", file, tmp_path / "m1", "--id", "m1", "--raft-addr", "h:1", "--repl-buffer-dir", "/proc/buffer")
    assert code == 1 and "/proc/buffer: No such file or directory" in err


# -- recover ----------------------------------------------------------------------------------------------------------------------


def test_recover_shows_the_change_copies_the_directory_and_changes_it(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    peers, before = tmp_path / "peers.json", fingerprints(stopped)
    peers.write_text('[{"id": "n1", "address": "127.0.0.1:9521"}, {"id": "n4", "address": "10.0.0.4:9520", "non_voter": true}]')
    code, text, _ = clusterctl("recover", stopped, "--peers", peers, "--dry-run", "--output", "table")
    assert code == 0 and fingerprints(stopped) == before
    for words in (
        "nothing was changed",
        "5 unapplied entries",
        "41 of term 1048580",
        "no server",
        "learner at 10.0.0.4:9520",
        "on n4",
    ):
        assert words in text, text
    code, document, _ = clusterctl("recover", stopped, "--peers", peers)
    assert (code, document["changed"], document["entry"]["index"]) == (0, True, 41)
    assert Path(document["copy"]).parent == tmp_path and Path(document["copy"]).name.startswith("n1.before-recover-2")
    assert {k: v for k, v in fingerprints(Path(document["copy"])).items() if k != "LOCK"} == {
        k: v for k, v in before.items() if k != "LOCK"
    }
    assert clusterctl("check", stopped)[1]["raft"]["configuration"] == {
        "index": 41,
        "servers": [
            {"id": "n1", "address": "127.0.0.1:9521", "non_voter": False},
            {"id": "n4", "address": "10.0.0.4:9520", "non_voter": True},
        ],
    }


def test_recover_alone_keeps_only_this_node_at_its_address(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    peers = tmp_path / "peers.json"
    peers.write_text('[{"id": "n1", "address": "10.0.0.1:9520", "non_voter": true}, {"id": "n2", "address": "10.0.0.2:9520"}]')
    assert clusterctl("recover", stopped, "--peers", peers, "--copy-to", tmp_path / "first")[0] == 0
    for arguments in ((), ("--alone", "--peers", peers)):
        code, _, err = clusterctl("recover", stopped, *arguments)
        assert code == 2 and "give either --alone" in err
    assert clusterctl("recover", stopped, "--alone")[0] == 0
    assert clusterctl("check", stopped)[1]["raft"]["configuration"]["servers"] == [
        {"id": "n1", "address": "10.0.0.1:9520", "non_voter": False}
    ]


def test_a_replica_starts_from_a_restore_without_flags(tmp_path: Path, clusterctl: Any) -> None:
    file, data = tmp_path / "n1.backup", tmp_path / "new"
    with Cluster(
        node_id="n1",
        bootstrap=True,
        data_dir=tmp_path / "old",
        isolation="thread",
        raft_addr=ANY,
        mem_bind=ANY,
        mgmt_addr=ANY,
        request_timeout=60,
    ) as old:
        old.map("flags").put("sale", True)
    assert clusterctl("backup", tmp_path / "old", file)[0] == 0
    code, _, err = clusterctl("restore", file, data, "--raft-addr", "h:1")
    assert code == 2 and "give --id" in err
    code, made, _ = clusterctl("restore", file, data)
    assert code == 0
    with Cluster(hosts=[free_entry(), free_entry(), free_entry()], data_dir=data, isolation="thread", request_timeout=60) as new:
        assert new.map("flags").get("sale") is True
        assert new.status().leader_id == made["node"]


def test_recover_on_a_mounted_volume_keeps_the_owner_and_follows_no_links(
    tmp_path: Path, stopped: Path, clusterctl: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root may recover the directory of another user if it is a mounted volume."""
    peers, victim, positions = tmp_path / "peers.json", tmp_path / "victim", stopped / "handlers.jsonl"
    peers.write_text('[{"id": "n1", "address": "127.0.0.1:9521"}]')
    victim.write_text("mine")
    (stopped / "positions.jsonl").write_text('{"node":"n2","cursors":{"orders":3}}')
    positions.write_text('{"node":"billing","cursors":{"orders":999}}')
    owner = 12345 if os.geteuid() == 0 else os.geteuid()
    for path in (stopped, *stopped.rglob("*")):
        os.chown(path, owner, -1)
    for name in ("positions.new", "positions.jsonl.tmp"):
        (stopped / name).symlink_to(victim)
    monkeypatch.setattr(Path, "is_mount", lambda path: path == stopped)
    assert clusterctl("recover", stopped, "--peers", peers)[0] == 0
    assert json.loads(positions.read_text())["cursors"] == {"orders": 34}
    assert (victim.read_text(), positions.stat().st_uid) == ("mine", owner)


def test_recover_refuses_a_damaged_directory(tmp_path: Path, stopped: Path, clusterctl: Any) -> None:
    peers = tmp_path / "peers.json"
    peers.write_text('[{"id": "n1", "address": "127.0.0.1:9521"}]')
    assert clusterctl("recover", stopped, "--peers", tmp_path / "none")[0] == 2
    key, value = rows(stopped, "raft", "log")[10]
    change(stopped, "raft", "log", key, value[:-1] + b"?")
    before = fingerprints(stopped)
    code, _, err = clusterctl("recover", stopped, "--peers", peers)
    assert code == 1 and "is damaged, and nothing was changed: raft log: entry 21" in err
    assert fingerprints(stopped) == before and names(tmp_path) == {"n1", "peers.json"}


# -- a running node ---------------------------------------------------------------------------------------------------------------


def exposed(addr: str, series: str) -> float:
    """Return the value of a series in GET /metrics."""
    with urllib.request.urlopen(f"http://{addr}/metrics", timeout=20) as answer:
        return float(re.search(rf"^{re.escape(series)} (\S+)$", answer.read().decode(), re.M)[1])  # type: ignore[index]


def test_metrics_show_the_time_of_the_latest_backup(tmp_path: Path, clusterctl: Any) -> None:
    with LocalCluster(nodes=1) as cluster:
        addr = cluster.leader.ref.addresses()["http"]
        assert exposed(addr, "coterie_backup_timestamp_seconds") == 0
        before = time.time()
        assert clusterctl("backup", "--addr", addr, tmp_path / "b")[0] == 0
        eventually(lambda: exposed(addr, "coterie_backup_timestamp_seconds"), "the server has seen the end of the response", within=20)
        assert before <= exposed(addr, "coterie_backup_timestamp_seconds") <= time.time()
        assert exposed(addr, 'coterie_snapshot_failures_total{purpose="backup"}') == 0


def test_a_backup_reaches_the_disk_in_steps(tmp_path: Path, clusterctl: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """One sync of the whole file would stall a Raft log on the same disk."""
    synced = []
    monkeypatch.setattr("coterie.actors.disk.flush.SYNC_BYTES", 1 << 20)
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor)))
    with LocalCluster(nodes=1) as cluster:
        for _ in range(8):
            cluster.publish("orders", os.urandom(1 << 19))
        assert clusterctl("backup", "--addr", cluster.leader.ref.addresses()["http"], tmp_path / "b")[0] == 0
    file = (tmp_path / "b").stat()
    sizes = [0, *(each.st_size for each in synced if os.path.samestat(each, file))]
    assert sizes[-1] == file.st_size > 4 << 20
    assert max(after - before for before, after in pairwise(sizes)) < 3 << 20


def test_backup_of_a_running_node_has_all_acknowledged_records(tmp_path: Path, clusterctl: Any) -> None:
    with LocalCluster(nodes=3) as cluster:
        for number in range(50):
            cluster.publish("orders", b"%d" % number, message_id=str(number))
        addr = cluster.leader.ref.addresses()["http"]
        code, document, err = clusterctl("backup", "--addr", addr, tmp_path / "b")
        assert (code, err, document["online"], document["records"], document["message_ids"]) == (0, "", True, 50, 50)
        assert {server["id"] for server in document["configuration"]["servers"]} == {"n1", "n2", "n3"}
        assert document["topics"]["orders"]["next_seq"] == 51
        code, _, err = clusterctl("backup", "--addr", addr, "--mgmt-proto", "grpc", tmp_path / "c")
        assert code == 2 and "only over HTTP" in err
    assert clusterctl("check", tmp_path / "b")[0] == 0
    code, made, _ = clusterctl("restore", tmp_path / "b", tmp_path / "m1", "--id", "m1", "--raft-addr", "127.0.0.1:1")
    assert (code, made["records"]) == (0, 50)
    heard: list[bytes] = []

    class Handler:
        def handle_sync(self, topic: str, data: bytes) -> None:
            heard.append(data)

    config = Config(node_id="m1", raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=str(tmp_path / "m1"), app_handlers=Handler())
    with Cluster(config) as alone:
        again = alone.publish("orders", b"49", message_id="49")
        assert again.seq == 50, "the backup's message ids are restored"
        with pytest.raises(IdConflict):
            alone.publish("orders", b"other", message_id="49")
        assert alone.publish("orders", b"more").seq == 51


def test_emptied_voter_gives_no_backup_until_it_has_caught_up(tmp_path: Path, clusterctl: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    file, has_more = tmp_path / "b", Applying.has_more
    with LocalCluster(nodes=3, directory=tmp_path) as cluster:
        cluster.publish_many("orders", [b"1", b"2", b"3"])
        assert clusterctl("backup", "--addr", cluster.leader.ref.addresses()["http"], file)[0] == 0
        good = file.read_bytes()
        cluster.kill("n2")
        shutil.rmtree(tmp_path / "n2")
        with monkeypatch.context() as slow:  # n2 gets the log, but has not applied it yet
            slow.setattr(Applying, "has_more", lambda self: self._node.me.id != "n2" and has_more(self))
            addr = cluster.restart("n2").ref.addresses()["http"]
            eventually(lambda: "entries are missing" in httpx.get(f"http://{addr}/readyz").text, "n2 has the log", within=20)
            code, _, err = clusterctl("backup", "--addr", addr, "--force", file)
            assert (code, "has not caught up" in err, file.read_bytes() == good) == (1, True, True)
        cluster.publish("other", b"1")
        eventually(lambda: httpx.get(f"http://{addr}/readyz").is_success, "n2 has caught up", within=20)
        code, document, _ = clusterctl("backup", "--addr", addr, "--force", file)
        assert (code, document["topics"]["orders"]["next_seq"]) == (0, 4)


@pytest.mark.parametrize("emptied", [False, True])
def test_voter_without_a_quorum_gives_a_backup_unless_it_lost_its_data(tmp_path: Path, clusterctl: Any, emptied: bool) -> None:
    file = tmp_path / "b"
    with LocalCluster(nodes=3, directory=tmp_path) as cluster:
        cluster.publish("orders", b"1")
        cluster.wait_delivered("orders", b"1")
        for name in ("n2", "n3", "n1"):
            cluster.kill(name)
        if emptied:  # the others failed before n2 had caught up
            with (
                contextlib.closing(DataDir.open(tmp_path / "n2", "n2")) as directory,
                contextlib.closing(LmdbLog.open(directory.raft_path, directory.identity)) as log,
            ):
                log.append([], doubt=EMPTY)
        with Cluster(node_id="n2", data_dir=str(tmp_path / "n2"), isolation="thread", raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY) as alone:
            eventually(lambda: any(m.suffrage == "voter" for m in alone.status(local=True).members), "n2 has read its log", within=20)
            code, document, err = clusterctl("backup", "--addr", alone.ref.addresses()["http"], file)
    if emptied:
        assert (code, "has not caught up" in err, file.exists()) == (1, True, False)
    else:
        assert (code, document["records"]) == (0, 1)
        assert "this backup is stale" in err and f"with the newest write from {document['as_of']}" in err


def http(cluster: LocalCluster, name: str) -> str:
    return cluster[name].ref.addresses()["http"]


@pytest.fixture
def lagging(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """A cluster with two records. n3 has applied only the first, and does not know it."""
    has_more = Applying.has_more
    with LocalCluster(nodes=3, directory=tmp_path / "nodes") as cluster, monkeypatch.context() as patch:
        cluster.publish("orders", b"1")
        cluster.wait_delivered("orders", b"1")
        patch.setattr(Applying, "has_more", lambda self: self._node.me.id != "n3" and has_more(self))
        cluster["n1"].publish("orders", b"2")
        yield cluster


def test_replica_that_is_behind_gives_a_backup_only_to_those_who_insist(tmp_path: Path, lagging: LocalCluster, clusterctl: Any) -> None:
    file, behind = tmp_path / "b", http(lagging, "n3")
    code, _, err = clusterctl("backup", "--addr", behind, file)
    assert (code, file.exists()) == (1, False)
    assert "n3 may lack acknowledged writes" in err and f"n1 at {http(lagging, 'n1')}" in err and "--allow-stale" in err
    assert httpx.get(f"http://{behind}/backup", timeout=60).status_code == 400, "earlier commands send this, and take the next address"
    assert "allow_stale" in httpx.get(f"http://{behind}/backup?allow_stale=perhaps").json()["error"]

    code, document, err = clusterctl("backup", "--addr", behind, "--allow-stale", file)
    assert (code, document["records"], "it has entry" in document["stale"]) == (0, 1, True)
    assert document["as_of"] < document["created"]
    assert re.search(rf"its data is \d+ s old, with the newest write from {re.escape(document['as_of'])}", err)
    assert exposed(behind, "coterie_backup_timestamp_seconds") == 0, "the alert about old backups still fires"
    assert f"its newest write is from {document['as_of']}" in clusterctl("check", file, "--output", "table")[1]
    assert "this backup is stale" in clusterctl("restore", file, tmp_path / "new")[2]


def test_backup_comes_from_the_next_replica_that_is_current(tmp_path: Path, lagging: LocalCluster, clusterctl: Any) -> None:
    code, document, err = clusterctl("backup", "--addr", f"{http(lagging, 'n3')},{http(lagging, 'n1')}", tmp_path / "b")
    assert (code, document["node"], document["records"], document["stale"]) == (0, "n1", 2, None), err


def test_backup_of_a_follower_has_the_write_before_it(tmp_path: Path, clusterctl: Any) -> None:
    with LocalCluster(nodes=3) as cluster:
        for count in range(4):  # at first, the log ends with a change of the quorum
            code, document, err = clusterctl("backup", "--addr", http(cluster, "n3"), "--force", tmp_path / "b")
            assert (code, err, document["records"], document["stale"]) == (0, "", count, None)
            cluster["n1"].publish("orders", b"1")


def test_without_a_quorum_the_most_advanced_replica_gives_the_backup(tmp_path: Path, clusterctl: Any, monkeypatch: Any) -> None:
    has_more = Applying.has_more
    monkeypatch.setattr(backups, "PATIENCE", 0.2)
    with LocalCluster(nodes=4) as cluster:
        monkeypatch.setattr(Applying, "has_more", lambda self: self._node.me.id != "n4" and has_more(self))
        cluster["n1"].publish("orders", b"1")
        eventually(lambda: cluster["n3"].delivered("orders"), "n3 has the record")
        cluster.kill("n1")
        cluster.kill("n2")
        addrs = [http(cluster, "n4"), http(cluster, "n3")]
        eventually(lambda: all(httpx.get(f"http://{addr}/readyz").is_error for addr in addrs), "both miss the leader", within=30)
        eventually(lambda: not any(cluster[name].status(local=True).leader_id for name in ("n3", "n4")), within=30)
        code, document, err = clusterctl("backup", "--addr", ",".join(addrs), tmp_path / "b")
        assert (code, document["node"], document["records"], "this backup is stale" in err) == (0, "n3", 1, True)
        assert httpx.get(f"http://{addrs[1]}/backup", timeout=60).status_code == 200, "earlier commands can't insist"


class Ledger:
    """Applies commands, and remembers its position like a database."""

    def __init__(self) -> None:
        self.applied = [0]

    def handle_apply(self, index: int, op: str, data: bytes) -> None:
        self.applied.append(index)

    def applied_index(self) -> int:
        return self.applied[-1]


def test_restored_cluster_applies_commands_although_the_first_ones_were_removed(tmp_path: Path, clusterctl: Any) -> None:
    ledger = Ledger()
    here: dict[str, Any] = {"raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY, "isolation": "thread", "app_handlers": ledger}
    with Cluster(Config(node_id="n1", data_dir=str(tmp_path / "n1"), bootstrap=True, retain_records=2, **here)) as cluster:
        for number in range(1, 6):
            cluster.apply("add", b"", session="billing", number=number)
    code, document, _ = clusterctl("backup", tmp_path / "n1", tmp_path / "b")
    assert code == 0 and document["topics"]["coterie.commands"]["first_seq"] > 1, document
    assert clusterctl("restore", tmp_path / "b", tmp_path / "m1", "--id", "m1", "--raft-addr", "127.0.0.1:1")[0] == 0
    assert clusterctl("check", tmp_path / "m1")[0] == 0
    ledger.applied = [4]  # its own backup is a bit older
    with Cluster(Config(node_id="m1", data_dir=str(tmp_path / "m1"), **here)) as cluster:
        assert cluster.apply("add", b"").index == 6
        with pytest.raises(AlreadyApplied):
            cluster.apply("add", b"", session="billing", number=4)
        assert cluster.apply("add", b"", session="billing", number=6).index == 8
    assert ledger.applied == [4, 5, 6, 8]


@pytest.mark.parametrize(("running", "again"), [(True, False), (False, True)])
def test_restored_functions_continue_where_they_were(tmp_path: Path, clusterctl: Any, running: bool, again: bool) -> None:
    got: dict[str, list[bytes]] = {"bill": [], "mail": []}
    broken = True

    def service(node: str, **more: Any) -> Cluster:
        cluster = Cluster(
            node_id=node,
            data_dir=str(tmp_path / node),
            isolation="thread",
            repl_attempts=0,
            repl_retry=0.05,
            raft_addr=ANY,
            mem_bind=ANY,
            mgmt_addr=ANY,
            **more,
        )

        def receive(name: str, data: bytes) -> None:
            if broken and data != b"1":
                raise ValueError("broken")
            got[name].append(data)

        @cluster.on("orders", each="node", name="bill on orders", start="oldest")
        def bill(data: bytes) -> None:
            receive("bill", data)

        @cluster.on("orders", each="node", name="mail on orders")
        def mail(data: bytes) -> None:
            receive("mail", data)

        return cluster

    with service("n1", bootstrap=True) as cluster:
        cluster.publish_many("orders", [b"1", b"2"])
        stored = tmp_path / "n1" / "handlers.jsonl"
        eventually(lambda: stored.exists() and stored.read_text().count('"orders":2') == 2, "the positions of both are stored", within=20)
        if running:
            assert clusterctl("backup", "--addr", cluster.ref.addresses()["http"], tmp_path / "b")[0] == 0
    if not running:
        assert clusterctl("backup", tmp_path / "n1", tmp_path / "b")[0] == 0
    arguments = ["--deliver-again"] if again else []
    assert clusterctl("restore", tmp_path / "b", tmp_path / "m1", "--id", "m1", "--raft-addr", "127.0.0.1:1", *arguments)[0] == 0
    broken, got["bill"], got["mail"] = False, [], []
    with service("m1") as cluster:
        cluster.publish("orders", b"3")
        expected = [b"1", b"2", b"3"] if again else [b"2", b"3"]
        eventually(lambda: got == {"bill": expected, "mail": expected}, f"both get {expected}", within=20)


class Servers:
    def __init__(self) -> None:
        self.cluster, self.backups = FakeCluster(), []
        self.server = HttpServer("127.0.0.1:0", node_app(self.cluster.service(on_backup=self.backups.append)), "n1")
        self.addr = f"127.0.0.1:{self.server.port}"


@pytest.fixture
def servers() -> Iterator[Servers]:
    made = Servers()
    yield made
    made.server.close()


def header() -> backup.BackupHeader:
    return backup.BackupHeader("n1", "2026-01-01T00:00:00+00:00", "1", True, 3, (5, 2), (5, 2), 1, Configuration((Server("n1", "n1:1"),)))


def wait_closed(content: Any) -> None:
    """Wait, because the server closes the file in another thread."""
    eventually(lambda: content.closed, "the file is closed", within=20)


def test_refused_or_incomplete_backup_leaves_no_file(tmp_path: Path, servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[TakeBackup] = InvalidRequest("n1 is in no quorum")
    code, _, err = clusterctl("backup", "--addr", servers.addr, tmp_path / "b")
    assert (code, "n1 is in no quorum" in err) == (1, True)
    content = (tmp_path / "snapshot").open("w+b")
    servers.cluster.answers[TakeBackup] = TakenBackup(header(), content)
    code, _, err = clusterctl("backup", "--addr", servers.addr, tmp_path / "b")
    assert code == 1 and "backup:" in err
    wait_closed(content)
    assert names(tmp_path) == {"snapshot"}
    code, _, err = clusterctl("backup", "--addr", "127.0.0.1:1", tmp_path / "b")
    assert code == 2 and "cannot be reached" in err


def test_head_request_takes_no_backup(servers: Servers) -> None:
    servers.cluster.answers[TakeBackup] = InvalidRequest("this request takes a backup")
    assert httpx.head(f"http://{servers.addr}/backup").status_code == 200
    assert servers.backups == []


def test_client_that_disconnects_during_a_backup_leaves_no_error_in_the_log(servers: Servers, caplog: pytest.LogCaptureFixture) -> None:
    reading, resume = threading.Event(), threading.Event()

    class Disk(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            reading.set()
            resume.wait(20)
            return b""

    servers.cluster.answers[TakeBackup] = TakenBackup(header(), Disk())
    host, _, port = servers.addr.partition(":")
    with socket.create_connection((host, int(port))) as client:
        client.sendall(b"GET /backup HTTP/1.1\r\nHost: n1\r\n\r\n")
        assert reading.wait(20)
    eventually(lambda: servers.backups == [False], "the server has noticed the end of the connection", within=20)
    resume.set()
    servers.server.close()
    assert "Exception" not in caplog.text


def test_second_concurrent_backup_is_refused_until_the_first_client_disconnects(tmp_path: Path, servers: Servers, clusterctl: Any) -> None:
    content = (tmp_path / "snapshot").open("w+b")
    content.truncate(256 << 20)  # more than any socket buffers
    content.seek(0)
    servers.cluster.answers[TakeBackup] = TakenBackup(header(), content)
    host, _, port = servers.addr.partition(":")
    with socket.create_connection((host, int(port))) as slow:
        slow.sendall(b"GET /backup HTTP/1.1\r\nHost: n1\r\n\r\n")
        slow.recv(1000)
        code, _, err = clusterctl("backup", "--addr", servers.addr, tmp_path / "b")
        assert (code, "still running" in err) == (1, True)
    wait_closed(content)
    eventually(lambda: servers.backups == [False], "the server reports that the client did not get the whole backup")
    assert names(tmp_path) == {"snapshot"}


def test_backup_asks_the_next_address_after_a_refusal(tmp_path: Path, servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[TakeBackup] = InvalidRequest("this node has lost its data")
    code, _, err = clusterctl("backup", "--addr", f"{servers.addr},127.0.0.1:1", tmp_path / "b")
    assert (code, "has lost its data" in err, "127.0.0.1:1 cannot be reached" in err, names(tmp_path)) == (1, True, True, set())
    with LocalCluster(1, directory=tmp_path / "nodes") as cluster:
        addr = cluster.leader.ref.addresses()["http"]
        code, document, err = clusterctl("backup", "--addr", f"{servers.addr},{addr}", tmp_path / "b")
    assert code == 0, err
    assert document["node"] == "n1" and "has lost its data" in err

"""A single host keeps serving, and reports the damage, if a record of a history is damaged."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie import ClusterActor
from coterie.testing import LocalCluster, LocalNode
from tests.support.processes.commands import clusterctl
from tests.support.processes.services import flip_stored
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci


class Account(ClusterActor[int]):
    def book(self, text: str) -> int:
        self.state += 1
        return self.state


def book(node: LocalNode, *texts: str) -> int:
    return [node.actor_named("account", Account, key="ada").ask(Account.book, text) for text in texts][-1]


def back_up(node: LocalNode, file: Path) -> None:
    done = clusterctl("backup", str(file), "--addr", node.ref.addresses()["http"])
    assert done.returncode == 0, done.stderr


def test_the_only_node_outlives_a_damaged_record(tmp_path: Path) -> None:
    with LocalCluster(1, directory=tmp_path, trailing_entries=1, request_timeout=TIMEOUT) as cluster:
        node = cluster["n1"]
        node.register(Account, name="account", each="key", history="7d", history_budget="64KiB")
        operator = node.actor_operator("account")
        book(node, "first", "second", "third")
        back_up(node, tmp_path / "intact")  # A backup makes the node store its tables.
        flip_stored(tmp_path / "n1", b"\xa3ada\xa3ask\xa9succeeded")  # Only records have these bytes.

        for page in (operator.history(), operator.history(key="ada")):
            # The node may have the oldest record in memory, since it watches that one's age.
            assert [record for record in page["records"] if not record["id"].endswith("-1")] == []
        eventually(lambda: any("is damaged" in text for text in node.status().warnings))
        assert book(node, *["x" * 1000] * 100) == 103
        assert 10 < len(operator.history()["records"]) < 60
        back_up(node, tmp_path / "damaged")
        assert operator.delete(key="ada", erase=True)["deleted"]

        cluster.stop("n1")
        cluster.restart("n1")
        cluster["n1"].register(Account, name="account", each="key", history="7d")
        assert book(cluster["n1"], "after a restart") == 1
    checked = clusterctl("check", str(tmp_path / "n1"))
    assert checked.returncode == 1 and "checksum" in checked.stdout
    restored = str(tmp_path / "restored")
    assert clusterctl("restore", str(tmp_path / "damaged"), restored, "--id", "m1", "--raft-addr", "127.0.0.1:9520").returncode == 0
    checked = clusterctl("check", restored)
    assert checked.returncode == 0, checked.stdout

"""A node keeps an encrypted archive in a real bucket."""

import json
import shutil

from coterie import Cluster
from coterie.node.archive.lineage import Lineage, lineages
from coterie.node.archive.stores import open_store
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.processes.nodes import node_of
from tests.support.seaweed import BUCKET, KEY_ID, SECRET, running_seaweed
from tests.support.waiting import eventually

URL = f"s3://{BUCKET}/coterie"


def test_a_lost_disk_is_restored_from_a_bucket_with_its_key(tmp_path, monkeypatch):
    data, key = tmp_path / "data", new_secret()
    monkeypatch.setenv("COTERIE_HOSTS", free_entry())
    monkeypatch.setenv("COTERIE_DATA", str(data))
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", key)
    with running_seaweed(), monkeypatch.context() as changes:
        store = open_store(URL)

        def wait_stopped() -> str:
            eventually(lambda: not node_of(data), "the node ends")
            return (data / "node.log").read_text()

        with Cluster.from_env(archive=URL, request_timeout=60) as cluster:
            cluster.map("seats").put("1A", "ada")
            eventually(lambda: Lineage(store, lineages(store)[0], "").bases(), "a base", within=60)
            cluster.map("seats").put("1B", "bob")
            index = cluster.status().commit_index
            lineage = Lineage(store, lineages(store)[0], "")
            eventually(lambda: lineage.segments()[-1].last >= index, "the upload", within=60)
        shown = wait_stopped()
        shutil.rmtree(data)
        assert {store.get(name)[:17] for name in store.names(lineage.name)} == {b"coterie archive\x01\x01"}

        changes.setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
        with Cluster.from_env(archive=URL) as cluster:
            eventually(lambda: "check AWS_SECRET_ACCESS_KEY" in str(cluster.status(local=True).warnings), within=60)
            status = cluster.status(local=True)
            assert not status.leader_id
        refused = clusterctl("restore", URL, str(data))
        assert refused.returncode == 2 and "check AWS_SECRET_ACCESS_KEY" in refused.stderr
        shown += wait_stopped() + str(status) + refused.stderr
        assert [each for each in (key, KEY_ID, SECRET, "mistyped") if each in shown] == []
        changes.undo()

        assert json.loads(clusterctl("check", URL).stdout)["sound"]
        restored = clusterctl("restore", URL, str(data))
        assert restored.returncode == 0, restored.stderr
        with Cluster.from_env(request_timeout=60) as cluster:
            assert [cluster.map("seats").get(seat) for seat in ("1A", "1B")] == ["ada", "bob"]

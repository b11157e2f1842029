"""The roster of a node across restarts, also from older data directories."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie import Cluster, ClusterStatus, Config, RosterMember
from coterie.actors.buffer.format import KEY_ROSTER
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir
from tests.support.ports import free_address
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def run_once(config: Config, records: int) -> ClusterStatus:
    """Start the node, publish, stop it, and return its last status."""
    seen: list[ClusterStatus] = []
    with Cluster(config) as cluster:
        for _ in range(records):
            cluster.publish("t", b"x")

        def all_applied() -> bool:
            seen[:] = [cluster.status(local=True)]
            return bool(seen[0].roster) and seen[0].applied_index == seen[0].last_index

        eventually(all_applied, "the node has applied all entries", within=10)
    return seen[0]


def remove_roster(directory: Path) -> None:
    """Remove the roster, like versions that skipped roster commands."""
    data_dir = DataDir.open(str(directory), "n1")
    buffer = LmdbBuffer.open(data_dir.buffer_path(""), data_dir.identity)
    assert buffer.load().roster is not None
    buffer._environment.write(lambda transaction: transaction.delete(KEY_ROSTER, db=buffer._meta))
    assert buffer.load().roster is None
    buffer.close()
    data_dir.close()


@pytest.mark.parametrize("older", [False, True], ids=["of this version", "of a version without a roster"])
def test_a_restarted_node_keeps_its_roster_and_writes_no_new_one(tmp_path: Path, older: bool) -> None:
    addresses = {name: free_address() for name in ("raft_addr", "mem_bind", "mgmt_addr")}
    config = Config(node_id="n1", bootstrap=True, data_dir=str(tmp_path / "n1"), **addresses)
    first = run_once(config, 3)
    assert [member.id for member in first.roster] == ["n1"]
    assert first.roster[0] == RosterMember("n1", addresses["mem_bind"], first.roster[0].meta)
    assert first.roster[0].meta is not None and first.roster[0].meta["mgmt"] == addresses["mgmt_addr"]
    if older:
        remove_roster(tmp_path / "n1")
    second = run_once(config, 1)
    assert second.roster == first.roster
    assert second.last_index == first.last_index + 2  # the first entry of the new term, and the record
    assert second.topics[0].seq == 4

"""A clean stop leaves nothing for the next start to replay."""

from __future__ import annotations

from coterie import Cluster
from coterie.node.maintenance.stopped import stopped_node
from coterie.state.commits import stored_state
from tests.support.ports import free_address


def test_the_stored_state_has_the_last_write(tmp_path):
    addresses = {name: free_address() for name in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")}
    with Cluster(node_id="n1", data_dir=tmp_path / "data", bootstrap=True, **addresses) as cluster:
        for number in range(100):
            cluster.map("numbers").put(str(number), number)
    with stopped_node(tmp_path / "data", None) as node:
        _, state, _ = stored_state(node.buffer)
        state.tables.close()
    assert len(state.items("numbers")) == 100

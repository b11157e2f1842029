"""The steps of a rolling upgrade under load."""

from __future__ import annotations

import shutil
from pathlib import Path

from coterie.node.maintenance.stopped import stopped_node
from coterie.state.commits import stored_state
from tests.chaos.cluster import ChaosCluster
from tests.chaos.hosts import Host
from tests.support.processes.nodes import CommandFailed, Node
from tests.support.waiting import eventually

MISSED = 200  # entries; many more than the log keeps


def with_current_clients(root: Path) -> Path:
    """Copy this package and the helpers of its clients into the checkout of a release."""
    shutil.copytree(Path(__file__).parent, root / "tests" / "chaos", dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    support = root / "tests" / "support"
    (support / "processes").mkdir(parents=True, exist_ok=True)
    for path in ("__init__.py", "lines.py", "processes/__init__.py", "processes/template.py", "processes/preload.py"):
        shutil.copy(Node.source / "tests" / "support" / path, support / path)
    return root


def runs_from(host: Host, source: Path) -> bool:
    """Return whether the node's process imports from this checkout."""
    return repr(str(source)) in Path(f"/proc/{host.node_pid()}/cmdline").read_text()


def stored_format(stopped: Host) -> int:
    with stopped_node(stopped.data, None) as node:
        _, state, _ = stored_state(node.buffer)
        state.tables.close()
        return state.format


def make_leader(cluster: ChaosCluster, node: Host) -> None:
    """Transfer the leadership until `node` has it."""

    def leads() -> bool:
        leader = cluster.leader()
        if leader is not node:
            try:
                leader.ask("transfer", id=node.name)
            except CommandFailed as refused:
                is_behind = refused.name == "Unreachable" and "did not take over" in refused.text  # it may still install a snapshot
                assert is_behind or refused.name in ("NotLeader", "NoQuorum", "Indeterminate"), refused
        return leader is node

    eventually(leads, f"{node.name} leads", within=30)


def leave_behind(cluster: ChaosCluster, stopped: Host) -> None:
    """Wait until the other hosts have gone so far that this one needs a snapshot."""
    other = cluster.others(stopped)[0]
    behind = other.status(local=True)["commit_index"] + MISSED
    eventually(lambda: other.status(local=True)["commit_index"] > behind, f"{MISSED} entries are committed without {stopped.name}", 60)


def use_shared_state(cluster: ChaosCluster) -> None:
    """Wait until each host has had the lock, and the job has run."""
    for node in cluster.nodes:
        cluster.locks.wait_holders(1, node.name)
    cluster.runs.wait_holders(1)

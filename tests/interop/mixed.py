"""Support for tests of a quorum of Go and Python nodes.

Find the leader, transfer the leadership, compare the logs.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import subprocess
import time
from pathlib import Path
from typing import Any, NamedTuple

from coterie.actors.disk.data_dir import DataDir
from coterie.actors.raft.lmdb_log import LmdbLog
from tests.interop.go_node import GoNode
from tests.support.processes.nodes import CommandFailed, Node, ProcessCluster
from tests.support.waiting import eventually

Rows = list[dict[str, Any]]


def roster(node: Node) -> Rows:
    """Return the node's own view of the roster, with the field names of the Go nodes."""
    return [{"ID": row["id"], "Addr": row["addr"], "Meta": row["meta"]} for row in node.status(local=True)["roster"]]


def wait_rosters(nodes: list[Node], go: list[GoNode], names: set[str], within: float = 20) -> Rows:
    """Wait until all nodes have the same roster with exactly these names."""
    seen: list[Rows] = []

    def agree() -> bool:
        seen[:] = [*map(roster, nodes), *(node.roster() for node in go)]
        return all(rows == seen[0] for rows in seen) and {row["ID"] for row in seen[0]} == names

    try:
        eventually(agree, "the rosters agree", within=within)
    except AssertionError as error:
        raise AssertionError(f"{error}: {seen}") from None
    return seen[0]


def join(leader: Node, go: GoNode) -> None:
    """Add the Go node as a voter when gossip knows it."""
    eventually(lambda: any(m["id"] == go.name for m in leader.status(local=True)["members"]), f"{leader.name} sees {go.name}", within=15)
    assert leader.post_json("/join", id=go.name, raftAddr=go.raft_addr) == {"accepted": True}


def who_leads(cluster: ProcessCluster, *go: GoNode, within: float = 20) -> Node | GoNode:
    """Return the node that reports itself as the leader."""
    found: list[Node | GoNode] = []

    def look() -> bool:
        for node in cluster.others():
            with contextlib.suppress(CommandFailed):
                if node.status(local=True)["role"] == "leader":
                    found[:] = [node]
        found.extend(node for node in go if node.leads())
        del found[1:]
        return bool(found)

    eventually(look, "there is a leader", within=within)
    return found[0]


def make_go_lead(cluster: ProcessCluster, go: GoNode, timeout: float = 20) -> None:
    """Transfer the leadership to the Go node.

    The transfer may fail while it is still catching up or connecting, so retry.
    """
    deadline = time.monotonic() + timeout
    while not go.leads():
        assert time.monotonic() < deadline, f"{go.name} did not become the leader within {timeout} s: {go.state()}"
        mark = go.peer.mark()
        try:
            cluster.leader().ask("transfer", id=go.name, timeout=3)
        except CommandFailed as error:
            assert error.name in ("Unreachable", "NotLeader"), error
            continue
        with contextlib.suppress(AssertionError):
            go.peer.wait_for("role", lambda line: line["role"] == "Leader", within=1.0, since=mark)


# -- logs of stopped servers ----------------------------------------------------------------------------------------------------------


class Stored(NamedTuple):
    """An entry on a disk; `data` is its SHA-256."""

    index: int
    term: int
    kind: int
    data: str


def stored_by_ours(node: Node) -> list[Stored]:
    directory = DataDir.open(node.config["data_dir"], node.name)
    try:
        log = LmdbLog.open(directory.raft_path, directory.identity)
        try:
            found: list[Stored] = []
            at = log.first_index
            while at <= log.last_index:
                entries = log.entries(at, log.last_index, 1 << 20)
                found += [Stored(e.index, e.term, e.kind, hashlib.sha256(e.data or b"").hexdigest()) for e in entries]
                at = entries[-1].index + 1
            return found
        finally:
            log.close()
    finally:
        directory.close()


def stored_by_go(programs: Path, node: GoNode) -> list[Stored]:
    ran = subprocess.run([programs / "dump", "-data", str(node.data)], capture_output=True, text=True, timeout=60, check=True)
    rows = map(json.loads, ran.stdout.splitlines())
    return [Stored(row["index"], row["term"], row["type"], row["data"]) for row in rows]


def same_logs(logs: dict[str, list[Stored]]) -> int:
    """Compare the logs entry by entry, and return the number of entries.

    AssertionError names the server and the entry.
    """
    by_index: dict[int, tuple[str, Stored]] = {}
    for name, log in logs.items():
        assert [entry.index for entry in log] == list(range(log[0].index, log[0].index + len(log))), f"{name}: its log has a gap"
        for entry in log:
            other, known = by_index.setdefault(entry.index, (name, entry))
            assert entry == known, f"entry {entry.index} is {entry} at {name} and {known} at {other}"
    ends = {name: log[-1].index for name, log in logs.items()}
    assert len(set(ends.values())) == 1, f"the logs end at {ends}"
    return len(by_index)

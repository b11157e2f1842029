"""What the command line says about locks with a timeout and a long lease."""

from __future__ import annotations

import json
from pathlib import Path

from coterie import Cluster
from coterie.state.commands import AcquireTimed
from coterie.state.messages import request
from coterie.state.ownership import TIMED_TTL
from tests.support.ports import free_address
from tests.support.processes.commands import clusterctl


def output(*arguments: str | Path) -> str:
    ran = clusterctl(*map(str, arguments))
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def test_locks_shows_the_timeout_and_restore_lists_the_lock(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    addresses = {name: free_address() for name in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")}
    with Cluster(node_id="n1", bootstrap=True, data_dir=str(tmp_path / "old"), **addresses) as old, old.lock("plain"):
        # The holder is another process, since this one would release a lock that it doesn't know.
        old.ref.ask(request(AcquireTimed("cache/a b", "n1", "another", 99, TIMED_TTL, False, 0, 3600.0)))
        where = ("--addr", old.config.mgmt_addr)
        timed, plain = json.loads(output("locks", *where))["locks"]
        assert (timed["timeout"], plain["timeout"]) == (3600, None)
        assert "3600 s" in output("locks", *where, "--output", "table")
        output("backup", *where, backup)
    assert json.loads(output("restore", backup, tmp_path / "new"))["locks"] == {"cache/a b": timed["token"]}
    text = output("restore", backup, tmp_path / "other", "--output", "table")
    assert f"locks break --token {timed['token']} 'cache/a b'" in text

"""Exit codes and hidden details in a cluster of this version and 0.8.0, which sends its warnings only as texts."""

from __future__ import annotations

import contextlib
import itertools
import json
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.proto.status_warnings import HIDDEN
from coterie.transport.tokens import line_of, new_token
from tests.support.ports import free_address
from tests.support.processes.nodes import Node
from tests.support.processes.programs import running
from tests.support.releases import checkout
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
WAIT = 90
TOKENS = {role: new_token() for role in ("read", "operate")}
PROGRAM = """
import time
from pathlib import Path
from coterie import Cluster, ClusterActor, Config

class Till(ClusterActor[int]):
    def __init__(self) -> None:
        raise ValueError("hunter2")

with Cluster(Config(**SETTINGS)) as cluster:
    @cluster.on("sales", name="receipts")
    def print_receipt(cents: int) -> None:
        raise ValueError("hunter2")

    for step in ("actor", "handler"):
        while not Path("..", step).exists():
            time.sleep(0.05)
        cluster.register(Till, name="till") if step == "actor" else cluster.publish("sales", 1)
    time.sleep(600)
"""


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return {"old": checkout("1fee51b4", tmp_path_factory.mktemp("old")), "new": Node.source}


@pytest.mark.parametrize(("leader", "follower"), [("old", "new"), ("new", "old")])
def test_a_mixed_cluster_keeps_its_exit_codes_and_hides_the_same(
    tmp_path: Path, sources: dict[str, Path], leader: str, follower: str
) -> None:
    (tmp_path / "auth").write_text("\n".join(line_of(role, token) for role, token in TOKENS.items()))
    (tmp_path / "secret").write_text(secrets.token_urlsafe(32))
    for role, token in TOKENS.items():
        (tmp_path / role).write_text(token)
    addresses = {name: {key: free_address() for key in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")} for name in sources}

    def ask(node: str, *flags: str, role: str = "read", command: str = "new", proto: str = "http") -> tuple[int, dict]:
        """Return the exit code and the answer of `coterie status` in the version `command`."""
        where = "--addr", addresses[node]["mgmt_addr" if proto == "http" else "grpc_addr"], "--mgmt-proto", proto
        access = "--secret-file", str(tmp_path / "secret"), "--token-file", str(tmp_path / role)
        words = sys.executable, "-m", "coterie.cli", "status", "--timeout", "30s", *where, *access, *flags
        ran = subprocess.run(words, cwd=sources[command], capture_output=True, text=True, timeout=WAIT, check=False)
        print(ran.stderr, end="")
        return ran.returncode, json.loads(ran.stdout or "{}")

    def count(status: dict, part: str) -> int:
        return sum(part in text for text in status.get("Warnings") or ())

    def check(errors: int, wait_code: int) -> None:
        for node in sources:
            eventually(lambda node=node: count(ask(node, role="operate")[1], "hunter2") == errors, within=WAIT)
        for node, command in itertools.product(sources, sources):
            for flags, proto, expected in (((), "http", 1), (("--wait", "1s"), "http", wait_code), (("--wait", "1s"), "grpc", wait_code)):
                code, status = ask(node, *flags, command=command, proto=proto)
                assert (code, status["AnsweredBy"], count(status, HIDDEN)) == (expected, leader, errors), status["Warnings"]
                assert "hunter2" not in json.dumps(status)

    with contextlib.ExitStack() as stack:
        for name in (leader, follower):
            settings = addresses[name] | {"node_id": name, "data_dir": "data", "request_timeout": WAIT, "auto_join": False}
            settings |= {"auth_file": str(tmp_path / "auth"), "secret_file": str(tmp_path / "secret")}
            settings["repl_attempts"] = 0  # or else a dead letter would end the handlers' warnings
            settings |= {"bootstrap": True} if name == leader else {"seeds_csv": addresses[leader]["mem_bind"]}
            (tmp_path / name).mkdir()
            program = f"SETTINGS = {settings}" + PROGRAM
            stack.enter_context(running(tmp_path / name, sys.executable, "-c", program, PYTHONPATH=str(sources[name])))
            eventually(lambda name=name: ask(name)[1].get("AnsweredBy") == leader, within=WAIT)
        assert ["WarningRecords" in ask(name)[1] for name in ("old", "new")] == [False, True]
        (tmp_path / "actor").touch()
        check(1, wait_code=0)  # a deploy doesn't wait for an actor
        (tmp_path / "handler").touch()
        check(3, wait_code=1)  # but for the handlers of both nodes
        codes = sorted(record["Code"] for record in ask("new")[1]["WarningRecords"] if HIDDEN in record["Text"])
        assert codes == (["actor_failed", "earlier", "handler_fails"] if leader == "new" else ["earlier", "earlier", "handler_fails"])

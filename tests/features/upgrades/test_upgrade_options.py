"""A process of this version beside a node and a worker of 0.2.0."""

from __future__ import annotations

import functools
import subprocess
import sys

import pytest

from coterie import BatchFailed, Cluster, InvalidRequest
from tests.support.ports import free_address
from tests.support.releases import WITH_TASKS, checkout
from tests.support.waiting import PATIENT, eventually

pytestmark = pytest.mark.long

OLD = """
import functools, sys
from coterie import Cluster

cluster = Cluster(**eval(sys.argv[1]))

def greet(name: str, greeting: str = "hello") -> str:
    return f"{greeting} {name}"

cluster.task(functools.wraps(greet)(lambda *args, **kwargs: greet(*args, **kwargs)))
with cluster:
    print("started", flush=True)
    sys.stdin.read()
"""


def greet(name: str, greeting: str = "hello") -> str:
    raise AssertionError("only the old process works")


def node(directory, name, **more):
    addresses = {field: free_address() for field in ("raft_addr", "mem_bind", "mgmt_addr")}
    return {"node_id": name, "data_dir": str(directory / name), "grpc_addr": "127.0.0.1:0", "linger": 0.1} | addresses | PATIENT | more


@pytest.mark.parametrize("own_node", [False, True])
def test_each_new_option_names_the_old_node_and_other_calls_run(tmp_path, own_node):
    first = node(tmp_path, "old1", bootstrap=True)
    settings = node(tmp_path, "new2", seeds_csv=first["mem_bind"]) if own_node else first
    cluster = Cluster(**settings, worker=False)
    plain = cluster.task(functools.wraps(greet)(lambda *args, **kwargs: greet(*args, **kwargs)))  # noqa: PLW0108 - a wrapper
    queued = cluster.task(name="queued", queue="ocr")(greet)
    command, source = [sys.executable, "-c", OLD, repr(first)], checkout(WITH_TASKS, tmp_path / "source")
    with subprocess.Popen(command, cwd=source, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as old:
        assert old.stdout.readline() == "started\n"
        with cluster:
            eventually(lambda: cluster.status().leader_id == "old1")
            task = plain.enqueue(greeting="hi", name="a")
            assert task.result(60) == "hi a"
            assert task.progress() is None
            for refused in (plain.using(priority=1), plain.using(timeout=5), plain.using(expires="1h"), queued):
                with pytest.raises(InvalidRequest, match=r"\(old1\).*upgrade all nodes"):
                    refused.enqueue("b")
            with pytest.raises(InvalidRequest, match=r"\(old1\)"):
                task.cancel(force=True)
            with pytest.raises(BatchFailed, match=r"2 of 3 tasks are stored.*\(old1\)"), cluster.batch():
                tasks = [plain.enqueue("c"), plain.using(priority=1).enqueue("d"), plain.enqueue("e")]
            assert tasks[2].result(60) == "hello e"
            cluster.before_enqueue(lambda headers: headers.update(tenant="acme"))
            with pytest.raises(InvalidRequest, match=r"\(old1\)"):
                plain.enqueue("f")

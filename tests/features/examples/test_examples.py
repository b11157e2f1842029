"""The small examples as a user runs them.

`test_example.py` tests the guide's service, and `coterie.testing` runs the pytest example.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import os
import signal
import sys
import threading
from pathlib import Path

import httpx
import pytest

from examples.leader_job import Ledger, Refused
from tests.support.ports import free_address, free_port
from tests.support.processes.commands import Program, clusterctl
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

TIMEOUT = 60.0
NAMES = ("n1", "n2", "n3")


def test_hello_example_prints_the_lines_of_the_guide() -> None:
    program = Program(sys.executable, "-m", "examples.hello")
    assert program.process.wait(60) == 0, program.text
    program.kill()
    assert program.lines == ["hello world", "greetings: hello, cluster", "published as number 1 of greetings"]


def test_print_line_does_not_mix_the_lines_of_threads() -> None:
    """Programs read the examples' output line by line, even if it is unbuffered."""
    program = Program(
        *(sys.executable, "-c"),
        "import threading; from examples.three_node_service import print_line\n"
        "threads = [threading.Thread(target=lambda: [print_line('a whole line') for _ in range(1000)]) for _ in range(4)]\n"
        "[thread.start() for thread in threads]",
    )
    assert program.process.wait(60) == 0, program.text
    program.kill()
    assert program.lines == ["a whole line"] * 4000


# -- FastAPI ----------------------------------------------------------------------------------------------------------------------


# With the default timeouts, the leader of two voters steps down when a busy machine delays its follower for half a second.
PATIENT_UVICORN = """
import functools, coterie, uvicorn
coterie.Config = functools.partial(coterie.Config, lease_timeout=4, heartbeat_timeout=4, election_timeout=4)
uvicorn.main()
"""


def test_fastapi_example_joins_the_cluster_and_serves_requests_while_publishing(monkeypatch: pytest.MonkeyPatch) -> None:
    http, gossip = [free_port(), free_port()], [free_port(), free_port()]
    raft, mgmt = [free_port(), free_port()], [free_port(), free_port()]
    programs = []
    try:
        for number in (0, 1):
            for name, value in {
                "ID": f"app{number}",
                "RAFT_ADDR": f"127.0.0.1:{raft[number]}",
                "MEM_BIND": f"127.0.0.1:{gossip[number]}",
                "MGMT_ADDR": f"127.0.0.1:{mgmt[number]}",
                "BOOTSTRAP": "1" if number == 0 else "",
                "JOIN": f"127.0.0.1:{gossip[0]}" if number else "",
            }.items():
                monkeypatch.setenv(f"COTERIE_{name}", value)
            programs.append(Program(sys.executable, "-c", PATIENT_UVICORN, "examples.fastapi_app:app", "--port", str(http[number])))
            programs[-1].wait_line("Application startup complete", TIMEOUT)
        ran = clusterctl("join", "--id", "app1", "--raft-addr", f"127.0.0.1:{raft[1]}", "--addr", f"127.0.0.1:{mgmt[0]}")
        assert ran.returncode == 0, ran
        # To stay within a limit, httpx closes idle connections, even one that it has just given to another thread.
        with httpx.Client(trust_env=False, timeout=TIMEOUT, limits=httpx.Limits(keepalive_expiry=None)) as client:
            first, second = (f"http://127.0.0.1:{port}" for port in http)
            with concurrent.futures.ThreadPoolExecutor(20) as pool:
                created = list(pool.map(lambda n: client.post(f"{(first, second)[n % 2]}/orders/o{n}").json(), range(60)))
                assert client.get(f"{first}/status").json()["leader"] == "app0"
            assert sorted(one["seq"] for one in created) == list(range(1, 61))
            assert client.post(f"{first}/orders/o7").json() == created[7], "a retry is not published twice"
            in_order = [one["order"] for one in sorted(created, key=lambda one: one["seq"])]
            for url in (first, second):
                eventually(
                    lambda url=url: client.get(f"{url}/orders").json() == in_order,
                    f"{url} has all records in the same order",
                    within=TIMEOUT,
                )
            assert client.post(f"{second}/reserve/7").json() == {"answer": "reserve 7"}
            assert set(client.get(f"{second}/status").json()["members"]) == {"app0", "app1"}
        for program in reversed(programs):
            assert program.stop(signal.SIGINT, TIMEOUT) in (0, -signal.SIGINT), program.text
            assert "Traceback" not in program.text, program.text
    finally:
        for program in programs:
            program.kill()


@pytest.mark.long
def test_fastapi_example_lists_its_orders_again_after_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = {name: free_address() for name in ("RAFT_ADDR", "MEM_BIND", "MGMT_ADDR")}
    for name, value in {"BOOTSTRAP": "1", "DATA": str(tmp_path), **addresses}.items():
        monkeypatch.setenv(f"COTERIE_{name}", value)
    orders: list[str] = []
    for start in range(2):
        port = free_port()
        program = Program(sys.executable, "-m", "uvicorn", "examples.fastapi_app:app", "--port", str(port))
        try:
            program.wait_line("Uvicorn running on", TIMEOUT)
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=TIMEOUT) as client:
                eventually(lambda: client.get("/orders").json() == orders, "the earlier orders are listed", within=TIMEOUT)
                for number in range(3):
                    orders.append(f"o{start}-{number}")
                    eventually(lambda: client.post(f"/orders/{orders[-1]}").is_success, "the order is accepted", within=TIMEOUT)
                eventually(lambda: client.get("/orders").json() == orders, "the new orders follow them", within=TIMEOUT)
            assert program.stop(signal.SIGINT, TIMEOUT) in (0, -signal.SIGINT), program.text
            eventually(lambda: not node_of(tmp_path), "the node ends with the application", within=TIMEOUT)
        finally:
            program.kill()
            if node := node_of(tmp_path):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(node, signal.SIGKILL)


# -- a job on the leader ----------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_leader_job_runs_only_on_the_leader_and_its_fencing_token_grows(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    ledger = Ledger(path)
    ports = {name: [free_port() for _ in range(3)] for name in NAMES}
    running: dict[str, Program] = {}
    try:
        for name in NAMES:
            running[name] = Program(
                *(sys.executable, "-m", "examples.leader_job", name, "--ledger", str(path)),
                *("--ports", ",".join(map(str, ports[name])), "--seed", f"127.0.0.1:{ports['n1'][1]}"),
            )
            running[name].wait_line(f"READY {name}", TIMEOUT)
        for name in NAMES[1:]:
            ran = clusterctl("join", "--id", name, "--raft-addr", f"127.0.0.1:{ports[name][0]}", "--addr", f"127.0.0.1:{ports['n1'][2]}")
            assert ran.returncode == 0, ran
        running["n1"].wait_line("JOB n1 token=2 count=3", TIMEOUT)
        assert not any("JOB" in line for name in NAMES[1:] for line in running[name].lines)

        running["n1"].process.kill()
        left = NAMES[1:]
        eventually(lambda: any("JOB starts" in running[name].text for name in left), "another node has taken over", within=TIMEOUT)
        eventually(lambda: ledger.read().get("by") in left, "the new leader runs the job", within=TIMEOUT)
        leader = ledger.read()["by"]
        other = next(name for name in left if name != leader)
        assert ledger.read()["token"] > 2
        assert "JOB" not in running[other].text

        assert running[leader].stop(signal.SIGTERM, TIMEOUT) == 0
        assert running[leader].lines[-1] == f"JOB stops on {leader}"
    finally:
        for program in running.values():
            program.kill()


def test_the_ledger_refuses_a_stale_fencing_token_and_counts_concurrent_additions(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger.json")
    assert [ledger.add(2, "n1"), ledger.add(3, "n2"), ledger.add(3, "n2")] == [1, 2, 3]
    with pytest.raises(Refused, match="token 2 of n1 is older than 3"):
        ledger.add(2, "n1")
    threads = [threading.Thread(target=lambda: [ledger.add(4, "n3") for _ in range(20)]) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert ledger.add(4, "n3") == 84


# -- a replicated key-value store -------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_key_value_example_keeps_acknowledged_writes_when_nodes_are_killed(tmp_path: Path) -> None:
    ports = {name: [free_port() for _ in range(4)] for name in NAMES}
    urls = {name: f"http://127.0.0.1:{ports[name][3]}" for name in NAMES}
    running: dict[str, Program] = {}

    def start(name: str) -> None:
        running[name] = Program(
            *(sys.executable, "-m", "examples.kv", name, "--data", str(tmp_path), "--snapshot-every", "20"),
            *("--ports", ",".join(map(str, ports[name])), "--seed", f"127.0.0.1:{ports['n1'][1]}"),
        )
        running[name].wait_line(f"READY {name}", TIMEOUT)

    def local(name: str, key: str) -> str | None:
        value: str | None = client.get(f"{urls[name]}/{key}?local").json()["value"]
        return value

    with httpx.Client(trust_env=False, timeout=TIMEOUT) as client:
        try:
            for name in NAMES:
                start(name)
            for name in NAMES[1:]:
                ran = clusterctl(
                    "join", "--id", name, "--raft-addr", f"127.0.0.1:{ports[name][0]}", "--addr", f"127.0.0.1:{ports['n1'][2]}"
                )
                assert ran.returncode == 0, ran
            assert client.put(f"{urls['n1']}/colour", content="blue").json()["done"]
            assert client.get(f"{urls['n2']}/colour").json()["value"] == "blue"
            retry = f"{urls['n3']}/colour?if=blue&client=me&number=1"
            first = client.put(retry, content="green").json()
            assert first == {"index": 3, "done": True, "value": "green", "before": "blue"}
            assert client.put(retry, content="green").json() == first, "a retry changes nothing and gets the first result"
            refused = client.put(f"{urls['n1']}/colour?if=blue", content="red")
            assert (refused.status_code, refused.json()["value"]) == (409, "green")
            for n in range(50):
                assert client.put(f"{urls[NAMES[n % 3]]}/k{n % 7}", content=str(n)).status_code == 200
            answer = json.loads(clusterctl("apply", "get", '{"key":"colour"}', "--addr", f"127.0.0.1:{ports['n2'][2]}").stdout)
            assert json.loads(answer["text"])["value"] == "green"

            running["n1"].kill()
            eventually(
                lambda: client.put(f"{urls['n2']}/after", content="kill").status_code == 200, "the other nodes continue", within=TIMEOUT
            )
            assert client.delete(f"{urls['n3']}/k1").json()["before"] == "43"
            start("n1")
            eventually(lambda: local("n1", "after") == "kill" and local("n1", "k1") is None, "n1 has caught up", within=TIMEOUT)
            assert local("n1", "k2") == "44"

            for name in NAMES:
                running[name].kill()
            for name in NAMES:
                start(name)
            eventually(lambda: client.get(f"{urls['n3']}/colour").status_code == 200, "there is a leader", within=TIMEOUT)
            assert client.get(f"{urls['n1']}/colour").json()["value"] == "green"
            assert client.put(retry, content="green").json() == first, "the store remembers the retry after a restart of all nodes"
            for name in NAMES:
                eventually(lambda name=name: local(name, "k0") == "49", f"{name} has the store", within=TIMEOUT)
        finally:
            for program in running.values():
                program.kill()

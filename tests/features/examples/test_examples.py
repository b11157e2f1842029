"""The small examples as a user runs them.

`test_example.py` tests the guide's service, `test_programs.py` the four programs, and `coterie.testing` runs the pytest example.
"""

from __future__ import annotations

import json
import signal
import sys
import threading
from pathlib import Path

import httpx
import pytest

from examples.leader_job import Ledger, Refused
from tests.support.ports import free_port
from tests.support.processes.commands import Program, clusterctl
from tests.support.waiting import eventually

TIMEOUT = 60.0
NAMES = ("n1", "n2", "n3")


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

"""A plain actor with `each="cluster"` gets every order while hosts are killed.

`COTERIE_TEST_PYTHON` names another interpreter for the hosts, such as one with a wheel.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ports import free_entry
from tests.support.waiting import eventually

ORDERS = 10_000
BATCH = 25  # a batch ends after 50 ms, and an order takes 2 ms


@pytest.mark.long
@pytest.mark.timeout(900)
def test_each_order_is_handled_in_order_while_hosts_are_killed(tmp_path: Path) -> None:
    program = shutil.copy(Path(__file__).with_name("billing_host.py"), tmp_path)
    entries = [free_entry() for _ in range(3)]
    common = {name: value for name, value in os.environ.items() if not name.startswith("COTERIE_")}
    common |= {"COTERIE_HOSTS": ",".join(entries), "COTERIE_SECRET": secrets.token_urlsafe(32)}
    (ledger := tmp_path / "ledger").touch()
    hosts: dict[str, subprocess.Popen[str]] = {}

    def run(argument: str, **variables: str) -> subprocess.Popen[str]:
        command = [os.environ.get("COTERIE_TEST_PYTHON", sys.executable), program, argument]
        process = subprocess.Popen(command, cwd=tmp_path, env=common | variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def start(name: str) -> None:
        hosts[name] = run("bill", COTERIE_ID=name, COTERIE_DATA=name, COTERIE_ISOLATION="thread")

    def leader_of(name: str) -> str:
        print(file=hosts[name].stdin, flush=True)
        return hosts[name].stdout.readline().strip()

    def handled() -> list[tuple[int, str]]:
        return [(int(number), name) for number, name in map(str.split, ledger.read_text().split("\n")[:-1])]

    def kill(name: str) -> str:
        hosts[name].kill()
        hosts[name].wait()
        return name

    with contextlib.ExitStack() as stack:
        for name in ("n0", "n1", "n2"):
            start(name)
        eventually(lambda: all(map(leader_of, hosts)), within=60)
        publisher = run(str(ORDERS))
        eventually(lambda: len(handled()) > 1000, within=180)
        leader = kill(eventually(lambda: leader_of("n0")))
        eventually(lambda: len(handled()) > 2000, within=180)
        start(leader)
        eventually(lambda: leader_of(leader) and len(handled()) > 5000, within=180)
        active = kill(handled()[-1][1])
        eventually(lambda: handled()[-1][0] == ORDERS, within=300)
        assert publisher.wait(30) == 0

    numbers = [number for number, _ in handled()]
    repeats = [before + 1 - after for before, after in itertools.pairwise(numbers) if after != before + 1]
    print(f"killed the leader {leader} and the active host {active}: {len(numbers)} calls, repeats {repeats}")
    assert list(dict.fromkeys(numbers)) == list(range(1, ORDERS + 1))
    assert handled()[-1][1] != active
    assert len(repeats) <= 2
    assert all(0 < repeated <= BATCH for repeated in repeats)

"""A replica whose name resolves after its start, to an IPv6 address."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from coterie.transport.secret import new_secret
from tests.support.networks import HOSTS, Machines, missing_requirement
from tests.support.processes.commands import CLUSTERCTL, Program
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.root, pytest.mark.timeout(200)]

SERVICE = "import time; from coterie import Cluster; Cluster.from_env().start(); time.sleep(600)"
WAIT = 90.0


@pytest.mark.parametrize("has_ipv4", [True, False])
def test_a_replica_ends_up_at_the_address_of_its_name(tmp_path: Path, has_ipv4: bool) -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    variables = {"COTERIE_HOSTS": "late", "COTERIE_SECRET": new_secret(), "COTERIE_DATA": str(tmp_path / "data")}
    with Machines("a") as machines:

        def run(*words: str) -> str:
            return subprocess.run(machines.at("a", *words, **variables), capture_output=True, text=True, check=False).stdout

        folder = HOSTS / machines.namespace("a")
        (folder / "nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        run("ip", "address", "add", "fd00::2/64", "dev", "eth0", "nodad")
        if not has_ipv4:
            run("ip", "-4", "address", "flush", "dev", "eth0")
        service = Program(*machines.at("a", sys.executable, "-c", SERVICE, COTERIE_BOOTSTRAP_EXPECT="1", COTERIE_LINGER="0.5", **variables))
        try:
            guess = machines.addresses["a"] if has_ipv4 else "[fd00::2]"
            eventually(lambda: f"{guess}:17948" in run("ss", "-Hltn"), "it listens where it has guessed", within=WAIT)
            with (folder / "hosts").open("a") as hosts:
                hosts.write("fd00::2 late\n")
            eventually(lambda: "[fd00::2]:17948" in run("ss", "-Hltn"), "it listens at its name", within=WAIT)
            assert '"ready": true' in run(CLUSTERCTL, "probe", "ready", "--wait", "60s"), service.text
        finally:
            service.kill()
            eventually(lambda: not run("ss", "-Hltn"), "the node has ended", within=WAIT)

"""Three hosts whose program and node a test upgrades one by one."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from coterie.transport.secret import new_secret
from tests.support.alarms import assert_replicas_agree
from tests.support.ports import free_entry
from tests.support.processes.nodes import Node, node_of
from tests.support.processes.programs import printed_in, running
from tests.support.waiting import eventually

WAIT = 60
HOSTS = ("a", "b", "c")


class Hosts:
    """Three hosts, each with one process of a program and its node."""

    def __init__(self, home: Path, stack: contextlib.ExitStack, program: ModuleType) -> None:
        self.program = program
        self.home = home
        self.stacks = {host: stack.enter_context(contextlib.ExitStack()) for host in HOSTS}
        self.entries = ",".join(free_entry() for _ in HOSTS)
        self.secret = new_secret()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def launch(self, host: str, source: Path, *arguments: str) -> None:
        directory = self.home / host
        directory.mkdir(exist_ok=True)
        program = shutil.copy(self.program.__file__, directory)
        settings = {"COTERIE_HOSTS": self.entries, "COTERIE_SECRET": self.secret, "COTERIE_ID": host, "COTERIE_DATA": "data"}
        process = running(directory, sys.executable, program, *arguments, PYTHONPATH=str(source), **settings)
        self.processes[host] = self.stacks[host].enter_context(process)

    def wait_ready(self, host: str) -> None:
        eventually(lambda: "registered all" in printed_in(self.home / host), within=WAIT)
        probe = sys.executable, "-m", "coterie", "probe", "ready", "--wait", f"{WAIT}s", "--data", str(self.home / host / "data")
        subprocess.run(probe, check=True, stdout=subprocess.DEVNULL)

    def stop(self, host: str) -> None:
        self.processes[host].terminate()
        assert self.processes[host].wait(WAIT) == 0
        eventually(lambda: not node_of(self.home / host / "data"), within=WAIT)
        self.stacks[host].close()
        assert_replicas_agree(self.home)

    def deploy(self, host: str, *arguments: str) -> None:
        """Replace the process and its node by those of this version."""
        self.stop(host)
        self.launch(host, Node.source, *arguments)
        self.wait_ready(host)


@contextlib.contextmanager
def worker(hosts: Hosts, name: str, source: Path, *arguments: str) -> Iterator[None]:
    """Run the program of the hosts as their client."""
    directory = hosts.home / name
    directory.mkdir()
    program = shutil.copy(hosts.program.__file__, directory)
    settings = {"COTERIE_HOSTS": hosts.entries, "COTERIE_SECRET": hosts.secret}
    with running(directory, sys.executable, program, *arguments, PYTHONPATH=str(source), **settings) as process:
        eventually(lambda: "registered all" in printed_in(directory), within=WAIT)
        yield
        process.terminate()
        assert process.wait(WAIT) == 0

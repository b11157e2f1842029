"""Three hosts in the default isolation and a client, each with one worker."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.hosts import kill_node, mebibytes
from tests.chaos.bank.accounts import ACCOUNTS, FIRST, Book
from tests.chaos.bank.program import ALLOWED
from tests.chaos.network import Network
from tests.chaos.remote import NODES, PATIENCE, Stage
from tests.support.alarms import assert_replicas_agree
from tests.support.lines import complete_lines
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

CLIENT: Final = "c1"
MACHINES: Final = (*NODES, CLIENT)


class Bank(Stage):
    """`signal` and `end` reach only a machine's worker, and not its node."""

    program = "tests.chaos.bank.program"

    def __init__(self, directory: Path, network: Network) -> None:
        super().__init__(directory, network)
        self.environment["COTERIE_REQUEST_TIMEOUT"] = "30"  # the client starts together with the nodes
        self.paused_nodes: list[int] = []
        self.peak = 0.0  # MiB of the largest node, without the pages of its files, which the system can drop
        self.allow(0)

    def command(self, machine: str, *arguments: str, **variables: str) -> tuple[str, ...]:
        if machine in NODES:
            variables |= {"COTERIE_ID": machine, "COTERIE_DATA": str(self.directory / machine)}
        return self.network.at(machine, sys.executable, "-m", self.program, *arguments, **variables)

    def start(self, name: str) -> None:
        self.lives[name] += 1
        command = self.command(name, "work", self.label(name), str(self.directory))
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)

    def allow(self, count: int) -> None:
        """Let each sender continue until it has sent `count` transfers."""
        draft = self.directory / f"{ALLOWED}.tmp"
        draft.write_text(str(count))
        draft.replace(self.directory / ALLOWED)

    # -- faults -----------------------------------------------------------------------------------------------------------------------

    def pause_node(self, machine: str) -> None:
        if pid := node_of(self.directory / machine):
            os.kill(pid, signal.SIGSTOP)
            self.paused_nodes.append(pid)

    def pause(self, machine: str) -> None:
        self.signal(signal.SIGSTOP, [machine])
        self.pause_node(machine)

    def kill_node(self, machine: str) -> None:
        kill_node(self.directory / machine)

    def kill(self, machines: Sequence[str]) -> None:
        """Kill workers with their nodes, so that neither sees the end of the other."""
        workers = [machine for machine in machines if machine in self.processes]
        self.signal(signal.SIGSTOP, workers)
        for machine in machines:
            self.kill_node(machine)
        self.end(signal.SIGKILL, workers)

    def deploy(self, machine: str) -> None:
        assert self.end(signal.SIGTERM, [machine]) == [0], f"{machine} has failed to stop"
        self.start(machine)

    def repair(self) -> None:
        self.network.repair()
        while self.paused_nodes:
            os.kill(self.paused_nodes.pop(), signal.SIGCONT)
        self.signal(signal.SIGCONT, self.processes)
        for machine in MACHINES:
            if machine not in self.processes:
                self.start(machine)

    # -- observations -----------------------------------------------------------------------------------------------------------------

    def measure(self) -> None:
        """Note the memory of the nodes. Call it before any of them ends."""
        for host in NODES:
            with contextlib.suppress(FileNotFoundError):  # the host has no node just now
                self.peak = max(self.peak, mebibytes(node_of(self.directory / host), "RssAnon"))

    def holder(self, account: str) -> str:
        lines = (line for path in self.directory.glob("*.history") for line in complete_lines(path))
        turns = [json.loads(line) for line in lines if line.startswith('["turn"')]
        _, label = max((token, label) for _, label, name, token in turns if name == account)
        return str(label).partition(".")[0]

    def node_for(self, machine: str) -> str:
        return str(eventually(lambda: self.latest(machine, "node"))[0])

    def leader(self) -> str:
        return str(eventually(lambda: (row := self.latest(CLIENT, "node")) and row[1], "a leader"))

    def wait_progress(self) -> None:
        """Wait until each account has answered a new question of each worker."""
        since = time.monotonic()
        waiting = {(machine, f"audit {account}") for machine in MACHINES for account in ACCOUNTS}

        def answered() -> bool:
            self.check_logs()
            waiting.difference_update([each for each in waiting if (row := self.latest(*each)) and row[1] > since])
            return not waiting

        eventually(answered, "all accounts answer all workers", PATIENCE)

    def wait_returned(self, transfers: int) -> None:
        def returned() -> bool:
            row = self.latest(CLIENT, f"audit {FIRST}")
            return row is not None and Book(**row[0]).entries >= 2 * transfers

        eventually(returned, f"{transfers} transfers return", PATIENCE)

    def books(self) -> dict[str, Book]:
        self.wait_progress()
        return {name: Book(**eventually(lambda name=name: self.latest(CLIENT, f"audit {name}"))[0]) for name in ACCOUNTS}

    def topics(self, host: str) -> dict[str, list[Any]]:
        ran = subprocess.run(self.command(host, "read"), env=self.environment, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return dict(json.loads(ran.stdout))

    def check_logs(self) -> None:
        assert_replicas_agree(self.directory)
        for path in (*self.directory.glob("*.log"), *self.directory.glob("*/node.log")):
            assert b"Traceback" not in path.read_bytes(), f"{path} has a traceback"

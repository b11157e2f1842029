"""The machines of the bank, with small disks, and at first with the previous release.

This process needs a mount namespace of its own.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from tests.chaos.bank.stage import CLIENT, MACHINES, Bank
from tests.chaos.ledger.accounts import Book, Entry
from tests.chaos.ledger.checks import Row, entry_of
from tests.chaos.network import Network
from tests.chaos.remote import NODES
from tests.support.processes.nodes import Node
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

PATIENCE: Final = 240.0  # seconds. On a busy machine, a new replica can take a minute just to start


class Ledger(Bank):
    """Call `close` at the end.

    Attributes:
        sources: The checkout from which each machine starts next.
        ids: Those of the hosts' nodes.
    """

    def __init__(self, directory: Path, network: Network, accounts: int) -> None:
        super().__init__(directory, network)
        self.accounts = accounts
        self.release = checkout(COMMITS[PREVIOUS], directory / "release")
        shutil.copytree(Path(__file__).parent, self.release / "tests" / "chaos" / "ledger", dirs_exist_ok=True)
        self.sources = dict.fromkeys(MACHINES, self.release)
        self.ids = {host: host for host in NODES}
        self._fillers = contextlib.ExitStack()
        for host in NODES:
            (directory / host).mkdir()
            self._mount(host)

    def _mount(self, host: str) -> None:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g,mode=0700", "none", self.directory / host], check=True)

    def _unmount(self, host: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            shutil.copy(self.directory / host / "node.log", self.directory / f"node of {self.ids[host]}.log")
        subprocess.run(["umount", "--lazy", self.directory / host], check=True)

    def close(self) -> None:
        self.kill(MACHINES)
        self._fillers.close()
        for host in NODES:
            self._unmount(host)

    def command(self, machine: str, *arguments: str, **variables: str) -> tuple[str, ...]:
        source = str(self.sources[machine])
        if machine in NODES:
            variables |= {"COTERIE_ID": self.ids[machine], "COTERIE_DATA": str(self.directory / machine)}
        program = sys.executable, "-m", "tests.chaos.ledger.program", *arguments, str(self.accounts)
        return self.network.at(machine, "env", "-C", source, *program, PYTHONPATH=source, **variables)

    # -- faults -----------------------------------------------------------------------------------------------------------------------

    def upgrade(self, machine: str) -> None:
        self.sources[machine] = Node.source
        self.deploy(machine)

    def fill_disk(self, host: str) -> None:
        file = self._fillers.enter_context(tempfile.TemporaryFile(dir=self.directory / host))  # noqa: SIM115 - `repair` closes it
        for size in 16 << 20, 4096:
            with contextlib.suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
        assert shutil.disk_usage(self.directory / host).free < 16 << 20

    def replace(self, host: str) -> None:
        """Destroy a host. A new node with an empty disk follows it."""
        self.kill([host])
        self._unmount(host)
        self._mount(host)
        self.ids[host] = f"{host}-{self.lives[host]}"

    def repair(self) -> None:
        self._fillers.close()
        super().repair()

    # -- observations -----------------------------------------------------------------------------------------------------------------

    def leader(self) -> str:
        return str(eventually(lambda: (row := self.latest(CLIENT, "quorum")) and row[0], "a leader")).partition("-")[0]

    def wait_answers(self, *actors: str) -> None:
        """Wait until these actors have answered a new question of each worker."""
        since = time.monotonic()
        waiting = {(machine, actor) for machine in MACHINES for actor in actors}

        def answered() -> bool:
            self.check_logs()
            waiting.difference_update([each for each in waiting if (row := self.latest(*each)) and row[-1] > since])
            return not waiting

        eventually(answered, f"{actors} answer all workers", PATIENCE, longest_pause=0.3)

    def wait_quorum(self) -> None:
        """Wait until the current nodes are members, and one of them may fail."""
        since = time.monotonic()

        def is_whole() -> bool:
            row = self.latest(CLIENT, "quorum")
            return row is not None and row[-1] > since and row[1] == 1 and set(self.ids.values()) <= set(row[2])

        eventually(is_whole, "three voters work", PATIENCE, longest_pause=0.3)

    def count_sent(self) -> int:
        return sum(path.read_bytes().count(b'["sent"') for path in self.directory.glob("*.history"))

    def read(self, host: str, *options: str) -> tuple[list[Entry], dict[str, Book], dict[str, list[Row]]]:
        """Return a host's entries, and with "books" the state and the rows of each stored key."""
        ran = subprocess.run(self.command(host, "read", *options), env=self.environment, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        entries, books = json.loads(ran.stdout)
        rows = {key: [[number, *value] for number, value in items] for key, (_, items) in books.items()}
        return list(map(entry_of, entries)), {key: Book(**book) for key, (book, _) in books.items()}, rows

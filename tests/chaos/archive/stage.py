"""The hosts, the writers and the restores of the archive's campaign."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.hosts import kill_node
from coterie import DeadlineExceeded, Indeterminate, NoQuorum, Overloaded
from tests.chaos.approvals.__main__ import Hosts
from tests.chaos.archive.checks import RESTORED, Operation, check_prefix
from tests.chaos.archive.program import PATIENCE, Shop
from tests.chaos.remote import NODES
from tests.chaos.tasks import Tell
from tests.support.ports import free_entry
from tests.support.waiting import eventually

WRITERS: Final = 3
PACE: Final = 0.1  # A writer rests for so many seconds between two operations.
LOG_LENGTH: Final = 400  # This is `trailing_entries`.
TEMPORARY: Final = (DeadlineExceeded, Indeterminate, NoQuorum, Overloaded)


class ArchivedHosts(Hosts):
    """The hosts share the loopback with the bucket, so they need no network of their own."""

    program = "tests.chaos.archive.program"

    def __init__(self, directory: Path, url: str, key: str) -> None:
        super().__init__(directory, None)
        self.environment["COTERIE_HOSTS"] = ",".join(free_entry() for _ in NODES)
        self.environment |= {"COTERIE_ARCHIVE": url, "COTERIE_ARCHIVE_KEY": key, "COTERIE_TRAILING_ENTRIES": str(LOG_LENGTH)}

    def command(self, machine: str, *arguments: str) -> tuple[str, ...]:
        return "env", f"COTERIE_ID={machine}", f"COTERIE_DATA={self.directory / machine}", sys.executable, "-m", self.program, *arguments


class Writers:
    """Threads of a client. Each begins an operation only when its last one is acknowledged."""

    def __init__(self, shop: Shop, pool: ThreadPoolExecutor) -> None:
        self._shop = shop
        self.histories: list[list[Operation]] = [[] for _ in range(WRITERS)]
        self.stopping = threading.Event()
        self._running = [pool.submit(self._write, writer) for writer in range(WRITERS)]

    def _write(self, writer: int) -> None:
        for number in itertools.count():
            if self.stopping.wait(PACE):
                return
            began = time.time()
            eventually(partial(self._has_performed, writer, number), f"the operation {writer}-{number} succeeds", PATIENCE)
            self.histories[writer].append(Operation(began, time.time()))

    def _has_performed(self, writer: int, number: int) -> bool:
        with contextlib.suppress(*TEMPORARY):
            self._shop.perform(writer, number)
            return True
        return False

    def wait_progress(self, count: int) -> None:
        """Wait until each writer has performed so many further operations."""
        goals = [len(history) + count for history in self.histories]

        def has_progressed() -> bool:
            for future in self._running:
                assert not future.done(), future.result()
            return all(len(history) >= goal for history, goal in zip(self.histories, goals, strict=True))

        eventually(has_progressed, "all writers make progress", 2 * PATIENCE)

    def finish(self) -> None:
        self.stopping.set()
        for future in self._running:
            future.result()


class Restores:
    """Restores and checks the archive as an operator would, on a host that has only the key and the credentials."""

    def __init__(self, directory: Path, url: str, key: str, histories: list[list[Operation]], gap: Operation, tell: Tell) -> None:
        self._directory = directory
        self._url = url
        self._variables = os.environ | {"COTERIE_ARCHIVE_KEY": key, "COTERIE_REQUEST_TIMEOUT": str(PATIENCE)}
        self._histories = histories
        self._gap = gap
        self._tell = tell

    def python(self, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", *arguments]
        return subprocess.run(command, env=self._variables | variables, capture_output=True, text=True, check=False)

    def check(self, number: int, at: str | None, may_be_refused: bool = True) -> Counter[str]:
        """Restore a moment, or the latest state. Returns the figures."""
        data = self._directory / f"restore-{number}"
        host = {"COTERIE_HOSTS": free_entry(), "COTERIE_DATA": str(data)}
        moment = datetime.fromisoformat(at).timestamp() if at else time.time()
        restored = self.python("coterie", "restore", self._url, str(data), *(["--at", at] if at else []), **host)
        if restored.returncode and may_be_refused and self._gap.began <= moment <= self._gap.ended:
            before, after = re.findall(r"(?:--at|a moment from) (\S+Z)", restored.stderr)
            assert before < at < after, restored.stderr
            self._tell(f"{at} is in the gap from {before} to {after}")
            return self.check(number, (before, after)[number % 2], may_be_refused=False) + Counter(["moments in the gap"])
        assert restored.returncode == 0, f"--at {at}: {restored.stderr}"
        try:
            read = self.python(ArchivedHosts.program, "read", *(str(len(history)) for history in self._histories), **host)
        finally:
            kill_node(data)
        assert read.returncode == 0, f"{data}, --at {at}: {read.stderr[-3000:]}"
        figures = Counter(["restores"])
        for history, found in zip(self._histories, json.loads(read.stdout), strict=True):
            figures += check_prefix(history, {int(each): where for each, where in found.items()}, moment)
            figures["work left to restores"] += list(found.values()).count(RESTORED)
        shutil.rmtree(data)
        self._tell(f"{at or 'the latest state'} has exactly its {figures['operations']} operations")
        return figures

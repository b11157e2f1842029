"""Kill leaders, stop the bucket for longer than the log lasts, and restore at random moments.

Run it with `make chaos-archive`, or `python -m tests.chaos.archive [--kills N] [--restores N] [--seed N]`. It needs `make seaweedfs`.
`checks.check_prefix` has the rules. A violation ends the run with exit code 1 and keeps the logs.

Three hosts on loopback have an encrypted archive. Three writers change states, rows and timers, publish records, enqueue tasks, and leave
calls half done. One leader dies while the bucket is stopped. In the end all hosts die, and each restore runs as a cluster of its own.
It must have exactly the operations up to its moment, and finish their work once. Only a moment in the outage's gap may be refused,
and the moments that the refusal names must work.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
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
from coterie import Cluster, DeadlineExceeded, Indeterminate, NoQuorum, Overloaded
from coterie.node.archive.lineage import Lineage, iso, lineages
from coterie.node.archive.reading import extent_of
from coterie.node.archive.stores import open_store
from coterie.transport.secret import new_secret
from tests.chaos.approvals.__main__ import Hosts
from tests.chaos.archive.checks import Operation, check_prefix
from tests.chaos.archive.program import PATIENCE, Shop
from tests.chaos.remote import NODES
from tests.chaos.tasks import Tell, run_and_report
from tests.support import seaweed
from tests.support.ports import free_entry
from tests.support.waiting import eventually

URL: Final = f"s3://{seaweed.BUCKET}/campaign"
WRITERS: Final = 3
PACE: Final = 0.1  # A writer rests for so many seconds between two operations.
LOG_LENGTH: Final = 400  # This is `trailing_entries`.
TEMPORARY: Final = (DeadlineExceeded, Indeterminate, NoQuorum, Overloaded)


class ArchivedHosts(Hosts):
    """The hosts share the loopback with the bucket, so they need no network of their own."""

    program = "tests.chaos.archive.program"

    def __init__(self, directory: Path, key: str) -> None:
        super().__init__(directory, None)
        self.environment["COTERIE_HOSTS"] = ",".join(free_entry() for _ in NODES)
        self.environment |= {"COTERIE_ARCHIVE": URL, "COTERIE_ARCHIVE_KEY": key, "COTERIE_TRAILING_ENTRIES": str(LOG_LENGTH)}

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


def the_lineage() -> Lineage:
    store = open_store(URL)
    names = eventually(lambda: lineages(store), "a lineage", PATIENCE)
    assert len(names) == 1, f"one cluster has written the lineages {names}"
    return Lineage(store, names[0], "")


def wait_base(after: float) -> None:
    eventually(lambda: any(base.time > 1000 * after for base in the_lineage().bases()), "a new base", PATIENCE)


def live(
    hosts: ArchivedHosts, bucket: seaweed.Seaweed, kills: int, rng: random.Random, tell: Tell
) -> tuple[list[list[Operation]], Operation]:
    """Run the cluster through its faults. Returns the writers' histories, and the span in which the archive may have a gap."""
    hosts.start_missing()
    wait_base(0)
    shop = Shop(Cluster(hosts=hosts.environment["COTERIE_HOSTS"], secret=hosts.environment["COTERIE_SECRET"], request_timeout=10))

    def status() -> tuple[str, int] | None:
        with contextlib.suppress(*TEMPORARY):
            found = shop.cluster.status()
            return (found.leader_id, found.commit_index) if found.leader_id else None
        return None

    def kill_leader() -> None:
        writers.wait_progress(rng.randint(10, 30))
        leader, _ = eventually(status, "a leader", PATIENCE)
        hosts.kill([leader])
        tell(f"killed the leader {leader}, after {sum(map(len, writers.histories))} operations")
        writers.wait_progress(3)
        hosts.start_missing()

    def wait_archived(moment: float) -> None:
        eventually(lambda: extent_of(open_store(URL), the_lineage().name).latest > 1000 * moment, "the archive catches up", PATIENCE)

    with shop.cluster, ThreadPoolExecutor(WRITERS) as pool:
        writers = Writers(shop, pool)
        try:
            for _ in range(kills // 2):
                kill_leader()
            wait_archived(whole_until := time.time())
            bucket.kill()
            tell("stopped the bucket")
            _, first = eventually(status, "a leader", PATIENCE)
            kill_leader()
            eventually(lambda: (now := status()) and now[1] > first + 2 * LOG_LENGTH, "the log drops its entries", 2 * PATIENCE)
            bucket.start()
            tell("started the bucket")
            wait_base(whole_until)
            wait_archived(time.time())
            gap = Operation(whole_until, the_lineage().bases()[-1].time / 1000)
            for _ in range(kills - kills // 2 - 1):
                kill_leader()
            writers.wait_progress(10)
        finally:
            writers.finish()
        ended = time.time()
        shop.cluster.map("campaign").put("ended", True)
        wait_archived(ended)
    return writers.histories, gap


class Restores:
    """Restores and checks the archive as an operator would, on a host that has only the key and the credentials."""

    def __init__(self, directory: Path, key: str, histories: list[list[Operation]], gap: Operation, tell: Tell) -> None:
        self._directory = directory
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
        restored = self.python("coterie", "restore", URL, str(data), *(["--at", at] if at else []), **host)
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
        shutil.rmtree(data)
        self._tell(f"{at or 'the latest state'} has exactly its {figures['operations']} operations")
        return figures


def run(kills: int, count: int, seed: int, directory: Path, tell: Tell) -> Counter[str]:
    """Return the figures. Raises AssertionError."""
    rng = random.Random(seed)
    key = new_secret()
    (directory / "key").write_text(key)  # After a violation, one can repeat the restore.
    (directory / "bucket").mkdir()
    with seaweed.running_seaweed(directory / "bucket") as bucket:
        hosts = ArchivedHosts(directory, key)
        try:
            histories, gap = live(hosts, bucket, kills, rng, tell)
        finally:
            hosts.kill(NODES)
        (directory / "histories.json").write_text(json.dumps(histories))
        hosts.check_logs()
        for path in (*directory.glob("*.log"), *directory.glob("*/node.log")):
            assert not any(each in path.read_text() for each in (key, seaweed.KEY_ID, seaweed.SECRET)), f"{path} has a credential"
        restores = Restores(directory, key, histories, gap, tell)
        checked = restores.python("coterie", "check", URL)
        assert checked.returncode == 0, checked.stdout + checked.stderr
        (lineage,) = json.loads(checked.stdout)["lineages"]
        assert lineage["gaps"], "the outage has left no gap, so it was shorter than the log"
        operations = [operation for history in histories for operation in history]
        in_gap = [each for each in operations if gap.began < each.began < gap.ended]
        chosen = rng.sample(sorted(set(operations) - set(in_gap)), count) + rng.sample(in_gap, 2)
        # Each moment lies within an operation, so that the restore cuts it in two.
        moments = [iso(int(1000 * rng.uniform(*operation))) for operation in chosen]
        with ThreadPoolExecutor(4) as pool:
            figures = sum(pool.map(restores.check, itertools.count(), [None, *moments]), Counter[str]())
    figures["operations in restores"] = figures.pop("operations")
    return figures + Counter({"operations": len(operations), "killed leaders": kills, "gaps": len(lineage["gaps"])})


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.archive", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--kills", type=int, default=6, help="of leaders, at least 1 (%(default)s)")
    parser.add_argument("--restores", type=int, default=20, help="at random moments, besides two in the gap and the latest (%(default)s)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults and the moments")
    given = parser.parse_args()
    if missing := seaweed.missing_requirement():
        sys.exit(missing)
    run_and_report("archive", given.seed, partial(run, given.kills, given.restores, given.seed))


if __name__ == "__main__":
    main()

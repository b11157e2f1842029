"""Measures the archive of one host, in a SeaweedFS on loopback and with a key. `python -m benchmarks.archive`.

loss     the age of the oldest acknowledged ask that a restore lacks, after the node was killed under load
rate     asks per second with an archive, against without, in alternating bursts
memory   the node's memory while the bucket hangs and then is down, against a node without an archive, in alternating bursts
restore  the time of `coterie restore` for ten times the rows, in turns

It needs Linux, and `make seaweedfs`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import IO, Final

from benchmarks import bursts, rows, sites
from benchmarks.common import TIMEOUT, Process
from benchmarks.hosts import kill_node, mebibytes
from coterie import Cluster, ClusterActor, Rows
from coterie.node.archive.lineage import Lineage, lineages
from coterie.node.archive.stores import open_store
from coterie.transport.secret import new_secret
from tests.support import seaweed
from tests.support.ports import free_entry
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

PARTS: Final = ["loss", "rate", "memory", "restore"]
THREADS: Final = 16  # Each thread asks its own key.
KILLS: Final = 5
ROUNDS: Final = 8
BURST: Final = 3.0  # A burst lasts so many seconds, so it includes several uploads.
ROWS: Final = 20_000  # The smaller restore has so many rows of 100 bytes.


class Till(ClusterActor[int]):
    lines = Rows[int, str]()

    def count(self) -> int:
        self.state += 1
        return self.state

    def fill(self, count: int) -> None:
        for _ in range(count):
            self.lines.append(os.urandom(49).hex())


def ask_for(cluster: Cluster, seconds: float, journal: IO[bytes] | None = None) -> float:
    """Ask from all threads, and return the rate. `journal` gets a line with the key, the answer and the time of each ask."""
    began = time.perf_counter()

    def ask(key: int) -> int:
        till = cluster.actor_named("till", Till, key=key)
        count = 0
        while not count or time.perf_counter() < began + seconds:
            answer = till.ask(Till.count)
            count += 1
            if journal is not None:
                journal.write(f"{key} {answer} {time.time()}\n".encode())
        return count

    with ThreadPoolExecutor(THREADS) as pool:
        return sum(pool.map(ask, range(THREADS))) / (time.perf_counter() - began)


def serve(settings: str) -> None:
    """Run a host's application, which answers each line of input."""
    with Cluster(**json.loads(settings)) as cluster:
        cluster.register(Till, name="till", each="key")
        for line in sys.stdin:
            answer: object = None
            match json.loads(line):
                case ["ask", seconds]:
                    answer = ask_for(cluster, seconds)
                case ["ask and record", seconds, path]:
                    with Path(path).open("ab", buffering=0) as journal:
                        ask_for(cluster, seconds, journal)
                case ["fill", count]:
                    for _ in range(0, count, 500):
                        cluster.actor_named("till", Till, key=random.randrange(THREADS)).ask(Till.fill, 500)
                    answer = cluster.status().commit_index
                case ["counts"]:
                    answer = [cluster.actor_named("till", Till, key=key).state() for key in range(THREADS)]
            print(json.dumps(answer), flush=True)


class Host:
    """An application and its node, with an archive or without."""

    def __init__(self, data: Path, archive: str) -> None:
        self.data = data
        self.archive = archive
        settings = {"hosts": free_entry(), "data_dir": str(data), "request_timeout": TIMEOUT}
        settings |= {"archive": archive, "archive_key": os.environ["COTERIE_ARCHIVE_KEY"]}
        self.process = Process(data.name, [sys.executable, "-m", "benchmarks.archive", "--serve", json.dumps(settings)], quiet=True)

    def do(self, *words: object) -> float:
        return float(self.process.ask(json.dumps(words)))

    def lineage(self) -> Lineage:
        store = open_store(self.archive)
        return Lineage(store, eventually(lambda: lineages(store), "a lineage", TIMEOUT)[0], "")

    def kill(self) -> float:
        """Kill the node with its application, and return the time of that."""
        self.process.process.send_signal(signal.SIGSTOP)
        killed_at = time.time()
        kill_node(self.data)
        self.process.kill()
        return killed_at


@contextlib.contextmanager
def running(data: Path, archived: bool) -> Iterator[Host]:
    host = Host(data, f"s3://{seaweed.BUCKET}/{data.name}" if archived else "")
    try:
        host.do("ask", 0.0)
        if archived:
            eventually(host.lineage().bases, "a base", TIMEOUT)
        yield host
    finally:
        host.kill()


def restore(archive: str, data: Path) -> float:
    """Run the command, and return its seconds."""
    shutil.rmtree(data, ignore_errors=True)
    began = time.perf_counter()
    command = [sys.executable, "-m", "coterie", "restore", archive, str(data)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - began


def lost_seconds(data: Path, seconds: float) -> float:
    journal = data.with_suffix(".asks")
    with running(data, archived=True) as host:
        host.process.send(json.dumps(["ask and record", TIMEOUT, str(journal)]))
        time.sleep(seconds + random.random())  # The kill comes at any point between two uploads.
        killed_at = host.kill()
    restore(host.archive, data)
    restored = Host(data, "")
    try:
        counts = json.loads(restored.process.ask('["counts"]'))
    finally:
        restored.kill()
    asks = map(str.split, journal.read_text().splitlines())
    return killed_at - min((float(at) for key, answer, at in asks if int(answer) > counts[int(key)]), default=killed_at)


def loss(home: Path, scale: float) -> rows.Row:
    lost = [lost_seconds(home / f"loss-{number}", 2 * BURST * scale) for number in range(KILLS)]
    what = f"acknowledged asks that a lost disk takes, the worst of {', '.join(f'{each:.2f}' for each in lost)}"
    return rows.absolute(what, max(lost), "s", 2.0, at_least=False)


def rate(home: Path, scale: float) -> rows.Row:
    with running(home / "rate-with", archived=True) as archived, running(home / "rate-without", archived=False) as plain:

        def burst(host: Host) -> float:
            found = host.do("ask", BURST * scale)
            time.sleep(1.2 * scale)  # The last upload must not slow the other host's burst.
            return found

        ours, theirs = bursts.take_turns({"with": partial(burst, archived), "without": partial(burst, plain)}, ROUNDS).values()
    what = f"asks with an archive, by round {bursts.ratios(ours, theirs)}"
    ratio = statistics.median(one / other for one, other in zip(ours, theirs, strict=True))
    return rows.Row(what, statistics.median(ours), "/s", ratio, 0.95, True, "without", statistics.median(theirs))


def memory(home: Path, scale: float, bucket: seaweed.Seaweed) -> list[rows.Row]:
    with running(home / "memory-with", archived=True) as archived, running(home / "memory-without", archived=False) as plain:

        def burst(host: Host) -> float:
            host.do("ask", BURST * scale)
            return mebibytes(node_of(host.data), "RssAnon")

        def load(rounds: int) -> list[float]:
            found = bursts.take_turns({"with": partial(burst, archived), "without": partial(burst, plain)}, rounds)
            return [max(each) for each in found.values()]

        before = load(ROUNDS // 2)
        first = archived.do("fill", 0)
        bucket.pause()
        hanging = load(ROUNDS // 2)
        bucket.kill()
        down = load(ROUNDS // 2)
        entries = archived.do("fill", 0) - first
    bucket.start()
    phases = {"before the outage": before, "while the bucket hangs": hanging, f"while it is down, after {entries:,.0f} entries": down}
    return [
        rows.info(f"the node's memory {phase}", ours, "MiB")._replace(beside="without an archive", baseline=theirs)
        for phase, (ours, theirs) in phases.items()
    ]


def restores(home: Path, scale: float) -> rows.Row:
    count = max(500, int(ROWS * scale))
    trials = {}
    for size in (10 * count, count):
        with running(home / f"restore-{size}", archived=True) as host:
            index = host.do("fill", size)
            eventually(lambda host=host, index=index: host.lineage().last_segments()[-1].last >= index, "the last upload", TIMEOUT)
        trials[str(size)] = partial(restore, host.archive, host.data)
    ours, theirs = bursts.take_turns(trials, 4).values()
    what = f"a restore of {10 * count:,} rows, by round {bursts.ratios(ours, theirs)}"
    return rows.ratio(what, statistics.median(ours), "s", f"of {count:,}", statistics.median(theirs), 12, at_least=False)


def measure(home: Path, parts: list[str], scale: float) -> Iterator[rows.Row]:
    with seaweed.running_seaweed() as bucket:
        os.environ["COTERIE_ARCHIVE_KEY"] = new_secret()
        if "loss" in parts:
            yield loss(home, scale)
        if "rate" in parts:
            yield rate(home, scale)
        if "memory" in parts:
            yield from memory(home, scale, bucket)
        if "restore" in parts:
            yield restores(home, scale)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", type=sites.choice_of(PARTS), default=PARTS, help=f"some of {','.join(PARTS)}")
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--json", action="store_true", help="print the figures for `python -m benchmarks`")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.serve)
        return
    if missing := seaweed.missing_requirement():
        print(json.dumps({"skipped": missing}) if options.json else missing)
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # This leaves no node behind.
    with tempfile.TemporaryDirectory(prefix="archive-") as home:
        found = []
        for row in measure(Path(home), options.only, options.scale):
            print(f"{row.what}: {rows.number(row.figure)} {row.unit} {row.beside} {row.baseline or ''}", file=sys.stderr)
            found.append(row)
    sites.show(options, found)


if __name__ == "__main__":
    main()

"""Check that nothing grows over time.

Run it with `python -m tests.chaos.endurance [--minutes 30]`.

Three node processes take 200 publishes per second over ten topics, and one handler call in a hundred fails.
Beside them, the processes and database connections of `tests.chaos.visitors` come and go on a fourth node. That needs PostgreSQL.
Twice a minute we measure memory, descriptors, threads, log lines and disk. In the last third of the time, none may be higher than in the second third,
apart from a small margin. Exit code 1 if something grows.
The topics reach their retention after about eight minutes, so the disks still grow in a much shorter run.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import itertools
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from coterie import Publish
from tests.chaos.calm import quiet
from tests.support.alarms import assert_replicas_agree
from tests.support.postgres import running_postgres
from tests.support.processes.nodes import Node, ProcessCluster, node_of
from tests.support.processes.worker import Recorder, Worker, main

RATE: Final = 200  # publishes per second of all nodes together
TOPICS: Final = [f"orders.{number}" for number in range(10)]
RETAINED: Final = {"retain_records": 10_000}
MARGIN: Final = {"memory": 1.05, "descriptors": 1.02, "threads": 1.02, "disk": 1.05, "log": 1.1}


class Failing(Recorder):
    """Fails at the first attempt of one record in a hundred."""

    def handle_sync(self, topic: str, data: bytes, record: Any = None) -> None:
        if record.seq % 100 == 0 and record.attempt == 1:
            raise ConnectionError("the database does not answer")
        super().handle_sync(topic, data, record)


class FailingWorker(Worker):
    handler = Failing

    def do_begin(self, pause: float) -> Any:
        """Publish until the process ends, and count the results."""
        self.outcomes: collections.Counter[str] = collections.Counter()
        threading.Thread(target=self.publish, args=(pause,), daemon=True).start()
        return True

    def publish(self, pause: float) -> None:
        due = time.monotonic()
        for number in itertools.count():
            due += pause
            time.sleep(max(0.0, due - time.monotonic()))  # of load
            future = self.cluster.ask(Publish(TOPICS[number % len(TOPICS)], b"x" * 200), block=False)
            future.on_done(lambda future=future: self.outcomes.update([type(future.error).__name__ if future.error else "acknowledged"]))

    def do_outcomes(self) -> Any:
        return dict(self.outcomes)


class Sample(NamedTuple):
    """Measurements of one process.

    Memory and disk in MiB, and the number of log lines so far. Memory excludes the mapped files of the databases, which count as disk space.
    """

    memory: float
    descriptors: float
    threads: float
    disk: float
    log: float


class Watched(NamedTuple):
    """A process to measure."""

    name: str
    pid: int
    data_dir: Path
    log: Path

    @classmethod
    def of(cls, node: Node) -> Watched:
        assert node.process is not None
        return cls(node.name, node.process.pid, Path(str(node.config["data_dir"])), node.directory / f"{node.name}.stderr")


@contextlib.contextmanager
def visited(directory: Path) -> Iterator[list[Watched]]:
    """Run the application with visitors, and yield its node and its worker."""
    data_dir = directory / "host"
    log = directory / "host.stderr"
    with running_postgres() as server, log.open("w") as errors:
        command = [sys.executable, "-m", "tests.chaos.visitors", "worker", str(data_dir), str(server.port)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True) as worker:
            try:
                assert worker.stdout is not None and worker.stdout.readline()
                yield [Watched("host", node_of(data_dir), data_dir, log), Watched("app", worker.pid, data_dir, log)]
            finally:
                print(worker.communicate("stop\n")[0], end="")
                assert worker.returncode == 0, log.read_text()


def measure(watched: Watched) -> Sample:
    process = Path(f"/proc/{watched.pid}")
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines() if ":" in line)
    files = [path for path in watched.data_dir.rglob("*") if path.is_file()]
    blocks = 0
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # its process has just ended
            blocks += path.stat().st_blocks
    return Sample(
        int(status["RssAnon"].split()[0]) / 1024,
        len(list((process / "fd").iterdir())),
        int(status["Threads"]),
        blocks / 2048,
        watched.log.read_bytes().count(b"\n"),
    )


def grown(samples: list[Sample]) -> list[str]:
    """Return what is higher in the last third than in the second.

    For the log, compare the lines added.
    """
    third = len(samples) // 3
    before, last = samples[third : 2 * third], samples[2 * third :]
    found = []
    for name in Sample._fields:
        values = [[getattr(seen, name) for seen in part] for part in (before, last)]
        old, new = [part[-1] - part[0] for part in values] if name == "log" else [median(part) for part in values]
        if new > old * MARGIN[name] + 2:
            found.append(f"{name}: {old:,.0f}, then {new:,.0f}")
    return found


def run(cluster: ProcessCluster, others: list[Watched], minutes: float, every: float) -> dict[str, list[Sample]]:
    watched = [*map(Watched.of, cluster.nodes), *others]
    samples: dict[str, list[Sample]] = {each.name: [] for each in watched}
    print("minute  node  " + "  ".join(f"{name:>11}" for name in Sample._fields), flush=True)
    began = time.monotonic()
    for node in cluster.nodes:
        node.ask("begin", pause=len(cluster.nodes) / RATE)
    while (passed := time.monotonic() - began) < minutes * 60:
        time.sleep(min(every, minutes * 60 - passed))  # of load
        for each in watched:
            samples[each.name].append(seen := measure(each))
            print(f"{(time.monotonic() - began) / 60:6.1f}  {each.name:4}  " + "  ".join(f"{value:11,.0f}" for value in seen), flush=True)
    outcomes = sum((collections.Counter(node.ask("outcomes")) for node in cluster.nodes), collections.Counter())
    print(f"publishes: {dict(outcomes)}, {outcomes['acknowledged'] / (time.monotonic() - began):.0f} acknowledged per second")
    assert set(outcomes) == {"acknowledged"}, "every publish must be acknowledged"
    return samples


def campaign() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.endurance", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--minutes", type=float, default=30)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="coterie-endurance-") as directory:
        cluster = ProcessCluster(Path(directory), 3, **RETAINED)
        try:
            for node in cluster.nodes:
                quiet(node)
                node.program = "tests.chaos.endurance"
            with visited(Path(directory)) as others:
                samples = run(cluster.start(), others, given.minutes, min(30, given.minutes * 2))
            assert_replicas_agree(Path(directory))
        finally:
            for node in cluster.nodes:
                node.kill()
    grows = [f"{node}: {text}" for node, seen in samples.items() for text in grown(seen)]
    print("\n".join(grows) or "nothing grows")
    sys.exit(1 if grows else 0)


if __name__ == "__main__":
    if sys.argv[1:2] and sys.argv[1].startswith("{"):  # started as a node
        main(FailingWorker)
    else:
        campaign()

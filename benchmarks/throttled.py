"""Drains a backlog through nodes that have a part of a core. `python -m benchmarks.throttled`.

tells    20,000 tells wait for as many keys of an async class. Each call sets a timer
tasks    20,000 async tasks wait, with concurrency=1000
long     the same, and each task awaits 12 s, which is longer than its lease
due      the same tasks are due at one time
timers   the timers of 20,000 keys are due at one time
batches  20 keys each send 1,000 tells in one call
named    a named actor makes these 20 calls
import   an operator imports 20,000 keys

Six workers share the work. Beside each node, another process must keep a lock and a job. The nodes have default settings.
Like a container with a limit, a node stops whenever it has used its share of 100 ms. The other processes run freely. It needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from benchmarks import hosts, rows, sites
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

PARTS = ["tells", "tasks", "long", "due", "timers", "batches", "named", "import"]
COUNT = 20_000
WORKERS = 6
PERIOD = 0.1  # seconds, as in Linux's control groups
LOOK = 0.003  # seconds between two looks at the time that a node has used
LONG_TASK = 12.0  # seconds
FILL_RATE = 1000  # timers or tasks that a free node takes each second, at least
FILL_TIME = 120.0  # seconds


def throttle(pid: int, share: float, ended: threading.Event) -> None:
    """Limit a process until `ended`. Time beyond its share counts in the next period."""
    used = partial(hosts.processor_seconds, [pid])
    allowed = used()
    while not ended.is_set():
        end = time.monotonic() + PERIOD
        allowed = min(allowed, used()) + share * PERIOD
        if used() < allowed:
            os.kill(pid, signal.SIGCONT)
        while time.monotonic() < end and used() < allowed:
            time.sleep(LOOK)
        if used() >= allowed:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(max(0.0, end - time.monotonic()))
    os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def throttled(pids: list[int], share: float) -> Iterator[None]:
    ended = threading.Event()
    threads = [threading.Thread(target=throttle, args=[pid, share, ended]) for pid in pids]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ended.set()
        for thread in threads:
            thread.join()


class Trial:
    """The processes of one part. The workers are spread over the nodes."""

    def __init__(self, nodes: int, checkout: Path, stack: contextlib.ExitStack) -> None:
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="throttled-")))
        self.marks = self.home / "marks"  # has a byte for each call
        self.marks.touch()
        imports = stack.enter_context(hosts.imports_of(checkout))
        configs = hosts.three_hosts(self.home)[:nodes]
        if nodes == 1:
            configs[0] |= {"seeds_csv": "", "bootstrap_expect": 1}
        for config in configs:
            stack.callback(hosts.kill_node, Path(config["data_dir"]))

        def start(name: str, host: int, worker: bool = True) -> sites.App:
            settings = json.dumps(configs[host % nodes] | {"worker": worker})
            app = sites.App(name, [sys.executable, "-m", "benchmarks.throttled_app", settings], quiet=True, imports=imports)
            stack.callback(app.kill)
            return app

        self.workers = [start("worker", host) for host in range(WORKERS)]
        self.sender = start("sender", 0, worker=False)
        self.holders = [start("holder", host) for host in range(nodes)]
        self.workers[0]("prepare")
        for host, holder in enumerate(self.holders):
            holder("hold", name=f"host{host}")
        self.nodes = [node_of(Path(config["data_dir"])) for config in configs]

    @property
    def calls(self) -> int:
        return self.marks.stat().st_size

    def _serve(self, order: str) -> None:
        for worker in self.workers:
            worker.send(json.dumps([order, {}]))
        for worker in self.workers:
            worker.receive()

    def fill(self, part: str, count: int) -> Callable[[], object]:
        """Make the backlog at full speed. Returns the function that releases it."""
        send = partial(self.sender, count=count, marks=str(self.marks))
        due = time.time() + 5 + count / FILL_RATE
        if part in ("tasks", "long"):
            send("enqueue", seconds=LONG_TASK if part == "long" else 0.0)
            return partial(self._serve, "serve_tasks")
        if part == "due":
            self._serve("serve_tasks")
            send("enqueue", due=due)
            return self._await(due)
        self._serve("serve_keys")
        if paused := {"tells": "device", "batches": "sender", "named": "named"}.get(part):
            self.sender("pause", actor=paused)
            send("tell", through="named" if part == "named" else "sender", wait=part == "tells")
            return partial(self.sender, "resume", actor=paused)
        send("tell", due=due if part == "timers" else 0.0)
        eventually(lambda: not self.sender("status")["left"], "all keys have a state", FILL_TIME)
        if part == "timers":
            os.truncate(self.marks, 0)
            return self._await(due)
        self.sender("export_keys", path=str(self.home / "export"))
        return partial(self.sender, "import_keys", path=str(self.home / "export"))

    @staticmethod
    def _await(due: float) -> Callable[[], object]:
        if time.time() > due - PERIOD:
            raise RuntimeError("the work was due before all of it was sent; run it again on a quiet machine")
        time.sleep(max(0.0, due - PERIOD - time.time()))
        return lambda: None


def measure(options: argparse.Namespace, part: str, checkout: Path) -> list[rows.Row]:
    count = max(1, int(COUNT * options.scale))
    with contextlib.ExitStack() as stack:
        trial = Trial(options.nodes, checkout, stack)
        release = trial.fill(part, count)
        term = trial.sender("status")["term"]
        began = time.monotonic()
        used = [hosts.processor_seconds([pid]) for pid in trial.nodes]
        with throttled(trial.nodes, options.share):
            release()
            while time.monotonic() < began + options.seconds and (trial.calls < count or trial.sender("status")["left"]):
                time.sleep(0.5)
            seconds = time.monotonic() - began
            share = max(hosts.processor_seconds([pid]) - before for pid, before in zip(trial.nodes, used, strict=True)) / seconds
        status = eventually(lambda: (found := trial.sender("status"))["left"] < float("inf") and found, "a whole status", FILL_TIME)
        losses = [holder("losses") for holder in trial.holders]
        if options.log:
            print((trial.home / "log").read_text(), file=sys.stderr)
        pids = {
            "a node": trial.nodes,
            "a worker": [each.process.pid for each in trial.workers],
            "a holder": [each.process.pid for each in trial.holders],
            "the sender": [trial.sender.process.pid],
        }
        found = [
            rows.absolute("done", min(trial.calls, count - status["left"]), "", count),
            rows.info("calls, with repeats", trial.calls, ""),
            rows.info("time", seconds, "s"),
            rows.info("use of the busiest node", share, "cores"),
            *(rows.absolute(f"lost {kind}", sum(each[kind] for each in losses), "", 0, at_least=False) for kind in ("locks", "jobs")),
            rows.absolute("stuck keys", status["stuck"], "", 0, at_least=False),
            rows.info("new terms", status["term"] - term, ""),
            rows.info("nodes that report a lack of processor time", status["starved"], ""),
            *(rows.info(f"peak memory of {who}", max(hosts.mebibytes(pid, "VmHWM") for pid in each), "MiB") for who, each in pids.items()),
        ]
        return [row._replace(what=f"throttled {part}: {row.what}") for row in found]


def main() -> None:
    parser = sites.parser(__doc__, PARTS, PARTS[:2])
    parser.add_argument("--share", type=float, default=0.25, help="cores for each node")
    parser.add_argument("--seconds", type=float, default=300.0, help="after which a part reports how far it has got")
    parser.add_argument("--log", action="store_true", help="print the warnings of all processes")
    options = parser.parse_args()
    if options.share <= 0 or options.seconds <= 0:
        parser.error("--share and --seconds must be above zero")
    sites.show(options, sites.compare(options, partial(measure, options)))


if __name__ == "__main__":
    main()

"""Measures what calls cost that wait for a signal, beside as many timers.

Run it with `python -m benchmarks.waits`. It needs Linux. Three hosts, each a worker with its node, have no keys, waiting calls, and
timers. The first two then take bursts of asks in turn. The first also measures how soon a step follows a signal.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import queue
import statistics
import sys
import tempfile
import threading
import time
from collections import deque
from pathlib import Path
from typing import Any, Final

from benchmarks.common import Process
from benchmarks.hosts import mebibytes
from benchmarks.large_keys import connect
from coterie import Cluster, ClusterActor
from tests.support.processes.nodes import node_of

NAME: Final = "order"
IN_FLIGHT: Final = 64
ASKS: Final = 200  # in each burst
SIGNALS: Final = 5  # in each round, for each number of sleeps
SLEEPS: Final = (0, 100, 1000)
IDLE: Final = 0.05  # The seconds for which a host rests before a timed signal or ask.
_steps: Final[queue.SimpleQueue[float]] = queue.SimpleQueue()  # This has the time at which each step after a signal has run.
_left: Final = threading.Semaphore(0)  # Each instance that stops releases this once.


def note_step() -> None:
    _steps.put(time.perf_counter())


class Order(ClusterActor[int]):
    def place(self, sleeps: int) -> None:
        for _ in range(sleeps):
            self.node.sleep("poll", 0)
        self.node.wait_for("approval", bool, timeout="3d")
        self.node.step("capture", note_step)

    def remind(self, sleeps: int) -> None:
        self.timers.set("approval", Order.total, after="3d")
        self._is_counted = True

    def total(self) -> int:
        return self.state

    def on_stop(self) -> None:
        if not hasattr(self, "_is_counted"):
            _left.release()


class Host:
    """Answers the commands of the benchmark. Times are seconds."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self._cluster = cluster
        self._directory = directory
        self._keys = itertools.count()
        cluster.register(Order, name=NAME, each="key")

    def _new_order(self) -> Any:
        return self._cluster.actor_named(NAME, Order, key=next(self._keys)).using(message_id="place")

    def add_timers(self, count: int) -> None:
        pending: deque[Any] = deque()
        for _ in range(count):
            if len(pending) == IN_FLIGHT:
                pending.popleft().get()
            pending.append(self._new_order().submit(Order.remind, 0))
        for reply in pending:
            reply.get()

    def add_calls(self, count: int) -> None:
        def send(share: int) -> None:
            for _ in range(share):
                self._new_order().tell(Order.place, 0)

        senders = [threading.Thread(target=send, args=(len(range(first, count, IN_FLIGHT)),)) for first in range(IN_FLIGHT)]
        for sender in senders:
            sender.start()
        for _ in range(count):
            _left.acquire()

    def memory(self) -> list[float]:
        """Return the MiB of worker and node, without and with mapped files."""
        return [sum(mebibytes(pid, field) for pid in (os.getpid(), node_of(self._directory))) for field in ("RssAnon", "VmRSS")]

    def ask(self, count: int, pause: float = 0.0) -> float:
        times = []
        other = self._cluster.actor_named(NAME, Order, key="other")
        for _ in range(count):
            time.sleep(pause)
            began = time.perf_counter()
            other.ask(Order.total)
            times.append(time.perf_counter() - began)
        return statistics.median(times)

    def signal(self, sleeps: int) -> float:
        times = []
        for _ in range(SIGNALS):
            order = self._new_order()
            order.tell(Order.place, sleeps)
            while [each.name for each in order.waiting_for()] != ["approval"]:
                time.sleep(IDLE)
            time.sleep(4 * IDLE)  # The call leaves its process meanwhile, unless it lingers.
            began = time.perf_counter()
            order.signal("approval", True)
            times.append(_steps.get() - began)
        return statistics.median(times)


def serve() -> None:
    with tempfile.TemporaryDirectory() as data_dir, connect(data_dir) as cluster:
        host = Host(cluster, Path(data_dir))
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            print(json.dumps(getattr(host, method)(*arguments)))


def call(host: Process, *command: object) -> Any:
    return json.loads(host.ask(json.dumps(command)))


def report(what: str, figures: list[float], baselines: list[float]) -> None:
    ratios = [figure / baseline for figure, baseline in zip(figures, baselines, strict=True)]
    times = f"{statistics.median(figures) * 1000:.2f} ms against {statistics.median(baselines) * 1000:.2f} ms"
    print(f"{what}: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}), {times}", flush=True)


def measure_signals(host: Process, rounds: int) -> None:
    idle_asks = []
    signals: dict[int, list[float]] = {sleeps: [] for sleeps in SLEEPS}
    for _ in range(rounds):
        idle_asks.append(call(host, "ask", 2 * SIGNALS, 4 * IDLE))
        for sleeps, times in signals.items():
            times.append(call(host, "signal", sleeps))
    report("from a signal to the next step, against an idle ask", signals[0], idle_asks)
    report("the same after 1,000 sleeps, against 100", signals[1000], signals[100])


def measure_many(hosts: dict[str, Process], count: int, rounds: int) -> None:
    memory = {}
    for kind in ("timers", "calls"):
        began = time.monotonic()
        call(hosts[kind], f"add_{kind}", count)
        print(f"{count:,} {kind}: {count / (time.monotonic() - began):,.0f} a second", flush=True)
        call(hosts[kind], "ask", ASKS)
        memory[kind] = call(hosts[kind], "memory")
    for what, calls, timers in zip(("without", "with"), memory["calls"], memory["timers"], strict=True):
        print(f"memory {what} mapped files, calls against timers: {calls / timers:.2f}, {calls:.0f} MiB against {timers:.0f} MiB")
    asks: dict[str, list[float]] = {"none": [], "calls": []}
    for number in range(rounds):
        for kind in reversed(asks) if number % 2 else asks:
            asks[kind].append(call(hosts[kind], "ask", ASKS))
    report(f"an ask beside {count:,} waiting calls, against none", asks["calls"], asks["none"])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.waits", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--calls", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=4, help="of signals. Asks take four times as many")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        serve()
        return
    with contextlib.ExitStack() as ending:
        hosts = {kind: Process(kind, [sys.executable, "-m", "benchmarks.waits", "--host"]) for kind in ("none", "timers", "calls")}
        for host in hosts.values():
            ending.callback(host.end)
        measure_signals(hosts["none"], options.rounds)
        measure_many(hosts, options.calls, 4 * options.rounds)


if __name__ == "__main__":
    main()

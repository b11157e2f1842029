"""Compares nodes in a thread with nodes in their own process. `python -m benchmarks.isolation`.

Meanwhile 0, 1 or 2 threads of the leader's application compute. On one machine, they also take a core from the other nodes. So we also
measure beside an unrelated process that computes, and with threads that hold the interpreter without using a core.
Rates count until all handlers have every record. Figures are medians of rounds in which all cases take turns.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import statistics
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from itertools import product

from benchmarks import node as nodes
from benchmarks import rows
from benchmarks.common import Child
from benchmarks.publish import WARM_UP, Trio

ROUNDS = 7
SINGLE, MANY = 200, 30_000  # publishes in a round, with 1 and 1,024 in flight
IDLE, UNRELATED = "idle", "unrelated busy process"
BUSY = {"1 busy thread": 1, "2 busy threads": 2}
HOLDING = {"1 busy thread with a spare core": 1, "2 busy threads with a spare core": 2}
WIDE = "process, repl_window=4096"
SETTINGS = {"thread": {"isolation": "thread"}, "process": {"isolation": "process"}, WIDE: {"isolation": "process", "repl_window": 4096}}
APPLICATION, FOLLOWER, WORKER = "the application", "a follower", "another worker"

Case = tuple[str, str, str]  # (key of SETTINGS, load, publisher)


@contextlib.contextmanager
def computing(load: str) -> Iterator[None]:
    """Keep threads of this process, or another process, busy during a `with` block."""
    over = threading.Event()

    sleep_with_interpreter = ctypes.PyDLL(None).usleep

    def compute() -> None:
        while not over.is_set():
            if load in HOLDING:
                sleep_with_interpreter(500)
            else:
                sum(range(1000))

    with contextlib.ExitStack() as stack:
        if load == UNRELATED:
            script = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", script])).kill)
        for _ in range((BUSY | HOLDING).get(load, 0)):
            thread = threading.Thread(target=compute)
            thread.start()
            stack.callback(thread.join)
        stack.callback(over.set)
        yield


class OneIsolated(Trio):
    """Three nodes. Only the leader uses the settings, since all share the cores of one machine."""

    worker: Child | None = None  # a second process on the leader's node

    def __init__(self, setup: str) -> None:
        options = nodes.parser().parse_args([])
        options.settings = settings = {**SETTINGS[setup], "linger": 0.5}
        super().__init__(options)
        if setup != "thread":
            self.worker = Child(nodes.MODULE, "n1", "--directory", self.directory, "--bootstrap", "--settings", json.dumps(settings))
            self.worker.receive()
        self.level(16, WARM_UP)

    def child(self, name: str, where: dict[str, str] | None = None) -> Child:
        self.options.settings = {"isolation": "thread"}
        return super().child(name, where)

    def publish(self, who: str, in_flight: int, count: int) -> dict[str, float]:
        if who != WORKER:
            return self.level(in_flight, count, follower=who == FOLLOWER)
        assert self.worker is not None
        self.total += count
        began = time.perf_counter()
        figures = json.loads(self.worker.ask(f"drive {in_flight} {count}"))
        self.handled()
        return figures | {"rate": count / (time.perf_counter() - began)}

    def __exit__(self, *_: object) -> None:
        if self.worker is not None:
            self.worker.kill()
        super().__exit__()


def measure(scale: float) -> tuple[dict[Case, float], dict[Case, float]]:
    """Return the latency of a single publish and the rate at 1,024 in flight, by case."""
    cases = [("thread", load, who) for load in (*BUSY, IDLE) for who in (FOLLOWER, APPLICATION)]
    cases += [("process", load, APPLICATION) for load in (IDLE, *BUSY)]
    cases += [("process", load, who) for who in (FOLLOWER, WORKER) for load in (IDLE, UNRELATED, *BUSY, *HOLDING)]
    cases += [(WIDE, load, who) for who in (FOLLOWER, WORKER) for load in (IDLE, *HOLDING)]
    latencies: dict[Case, list[float]] = defaultdict(list)
    rates: dict[Case, list[float]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        trios = {setup: stack.enter_context(OneIsolated(setup)) for setup in SETTINGS}
        for case in cases * max(1, round(ROUNDS * scale)):
            setup, load, who = case
            trio, slow = trios[setup], load in BUSY and (setup == "thread" or who == APPLICATION)
            share = min(scale, 1) / (15 if slow else 1)
            with computing(load):
                latencies[case].append(trio.publish(who, 1, max(5, int(SINGLE * share)))["p50_ms"])
                rates[case].append(trio.publish(who, 1024, max(1024, int(MANY * share)))["rate"])
    return {case: statistics.median(latencies[case]) for case in cases}, {case: statistics.median(rates[case]) for case in cases}


def compare(latency: dict[Case, float], rate: dict[Case, float]) -> Iterator[rows.Row]:
    thread, process = ("thread", IDLE, APPLICATION), ("process", IDLE, APPLICATION)
    longer = latency[process] - latency[thread]
    yield rows.Row(
        "process: single publish, and how much longer it takes", latency[process], "ms", longer, 0.3, False, "in a thread", latency[thread]
    )
    yield rows.ratio("process: 1,024 publishes in flight", rate[process], "/s", "in a thread", rate[thread], 0.8)
    for load in BUSY:
        title = f"process, {load}"
        yield rows.absolute(f"{title}: single publish of {APPLICATION}", latency["process", load, APPLICATION], "ms", 15.0, at_least=False)
        for who in (FOLLOWER, WORKER):
            for beside in (IDLE, UNRELATED):
                case, baseline = ("process", load, who), ("process", beside, who)
                yield rows.ratio(f"{title}: publishes of {who}", rate[case], "/s", beside, rate[baseline], 0.8)
                yield rows.ratio(f"{title}: single publish of {who}", latency[case], "ms", beside, latency[baseline], 1.3, at_least=False)
    for setup, load, who in product(("process", WIDE), HOLDING, (FOLLOWER, WORKER)):
        case, baseline = (setup, load, who), (setup, IDLE, who)
        yield rows.ratio(f"{setup}, {load}: publishes of {who}", rate[case], "/s", IDLE, rate[baseline], 0.8)
        yield rows.ratio(f"{setup}, {load}: single publish of {who}", latency[case], "ms", IDLE, latency[baseline], 1.3, at_least=False)
    for load in (IDLE, *BUSY):
        for who in (APPLICATION, FOLLOWER):
            yield rows.info(f"thread, {load}: single publish of {who}", latency["thread", load, who], "ms")
            yield rows.info(f"thread, {load}: publishes of {who}", rate["thread", load, who], "/s")


def main() -> None:
    rows.report(compare(*measure(nodes.parser().parse_args().scale)))


if __name__ == "__main__":
    main()

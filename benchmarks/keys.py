"""Measures an actor for each of 10,000 keys, beside Restate. `python -m benchmarks.keys`.

Each system has one server that syncs its writes, and one worker process. This process sends, and the systems take turns.
Without Restate, the rows have no baseline.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import restate_peer
from benchmarks.common import TIMEOUT, Process, one_by_one
from benchmarks.hosts import kill_node, mebibytes, with_descendants
from benchmarks.key_app import Device
from benchmarks.rows import report
from coterie import Cluster
from tests.support.ports import free_entry
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

KEYS = 10_000
THREADS = 32
MESSAGES = 6400  # for each rate
SINGLE_ASKS = 200  # for the latency, and as many to warm up
TIMERS = 2000
LEAD_TIME = 15.0  # seconds for setting all timers
SLOW_KEYS = 200
ROUNDS = 3
ROWS: restate_peer.Rows = {
    "latency": ("keys: one ask of a new key when idle", "ms", 1.0, False),
    "asks": (f"keys: asks of {THREADS} threads", "/s", 2.0, True),
    "tells": (f"keys: handled tells of {THREADS} threads", "/s", 2.0, True),
    "timers": ("keys: timers that are due together", "s", 1.0, False),
    "slow": ("keys: many calls that await 1 s", "s", 1.0, False),
    "beside": ("keys: one ask beside those", "ms", 1.0, False),
    "memory": ("keys: memory of server and worker", "MiB", 0.5, False),
}


class Target(NamedTuple):
    """Running devices. `ask` and `tell` take a key, a method's name, and its argument."""

    ask: Callable[[str, str, object], Any]
    tell: Callable[[str, str, object], object]
    state: Callable[[str], int]
    pids: tuple[int, int]


def start_worker(settings: dict[str, Any], stack: contextlib.ExitStack) -> Process:
    worker = Process("worker", [sys.executable, "-m", "benchmarks.key_app", json.dumps(settings)], quiet=True)
    stack.callback(worker.kill)
    worker.receive()
    return worker


def start_coterie(directory: Path, stack: contextlib.ExitStack) -> Target:
    settings: dict[str, Any] = {"hosts": free_entry(), "data_dir": str(directory / "node"), "request_timeout": TIMEOUT}
    stack.callback(kill_node, directory / "node")
    worker = start_worker(settings, stack)
    device = partial(stack.enter_context(Cluster(**settings)).actor_named, "device", Device)
    return Target(
        lambda key, method, argument: device(key=key).ask(getattr(Device, method), argument),
        lambda key, method, argument: device(key=key).tell(getattr(Device, method), argument),
        lambda key: device(key=key).state(),
        (node_of(directory / "node"), worker.process.pid),
    )


def start_restate(directory: Path, stack: contextlib.ExitStack) -> Target:
    ingress, server, worker = restate_peer.start(directory, stack, "benchmarks.key_app:restate_app", ("/device/probe/count", 0))
    return Target(
        lambda key, method, argument: ingress.post(f"/device/{key}/{method}", argument),
        lambda key, method, argument: ingress.post(f"/device/{key}/{method}/send", argument),
        lambda key: ingress.post(f"/device/{key}/state", 0),
        (server, worker),
    )


def await_marks(path: Path, count: int) -> None:
    eventually(lambda: path.exists() and path.stat().st_size >= count, f"{count} calls have run", TIMEOUT, longest_pause=0.005)


def latency(target: Target, prefix: str, count: int) -> float:
    numbers = iter(range(count))
    return one_by_one(lambda: target.ask(f"{prefix}{next(numbers)}", "count", 1), count)["p50_ms"]


def rates(target: Target, keys: list[str], marks: Path) -> dict[str, float]:
    with ThreadPoolExecutor(THREADS) as pool:
        began = time.perf_counter()
        list(pool.map(lambda key: target.ask(key, "count", 1), keys))
        answered = time.perf_counter()
        list(pool.map(lambda key: target.tell(key, "report", str(marks)), keys))
        await_marks(marks, len(keys))
        handled = time.perf_counter()
    for key, count in Counter(keys).most_common(50):
        if (counted := target.ask(key, "count", 0)) != 2 * count:
            raise RuntimeError(f"{key} has counted {counted} of {2 * count} messages")
    return {"asks": len(keys) / (answered - began), "tells": len(keys) / (handled - answered)}


def timers(target: Target, count: int, marks: Path) -> float:
    """Return the seconds from the time of all timers until the last one has run."""
    due = time.time() + max(2.0, LEAD_TIME * count / TIMERS)
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(lambda number: target.ask(f"alarm{number}", "schedule", (due, str(marks))), range(count)))
    if time.time() > due:
        raise RuntimeError("the first timers were due before the last one was set")
    await_marks(marks, count)
    return time.time() - due


def slow_calls(target: Target, count: int) -> dict[str, float]:
    def linger(number: int) -> float:
        target.ask(f"slow{number}", "linger", 1.0)
        return time.perf_counter()

    with ThreadPoolExecutor(count) as pool:
        began = time.perf_counter()
        ends = pool.map(linger, range(count))
        time.sleep(0.4)  # measure in the middle of their second
        beside = latency(target, "beside", 40)
        return {"beside": beside, "slow": max(ends) - began}


def measure(start: Callable[[Path, contextlib.ExitStack], Target], scale: float) -> dict[str, float]:
    """Start a system with an empty directory, and return its figure for each of `ROWS`."""

    def scaled(count: int) -> int:
        return max(THREADS, int(count * scale))

    keys = [f"device{number}" for number in random.Random(0).choices(range(KEYS), k=scaled(MESSAGES))]
    with tempfile.TemporaryDirectory(prefix="keys-") as name, contextlib.ExitStack() as stack:
        target = start(Path(name), stack)
        latency(target, "warm", scaled(SINGLE_ASKS))
        return {
            "latency": latency(target, "new", scaled(SINGLE_ASKS)),
            **rates(target, keys, Path(name, "told")),
            "timers": timers(target, scaled(TIMERS), Path(name, "rung")),
            **slow_calls(target, scaled(SLOW_KEYS)),
            "memory": sum(mebibytes(pid, "RssAnon") for pid in with_descendants(target.pids)),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    rounds = ROUNDS if scale >= 1 else 1
    report(restate_peer.compare(ROWS, partial(measure, start_coterie, scale), partial(measure, start_restate, scale), rounds))


if __name__ == "__main__":
    main()

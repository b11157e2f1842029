"""Measures one actor with a stored state, beside Restate. `python -m benchmarks.durable_actors`.

Each system has one server that syncs its writes, and one worker process. This process sends, and the systems take turns.
Without Restate, the rows have no baseline.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import restate_peer
from benchmarks.actor_app import Counter
from benchmarks.common import TIMEOUT, Process, one_by_one
from benchmarks.hosts import kill_node, mebibytes
from benchmarks.rows import report
from coterie import Cluster
from tests.support.ports import free_entry
from tests.support.processes.nodes import node_of

THREADS = 16
MESSAGES = 3200  # for each rate
SINGLE_ASKS = 200  # for the latency, and as many to warm up
ROUNDS = 3
ROWS: restate_peer.Rows = {
    "latency": ("actor: one ask when idle", "ms", 1.0, False),
    "asks": (f"actor: asks of {THREADS} threads", "/s", 5.0, True),
    "tells": (f"actor: handled tells of {THREADS} threads", "/s", 5.0, True),
    "memory": ("actor: the server's memory", "MiB", None, False),
}


class Target(NamedTuple):
    """A running counter. `tell` returns when the message is stored."""

    ask: Callable[[int], int]
    tell: Callable[[int], object]
    server_pid: int


def start_coterie(directory: Path, stack: contextlib.ExitStack) -> Target:
    settings: dict[str, Any] = {"hosts": free_entry(), "data_dir": str(directory), "request_timeout": TIMEOUT}
    stack.callback(kill_node, directory)
    worker = Process("worker", [sys.executable, "-m", "benchmarks.actor_app", json.dumps(settings)], quiet=True)
    stack.callback(worker.kill)
    worker.receive()
    address = stack.enter_context(Cluster(**settings)).actor_named("counter", Counter)
    return Target(address.ask, address.tell, node_of(directory))


def start_restate(directory: Path, stack: contextlib.ExitStack) -> Target:
    ingress, server, _ = restate_peer.start(directory, stack, "benchmarks.actor_app:restate_app", ("/counter/only/count", 0))
    return Target(partial(ingress.post, "/counter/only/count"), partial(ingress.post, "/counter/only/count/send"), server)


def rate(target: Target, send: Callable[[int], object], count: int) -> float:
    """Return the messages per second, until the counter has handled the last."""
    before = target.ask(0)
    with ThreadPoolExecutor(THREADS) as pool:
        began = time.perf_counter()
        list(pool.map(send, [1] * count))
        counted = target.ask(0) - before
        seconds = time.perf_counter() - began
    if counted != count:
        raise RuntimeError(f"the counter has counted {counted} of {count} messages")
    return count / seconds


def measure(start: Callable[[Path, contextlib.ExitStack], Target], scale: float) -> dict[str, float]:
    """Start a system with an empty directory, and return its figure for each of `ROWS`."""
    count = max(THREADS, int(MESSAGES * scale))
    with tempfile.TemporaryDirectory(prefix="actors-") as directory, contextlib.ExitStack() as stack:
        target = start(Path(directory), stack)
        ask_singly = partial(one_by_one, partial(target.ask, 1), min(count, SINGLE_ASKS))
        ask_singly()
        return {
            "latency": ask_singly()["p50_ms"],
            "asks": rate(target, target.ask, count),
            "tells": rate(target, target.tell, count),
            "memory": mebibytes(target.server_pid, "RssAnon"),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    rounds = ROUNDS if scale >= 1 else 1
    report(restate_peer.compare(ROWS, partial(measure, start_coterie, scale), partial(measure, start_restate, scale), rounds))


if __name__ == "__main__":
    main()

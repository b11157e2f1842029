"""Measures one actor with a stored state, beside Restate. `python -m benchmarks.durable_actors`.

Each system has one server that syncs its writes, and one worker process. This process sends, and the systems take turns.
Restate needs the packages restate-sdk and granian, and `restate-server` on the PATH. Without them, the rows have no baseline.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import queue
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.actor_app import Counter
from benchmarks.common import TIMEOUT, Process, one_by_one
from benchmarks.hosts import kill_node, mebibytes
from benchmarks.rows import Row, info, report
from coterie import Cluster
from tests.support.ports import free_address, free_entry, free_port
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

THREADS = 16
MESSAGES = 3200  # for each rate
SINGLE_ASKS = 200  # for the latency, and as many to warm up
ROUNDS = 3
ROWS = {  # description, unit, target as a ratio to Restate, and whether that is a lower bound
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


class Connections:
    """Persistent HTTP connections. A larger client library would take processor time from Restate."""

    def __init__(self, address: str, stack: contextlib.ExitStack) -> None:
        self._idle: queue.LifoQueue[HTTPConnection] = queue.LifoQueue()
        for _ in range(THREADS):
            self._idle.put(stack.enter_context(contextlib.closing(HTTPConnection(address, timeout=TIMEOUT))))

    def post(self, path: str, value: object) -> Any:
        connection = self._idle.get()
        try:
            connection.request("POST", path, json.dumps(value).encode(), {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                if response.status // 100 != 2:
                    raise ConnectionError(f"Restate answered {path} with {response.status}: {response.read()!r}")
                return json.load(response)
        except ConnectionError:
            connection.close()  # the next request opens it again
            raise
        finally:
            self._idle.put(connection)


@contextlib.contextmanager
def process_group(command: list[str], **options: Any) -> Iterator[int]:
    """Yield the id of a new process, and then kill it with its children."""
    with subprocess.Popen(command, stdout=sys.stderr, process_group=0, **options) as process:
        try:
            yield process.pid
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def start_restate(directory: Path, stack: contextlib.ExitStack) -> Target:
    settings = {
        "ADMIN__BIND_ADDRESS": free_address(),
        "ADVERTISED_HOST": "127.0.0.1",
        "BIND_ADDRESS": free_address(),
        "DEFAULT_NUM_PARTITIONS": "2",  # one object uses only one of them
        "DISABLE_TELEMETRY": "true",
        "INGRESS__BIND_ADDRESS": free_address(),
        "LISTEN_MODE": "tcp",
        "LOG_FILTER": "error",
    }
    environment = os.environ | {f"RESTATE_{name}": value for name, value in settings.items()}
    server = stack.enter_context(process_group(["restate-server"], cwd=directory, env=environment))
    port = free_port()
    options = ["--interface=asginl", "--host=127.0.0.1", f"--port={port}", "--log-level=error", "--factory"]
    stack.enter_context(process_group([sys.executable, "-m", "granian", *options, "benchmarks.actor_app:restate_app"]))
    admin = Connections(settings["ADMIN__BIND_ADDRESS"], stack)
    ingress = Connections(settings["INGRESS__BIND_ADDRESS"], stack)
    target = Target(partial(ingress.post, "/counter/only/count"), partial(ingress.post, "/counter/only/count/send"), server)

    def deployed() -> bool:
        with contextlib.suppress(ConnectionError):
            admin.post("/deployments", {"uri": f"http://127.0.0.1:{port}"})
            return target.ask(0) == 0
        return False

    eventually(deployed, "Restate serves the counter", TIMEOUT)
    return target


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


def rows(ours: list[dict[str, float]], theirs: list[dict[str, float]]) -> Iterator[Row]:
    for key, (what, unit, bound, at_least) in ROWS.items():
        figure = median(each[key] for each in ours)
        if theirs:
            baseline = median(each[key] for each in theirs)
            yield Row(what, figure, unit, figure / baseline, bound, at_least, "Restate", baseline)
        else:
            yield info(what, figure, unit)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    has_restate = shutil.which("restate-server") and find_spec("restate") and find_spec("granian")
    ours = []
    theirs = []
    for _ in range(ROUNDS if scale >= 1 else 1):
        ours.append(measure(start_coterie, scale))
        if has_restate:
            theirs.append(measure(start_restate, scale))
    report(rows(ours, theirs))


if __name__ == "__main__":
    main()

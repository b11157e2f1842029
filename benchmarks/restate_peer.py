"""Runs a server of Restate with one worker process, as a baseline for actors.

It needs the packages restate-sdk and granian, and `restate-server` on the PATH.
The server asks GitHub for its latest release, even without telemetry. To prevent that, run the benchmark in a network namespace.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.common import TIMEOUT
from benchmarks.rows import Row, info
from tests.support.ports import free_address, free_port
from tests.support.waiting import eventually

CONNECTIONS = 256  # each opens at its first use

Rows = dict[str, tuple[str, str, float | None, bool]]  # description, unit, target as a ratio to Restate, and whether that is a lower bound
Trial = Callable[[], dict[str, float]]


class Connections:
    """Persistent HTTP connections. A larger client library would take processor time from Restate."""

    def __init__(self, address: str, stack: contextlib.ExitStack) -> None:
        self._idle: queue.LifoQueue[HTTPConnection] = queue.LifoQueue()
        for _ in range(CONNECTIONS):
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


class Restate(NamedTuple):
    ingress: Connections
    server_pid: int
    worker_pid: int


def is_installed() -> bool:
    return bool(shutil.which("restate-server") and find_spec("restate") and find_spec("granian"))


@contextlib.contextmanager
def process_group(command: list[str], **options: Any) -> Iterator[int]:
    """Yield the id of a new process, and then kill it with its children."""
    with subprocess.Popen(command, stdout=sys.stderr, process_group=0, **options) as process:
        try:
            yield process.pid
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def start(directory: Path, stack: contextlib.ExitStack, factory: str, probe: tuple[str, object]) -> Restate:
    """Serve the application that `factory` returns. Returns once it has answered the request `probe`."""
    settings = {
        "ADMIN__BIND_ADDRESS": free_address(),
        "ADVERTISED_HOST": "127.0.0.1",
        "BIND_ADDRESS": free_address(),
        "DEFAULT_NUM_PARTITIONS": "2",  # one for each core
        "DISABLE_TELEMETRY": "true",
        "INGRESS__BIND_ADDRESS": free_address(),
        "LISTEN_MODE": "tcp",
        "LOG_FILTER": "error",
    }
    environment = os.environ | {f"RESTATE_{name}": value for name, value in settings.items()}
    server = stack.enter_context(process_group(["restate-server"], cwd=directory, env=environment))
    port = free_port()
    options = ["--interface=asginl", "--host=127.0.0.1", f"--port={port}", "--log-level=error", "--factory"]
    worker = stack.enter_context(process_group([sys.executable, "-m", "granian", *options, factory]))
    admin = Connections(settings["ADMIN__BIND_ADDRESS"], stack)
    ingress = Connections(settings["INGRESS__BIND_ADDRESS"], stack)

    def deployed() -> bool:
        with contextlib.suppress(ConnectionError):
            admin.post("/deployments", {"uri": f"http://127.0.0.1:{port}"})
            ingress.post(*probe)
            return True
        return False

    eventually(deployed, "Restate serves the application", TIMEOUT)
    return Restate(ingress, server, worker)


def compare(rows: Rows, coterie: Trial, restate: Trial, rounds: int) -> Iterator[Row]:
    """Let both systems take turns, and yield their medians."""
    ours = []
    theirs = []
    for _ in range(rounds):
        ours.append(coterie())
        if is_installed():
            theirs.append(restate())
    for key, (what, unit, bound, at_least) in rows.items():
        figure = median(each[key] for each in ours)
        if theirs:
            baseline = median(each[key] for each in theirs)
            yield Row(what, figure, unit, figure / baseline, bound, at_least, "Restate", baseline)
        else:
            yield info(what, figure, unit)

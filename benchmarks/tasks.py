"""Runs the same small tasks through coterie, Dramatiq and Celery. `python -m benchmarks.tasks [--systems A,B] [--rounds 5]`.

Three workers have eight threads each. A producer has sixteen, and each waits for its acknowledgement. coterie runs three nodes,
which use TLS when they are Celery's broker. With child processes, each worker has two of them instead of threads, and the SIGKILL hits a child.
The others use one Redis that syncs every write, and need `pip install 'dramatiq[redis]' 'celery[redis]'` and `redis-server`.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import common, hosts, rows
from benchmarks.task_app import CHILDREN, THREADS, VARIABLE
from coterie.transport.secret import new_secret
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of

APP = "benchmarks.task_app"
TASKS = 10_000
SINGLES = 100  # tasks that find the queue idle
PRODUCERS = 16
FILLERS = 64  # threads that enqueue the backlog
PATIENCE = 30.0  # seconds for the task of a killed worker to start again
TITLES = {"celery": "Celery, Redis", "dramatiq": "Dramatiq, Redis", "coterie": "coterie, three nodes"}
TITLES |= {"celery-coterie": "Celery, coterie", "celery-prefork": "Celery's prefork pool", "coterie-children": "coterie, process=True"}
WORKERS = {
    "celery": ("celery", "--app", APP, "worker", "--pool", "threads", "--concurrency", str(THREADS), "--hostname", "w{number}"),
    "dramatiq": ("dramatiq", APP, "--processes", "1", "--threads", str(THREADS)),
    "coterie": (APP,),
    "celery-prefork": ("celery", "--app", APP, "worker", "--pool", "prefork", "--concurrency", str(CHILDREN), "--hostname", "w{number}"),
    "coterie-children": (APP,),
}
WORKERS["celery-coterie"] = WORKERS["celery"]
WITH_CHILDREN = ("celery-prefork", "coterie-children")


class Start(NamedTuple):
    sent: float
    at: float
    pid: int


class Figures(NamedTuple):
    """The figures of one system.

    Attributes:
        rate: Tasks per second, from the first call of enqueue to the last start.
        cpu_ms: Processor time of all processes for one of these tasks.
        start_ms: Median time from the call of enqueue to the start, on an idle queue.
        rerun: Seconds from the SIGKILL of a worker until its task starts again. None: not within the patience.
        drain: Tasks per second out of a backlog, which grew while the workers were paused. 0: not measured.
    """

    rate: float
    cpu_ms: float
    start_ms: float
    rerun: float | None
    drain: float


class Running(NamedTuple):
    """A system whose workers have been started. `environment` is for its producer."""

    environment: dict[str, str]
    pids: list[int]
    directories: list[str]
    log: Path


class Starts:
    """Follows the file in which the tasks note their starts."""

    def __init__(self, path: str) -> None:
        self._file, self._rest = os.open(path, os.O_RDONLY), b""
        self._found: dict[str, list[Start]] = {}

    def wait(self, label: str, count: int, seconds: float = common.TIMEOUT) -> list[Start]:
        """Return the starts with this label, or raise TimeoutError if there are fewer than `count`."""
        until = time.monotonic() + seconds
        while len(self._found.get(label, ())) < count:
            if time.monotonic() > until:
                raise TimeoutError(f"{len(self._found.get(label, ()))} of {count} tasks {label!r} have started after {seconds:g} s")
            time.sleep(0.05)
            *lines, self._rest = (self._rest + os.read(self._file, 1 << 24)).split(b"\n")
            for name, sent, at, pid in map(bytes.split, lines):
                self._found.setdefault(name.decode(), []).append(Start(float(sent), float(at), int(pid)))
        return self._found[label]


def produce(scale: float, pids: Callable[[], set[int]], only_rate: bool) -> Figures:
    """Measure the system that the environment names."""
    application = importlib.import_module(APP)
    starts, count = Starts(application.settings["starts"]), max(1, round(TASKS * scale / PRODUCERS))

    def send(label: str, times: int = 1, seconds: float = 0.0) -> None:
        for _ in range(times):
            application.enqueue(label, time.monotonic(), seconds)

    sent, until = 0, time.monotonic() + common.TIMEOUT
    while not sent or len({start.pid for start in starts.wait("warm", sent)}) < 3:
        if time.monotonic() > until:
            raise TimeoutError("not all workers take tasks")
        send("warm", 200, 0.02)
        sent += 200
    singles = 1 if only_rate else max(5, round(SINGLES * scale))
    for _ in range(singles):
        time.sleep(0.05)
        send("single")
    latency = statistics.median(start.at - start.sent for start in starts.wait("single", singles))

    processes = pids()
    used, began = hosts.processor_seconds(processes), time.monotonic()
    with ThreadPoolExecutor(PRODUCERS) as pool:
        list(pool.map(send, ["many"] * PRODUCERS, [count] * PRODUCERS))
    many = starts.wait("many", count * PRODUCERS)
    used, took = hosts.processor_seconds(processes) - used, max(start.at for start in many) - began

    drain = 0.0
    if not only_rate and application.settings["system"] not in WITH_CHILDREN:
        workers = {start.pid for start in starts.wait("warm", sent)}
        for pid in workers:
            os.kill(pid, signal.SIGSTOP)
        with ThreadPoolExecutor(FILLERS) as pool:
            list(pool.map(send, ["backlog"] * count * PRODUCERS))
        began = time.monotonic()
        for pid in workers:
            os.kill(pid, signal.SIGCONT)
        backlog = starts.wait("backlog", count * PRODUCERS)
        drain = len(backlog) / (max(start.at for start in backlog) - began)

    rerun = None
    if not only_rate:
        send("slow", seconds=5.0)
        os.kill(starts.wait("slow", 1)[0].pid, signal.SIGKILL)
        killed = time.monotonic()
        with contextlib.suppress(TimeoutError):
            rerun = starts.wait("slow", 2, patience(scale))[1].at - killed
    return Figures(len(many) / took, 1e3 * used / len(many), 1e3 * latency, rerun, drain)


def patience(scale: float) -> float:
    return max(3.0, PATIENCE * min(1.0, scale))


def producer(scale: float) -> None:
    """Run in a process of its own, which reads the ids of the others from its input."""
    application, others = importlib.import_module(APP), json.loads(input())
    directories = [Path(each) for each in others["directories"]]
    with application.app if application.settings["system"].startswith("coterie") else contextlib.nullcontext():
        figures = produce(
            scale, lambda: hosts.with_descendants([os.getpid(), *others["pids"], *map(node_of, directories)]), others["only_rate"]
        )
        print(json.dumps(figures), flush=True)


@contextlib.contextmanager
def running(system: str, nodes: int = 3, imports: Path | None = None) -> Iterator[Running]:
    """Start the servers of a system, and three workers."""
    with tempfile.TemporaryDirectory(prefix="tasks-") as name, contextlib.ExitStack() as stack:
        home = Path(name)
        (home / "starts").touch()
        log = stack.enter_context((home / "log").open("wb"))
        settings: dict[str, Any] = {"system": system, "starts": str(home / "starts"), "redis": free_address()}
        configs = hosts.three_hosts(home)
        if nodes == 1:
            configs = [configs[0] | {"seeds_csv": "", "bootstrap_expect": 1}] * 3
        if system == "celery-coterie":
            secret = new_secret()
            configs = [config | {"secret": secret} for config in configs]
        directories = [config["data_dir"] for config in configs[:nodes]] if "coterie" in system else []
        pids: list[int] = []

        def environment(config: dict[str, Any]) -> dict[str, str]:
            return os.environ | {VARIABLE: json.dumps(settings | {"config": config})} | common.importing(imports)

        def start(command: list[str], config: dict[str, Any]) -> None:
            process = subprocess.Popen(
                command, env=environment(config), stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True
            )
            stack.enter_context(process)
            stack.callback(kill_group, process.pid)
            pids.append(process.pid)

        for directory in directories:
            stack.callback(hosts.kill_node, Path(directory))
        if not directories:
            host, port = settings["redis"].split(":")
            synced = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
            start(["redis-server", "--bind", host, "--port", port, "--dir", name, *synced], {})
            wait_for_port(host, int(port))
        for number, config in enumerate(configs):
            start([sys.executable, "-m", *(part.format(number=number) for part in WORKERS[system])], config)
        yield Running(environment(configs[0] | {"worker": False}), pids, directories, home / "log")


def measure(system: str, scale: float, only_rate: bool = False, imports: Path | None = None) -> Figures:
    """Start a system, and measure it.

    Args:
        only_rate: Measure only `rate` and `cpu_ms`, which is much quicker.
        imports: See `common.importing`.
    """
    with running(system, imports=imports) as started:
        done = subprocess.run(
            [sys.executable, "-m", "benchmarks.tasks", "--follower", "producer", "--scale", str(scale)],
            env=started.environment,
            input=json.dumps({"pids": started.pids, "directories": started.directories, "only_rate": only_rate}),
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{system} failed. Its workers:\n{started.log.read_text()[-2000:]}\nIts producer:\n{done.stderr[-2000:]}")
        return Figures(*json.loads(done.stdout.splitlines()[-1]))


def kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def wait_for_port(host: str, port: int) -> None:
    until = time.monotonic() + common.TIMEOUT
    while time.monotonic() < until:
        with contextlib.suppress(ConnectionRefusedError), socket.create_connection((host, port)):
            return
        time.sleep(0.05)
    raise TimeoutError(f"the server does not listen on port {port}")


def installed(system: str) -> bool:
    package = system.partition("-")[0]
    if system == "celery-coterie":
        return importlib.util.find_spec(package) is not None
    return package == "coterie" or all([shutil.which("redis-server"), *map(importlib.util.find_spec, (package, "redis"))])


def in_children(found: dict[str, Figures]) -> list[rows.Row]:
    ours, peer = found.get("coterie-children"), found.get("celery-prefork")
    return [rows.ratio("tasks in child processes", ours.rate, "/s", "Celery's prefork pool", peer.rate, 1.0)] if ours and peer else []


def as_broker(found: dict[str, Figures]) -> list[rows.Row]:
    ours, peer = found.get("celery-coterie"), found.get("celery")
    if not (ours and peer):
        return []
    return [
        rows.ratio("Celery's tasks", ours.rate, "/s", "on Redis", peer.rate, 1.0),
        rows.ratio("Celery's backlog", ours.drain, "/s", "on Redis", peer.drain, 2.0),
        rows.ratio("Celery's delay to start, p50", ours.start_ms, "ms", "on Redis", peer.start_ms, 1.7, at_least=False),
    ]


def medians(rounds: list[Figures]) -> Figures:
    """Return the median of each figure, or None for one that a round lacks."""
    found: list[Any] = [None if None in each else statistics.median(each) for each in zip(*rounds, strict=True)]
    return Figures(*found)


def targets(found: dict[str, Figures], waited: float) -> list[rows.Row]:
    if "coterie" not in found:
        return []
    ours, peer = found["coterie"], found.get("dramatiq")
    what = "a task starts again after SIGKILL" + (", more than" if ours.rerun is None else "")
    rerun = rows.absolute(what, waited if ours.rerun is None else ours.rerun, "s", 1.0, at_least=False)
    if peer is None:
        return [rerun]
    return [
        rows.ratio("tasks", ours.rate, "/s", "Dramatiq", peer.rate, 1.5),
        rows.ratio("enqueue to start, p50", ours.start_ms, "ms", "Dramatiq", peer.start_ms, 1.0, at_least=False),
        rerun,
    ]


def main() -> None:
    parser = common.parser()
    parser.add_argument("--systems", type=lambda text: text.split(","), default=list(TITLES))
    parser.add_argument("--rounds", type=int, default=1, help="the systems take turns, and the figures are medians")
    options = parser.parse_args()
    if unknown := set(options.systems) - set(TITLES):
        parser.error(f"unknown systems {sorted(unknown)}: give some of {', '.join(TITLES)}")
    if options.follower:
        producer(options.scale)
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no worker is left
    systems = [system for system in options.systems if installed(system)]
    rounds = [{system: measure(system, options.scale) for system in systems} for _ in range(max(1, options.rounds))]
    found = {system: medians([each[system] for each in rounds]) for system in systems}
    waited = patience(options.scale)
    table = [["tasks", "per second", "out of a backlog", "processor time each", "enqueue to start", "runs again after SIGKILL"]]
    for system in options.systems:
        if (one := found.get(system)) is None:
            table.append([TITLES[system], "not installed"])
            continue
        rerun = f"not within {waited:g} s" if one.rerun is None else f"{one.rerun:.2f} s"
        drain = rows.number(one.drain) if one.drain else ""
        table.append([TITLES[system], rows.number(one.rate), drain, f"{one.cpu_ms:.2f} ms", f"{one.start_ms:.1f} ms", rerun])
    rows.report(targets(found, waited) + in_children(found) + as_broker(found), table)


if __name__ == "__main__":
    main()

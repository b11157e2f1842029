"""The parts of `benchmarks.bursts`. Each starts one system, and returns a function for each of its figures.

Every system has a process of this module, which imports that system's version of the library and sends the load.
It first prints the names of its figures. Then it answers each line `[figure, seconds]` with the result of one burst.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import coterie
from benchmarks import hosts, keys, restate_peer, sites, task_app, tasks
from benchmarks.common import TIMEOUT
from tests.support.ports import free_entry
from tests.support.waiting import eventually

LIBRARY = Path(coterie.__file__).resolve().parents[1]
BACKLOG = 2000  # tasks or tells for each second of a burst
READ_KEYS = 200  # that a burst of reads visits in turn
OPERATIONS = {  # the operation of `load_app`, and its callers
    "named_asks": ("named ask", 16),
    "async_tasks": ("async task with its result", 1000),
    "publish": ("publish", 1),
    "publishes": ("publish", 256),
    "put": ("put", 16),
    "get": ("get", 16),
    "locks": ("lock and release", 16),
    "cache_put": ("cache put", 16),
    "cache_get": ("cache get", 16),
}

Bursts = dict[str, Callable[[float], float]]  # each function takes the seconds of its burst


class Part(NamedTuple):
    """Figures that share their running systems. `start` takes "coterie" or another system's name."""

    start: Callable[[str, contextlib.ExitStack], Bursts]
    peer: str = ""
    has_peer: Callable[[], bool] = lambda: False
    ceiling: str = ""  # a system that does only the unavoidable work


def repeat(call: Callable[[], object], seconds: float, threads: int = 1) -> int:
    """Let each thread call a function until the time is over, and return the number of calls."""
    until = time.monotonic() + seconds

    def loop(_: int) -> int:
        count = 0
        while not count or time.monotonic() < until:
            call()
            count += 1
        return count

    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(loop, range(threads)))


def median_of(measure: Callable[[], float], seconds: float) -> float:
    found: list[float] = []
    repeat(lambda: found.append(measure()), seconds)
    return statistics.median(found)


def median_us(call: Callable[[str], object], names: list[str], expected: object, seconds: float) -> float:
    """Return the median time of a call for one key after another, and check each result."""
    turns = itertools.cycle(names)

    def measure() -> float:
        name = next(turns)
        began = time.perf_counter()
        found = call(name)
        took = time.perf_counter() - began
        if found != expected:
            raise RuntimeError(f"the call for {name} returned {found!r} instead of {expected!r}")
        return 1e6 * took

    return median_of(measure, seconds)


def lead_from_first_host(cluster: coterie.Cluster) -> None:
    """Give all systems the same leader. A producer beside a follower has a longer path."""

    def leads() -> bool:
        with contextlib.suppress(coterie.CoterieError):
            if cluster.status().leader_id == "n1":
                return True
            cluster.transfer("n1")
        return False

    eventually(leads, "the producer's node leads", TIMEOUT)


def start_tasks(nodes: int, system: str, stack: contextlib.ExitStack) -> Bursts:
    os.environ.update(stack.enter_context(tasks.running(system, nodes)).environment)
    importlib.reload(task_app)  # it takes its system from the environment
    if system == "coterie":
        lead_from_first_host(stack.enter_context(task_app.app))
    starts = tasks.Starts(task_app.settings["starts"])
    labels = map(str, itertools.count())

    def send(label: str, count: int, seconds: float = 0.0) -> None:
        with ThreadPoolExecutor(tasks.FILLERS) as pool:
            list(pool.map(lambda _: task_app.enqueue(label, time.monotonic(), seconds), range(count)))

    def wake_workers() -> set[int]:
        """Return the workers once each has run a task. Those of Dramatiq poll rarely after a pause."""
        workers: set[int] = set()

        def all_work() -> bool:
            label = next(labels)
            send(label, 48, 0.02)
            workers.update(start.pid for start in starts.wait(label, 48))
            return len(workers) == 3

        eventually(all_work, "all workers take tasks", TIMEOUT)
        return workers

    def started_per_second(label: str, count: int, began: float) -> float:
        return count / (max(start.at for start in starts.wait(label, count)) - began)

    def rate(seconds: float) -> float:
        wake_workers()
        label = next(labels)
        began = time.monotonic()
        count = repeat(lambda: task_app.enqueue(label, time.monotonic(), 0.0), seconds, tasks.PRODUCERS)
        return started_per_second(label, count, began)

    def drain(seconds: float) -> float:
        label = next(labels)
        count = max(1, round(BACKLOG * seconds))
        with contextlib.ExitStack() as paused:
            for pid in wake_workers():
                os.kill(pid, signal.SIGSTOP)
                paused.callback(os.kill, pid, signal.SIGCONT)
            send(label, count)
            began = time.monotonic()
        return started_per_second(label, count, began)

    wake_workers()
    return {"rate": rate, "drain": drain}


def start_celery(system: str, stack: contextlib.ExitStack) -> Bursts:
    from benchmarks import celery_host  # only this part needs Celery

    os.environ.update(stack.enter_context(celery_host.running(system)))
    url = os.environ[celery_host.URL]
    celery_host.app.conf.update(broker_url=url, result_backend=url)
    delay = celery_host.negate.delay

    def loop_ms(seconds: float) -> float:
        results = []
        began = time.monotonic()
        while not results or time.monotonic() < began + seconds:
            results.append(delay(1))
        took = time.monotonic() - began
        for result in results:
            result.get(TIMEOUT)
        return 1e3 * took / len(results)

    def round_trip() -> None:
        delay(1).get(TIMEOUT)

    round_trip()
    return {"loop_ms": loop_ms, "round_ms": partial(median_of, partial(celery_host.milliseconds, round_trip))}


def start_keys(system: str, stack: contextlib.ExitStack) -> Bursts:
    home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keys-")))
    target = (keys.start_coterie if system == "coterie" else keys.start_restate)(home, stack)
    rng = random.Random(0)
    numbers = itertools.count()

    def any_key() -> str:
        return f"device{rng.randrange(keys.KEYS)}"

    def asks(seconds: float) -> float:
        began = time.monotonic()
        return repeat(lambda: target.ask(any_key(), "count", 1), seconds, keys.THREADS) / (time.monotonic() - began)

    def tells(seconds: float) -> float:
        marks = home / f"told{next(numbers)}"
        began = time.monotonic()
        count = repeat(lambda: target.tell(any_key(), "report", str(marks)), seconds, keys.THREADS)
        keys.await_marks(marks, count)
        return count / (time.monotonic() - began)

    def ask_cpu_us() -> float:
        """Return the processor time that the caller, the server and the worker spend during one ask of a new key."""
        pids = [os.getpid(), *target.pids]
        before = hosts.processor_seconds(pids)
        target.ask(f"lone{next(numbers)}", "count", 1)
        return 1e6 * (hosts.processor_seconds(pids) - before)

    ask_ms = partial(median_of, lambda: keys.latency(target, f"new{next(numbers)}-", 1))
    return {"asks": asks, "ask_ms": ask_ms, "ask_cpu_us": partial(median_of, ask_cpu_us), "tells": tells}


def start_state(system: str, stack: contextlib.ExitStack) -> Bursts:
    home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="state-")))
    target = (keys.start_coterie if system == "coterie" else keys.start_restate)(home, stack)
    names = [f"device{number}" for number in range(READ_KEYS)]
    for name in names:
        target.ask(name, "count", 7)
    return {"state_us": partial(median_us, target.state, names, 7)}


def start_cache(nodes: int, system: str, stack: contextlib.ExitStack) -> Bursts:
    from benchmarks import django_caches  # only these parts need Django

    cache = django_caches.start(system, nodes, stack)
    names = [f"key{number}" for number in range(READ_KEYS)]
    value = "x" * 200

    def put(name: str) -> None:
        cache.set(name, value, 86_400)

    for name in names:
        put(name)
    return {"get_us": partial(median_us, cache.get, names, value), "set_us": partial(median_us, put, names, None)}


def start_operations(nodes: int, _: str, stack: contextlib.ExitStack) -> Bursts:
    site = stack.enter_context(sites.running(nodes, LIBRARY))

    def rate(operation: str, callers: int, seconds: float) -> float:
        return float(site.caller("throughput", operation=operation, callers=callers, seconds=seconds))

    for name in ("put", "cache_put"):  # so that each read finds a value
        rate(*OPERATIONS[name], 0.0)
    bursts: Bursts = {name: partial(rate, *load) for name, load in OPERATIONS.items()}
    bursts["key_backlog"] = lambda seconds: float(site.caller("backlog", count=max(1, round(BACKLOG * seconds))))
    return bursts


def start_readme(_: str, stack: contextlib.ExitStack) -> Bursts:
    program = (LIBRARY / "README.md").read_text().split("```python\n")[1].split("```")[0]

    def program_s(_: float) -> float:
        with tempfile.TemporaryDirectory(prefix="readme-") as home:
            Path(home, "first.py").write_text(program)
            environment = os.environ | {"PYTHONPATH": str(LIBRARY), "COTERIE_HOSTS": free_entry(), "COTERIE_DATA": f"{home}/data"}
            began = time.monotonic()
            done = subprocess.run([sys.executable, "first.py"], cwd=home, env=environment, stdout=subprocess.PIPE, check=True)
            took = time.monotonic() - began
            hosts.kill_node(Path(home, "data"))
        if done.stdout.split() != [b"300", b"True"]:
            raise RuntimeError(f"the README's first program printed {done.stdout!r}")
        return took

    return {"program_s": program_s}


def start_commands(system: str, stack: contextlib.ExitStack) -> Bursts:
    """Time commands from start to exit. The system "python" only starts the interpreter."""
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="commands-"))
    os.environ.update(PYTHONPATH=str(LIBRARY), COTERIE_HOSTS=free_entry(), COTERIE_DATA=f"{home}/data", PYTHONDONTWRITEBYTECODE="")
    program = [sys.executable, "-m", "coterie"] if system == "coterie" else [sys.executable, "-c", "pass"]

    def command_ms(*words: str) -> float:
        began = time.perf_counter()
        subprocess.run([*program, *words], cwd=home, stdout=subprocess.DEVNULL, check=True)
        return 1e3 * (time.perf_counter() - began)

    if system == "coterie":
        stack.enter_context(restate_peer.process_group([*program, "run"], cwd=home))
        command_ms("status", "--wait", "60s")
    return {f"{name}_ms": partial(median_of, partial(command_ms, name)) for name in ("status", "members")}


PARTS = {
    "tasks1": Part(partial(start_tasks, 1), "dramatiq", partial(tasks.installed, "dramatiq")),
    "tasks3": Part(partial(start_tasks, 3), "dramatiq", partial(tasks.installed, "dramatiq")),
    "celery": Part(start_celery, "redis", partial(tasks.installed, "celery")),
    "keys": Part(start_keys, "restate", restate_peer.is_installed),
    "state": Part(start_state, "restate", restate_peer.is_installed),
    "cache1": Part(partial(start_cache, 1), "redis", partial(tasks.installed, "django")),
    "cache3": Part(partial(start_cache, 3), "redis", partial(tasks.installed, "django"), ceiling="relay"),
    "operations1": Part(partial(start_operations, 1)),
    "operations3": Part(partial(start_operations, 3)),
    "readme": Part(start_readme),
    "commands": Part(start_commands, "python", lambda: True),
}


def main() -> None:
    part, system = sys.argv[1:]
    with contextlib.ExitStack() as stack:
        bursts = PARTS[part].start(system, stack)
        print(json.dumps(list(bursts)), flush=True)
        for line in sys.stdin:
            figure, seconds = json.loads(line)
            print(bursts[figure](seconds), flush=True)


if __name__ == "__main__":
    main()

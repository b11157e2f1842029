"""Celery's defaults on one host, beside a Redis that syncs every write. `python -m benchmarks.celery_host [--rounds 3]`.

One worker has four children, and results are stored. The systems take turns. It needs `celery[redis]` and `redis-server`.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

from celery import Celery, chord, group

from benchmarks import common, rows, tasks
from tests.support.ports import free_address

MODULE = "benchmarks.celery_host"
URL = "BENCHMARK_URL"
TASKS = 500
SINGLES = 60
TARGETS = {  # the highest ratio to Redis
    "one delay, on an idle queue": 1.5,
    "delay and get": 1.5,
    "each delay of a loop": 1.5,
    "each task of a group, until delay returns": 0.8,
    "each task of a chord, until its result": 1.0,
}

app = Celery("benchmark", broker=os.environ.get(URL), backend=os.environ.get(URL))


@app.task(name="negate")
def negate(number: int) -> int:
    return -number


@app.task(name="add_up")
def add_up(numbers: list[int]) -> int:
    return sum(numbers)


def milliseconds(call: Callable[[], object]) -> float:
    negate.delay(0).get(common.TIMEOUT)  # so the queue is empty
    time.sleep(0.04)
    began = time.perf_counter()
    call()
    return 1e3 * (time.perf_counter() - began)


def produce(scale: float) -> list[float]:
    """Return the figures in the order of `TARGETS`."""
    numbers = range(max(2, round(TASKS * scale)))
    singles = range(max(3, round(SINGLES * scale)))
    results = []  # on Redis, collecting a result costs a request

    def run_chord() -> None:
        assert chord([negate.s(each) for each in numbers])(add_up.s()).get(common.TIMEOUT) == -sum(numbers)

    return [
        statistics.median(milliseconds(lambda: results.append(negate.delay(1))) for _ in singles),
        statistics.median(milliseconds(lambda: negate.delay(1).get(common.TIMEOUT)) for _ in singles),
        milliseconds(lambda: results.extend(map(negate.delay, numbers))) / len(numbers),
        milliseconds(lambda: results.append(group(map(negate.s, numbers)).delay())) / len(numbers),
        milliseconds(run_chord) / len(numbers),
    ]


@contextlib.contextmanager
def running(system: str) -> Iterator[dict[str, str]]:
    """Start a server and a worker, and yield the environment for a producer."""
    with tempfile.TemporaryDirectory(prefix="celery-") as home, contextlib.ExitStack() as stack:
        host, port = (address := free_address()).split(":")
        if system == "redis":
            variables = {URL: f"redis://{address}"}
            server = ["redis-server", "--bind", host, "--port", port, "--dir", home, "--appendonly", "yes", "--appendfsync", "always"]
        else:
            variables = {URL: "coterie://", "COTERIE_HOSTS": address, "COTERIE_DATA": f"{home}/data"}
            server = [sys.executable, "-m", "coterie", "run"]
        env = os.environ | variables | {"C_FORCE_ROOT": "1"}
        for command in (server, [sys.executable, "-m", "celery", "-A", MODULE, "worker", "-c", "4"]):
            process = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True)
            stack.enter_context(process)
            stack.callback(tasks.kill_group, process.pid)
            tasks.wait_for_port(host, int(port))
        yield env


def measure(system: str, scale: float) -> list[float]:
    with running(system) as env:
        producer = [sys.executable, "-m", MODULE, "--follower", "producer", "--scale", str(scale)]
        return json.loads(subprocess.run(producer, env=env, stdout=subprocess.PIPE, check=True).stdout)


def main() -> None:
    parser = common.parser()
    parser.add_argument("--rounds", type=int, default=3, help="the figures are medians")
    options = parser.parse_args()
    if options.follower:
        print(json.dumps(produce(options.scale)), flush=True)
        os._exit(0)  # Redis's backend would unsubscribe from each result
    if not tasks.installed("celery"):
        print(json.dumps({"skipped": "it needs celery[redis] and redis-server"}))
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no worker is left
    rounds = [{system: measure(system, options.scale) for system in ("redis", "coterie")} for _ in range(options.rounds)]

    def median(system: str, row: int) -> float:
        return statistics.median(each[system][row] for each in rounds)

    rows.report(
        rows.ratio(what, median("coterie", row), "ms", "on Redis", median("redis", row), bound, at_least=False)
        for row, (what, bound) in enumerate(TARGETS.items())
    )


if __name__ == "__main__":
    main()

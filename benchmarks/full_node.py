"""Measures one node with a day of results and a backlog, beside the same node when empty. `python -m benchmarks.full_node`.

With `--tasks`, it also gets tasks with delays, keys and priorities, of which a third run and leave a result.
"""

from __future__ import annotations

import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks import common
from benchmarks.rows import Row, info, ratio, report
from coterie import Cluster
from tests.chaos.filling import PATIENCE, Server, add_messages, add_results, anonymous_mebibytes, check_results
from tests.chaos.full import addresses, repeating
from tests.support.waiting import eventually


def echo(text: str) -> str:
    return text


def add_tasks(server: Server, producer: Cluster, count: int) -> None:
    waits = producer.task(echo, name="waits")
    worker = Cluster(data_dir=str(server.directory), node_id="n1")
    runs = worker.task(echo, name="runs", concurrency=32, keep="1d")
    with worker:
        for first in range(0, count // 3, 200):
            with producer.batch(), worker.batch():
                for number in range(first, min(first + 200, count // 3)):
                    waits.using(delay=3600 + number % 5000, priority=number % 5).enqueue("x" * 200)
                    waits.using(key=f"customer {number % 20_000}", priority=number % 5).enqueue("x" * 200)
                    runs.enqueue("x" * 200)
        eventually(lambda: sum(each.succeeded for each in producer.status().tasks) == count // 3, "the tasks have run", within=PATIENCE)


def restart(server: Server, how: int) -> float:
    """Return the seconds from a signal until the next node has taken a write."""
    began = time.monotonic()
    server.stop(how)
    server.start()
    with server.connect():
        return time.monotonic() - began


def measure(server: Server, results: int, messages: int, tasks: int) -> Iterator[Row]:
    server.connect().stop()
    empty_restart = restart(server, signal.SIGTERM)
    memory = [anonymous_mebibytes(server.process.pid)]
    writes = [0.0]

    def watch() -> None:
        began = time.monotonic()
        watcher.queue("other").put(b"x")
        writes.append(time.monotonic() - began)
        memory.append(anonymous_mebibytes(server.process.pid))

    with server.connect() as cluster, server.connect() as watcher, repeating(watch):
        add_results(cluster, range(results))
        add_messages(cluster, range(messages))
        if tasks:
            add_tasks(server, cluster, tasks)
    yield ratio("full node: peak memory", max(memory), "MiB", "empty node", memory[0], 4.0, at_least=False)
    yield info("full node: the longest write while it was filled", 1000 * max(writes), "ms")
    for how in (signal.SIGKILL, signal.SIGTERM):
        yield ratio(f"full node: restart after {how.name}", restart(server, how), "s", "empty node", empty_restart, 2.0, at_least=False)
    with server.connect() as cluster:
        check_results(cluster, range(0, results, 100))
        assert cluster.queue("backlog").length() == messages
        assert cluster.queue("waits").length("waiting", "delayed") == tasks // 3 * 2
    yield info("full node: disk", sum(path.stat().st_blocks for path in server.directory.rglob("*")) >> 11, "MiB")


def main() -> None:
    parser = common.parser()
    parser.add_argument("--results", type=int, default=350_000)
    parser.add_argument("--messages", type=int, default=200_000)
    parser.add_argument("--tasks", type=int, default=0)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    sizes = [int(size * options.scale) for size in (options.results, options.messages, options.tasks)]
    with tempfile.TemporaryDirectory(prefix="full-") as name:
        server = Server(Path(name, "n1"), "--id", "n1", "--bootstrap", "--backlog-size", "1TiB", *addresses())
        server.start()
        try:
            report(list(measure(server, *sizes)))
        finally:
            server.stop()


if __name__ == "__main__":
    main()

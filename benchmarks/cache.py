"""Measures the cache from a follower's host, beside Redis if it is installed. `python -m benchmarks.cache`.

One thread makes one call at a time. Redis gets its protocol over a bare socket, which is faster than through any client library.
Then the thread writes ten times `cache_size`, and the leader must keep its term and bound its memory.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import signal
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.hosts import mebibytes, three_hosts
from benchmarks.rows import Row, absolute, info, report
from coterie import Cluster
from coterie.transport.secret import new_secret
from tests.chaos.filling import Server
from tests.chaos.full import addresses
from tests.support.ports import free_port
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

ROUNDS, CALLS = 5, 1000
VALUE = b"x" * 200
SIZE = 128 << 20  # the default of `cache_size`
FLOODS = ((1 << 20, 1), (100_000, 5), (2000, 250), (100, 1000))  # bytes of a value, and values in a call; each writes a quarter

Calls = dict[str, Callable[[int], object]]


@contextlib.contextmanager
def redis() -> Iterator[Calls]:
    if shutil.which("redis-server") is None:
        yield {}
        return
    port = free_port()
    with subprocess.Popen(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], stdout=subprocess.DEVNULL) as server:
        try:
            with eventually(lambda: _connected(port)) as sock:

                def ask(line: bytes) -> bytes:
                    sock.sendall(line)
                    return sock.recv(4096)

                yield {
                    "put": lambda number: ask(b"SET %d %b EX 300\r\n" % (number, VALUE)),
                    "get": lambda number: ask(b"GET %d\r\n" % number),
                    "incr": lambda _: ask(b"INCR count\r\n"),
                }
        finally:
            server.kill()


def _connected(port: int) -> socket.socket | None:
    with contextlib.suppress(OSError):
        return socket.create_connection(("127.0.0.1", port))
    return None


def median_us(call: Callable[[int], object], count: int) -> float:
    times = []
    for number in range(count):
        began = time.perf_counter()
        call(number)
        times.append(time.perf_counter() - began)
    return 1e6 * statistics.median(times)


def latencies(follower: Cluster, scale: float) -> Iterator[Row]:
    values, counts = follower.cache("values", bytes), follower.cache("counts", int)
    ours: Calls = {
        "put": lambda number: values.put(str(number), VALUE, ttl=300),
        "get": lambda number: values.get(str(number)),
        "incr": lambda _: counts.incr("count"),
    }
    count = max(10, int(CALLS * min(scale, 1)))
    with redis() as theirs:
        for what, call in ours.items():
            rounds = [[median_us(each, count) for each in (call, theirs.get(what)) if each] for _ in range(max(1, round(ROUNDS * scale)))]
            figure, *baseline = map(statistics.median, zip(*rounds, strict=True))
            row = info(f"cache: {what} from a follower's host", figure, "µs")
            yield row._replace(beside="Redis, bare socket", baseline=baseline[0]) if baseline else row
    assert values.get("0") == VALUE


def flood(follower: Cluster, size: int, leader_pid: int) -> Iterator[Row]:
    """Write ten times the size, counted as the cache counts it."""
    cache, before, idle = follower.cache("flood", bytes), follower.status(), mebibytes(leader_pid, "VmRSS")
    for length, batch in FLOODS:
        value = bytes(length)
        for first in range(0, 10 * size // len(FLOODS) // (length + 400), batch):
            cache.put_many({f"{length}/{number}": value for number in range(first, first + batch)}, ttl=300)
    after = follower.status()
    assert after.cache is not None and after.cache.evictions and after.cache.used <= size, after.cache
    yield absolute("cache: elections while ten times cache_size is written", after.term - before.term, "", 0, at_least=False)
    growth = (mebibytes(leader_pid, "VmHWM") - idle) / (size >> 20)
    yield info(f"cache: peak growth of the leader's memory, with cache_size {size >> 20} MiB", growth, "× cache_size")


def handover(leader: Cluster, follower: Cluster) -> Iterator[Row]:
    keys, began = leader.status().cache.keys, time.perf_counter()
    leader.transfer()
    follower.cache("counts", int).incr("count", timeout=60)
    yield info(f"cache: handover of {keys:,} keys", time.perf_counter() - began, "s")
    kept = follower.status().cache.keys / keys  # the increment evicts a few
    yield absolute("cache: keys that the handover has kept", 100 * kept, "%", 99.9)


def save(directory: Path, scale: float) -> Iterator[Row]:
    """Time the stop of a single node, which saves its cache."""
    batches = max(1, int(150 * min(scale, 1)))
    server = Server(directory, "--id", "n1", "--bootstrap", *addresses())
    stops = []
    for count in (0, batches, 0):  # the last start only shows that the keys were saved
        server.start()
        try:
            with server.connect() as cluster:
                cache = cluster.cache("saved", bytes)
                for batch in range(count):
                    cache.put_many({f"{batch}/{number}": bytes(300) for number in range(1000)})
                cache.delete("absent")  # it waits until a saved cache is loaded
                found = cluster.status().cache
        finally:
            began = time.perf_counter()
            server.stop(signal.SIGTERM)
        stops.append(time.perf_counter() - began)
    assert found.keys == 1000 * batches, found
    row = info(f"cache: stop of a node that saves {found.used >> 20} MiB in {found.keys:,} keys", stops[1], "s")
    yield row._replace(beside="empty cache", baseline=stops[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    size, secret = max(2 << 20, int(SIZE * min(scale, 1))), new_secret()
    with tempfile.TemporaryDirectory(prefix="cache-") as directory, contextlib.ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        hosts = {each["node_id"]: Cluster(**each, secret=secret, cache_size=size) for each in three_hosts(Path(directory))}
        list(pool.map(stack.enter_context, hosts.values()))
        leader = eventually(lambda: (status := hosts["n1"].status()).may_fail and status.leader_id)
        follower = next(host for name, host in hosts.items() if name != leader)
        rows = [*latencies(follower, scale), *flood(follower, size, node_of(Path(directory, leader))), *handover(hosts[leader], follower)]
        follower.cache("flood").clear()
    with tempfile.TemporaryDirectory(prefix="cache-") as directory:
        rows += save(Path(directory, "n1"), scale)
    report(rows)


if __name__ == "__main__":
    main()

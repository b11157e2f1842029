"""Measures maps and locks on three nodes, beside etcd if it is installed. `python -m benchmarks.maps`.

Both are used from asyncio, as an application would: `AsyncMap` here, and grpcio with etcd. Figures are medians of rounds in which both take turns.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import statistics
import subprocess
import tempfile
import time
import timeit
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks import node as nodes
from benchmarks import publish
from benchmarks.rows import Row, absolute, info, ratio, report
from coterie.locks import Lock, Locks
from coterie.maps import AsyncMap, Map, Maps
from tests.support.ports import free_port

ROUNDS = 5
IN_FLIGHT = {1: 200, 256: 20_000}  # {requests in flight: number of requests in a round}
KEYS = 1_000
VALUE = "x" * 100
ETCD_START = 30.0  # seconds

Call = Callable[[int], Awaitable[Any]]
Calls = dict[str, Call]  # by what they do
Figures = dict[tuple[str, int], dict[str, float]]  # by what the calls do, and how many are in flight


async def drive(call: Call, in_flight: int, count: int) -> dict[str, float]:
    """Keep `in_flight` calls open, and measure them."""
    numbers, times = iter(range(count)), []

    async def work() -> None:
        for number in numbers:
            began = time.perf_counter()
            await call(number)
            times.append(time.perf_counter() - began)

    began = time.perf_counter()
    await asyncio.gather(*(work() for _ in range(in_flight)))
    rate = count / (time.perf_counter() - began)
    return {"rate": rate, "p50_ms": sorted(times)[len(times) // 2] * 1e3}


async def measure(texts: AsyncMap[str], scale: float) -> tuple[Figures, Figures]:
    """Return the figures of a map, and those of etcd."""
    ours: Calls = {
        "put": lambda number: texts.put(str(number % KEYS), VALUE),
        "linearizable get": lambda number: texts.get(str(number % KEYS)),
    }
    async with etcd() as theirs:
        rounds: dict[tuple[bool, str, int], list[dict[str, float]]] = defaultdict(list)
        systems = (ours, theirs) if theirs else (ours,)
        for calls in systems:
            await drive(calls["put"], 64, KEYS)
        for _, (in_flight, count), what, calls in product(range(max(1, round(ROUNDS * scale))), IN_FLIGHT.items(), ours, systems):
            figures = await drive(calls[what], in_flight, max(in_flight, int(count * min(scale, 1))))
            rounds[calls is theirs, what, in_flight].append(figures)
    medians: tuple[Figures, Figures] = {}, {}
    for (of_etcd, what, in_flight), found in rounds.items():
        medians[of_etcd][what, in_flight] = {name: statistics.median(figures[name] for figures in found) for name in found[0]}
    return medians


# -- etcd -------------------------------------------------------------------------------------------------------------------------


def _field(number: int, data: bytes) -> bytes:
    """Encode a field of a protobuf message with fewer than 128 bytes."""
    return bytes([number << 3 | 2, len(data)]) + data


@asynccontextmanager
async def etcd() -> AsyncIterator[Calls]:
    """Run three servers of etcd, and yield the calls. Yields {} if it is not installed."""
    import grpc

    program = shutil.which("etcd")
    if program is None:
        yield {}
        return
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="etcd-")))
        ports = {name: (free_port(), free_port()) for name in ("n1", "n2", "n3")}
        cluster = ",".join(f"{name}=http://127.0.0.1:{peer}" for name, (_, peer) in ports.items())
        for name, (client, peer) in ports.items():
            here = {
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
            }
            urls = [f"--{option}=http://127.0.0.1:{port}" for option, port in here.items()]
            server = subprocess.Popen(
                [program, f"--name={name}", f"--data-dir={directory / name}", f"--initial-cluster={cluster}", *urls],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            stack.callback(server.wait)
            stack.callback(server.kill)
        async with grpc.aio.insecure_channel(f"127.0.0.1:{ports['n1'][0]}") as channel:
            put, get = (channel.unary_unary(f"/etcdserverpb.KV/{method}") for method in ("Put", "Range"))
            until = time.monotonic() + ETCD_START
            while True:
                try:
                    await put(_field(1, b"key") + _field(2, VALUE.encode()), timeout=1)
                    break
                except grpc.RpcError:
                    if time.monotonic() > until:
                        raise
            yield {
                "put": lambda number: put(_field(1, b"%d" % (number % KEYS)) + _field(2, VALUE.encode())),
                "linearizable get": lambda number: get(_field(1, b"%d" % (number % KEYS))),
            }


# -- coterie ----------------------------------------------------------------------------------------------------------------------


def rows(trio: publish.Trio, scale: float) -> Iterator[Row]:
    ref = trio.leader.cluster
    texts: AsyncMap[str] = Maps(lambda: ref, AsyncMap).get("benchmark", str)
    ours, theirs = asyncio.run(measure(texts, scale))
    for (what, in_flight), figures in ours.items():
        title = f"{what}, {in_flight} in flight"
        if in_flight == 1:
            yield info(f"{title}, p50", figures["p50_ms"], "ms")
            if theirs:
                yield info(f"etcd: {title}, p50", theirs[what, in_flight]["p50_ms"], "ms")
        elif theirs:
            yield ratio(title, figures["rate"], "/s", "etcd", theirs[what, in_flight]["rate"], 3.0 if what == "put" else 2.0)
        else:
            yield info(title, figures["rate"], "/s")
    plain: Map[str] = Maps(lambda: ref, Map).get("benchmark", str)
    assert plain.view["1"] == VALUE
    reads = 1_000_000
    yield absolute("view", reads / min(timeit.repeat(lambda: plain.view["1"], number=reads, repeat=3)), "/s", 1_000_000)
    count = max(50, int(500 * scale))
    for child in trio.children:
        assert child.ask(f"watch {count}") == "watching"
    numbers: Map[int] = Maps(lambda: ref, Map).get("times", int)
    for _ in range(count):
        numbers.put("now", time.monotonic_ns())
    slowest = max((json.loads(child.receive()) for child in trio.children), key=lambda figures: float(figures["p50_ms"]))
    yield info("from `put` to the watch on the slower follower, p50", slowest["p50_ms"], "ms")
    lock, took = Lock(Locks(lambda: ref, "n1"), "benchmark", None, 10.0), []
    for _ in range(count):
        began = time.perf_counter()
        with lock:
            pass
        took.append(time.perf_counter() - began)
    yield info("lock and unlock, p50", sorted(took)[count // 2] * 1e3, "ms")


def main() -> None:
    options = nodes.parser().parse_args()
    with publish.Trio(options) as trio:
        report(list(rows(trio, options.scale)))


if __name__ == "__main__":
    main()

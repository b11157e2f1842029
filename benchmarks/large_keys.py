"""Measures the memory of a node and a worker while many large keys have mail.

Run it with `python -m benchmarks.large_keys`. It needs Linux. Each trial has a new worker, which finds all messages waiting.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from coterie import AsyncClusterActor, Cluster
from coterie.testing import FREE_PORT
from tests.support.processes.nodes import node_of

CALL_TIME: Final = 0.5  # seconds


class Chat(AsyncClusterActor[str]):
    async def write(self, text: str) -> None:
        await asyncio.sleep(CALL_TIME)
        self.state = text

    async def read(self) -> None:
        await asyncio.sleep(CALL_TIME)

    async def consult(self, keys: list[int]) -> None:
        await asyncio.gather(*(self.node.actor_named("chat", Chat, key=key).ask(Chat.read) for key in keys))


def connect(data_dir: str) -> Cluster:
    addresses: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
    return Cluster(node_id="n1", bootstrap=True, data_dir=data_dir, request_timeout=60, **addresses)


def anonymous_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) >> 10


@contextlib.contextmanager
def worker_of(data_dir: str) -> Iterator[int]:
    with subprocess.Popen([sys.executable, "-m", "benchmarks.large_keys", "--worker", data_dir], stdin=subprocess.PIPE) as worker:
        yield worker.pid


def drain(cluster: Cluster, data_dir: str, trial: str) -> None:
    """Run a worker until no message waits, and print the peaks."""
    node = node_of(Path(data_dir))
    node_peak = worker_peak = 0
    began = time.monotonic()
    with worker_of(data_dir) as worker:
        while True:
            for _ in range(20):
                time.sleep(0.05)
                node_peak = max(node_peak, anonymous_mib(node))
                worker_peak = max(worker_peak, anonymous_mib(worker))
            if not cluster.status().actors[0].waiting:
                break
    print(f"{trial}: node {node_peak} MiB, worker {worker_peak} MiB, {time.monotonic() - began:.0f} s", flush=True)


def measure(keys: int, size: int) -> None:
    with tempfile.TemporaryDirectory() as data_dir, connect(data_dir) as cluster:
        with worker_of(data_dir):  # it registers the class
            chats = [cluster.actor_named("chat", Chat, key=key) for key in range(keys)]
        for chat in chats:
            chat.tell(Chat.write, "x" * size)
        drain(cluster, data_dir, "each key stores a large message")
        for chat in chats:
            chat.tell(Chat.read)
        drain(cluster, data_dir, "each key loads its state")
        for key in range(keys // 2):
            chats[key].tell(Chat.consult, [key + keys // 2])
        drain(cluster, data_dir, "half of the keys ask the other half")
        chats[0].tell(Chat.consult, list(range(1, keys)))
        drain(cluster, data_dir, "one key asks all the others")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_keys", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=400)
    parser.add_argument("--size", type=int, default=500_000, help="bytes of each state")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.worker is None:
        measure(given.keys, given.size)
        return
    with connect(given.worker) as cluster:
        cluster.register(Chat, name="chat", each="key")
        sys.stdin.read()


if __name__ == "__main__":
    main()

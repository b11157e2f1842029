"""The node, the worker and the sender of `benchmarks.calls`. Each records the Python calls of all its threads.

Another version's Python may run this file, so it imports only the public interface. Each line of input gets one line of JSON.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from coterie import AsyncClusterActor, Cluster, cli

TIMEOUT = 60.0
CONCURRENCY = 256

_called: list[CodeType] = []  # a list, because threads can append to it without a lock


@dataclass
class Add:
    reason: str
    step: int


@dataclass
class Total:
    count: int = 0


class Tally(AsyncClusterActor[Total]):
    async def on_receive(self, message: Add) -> int:
        self.state.count += message.step
        return self.state.count


def record(frame: FrameType, event: str, argument: object) -> None:
    # A trace function that returns None gets no events for lines and returns.
    _called.append(frame.f_code)


def take_counts() -> Counter[str]:
    """Return the calls of each function since the last time."""
    called = _called.copy()
    _called.clear()
    counts: Counter[str] = Counter()
    for code, count in Counter(called).items():
        file = "/".join(Path(code.co_filename).parts[-3:])
        counts[f"{code.co_qualname}  {file}:{code.co_firstlineno}"] += count
    return counts


def ask_keys(cluster: Cluster, keys: list[str], threads: int, with_ids: bool) -> int:
    """Ask each key, and return the sum of the answers."""

    def ask_each(share: list[str]) -> int:
        total = 0
        for key in share:
            message_id = os.urandom(8).hex() if with_ids else None
            total += cluster.actor_named("tally", Tally, key=key).ask(Add("visit", 1), timeout=TIMEOUT, message_id=message_id)
        return total

    # Each thread gets one job, so that the pool adds no calls to an ask.
    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(ask_each, [keys[first::threads] for first in range(threads)]))


def serve(cluster: Cluster | None) -> None:
    sys.settrace(None)  # this thread belongs to the benchmark
    for line in sys.stdin:
        request = json.loads(line)
        answer = ask_keys(cluster, **request) if cluster is not None and request else take_counts()
        print(json.dumps(answer), file=sys.__stdout__, flush=True)


def main(role: str, settings: dict[str, Any]) -> None:
    sys.stdout = sys.stderr  # the node prints too
    threading.settrace(record)
    if role == "node":
        threading.Thread(target=serve, args=(None,), daemon=True).start()
        sys.settrace(record)
        cli.main(["run", "--hosts", settings["hosts"], "--data", settings["data_dir"]])
        return
    with Cluster(**settings) as cluster:
        if role == "worker":
            cluster.register(Tally, name="tally", each="key", concurrency=CONCURRENCY)
        serve(cluster)


if __name__ == "__main__":
    main(sys.argv[1], json.loads(sys.argv[2]))

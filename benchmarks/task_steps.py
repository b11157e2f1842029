"""Counts the threads and instances of calls whose steps wait for a limited task.

Run it with `python -m benchmarks.task_steps`. One process has the node, the actors and the task.
"""

from __future__ import annotations

import argparse
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from coterie import Cluster, ClusterActor
from coterie.durable.running.key_places import IDLE_TIME
from coterie.testing import in_memory

LIMIT = 5
cluster = Cluster.from_env()
_bank_is_open = threading.Event()
_paid: list[str] = []
_started: list[str] = []
_stopped: list[str] = []


@cluster.task(limit=LIMIT)
def pay(owner: str) -> None:
    _bank_is_open.wait()
    _paid.append(owner)


@cluster.actor(name="payout", each="key")
class Payout(ClusterActor[None]):
    def on_start(self) -> None:
        _started.append(self.key)

    def on_stop(self) -> None:
        _stopped.append(self.key)

    def run(self) -> None:
        self.node.step("pay", pay, self.key)


def _add_calls(keys: range) -> None:
    with ThreadPoolExecutor(32) as senders:
        list(senders.map(lambda key: cluster.actor_named("payout", Payout, key=key).tell(Payout.run), keys))
    while len(_stopped) < keys.stop:
        time.sleep(0.1)
    time.sleep(2 * IDLE_TIME)  # The idle threads of the keys end meanwhile.
    print(f"{keys.stop:,} calls wait: {len(_started) - len(_stopped)} instances, {threading.active_count()} threads", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=2000)
    calls = parser.parse_args().calls
    with in_memory(cluster), cluster:
        _add_calls(range(calls // 10))
        _add_calls(range(calls // 10, calls))
        _bank_is_open.set()
        while len(_paid) < calls:
            time.sleep(0.1)
    print(f"payments for each owner: {sorted(set(Counter(_paid).values()))}")


if __name__ == "__main__":
    main()

"""One host of a service in the default isolation, with a handler that counts records.

It uses only the public API, so that it also runs with earlier versions. It answers each line of its input with a line of JSON:

leader              the id of the leader, once three voters know one
run OPERATION N     the figures of `common.drive` for N operations
wait N              N, when the handler has had N records
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable

from benchmarks import common
from coterie import Cluster, CoterieError, HandlerActor, Publish

TOPIC = "benchmark"
IN_FLIGHT = 1024


class Counting(HandlerActor):
    count, target, reached = 0, -1, threading.Event()

    def handle_sync(self, topic: str, data: bytes) -> None:
        Counting.count += 1
        if Counting.count == Counting.target:
            Counting.reached.set()


def wait(count: int) -> int:
    Counting.reached.clear()
    Counting.target = count  # before reading the count, so that either this function or the handler notices the last record
    if Counting.count < count and not Counting.reached.wait(common.TIMEOUT):
        raise TimeoutError(f"the handler has received {Counting.count} of {count} records after {common.TIMEOUT:g} s")
    return count


def leader(cluster: Cluster) -> str:
    until = time.monotonic() + common.TIMEOUT
    while True:
        try:
            cluster.map("benchmark").put("key", 0)  # fails until all members have reported to a leader
            return cluster.status().leader_id
        except CoterieError:
            if time.monotonic() > until:
                raise
            time.sleep(0.1)


def run(cluster: Cluster, operation: str, count: int) -> dict[str, float]:
    payload, values = b"x" * common.PAYLOAD, cluster.map("benchmark")
    if operation == "many":
        ask = cluster.ref.ask
        return common.drive(lambda: ask(Publish(TOPIC, payload), block=False), IN_FLIGHT, count)

    def lock() -> None:
        with cluster.lock("benchmark"):
            pass

    calls: dict[str, Callable[[], object]] = {
        "publish": lambda: cluster.publish(TOPIC, payload),
        "all": lambda: cluster.publish(TOPIC, payload, acks="all"),
        "put": lambda: values.put("key", "x" * common.PAYLOAD),
        "get": lambda: values.get("key"),
        "lock": lock,
    }
    return common.one_by_one(calls[operation], count)


def main() -> None:
    with Cluster(handler=Counting, **json.loads(sys.argv[1])) as cluster:
        for line in sys.stdin:
            answer: object
            match line.split():
                case ["leader"]:
                    answer = leader(cluster)
                case ["run", operation, count]:
                    answer = run(cluster, operation, int(count))
                case ["wait", count]:
                    answer = wait(int(count))
                case _:
                    raise ValueError(f"not a command of this process: {line!r}")
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()

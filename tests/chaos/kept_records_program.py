"""The program of each host in `kept_records`. Each function appends the numbers that it gets to a file."""

import signal
import threading
from pathlib import Path

from coterie import Cluster

TOPIC = "orders"
OUTAGE = Path("..", "outage")  # The functions with "flaky" in their names fail while this file exists.
FUNCTIONS = {"steady cluster": "cluster", "flaky cluster": "cluster", "steady node": "node", "flaky node": "node"}


def function_for(name: str):
    # All hosts share the file of a function with each="cluster".
    file = Path(".." if FUNCTIONS[name] == "cluster" else ".", name).open("ab", buffering=0)  # noqa: SIM115

    def book(data: bytes) -> None:
        if "flaky" in name and OUTAGE.exists():
            raise ConnectionError("the database is down")
        file.write(data + b"\n")

    return book


if __name__ == "__main__":
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    with Cluster.from_env() as cluster:
        for name, each in FUNCTIONS.items():
            cluster.on(TOPIC, each=each, name=name)(function_for(name))
        print("registered all", flush=True)
        stop.wait()

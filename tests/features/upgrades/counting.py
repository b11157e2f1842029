"""A program that uses only maps and locks. It runs with this version and the previous one.

Each round adds a key to a map, under a lock. `view.json` says what the process sees.
"""

import json
import os
import signal
import threading
from pathlib import Path

import msgpack

from coterie import Cluster, CoterieError, __version__
from coterie.state.messages import StateRead


def count(cluster: Cluster) -> None:
    """Add a key with the next number. `if_revision=0` would refuse a number that two hosts have taken."""
    numbers = cluster.map("numbers", str)
    with cluster.lock("numbers", wait=10, ttl=60):
        key = f"{len(numbers.keys()):06}"
        revision = numbers.put(key, os.environ["COTERIE_ID"], if_revision=0)
    with Path("confirmed").open("a") as file:
        print(key, revision, file=file)


def show(cluster: Cluster) -> None:
    form = msgpack.unpackb(cluster.ref.ask(StateRead("format", msgpack.packb(()))))
    view = {"version": __version__, "format": form, "leader": cluster.status().leader_id}
    if Path("list").exists():
        numbers = cluster.map("numbers", str)
        view["entries"] = [(key, value, numbers.entry(key).revision) for key, value in numbers.items()]
    Path("view.new").write_text(json.dumps(view))
    Path("view.new").replace("view.json")


if __name__ == "__main__":
    stopping = threading.Event()
    with Cluster.from_env() as cluster:
        signal.signal(signal.SIGTERM, lambda *_: stopping.set())
        print("registered all", flush=True)
        while not stopping.wait(0.05):
            try:
                if not Path("idle").exists():
                    count(cluster)
                show(cluster)
            except (CoterieError, TimeoutError) as error:
                print(type(error).__name__, error, flush=True)

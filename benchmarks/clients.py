"""Measures the start of a client, and what 500 idle clients cost a node. `python -m benchmarks.clients`.

Everything runs under a secret. The baselines are an empty Python process, and the same node without clients.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import common
from benchmarks.idle import processor_seconds, resident_megabytes
from benchmarks.rows import Row, absolute, info, table

MODULE = "benchmarks.clients"
CLIENTS = 500
PROCESSES = 4  # that share the clients
STARTS = 9
SECONDS = 10.0
CLIENT_OFFSET = 4  # from the port in `hosts` to the port for clients
# Prints the seconds and the processor time from the start of the interpreter to the first answer.
FIRST_REQUEST = """
import sys, time
from coterie import Cluster
with Cluster.from_env() as cluster:
    cluster.publish("ready", b"")
    print(time.time(), time.process_time(), sum(name in sys.modules for name in ("lmdb", "grpc", "uvicorn")))
"""
NOTHING = "import time; print(time.time(), time.process_time(), 0)"


def run_node(directory: str) -> None:
    from coterie import Cluster
    from coterie.transport.connection_limit import raise_file_limit

    raise_file_limit()
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr", "client_addr"), "127.0.0.1:0")
    secret = os.environ["COTERIE_SECRET"]
    with Cluster(node_id="n1", bootstrap=True, data_dir=directory, isolation="thread", secret=secret, **addresses) as cluster:
        cluster.map("flags").put("a", 1)
        print(cluster.ref.addresses()["client"].rpartition(":")[2])
        sys.stdin.read()


def run_clients() -> None:
    """Start as many clients as the first line says. After the second line, each has a view."""
    from coterie import Cluster
    from coterie.transport.connection_limit import raise_file_limit

    raise_file_limit()
    clients = [Cluster.from_env(request_timeout=60) for _ in range(int(input()))]
    for client in clients:
        client.start()
    print("connected")
    input()
    views = [client.map("flags").view for client in clients]
    print(sum(view["a"] for view in views))
    input()
    print(max(view.age for view in views))
    sys.stdin.read()


def start_times(source: str) -> tuple[float, float, float]:
    """Return the seconds and the processor seconds of one start, and how many of a node's libraries it has imported."""
    began = time.time()
    ready, spent, libraries = subprocess.run([sys.executable, "-c", source], check=True, capture_output=True).stdout.split()
    return float(ready) - began, float(spent), float(libraries)


def share_of_core(pid: int, seconds: float) -> float:
    time.sleep(seconds / 5)  # the connections settle
    before, began = processor_seconds(pid), time.perf_counter()
    time.sleep(seconds)
    return 100 * (processor_seconds(pid) - before) / (time.perf_counter() - began)


def measure(node: common.Child, children: list[common.Child], scale: float) -> list[Row]:
    pid, seconds, each = node.process.pid, max(0.5, SECONDS * scale), max(1, round(CLIENTS * scale / PROCESSES))
    starts = [(*start_times(FIRST_REQUEST), *start_times(NOTHING)) for _ in range(max(1, round(STARTS * scale)))]
    ready, spent, libraries, empty, empty_spent, _ = map(statistics.median, zip(*starts, strict=True))
    alone, memory = share_of_core(pid, seconds), resident_megabytes(pid)
    workers = [common.Child(MODULE, "clients") for _ in range(PROCESSES)]
    children += workers
    for worker in workers:
        worker.ask(str(each))
    idle, grown, clients = share_of_core(pid, seconds), resident_megabytes(pid) - memory, each * PROCESSES
    for worker in workers:
        worker.ask("views")
    watching = share_of_core(pid, seconds)
    return [
        Row("from a client's start to its first publish", ready, "s", ready, 0.5, False, "empty Python", empty),
        Row("its processor time", spent, "s", spent, None, False, "empty Python", empty_spent),
        absolute("of LMDB, gRPC and uvicorn, it imports", libraries, "", 0, at_least=False),
        Row(f"a node with {clients} idle clients", idle, "% of a core", idle, 10, False, "no clients", alone),
        info("its further memory", grown, "MB"),
        Row("the same, each with a view", watching, "% of a core", watching, None, False, "no clients", alone),
        info("the age of the oldest view", max(float(worker.ask("age")) for worker in workers), "s"),
    ]


def main() -> None:
    options = common.arguments()
    if options.follower:
        return run_node(options.directory) if options.follower == "node" else run_clients()
    if not Path("/proc/self/stat").exists():
        sys.exit("this benchmark reads /proc, which this system does not have; run it on Linux")
    from rich.console import Console

    from coterie.transport.secret import new_secret

    for name in [name for name in os.environ if name.startswith("COTERIE_")]:  # they may name a real cluster
        del os.environ[name]
    os.environ["COTERIE_SECRET"] = new_secret()
    with tempfile.TemporaryDirectory(prefix="clients-") as directory:
        children = [common.Child(MODULE, "node", "--directory", directory)]
        try:
            os.environ["COTERIE_HOSTS"] = f"127.0.0.1:{int(children[0].receive()) - CLIENT_OFFSET}"
            Console(width=140).print(table(measure(children[0], children, options.scale)))
        finally:
            for child in reversed(children):
                child.kill()
    return None


if __name__ == "__main__":
    main()

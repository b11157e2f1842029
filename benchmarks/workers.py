"""Measures memory and start-up time of four FastAPI workers, with and without coterie. `python -m benchmarks.workers`.

Memory is the proportional set size, which counts shared pages once. It includes the node's process.
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import common, rows
from tests.support.processes.nodes import node_of

WORKERS = 4
ROUNDS = 5
FIGURES = (("memory of a host with four workers", "MB"), ("start of the first worker", "ms"), ("start of a further worker", "ms"))
PLAIN = """
import fastapi, sys
print("ready")
sys.stdin.read()
"""
CLUSTERED = """
import fastapi, sys
from coterie import Cluster
here = "127.0.0.1:0"
with Cluster(node_id="n1", bootstrap=True, data_dir=sys.argv[1], raft_addr=here, mem_bind=here, mgmt_addr=here) as cluster:
    cluster.publish("started", b"")
    print("ready")
    sys.stdin.read()
"""


def megabytes(pid: int) -> float:
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss:")[2].split()[0]) / 1024


def host(script: str) -> tuple[float, float, float]:
    """Start the workers one after another, and return the `FIGURES`."""
    pids, starts = [], []
    with tempfile.TemporaryDirectory(prefix="workers-") as directory, contextlib.ExitStack() as stack:
        for _ in range(WORKERS):
            began = time.perf_counter()
            worker = common.Process("worker", [sys.executable, "-c", script, directory], quiet=True)
            stack.callback(worker.end)
            worker.receive()
            starts.append((time.perf_counter() - began) * 1e3)
            pids.append(worker.process.pid)
        if script is CLUSTERED:
            pids.append(node_of(Path(directory)))
        return sum(map(megabytes, pids)), starts[0], statistics.median(starts[1:])


def main() -> None:
    rounds = [(host(CLUSTERED), host(PLAIN)) for _ in range(max(1, round(ROUNDS * common.arguments().scale)))]
    found = []
    for place, (what, unit) in enumerate(FIGURES):
        figure = statistics.median(clustered[place] for clustered, _ in rounds)
        baseline = statistics.median(plain[place] for _, plain in rounds)
        found.append(rows.Row(what, figure, unit, figure / baseline, beside="without coterie", baseline=baseline))
    rows.report(found)


if __name__ == "__main__":
    main()

"""Run rounds of faults on real processes.

Run it with `make chaos`, or `python -m tests.chaos [--rounds N] [--nodes 3,5] [--seed S]`.

Each host has two workers, which share a node in its own process. In each round, hosts under load are killed, paused, disconnected or get
another disk, or a worker or a node alone is killed or paused. After the repair, every node must accept writes within ten seconds.
After every ten rounds, all nodes must have the same records, without losses, and the clients' histories must be linearizable.
The cache may forget, but it must return no replaced value, and count each increment once.
A violation ends the run with exit code 1 and keeps all data.

All nodes must keep every acknowledged record and key, and grant locks again. No lock or run may have two holders. Network faults need
root and iproute2.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tests.chaos.campaign import run
from tests.chaos.faults import GROUPS

BEGAN = time.monotonic()


def tell(text: str) -> None:
    print(f"[{time.monotonic() - BEGAN:7.1f} s] {text}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=100, help="total; three fifths run on the first size (100)")
    parser.add_argument("--nodes", default="3,5", help="sizes of the clusters (3,5)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults")
    parser.add_argument("--faults", default=",".join(GROUPS), help="groups of faults (%(default)s)")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process or network namespace is left
    sizes = [int(size) for size in given.nodes.split(",")]
    first = given.rounds if len(sizes) == 1 else given.rounds * 3 // 5
    shares = [first, *((given.rounds - first) // (len(sizes) - 1) for _ in sizes[1:])]
    root = Path(tempfile.mkdtemp(prefix="coterie-chaos-"))
    tell(f"seed {given.seed}, in {root}")
    summary = []
    for size, rounds in zip(sizes, shares, strict=True):
        directory = root / f"{size}-nodes"
        directory.mkdir()
        tell(f"{rounds} rounds on {size} nodes")
        try:
            figures = run(directory, size, rounds, given.seed, tell, groups=given.faults.split(","))
        except KeyboardInterrupt:
            tell(f"interrupted, so the run proves nothing; the data is kept in {directory}")
            sys.exit(1)
        except BaseException:  # noqa: BLE001 - any error fails the run, and the message must say where the data is
            traceback.print_exc()
            tell(f"VIOLATION on {size} nodes, seed {given.seed}; the data is kept in {directory}")
            sys.exit(1)
        summary += [f"{rounds} rounds on {size} nodes, seed {given.seed}", *figures.lines()]
        shutil.rmtree(directory)
    shutil.rmtree(root)
    print("\n".join(["", "no violation:", *summary]))


if __name__ == "__main__":
    main()

"""Measures reads with 1024 waiting, on the leader and on a follower. `python -m benchmarks.reads`.

The handler returns its input, so the figures show the cost of confirming a read and of the messages.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

from benchmarks import node as nodes
from benchmarks import publish
from benchmarks.rows import Row, absolute, info, report

WAITING = 1024
READS = 150_000
TARGET = 30_000  # per second


def rows(trio: publish.Trio, count: int) -> Iterator[Row]:
    for consistency in ("linearizable", "lease"):
        for where in ("the leader", "a follower"):
            if where == "the leader":
                figures = trio.leader.read(WAITING, count, consistency)
            else:
                figures = json.loads(trio.children[0].ask(f"read {WAITING} {count} {consistency}"))
            what = f"{consistency} reads on {where}, {WAITING} waiting"
            yield absolute(what, figures["rate"], "/s", TARGET) if consistency == "linearizable" else info(what, figures["rate"], "/s")
            yield info(f"{what}: processor time of its process for each", figures["cpu_us"], "µs")
    few = max(10, count // 100)
    on_leader = trio.leader.read(1, few, "linearizable")["p50_ms"]
    on_follower = json.loads(trio.children[0].ask(f"read 1 {few} linearizable"))["p50_ms"]
    yield info("a single linearizable read on the leader, p50", on_leader, "ms")
    yield info("the same on a follower, as a multiple of that", on_follower / on_leader, "×")


def main() -> None:
    options = nodes.parser().parse_args()
    with publish.Trio(options) as trio:
        report(list(rows(trio, max(WAITING, int(READS * options.scale)))))


if __name__ == "__main__":
    main()

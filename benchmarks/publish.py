"""Measures publishes on three complete nodes, until all three handlers have received every record.

    python -m benchmarks.publish [--acks leader|all] [--from-follower] [--records N]

p50 and p99 are the times until a publish is committed. The rate includes delivery to all handlers.
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
import time
from typing import Self

from benchmarks import common, profiling
from benchmarks import node as nodes

NAMES = ("n2", "n3")
WARM_UP = 256


class Trio:
    """Three nodes. The leader runs in this process, the others in child processes. options: from `nodes.parser()`."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options, self.total = options, 0
        self.directory = tempfile.mkdtemp(prefix="publish-")
        self.children: list[common.Child] = []
        self.addresses: list[dict[str, str]] = []  # those of the children
        try:
            self.leader = nodes.Node("n1", self.directory, bootstrap=True, **options.settings)
            for name in NAMES:
                self.children.append(self.child(name))
            self.leader.lead()
            for name, child in zip(NAMES, self.children, strict=True):
                self.addresses.append(json.loads(child.receive()))
                self.leader.join(name, self.addresses[-1]["raft"])
        except BaseException:
            self.__exit__()
            raise

    def child(self, name: str, where: dict[str, str] | None = None) -> common.Child:
        """Start a node. where: the addresses of an earlier node, if the new node replaces it."""
        options = self.options
        there = {"raft_addr": where["raft"], "mem_bind": where["gossip"]} if where is not None else {}
        settings = (
            "--directory",
            self.directory,
            "--seeds",
            self.leader.addresses()["gossip"],
            "--settings",
            json.dumps(options.settings | there),
        )
        load = ("--acks", options.acks, "--profile", options.profile, "--payload", str(options.payload), "--records", str(options.records))
        return common.Child(nodes.MODULE, name, *settings, *load)

    def level(self, in_flight: int, count: int, follower: bool = False) -> dict[str, float]:
        """Make `count` calls, and return figures with the rate of records."""
        each: int = self.options.records or 1
        self.total += count * each
        if not follower:
            payload = b"x" * self.options.payload
            figures = self.leader.drive(in_flight, count, payload, self.options.acks, self.handled, self.options.records)
            return figures | {"rate": figures["rate"] * each}
        began = time.perf_counter()
        figures = json.loads(self.children[0].ask(f"drive {in_flight} {count}"))
        self.handled()
        return figures | {"rate": count * each / (time.perf_counter() - began)}

    def handled(self) -> None:
        for child in self.children:
            child.send(f"wait {self.total}")
        self.leader.handler.wait(self.total)
        for child in self.children:
            child.receive()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if hasattr(self, "leader"):
            self.leader.cluster.stop()
        for child in self.children:
            child.kill()
        shutil.rmtree(self.directory, ignore_errors=True)


def measure(options: argparse.Namespace, levels: list[tuple[int, int]]) -> dict[int, dict[str, float]]:
    """levels: (calls in flight, number of calls) for each level."""
    profiling.start(options.profile)
    with Trio(options) as trio:
        trio.level(16, WARM_UP)
        found = {in_flight: trio.level(in_flight, count, options.from_follower) for in_flight, count in levels}
        if options.profile:
            profiling.report("leader n1")
            for child in trio.children:
                child.end()
    return found


def main() -> None:
    parser = nodes.parser()
    parser.add_argument("--from-follower", action="store_true")
    options = parser.parse_args()
    common.report(measure(options, common.levels(options)))


if __name__ == "__main__":
    main()

"""Measure how long writes fail after the leader fails, beside hashicorp/raft.

Run it with `python -m tests.chaos.failover [--rounds N]`.

Two clusters of three processes with default timeouts: ours, and one of hashicorp/raft with raft-boltdb (`tests/interop/go/roster`).
Each round kills (SIGKILL) or pauses (SIGSTOP) the leader. A client on another node writes until it succeeds; the time runs from the signal.
Followers of hashicorp/raft refuse writes at once, so its client tries both every 5 ms. Ours hold a write until there is a leader.
Exit code 1 if one of our medians is above the promised 0.6 s for a killed leader or 2.5 s for a paused one.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Protocol

import pytest

from tests.interop.go_node import GoNode
from tests.interop.support import PeerError, build_programs
from tests.support.processes.failover import first_write
from tests.support.processes.nodes import Node, ProcessCluster
from tests.support.waiting import eventually

PROMISED: Final = {"killed": 0.6, "paused": 2.5}  # seconds, the median
TIMEOUT: Final = 60.0


class Contender(Protocol):
    """A cluster whose leader can be made to fail."""

    name: str

    def fail_leader(self, fault: str, round_: int) -> float:
        """Return the seconds from the signal to the next acknowledged write."""
        ...

    def heal(self) -> None:
        """Restore the failed leader, and wait until it has caught up."""
        ...


class Ours:
    name = "coterie"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.cluster = ProcessCluster(directory, 3)
        stack.callback(lambda: [node.kill() for node in self.cluster.nodes])
        self.cluster.start()
        self.failed: Node = self.cluster.nodes[0]

    def fail_leader(self, fault: str, round_: int) -> float:
        self.failed = self.cluster.leader()
        others = self.cluster.others(self.failed)
        first_write(others[round_ % 2])  # the first call of a client would take longer
        if fault == "killed":
            began = time.monotonic()
            self.failed.signal(signal.SIGKILL)
        else:
            began = time.monotonic()
            self.failed.signal(signal.SIGSTOP)
        first_write(others[round_ % 2], TIMEOUT)
        return time.monotonic() - began

    def heal(self) -> None:
        self.failed.signal(signal.SIGCONT)
        if self.failed.process is not None and self.failed.process.poll() is not None:
            self.failed.kill()
            self.failed.start(TIMEOUT)
        self.cluster.wait_all_alive(TIMEOUT)
        self.cluster.wait_settled(TIMEOUT)


class Theirs:
    name = "hashicorp/raft"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        programs = build_programs()
        self.nodes = [GoNode(programs / "roster", directory, f"g{number}") for number in (1, 2, 3)]
        for node in self.nodes:
            stack.callback(node.close)
            node.start()
        first = self.nodes[0]
        first.peer.ask("bootstrap")
        eventually(first.leads, "g1 leads", within=TIMEOUT)
        for node in self.nodes[1:]:
            first.peer.ask("voter", node=node.name, addr=node.raft_addr)
        self.failed = first
        self.heal()

    def leader(self) -> GoNode:
        found: list[GoNode] = []

        def look() -> bool:
            found[:] = [node for node in self.nodes if node.leads()]
            return bool(found)

        eventually(look, "a Go server leads", within=TIMEOUT)
        return found[0]

    def fail_leader(self, fault: str, round_: int) -> float:
        self.failed = self.leader()
        others = [node for node in self.nodes if node is not self.failed]
        self.failed.peer.ask("apply", data="before")
        began = time.monotonic()
        (self.failed.kill if fault == "killed" else self.failed.peer.pause)()
        while True:
            for node in others:
                with contextlib.suppress(PeerError):
                    node.peer.ask("apply", data="after")
                    return time.monotonic() - began
            time.sleep(0.005)
            assert time.monotonic() - began < TIMEOUT, "no Go server accepts a write"

    def heal(self) -> None:
        if self.failed.peer.alive:
            self.failed.peer.resume()
        else:
            self.failed.start()

        def caught_up() -> bool:
            states = [node.state() for node in self.nodes]
            return len({state["applied"] for state in states}) == len({state["leader"] for state in states}) == 1 and bool(
                states[0]["leader"]
            )

        eventually(caught_up, "the Go servers have the same state", within=TIMEOUT)


@contextlib.contextmanager
def contenders(root: Path, beside: bool) -> Iterator[list[Contender]]:
    with ExitStack() as stack:
        made: list[Contender] = []
        for kind in (Ours, Theirs) if beside else (Ours,):
            directory = root / kind.__name__.lower()
            directory.mkdir()
            try:
                made.append(kind(directory, stack))
            except pytest.skip.Exception as reason:
                print(f"hashicorp/raft is skipped: {reason}", flush=True)
        yield made


def spread(times: list[float]) -> str:
    times = sorted(times)
    return f"median {statistics.median(times):5.2f} s   p90 {times[len(times) * 9 // 10]:5.2f} s   worst {times[-1]:5.2f} s"


def measure(root: Path, rounds: int, beside: bool = True) -> dict[tuple[str, str], list[float]]:
    """Return the seconds by (fault, cluster)."""
    took: dict[tuple[str, str], list[float]] = {}
    with contenders(root, beside) as made:
        for fault in PROMISED:
            for round_ in range(rounds):
                for contender in made:
                    took.setdefault((fault, contender.name), []).append(contender.fail_leader(fault, round_))
                    contender.heal()
                last = ", ".join(f"{contender.name} {took[fault, contender.name][-1]:.2f} s" for contender in made)
                print(f"leader {fault}, round {round_ + 1} of {rounds}: {last}", flush=True)
    return took


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.failover", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=50, help="of each kind")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="coterie-failover-") as root:
        took = measure(Path(root), given.rounds)
    print(f"\nfrom the signal to the next acknowledged write, {given.rounds} rounds each, default timeouts:")
    for (fault, whose), times in took.items():
        print(f"  leader {fault:<14} {whose:<16} {spread(times)}")
    missed = [fault for fault, most in PROMISED.items() if statistics.median(took[fault, Ours.name]) > most]
    for fault, most in PROMISED.items():
        print(f"  leader {fault}: at most {most} s is promised: {'MISSED' if fault in missed else 'kept'}")
    sys.exit(1 if missed else 0)


if __name__ == "__main__":
    main()

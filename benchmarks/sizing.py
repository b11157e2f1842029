"""Measures what each operation needs from the disks and the network. `python -m benchmarks.sizing`.

syncs    the syncs in series: the latency that 40 ms more for each sync add, divided by those 40 ms
trips    the same for round trips, beside the leader and beside a follower; always with three nodes
writes   the syncs, writes and bytes of one node for each operation, at 200 a second among 10,000 keys
stalls   whether a disk that stalls causes an election or empties the cache; always with three nodes
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks import sites
from benchmarks.rows import Row, info
from benchmarks.sites import Site

OPERATIONS = (
    "tell",
    "ask",
    "ask between actors",
    "ask with three steps",
    "enqueue",
    "task with its result",
    "publish",
    "put",
    "lock and release",
)
DELAY = 0.04  # seconds, well above the noise, and below the time at which a disk counts as slow
RATE = 200
TIMEOUTS = ("lease_timeout", "heartbeat_timeout", "election_timeout", "store_timeout")


def in_series(site: Site, options: argparse.Namespace, unit: str, sync: float = 0.0, trip: float = 0.0) -> Iterator[Row]:
    for operation in OPERATIONS:
        site.slow_down(0)
        fast = site.caller("latency", operation=operation, count=5, pause=0.01)
        site.slow_down(sync, trip)
        slow = site.caller("latency", operation=operation, count=max(1, round(3 * options.scale)), pause=6 * DELAY)
        yield info(f"{operation}: {unit}", max(0, slow - fast) / DELAY, "")


def syncs(site: Site, options: argparse.Namespace) -> Iterator[Row]:
    yield from in_series(site, options, "syncs in series", sync=DELAY)


def trips(site: Site, options: argparse.Namespace) -> Iterator[Row]:
    for leader, where in enumerate(("the leader", "a follower")):
        site.slow_down(0)
        site.lead_from(leader)
        yield from in_series(site, options, f"round trips beside {where}", trip=DELAY)


def writes(site: Site, options: argparse.Namespace) -> Iterator[Row]:
    disk = site.disks[0]
    seconds = 4 * options.scale
    site.caller("fill")
    site.slow_down(0.002)
    for operation in ("tell", "ask", "task with its result", "publish", "put"):
        time.sleep(seconds / 4)  # the node stores the previous operation's rows
        disk.syncs = disk.writes = disk.bytes = 0
        count = seconds * site.caller("steady", operation=operation, seconds=seconds, rate=RATE)["offered"]
        time.sleep(seconds / 4)
        yield info(f"{operation}: syncs for each", disk.syncs / count, "")
        yield info(f"{operation}: writes for each", disk.writes / count, "")
        yield info(f"{operation}: written for each", disk.bytes / count / 1024, "KiB")


def stalls(site: Site, options: argparse.Namespace) -> Iterator[Row]:
    for seconds in (1, 3):
        for who, disks in (("the leader", site.disks[:1]), ("both followers", site.disks[1:]), ("all", site.disks)):
            site.lead_from(0)
            before, _ = site.caller("survivors")
            for disk in disks:
                disk.stalled_until = time.monotonic_ns() + int(seconds * options.scale * 1e9)
            site.caller("steady", operation="put", seconds=(seconds + 1) * options.scale, rate=20)
            term, has_cache = site.caller("survivors")
            yield info(f"a stall of {seconds * options.scale:g} s on {who}: elections", term - before, "")
            yield info(f"a stall of {seconds * options.scale:g} s on {who}: lost caches", int(not has_cache), "")


PARTS = {"syncs": syncs, "trips": trips, "writes": writes, "stalls": stalls}


def main() -> None:
    parser = sites.parser(__doc__, list(PARTS), list(PARTS))
    parser.add_argument("--timeouts", type=float, metavar="SECONDS", help=f"set {', '.join(TIMEOUTS)}")
    options = parser.parse_args()
    settings = dict.fromkeys(TIMEOUTS, options.timeouts) if options.timeouts else {}

    def measure(part: str, checkout: Path) -> list[Row]:
        nodes = 3 if part in ("trips", "stalls") else options.nodes
        with sites.running(nodes, checkout, distant=part == "trips", **settings) as site:
            return list(PARTS[part](site, options))

    sites.show(options, sites.compare(options, measure))


if __name__ == "__main__":
    main()

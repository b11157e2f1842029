"""Topic functions get every record in order, through outages that pass the retention.

Three hosts with default settings run four functions. Two of those fail for five minutes, and one host is then down for five minutes.
Each outage has more records than a topic retains. A takeover or a kill may repeat records, but none may be missing or come early.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from coterie import Cluster, Indeterminate, NoQuorum, Unreachable
from tests.chaos import kept_records_program as program
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.support.processes.nodes import Node, node_of
from tests.support.waiting import eventually

RECORDS: Final = 150_000  # Each outage has so many, and a topic retains 100,000.
BATCH: Final = 250
CATCH_UP: Final = 900  # A function's pause can last minutes, and it then has the whole backlog.


def publish(client: Cluster, numbers: range, seconds: float) -> int:
    """Spread the records over a time, and return how many batches were sent again."""
    began = time.monotonic()
    repeats = 0
    for batch in itertools.batched(numbers, BATCH, strict=False):
        time.sleep(max(0.0, began + seconds * (batch[0] - numbers[0]) / len(numbers) - time.monotonic()))
        while True:
            try:
                client.publish_many(program.TOPIC, [b"%d" % number for number in batch])
                break
            except Indeterminate, NoQuorum, Unreachable:  # The kill of a leader causes these. Any refusal ends the campaign.
                repeats += 1
    return repeats


def follow(file: Path) -> tuple[int, int]:
    """Return how many records a function has got in order, and how many repeats."""
    count = repeats = 0
    for number in map(int, file.read_bytes().split(b"\n")[:-1]):
        assert number <= count, f"{file} has got record {number} before {count}"
        repeats += number < count
        count += number == count
    return count, repeats


def run(home: Path, stack: contextlib.ExitStack, seconds: float) -> None:
    hosts = Hosts(home, stack, program)
    for host in HOSTS:
        hosts.launch(host, Node.source)
    for host in HOSTS:
        hosts.wait_ready(host)
    client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
    eventually(lambda: client.status().may_fail == 1, within=WAIT)

    outage = home / program.OUTAGE.name
    outage.touch()
    repeats = publish(client, range(RECORDS), seconds)
    outage.unlink()

    away = HOSTS[-1]
    node = node_of(home / away / "data")
    assert node, f"the node of {away} has ended by itself"
    os.kill(node, signal.SIGKILL)
    hosts.processes[away].kill()
    hosts.stacks[away].close()
    repeats += publish(client, range(RECORDS, 2 * RECORDS), seconds)
    hosts.launch(away, Node.source)

    print(f"{2 * RECORDS:,} records were published, and {repeats} batches were sent again")
    for name, each in program.FUNCTIONS.items():
        for file in [home / name] if each == "cluster" else [home / host / name for host in HOSTS]:
            eventually(lambda file=file: file.read_bytes().endswith(b"\n%d\n" % (2 * RECORDS - 1)), str(file), within=CATCH_UP)
            count, again = follow(file)
            assert count == 2 * RECORDS
            print(f"{file.relative_to(home)}: all in order, with {again:,} repeats", flush=True)
    assert not client.dead_letters().letters


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=300, help="the length of each outage")
    seconds = parser.parse_args().seconds
    with tempfile.TemporaryDirectory() as home, contextlib.ExitStack() as stack:
        run(Path(home), stack, seconds)
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Measures how long a node with a million records in its log needs to start and answer a publish. `python -m benchmarks.restart`.

The node starts after a graceful stop and after SIGKILL. The baseline is its start with a short log. The first start, which must apply the whole log, has no target.
The last trial kills one of three nodes and measures how long it needs to handle the missed records.
"""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from benchmarks import common, publish
from benchmarks import node as nodes
from benchmarks.rows import Row, absolute, info, report
from coterie.actors.disk.data_dir import read_node
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import encode_batch, encode_entry

ENTRIES = 1_000_000
STEP = 10_000  # entries of one transaction
TIMES = 3
AWAY = 3.0  # seconds
MEANWHILE = 1024  # publishes
TARGET = 3.0  # seconds
# Keep the whole log, and let a publish wait until the node has applied it.
SETTINGS = '{"trailing_entries": 1073741823, "trailing_bytes": 1099511627776, "request_timeout": 110}'


def started(directory: str) -> tuple[common.Child, float]:
    """Start the node. Returns it, and the seconds until it had answered a publish."""
    began = time.monotonic()
    child = common.Child(nodes.MODULE, "n1", "--directory", directory, "--settings", SETTINGS, "--bootstrap")
    child.receive()
    child.ask("lead")
    child.ask("drive 1 1")
    return child, time.monotonic() - began


def fill(directory: str, entries: int, payload: int) -> None:
    home = Path(directory) / "n1"
    log = LmdbLog.open(home / "raft", read_node(home)[0])
    data, term = encode_entry([encode_batch(nodes.TOPIC, 0, [b"x" * payload]).data]), log.hard_state().term
    try:
        for first in range(log.last_index + 1, log.last_index + 1 + entries, STEP):
            log.append([LogEntry(index, term, COMMAND, data) for index in range(first, first + STEP)])
    finally:
        log.close()


def starts(directory: str, stop: Callable[[common.Child], object], times: int) -> list[float]:
    found = []
    for _ in range(times):
        child, took = started(directory)
        found.append(took)
        stop(child)
        child.kill()
    return found


def back_again(options: argparse.Namespace) -> float:
    """Return the seconds from the restart of a follower until it has handled all records."""
    with publish.Trio(options) as trio:
        trio.level(16, MEANWHILE)
        trio.children[-1].kill()
        time.sleep(AWAY)  # long enough for the others to dial it less often
        trio.leader.drive(16, MEANWHILE, b"x" * options.payload)
        began = time.monotonic()
        trio.children[-1] = child = trio.child(publish.NAMES[-1], trio.addresses[-1])
        child.receive()
        child.ask(f"wait {MEANWHILE}")
        return time.monotonic() - began


def main() -> None:
    options = nodes.parser().parse_args()
    entries = max(STEP, int(ENTRIES * options.scale) // STEP * STEP)
    directory = tempfile.mkdtemp(prefix="restart-")
    # The first start fills a bytecode cache, so that no later one includes the time to compile.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PYTHONPYCACHEPREFIX"] = str(Path(directory) / "bytecode")
    try:
        starts(directory, common.Child.end, 1)
        short = median(starts(directory, common.Child.end, TIMES))
        fill(directory, entries, options.payload)
        (first,) = starts(directory, common.Child.end, 1)
        stopped = median(starts(directory, common.Child.end, TIMES))
        killed = median(starts(directory, common.Child.kill, TIMES))
        again = median(back_again(options) for _ in range(TIMES))
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    beside = "with a short log"
    report(
        [
            Row(f"restart with {entries:,} entries, after a stop", stopped, "s", stopped, TARGET, False, beside, short),
            Row(f"restart with {entries:,} entries, after a SIGKILL", killed, "s", killed, TARGET, False, beside, short),
            absolute("a killed follower of three: time to handle the missed records", again, "s", TARGET, at_least=False),
            info(f"start that must apply {entries:,} entries anew", first, "s"),
        ]
    )


if __name__ == "__main__":
    main()

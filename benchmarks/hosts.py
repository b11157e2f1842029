"""Settings for three hosts in the default isolation, and what their processes use."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.pidfds import pidfd_open, pidfd_send_signal
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of

ROOT = Path(__file__).parents[1]


class Usage(NamedTuple):
    """The processor time and the voluntary context switches of a thread, since its start."""

    name: str
    seconds: float
    waits: int


@contextlib.contextmanager
def imports_of(checkout: Path) -> Iterator[Path]:
    """Yield a directory with the library of `checkout`, and the benchmarks of this one."""
    with tempfile.TemporaryDirectory(prefix="imports-") as name:
        for package, source in (("coterie", checkout), ("benchmarks", ROOT), ("tests", ROOT)):
            Path(name, package).symlink_to(source.resolve() / package)
        yield Path(name)


def three_hosts(directory: Path) -> list[dict[str, Any]]:
    """Return the arguments of `Cluster` for each host."""
    gossip = [free_address() for _ in range(3)]
    shared = {"seeds_csv": ",".join(gossip), "bootstrap_expect": 3}
    return [
        shared
        | {
            "node_id": f"n{n}",
            "data_dir": str(directory / f"n{n}"),
            "mem_bind": bind,
            "raft_addr": free_address(),
            "mgmt_addr": free_address(),
        }
        for n, bind in enumerate(gossip, 1)
    ]


def with_descendants(pids: Iterable[int]) -> set[int]:
    found = set(pids)
    for pid in tuple(found):
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            with contextlib.suppress(OSError):  # the thread has just ended
                found |= with_descendants(map(int, children.read_text().split()))
    return found


def processor_seconds(pids: Iterable[int]) -> float:
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the clock that clock_getcpuclockid(3) returns on Linux


def thread_usage(pid: int) -> dict[str, Usage]:
    """Return the usage of each running thread of a process, by its id."""
    found = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):  # the thread has just ended
            status = dict(line.split(":\t", 1) for line in (thread / "status").read_text().splitlines() if ":\t" in line)
            nanoseconds = int((thread / "schedstat").read_text().split()[0])
            name = status["Name"].rpartition("/")[2]  # The name of a node's thread begins with the id of the node.
            found[thread.name] = Usage(name, nanoseconds / 1e9, int(status["voluntary_ctxt_switches"]))
    return found


def mebibytes(pid: int, field: str) -> float:
    """Return a line of /proc/PID/status, such as VmHWM."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def kill_node(directory: Path) -> None:
    """Kill the node of a host, and wait for its end. Workers that still run start another one."""
    if pid := node_of(directory):
        with contextlib.suppress(ProcessLookupError):
            process = pidfd_open(pid)
            try:
                pidfd_send_signal(process, signal.SIGKILL)
                select.select([process], [], [])
            finally:
                os.close(process)

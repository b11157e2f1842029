"""Settings for three hosts in the default isolation, and what their processes use."""

from __future__ import annotations

import contextlib
import os
import select
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.ports import free_address
from tests.product.nodes import node_of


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
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")


def mebibytes(pid: int, field: str) -> float:
    """Return a line of /proc/PID/status, such as VmHWM."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def kill_node(directory: Path) -> None:
    """Kill the node of a host, and wait for its end. Workers that still run start another one."""
    if pid := node_of(directory):
        with contextlib.suppress(ProcessLookupError):
            process = os.pidfd_open(pid)
            try:
                signal.pidfd_send_signal(process, signal.SIGKILL)
                select.select([process], [], [])
            finally:
                os.close(process)

"""Fill the disks and the backlog of three nodes, and take their quorum away, while Celery's workflows run.

Run it as root with `python -m tests.chaos.celery_tasks.bad_days [--outage SECONDS]`. Every accepted chain, retry and chord must finish.

This is the second part of `make chaos-celery`. The quorum is lost for two minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from coterie import Cluster
from coterie.celery import process
from tests.chaos.campaign import Tell
from tests.chaos.celery_tasks.hosts import POOLS
from tests.chaos.tasks import run_and_report
from tests.support.celery import orders
from tests.support.celery.world import Orders
from tests.support.ports import free_address
from tests.support.processes.disks import missing_requirement
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

RESERVE: Final = 128 << 20
ORDERS: Final = 5  # of each way, in each incident
CONCURRENCY: Final = 6
PATIENCE: Final = 180.0  # seconds
TIME_LIMITS: Final = {"task_soft_time_limit": 60, "task_time_limit": 90}  # both end during the outage


@contextlib.contextmanager
def disks_with(free: int, nodes: list[Cluster]) -> Iterator[None]:
    """Let another program take all space but `free` bytes."""
    with contextlib.ExitStack() as files:
        for node in nodes:
            disk = Path(node.config.data_dir).parent
            file = files.enter_context(tempfile.TemporaryFile(dir=disk)).fileno()
            with contextlib.suppress(OSError):  # the node has taken the last bytes
                while (more := shutil.disk_usage(disk).free - free) > 0:
                    os.posix_fallocate(file, os.fstat(file).st_size, min(more, 64 << 10))
        eventually(lambda: any("are refused" in warning for node in nodes for warning in node.status().warnings), "new work is refused")
        yield


@contextlib.contextmanager
def full_backlog(shop: Orders) -> Iterator[None]:
    for size in (100_000, 0):
        orders.fill(shop.app, size)
    yield
    shop.cluster.queue(f"celery:{shop.name}/mail").purge()


@contextlib.contextmanager
def paused(nodes: list[Cluster]) -> Iterator[None]:
    with contextlib.ExitStack() as resuming:
        for pid in [node_of(Path(node.config.data_dir)) for node in nodes]:
            os.kill(pid, signal.SIGSTOP)
            resuming.callback(os.kill, pid, signal.SIGCONT)
        yield


def endure(shop: Orders, name: str, incident: contextlib.AbstractContextManager[None], lasts: float | None) -> Counter[str]:
    """Let running tasks end during an incident. If `lasts` is None, all workflows must finish before it is over."""
    gates = [f"{name} {number}" for number in range(ORDERS)]
    results = [orders.order(shop.app, gate) for gate in gates]

    def finished() -> bool:
        return all(set(shop.done(gate)) == set(orders.WAYS) for gate in gates)

    eventually(lambda: sum(note[1] in gates for note in shop.notes()) >= CONCURRENCY * len(POOLS), "all workers are busy")
    with incident:
        for gate in gates:
            (shop.home / gate).touch()
        if lasts is None:
            eventually(finished, f"all workflows finish despite {name}", within=PATIENCE)
        else:
            time.sleep(lasts)
            assert not finished(), f"{name} has delayed nothing"
    eventually(finished, f"all workflows finish after {name}", within=PATIENCE)
    for by_way in results:
        assert [each.get(PATIENCE) for each in by_way.values()] == list(by_way)
    workflows = ORDERS * len(orders.WAYS)
    return Counter({"workflows": workflows, f"repeated after {name}": sum(len(shop.done(gate)) for gate in gates) - workflows})


def start_nodes(directory: Path, ending: contextlib.ExitStack) -> list[Cluster]:
    nodes: list[Cluster] = []
    for name in ("n1", "n2", "n3"):
        (disk := directory / name).mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={8 * RESERVE},mode=0700", "none", disk], check=True)
        ending.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
        settings = {address: free_address() for address in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")}
        joining = {"seeds_csv": nodes[0].config.mem_bind} if nodes else {"bootstrap": True}
        nodes.append(ending.enter_context(Cluster(node_id=name, data_dir=disk / "data", backlog_size="1MiB", **settings, **joining)))
        if name != "n1":
            eventually(lambda: len(nodes[0].status().members) == len(nodes))
            nodes[0].join(name, timeout=PATIENCE)
    return nodes


def run(directory: Path, outage: float, tell: Tell) -> Counter[str]:
    figures: Counter[str] = Counter()
    with contextlib.ExitStack() as ending:
        nodes = start_nodes(directory, ending)
        process.use(nodes[0])
        for node, pool in zip(nodes, POOLS, strict=True):
            shop = ending.enter_context(contextlib.closing(Orders(node, directory, "orders", **TIME_LIMITS)))
            shop.worker("-n", f"{pool}@chaos", "-l", "warning", "-P", pool, "-c", str(CONCURRENCY), "--prefetch-multiplier", "1")
        eventually(lambda: len(shop.app.control.ping()) == len(POOLS), "all workers answer", within=PATIENCE)
        for name, incident, lasts in (
            ("a scarce disk", disks_with(RESERVE // 4, nodes), 20.0),
            ("a full disk", disks_with(0, nodes), 20.0),
            ("a nearly full disk", disks_with(RESERVE * 7 // 8, nodes), None),
            ("a full backlog", full_backlog(shop), None),
            ("no quorum", paused(nodes[1:]), outage),
        ):
            tell(name)
            figures += endure(shop, name, incident, lasts)
        eventually(lambda: shop.counts() == {}, "no message is left or has failed", within=PATIENCE)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.celery_tasks.bad_days", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--outage", type=float, default=120, help="seconds without a quorum (%(default)s)")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if missing := missing_requirement():
        sys.exit(missing)
    if not given.unshared:  # the disks vanish with this mount namespace
        os.execvp("unshare", ["unshare", "-m", *sys.orig_argv, "--unshared"])
    run_and_report("bad-days", 0, lambda directory, tell: run(directory, given.outage, tell))


if __name__ == "__main__":
    main()

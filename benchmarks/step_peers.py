"""Measures an order of three steps beside Restate and DBOS.

Run it with `python -m benchmarks.step_peers`. It needs Linux. Each system has one server that syncs every write, and one calling process.
All systems start together, and take bursts in turn. Each ratio compares two bursts of one round, and has its range in brackets.
An order is a new key in a worker process, a new virtual object in a worker process, or a workflow in the caller's own thread.

A peer that is not installed is left out. See `restate_peer` for Restate. DBOS needs the package dbos, and Debian's PostgreSQL.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from rich.console import Console

from benchmarks import bursts, hosts, order_app, restate_peer, rows, sites
from benchmarks.common import TIMEOUT, Process
from benchmarks.order_app import STEPS, THREADS, AsyncOrder, Order
from coterie import Cluster
from tests.support.ports import free_entry
from tests.support.postgres import running_postgres
from tests.support.processes.nodes import node_of


class Shop(NamedTuple):
    """A running system. `pids` are its server and its worker, which may have children."""

    order: Callable[[int], int]
    pids: tuple[int, ...]


def start_coterie(cls: Any, home: Path, stack: contextlib.ExitStack) -> Shop:
    settings: dict[str, Any] = {"hosts": free_entry(), "data_dir": str(home / "node"), "request_timeout": TIMEOUT}
    stack.callback(hosts.kill_node, home / "node")
    worker = Process("worker", [sys.executable, "-m", "benchmarks.order_app", json.dumps(settings), cls.__name__], quiet=True)
    stack.callback(worker.kill)
    worker.receive()
    address = partial(stack.enter_context(Cluster(**settings)).actor_named, "order", cls)
    return Shop(lambda number: address(key=number).ask(cls.place, number), (node_of(home / "node"), worker.process.pid))


def start_restate(home: Path, stack: contextlib.ExitStack) -> Shop:
    ingress, server, worker = restate_peer.start(home, stack, "benchmarks.order_app:restate_app", ("/order/probe/place", 0))
    return Shop(lambda number: ingress.post(f"/order/{number}/place", number), (server, worker))


def start_dbos(_: Path, stack: contextlib.ExitStack) -> Shop:
    from dbos import DBOS

    for name in [name for name in os.environ if name.startswith("DBOS")]:  # These could name a server of Conductor.
        del os.environ[name]
    server = stack.enter_context(running_postgres(syncs=True))
    stack.callback(DBOS.destroy)
    return Shop(order_app.launch_dbos(f"postgresql://shop@127.0.0.1:{server.port}/postgres"), (server.pid,))


SYSTEMS: Final[dict[str, Callable[[Path, contextlib.ExitStack], Shop]]] = {
    "plain": partial(start_coterie, Order),
    "async": partial(start_coterie, AsyncOrder),
    "restate": start_restate,
    "dbos": start_dbos,
}
PEERS: Final[dict[str, Callable[[], object]]] = {"restate": restate_peer.is_installed, "dbos": lambda: find_spec("dbos")}


# -- the process of one system --------------------------------------------------------------------------------------------------------


def processor_times(pids: set[int]) -> dict[int, float]:
    """Return the seconds that these processes and their children have used, by their id."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has ended.
            pid = int(path.parent.name)
            if pid in pids or int(path.read_text().rpartition(")")[2].split()[1]) in pids:
                found[pid] = time.clock_gettime(~pid << 3 | 2)  # Linux's `clock_getcpuclockid` computes this id.
    return found


def serve(system: str) -> None:
    """Start a system, and answer each line `[threads, seconds]` with the figures of a burst."""
    numbers = itertools.count()

    def place_orders(until: float) -> list[float]:
        times: list[float] = []
        while not times or time.monotonic() < until:
            number = next(numbers)
            began = time.monotonic()
            if (result := shop.order(number)) != number + len(STEPS):
                raise RuntimeError(f"the order {number} has returned {result}")
            times.append(time.monotonic() - began)
        return times

    with tempfile.TemporaryDirectory(prefix="orders-") as home, contextlib.ExitStack() as stack, ThreadPoolExecutor(THREADS) as pool:
        shop = SYSTEMS[system](Path(home), stack)
        print("ready", flush=True)
        for line in sys.stdin:
            threads, seconds = json.loads(line)
            before = processor_times(set(shop.pids))
            own = time.process_time()
            began = time.monotonic()
            times = list(itertools.chain.from_iterable(pool.map(place_orders, [began + seconds] * threads)))
            took = time.monotonic() - began
            used = time.process_time() - own
            used += sum(now - before.get(pid, 0.0) for pid, now in processor_times(set(shop.pids)).items())
            speed = {"ms for a lone order": 1000 * median(times)} if threads == 1 else {"orders/s": len(times) / took}
            print(json.dumps(speed | {f"processor ms, {threads} at once": 1000 * used / len(times)}), flush=True)


# -- the comparison -------------------------------------------------------------------------------------------------------------------


def burst(process: Process, threads: int, seconds: float) -> dict[str, float]:
    time.sleep(bursts.PAUSE)
    figures: dict[str, float] = json.loads(process.ask(json.dumps([threads, seconds])))
    return figures


def compare(processes: dict[str, Process], options: argparse.Namespace) -> list[list[str]]:
    """Return the table of all figures."""
    ours = [system for system in options.only if system not in PEERS]
    table = [["figure", "system", "median", *(f"{system} / system" for system in ours)]]
    for threads in (THREADS, 1):
        turns = {label: partial(burst, process, threads, options.seconds) for label, process in processes.items()}
        found = bursts.take_turns(turns, options.rounds)
        for figure in next(iter(found.values()))[0]:
            values = {label: [each[figure] for each in rounds] for label, rounds in found.items()}
            for label, theirs in values.items():
                ratios = ["" if system == label else bursts.ratios(values[system], theirs) for system in ours]
                table.append([figure, label, rows.number(median(theirs)), *ratios])
    return table


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.step_peers", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", type=sites.choice_of(list(SYSTEMS)), default=list(SYSTEMS), help=f"some of {','.join(SYSTEMS)}")
    parser.add_argument("--against", metavar="CHECKOUT_OR_COMMIT", help="also run the classes with this version of coterie")
    parser.add_argument("--rounds", type=int, default=8, help="best a multiple of the number of systems")
    parser.add_argument("--seconds", type=float, default=1.5, help="the length of a burst")
    parser.add_argument("--serve", choices=list(SYSTEMS), help=argparse.SUPPRESS)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The stacks then stop the servers.
    if options.serve:
        serve(options.serve)
        return
    with contextlib.ExitStack() as stack:

        def start(system: str, checkout: Path) -> Process:
            imports = stack.enter_context(hosts.imports_of(checkout))
            process = Process(system, [sys.executable, "-m", "benchmarks.step_peers", "--serve", system], quiet=True, imports=imports)
            stack.callback(process.kill)
            stack.callback(process.end)
            return process

        processes = {}
        for system in options.only:
            if system in PEERS and not PEERS[system]():
                print(f"{system} is not installed, so it is left out", file=sys.stderr)
                continue
            processes[system] = start(system, hosts.ROOT)
            if options.against and system not in PEERS:
                processes[f"{system} of {options.against}"] = start(system, bursts.checkout_of(options.against, stack))
        if not processes:
            sys.exit("no system is left; install a peer, or add plain to --only")
        for process in processes.values():
            process.receive()
        Console(width=None if sys.stdout.isatty() else 160).print(rows.plain_table(compare(processes, options)))


if __name__ == "__main__":
    main()

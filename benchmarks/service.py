"""Measures three hosts in the default isolation, with a handler on each. Needs Linux.

    python -m benchmarks.service [--against CHECKOUT]... [--tasks] [--threads] [--only publish,many] [--rounds 5]

In each round, the ceiling and all versions take turns. Figures and ratios are medians of the rounds.
A *wait* is a voluntary context switch of a thread in a node's process. Unlike times, waits barely depend on the load of the machine.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from rich.console import Console

from benchmarks import common, hosts, rows, tasks, trials
from tests.support.processes.nodes import node_of

THIS = "this checkout"
ROUNDS = 5
TASK_ROUNDS, TASK_SCALE = 2, 0.4


class Operation(NamedTuple):
    """`calls` calls of `command` (see `host`) in each round, on the leader's host or on a follower's."""

    title: str
    command: str
    calls: int
    on_follower: bool = False

    @property
    def publishes(self) -> bool:
        return self.command in ("publish", "all", "many")


OPERATIONS = {
    "publish": Operation("publish", "publish", 300),
    "follower": Operation("publish from a follower", "publish", 200, on_follower=True),
    "all": Operation('publish, acks="all"', "all", 60),
    "many": Operation("publish, 1,024 in flight", "many", 25_000),
    "put": Operation("put", "put", 100),
    "get": Operation("get", "get", 100),
    "follower-get": Operation("get from a follower", "get", 100, on_follower=True),
    "lock": Operation("lock and release", "lock", 40),
}


class Cost(NamedTuple):
    """The cost of one operation.

    Attributes:
        rate: Operations per second, until all handlers have the records.
        cpu_ms: Processor time of all six processes.
        leader_waits, follower_waits: Of the leader's node, and the mean of the two other nodes.
    """

    p50_ms: float
    rate: float
    cpu_ms: float
    leader_waits: float
    follower_waits: float


Round = dict[str, Cost]  # by the name of the operation, and "ceiling" and "ceiling-many"


class Target(NamedTuple):
    what: str
    needs: tuple[str, ...]
    value: Callable[..., float]  # of the costs of `needs`
    bound: float
    at_least: bool = False


TARGETS = (
    Target("waits for a publish, leader", ("publish",), lambda one: one.leader_waits, 16),
    Target("waits for a publish, follower", ("publish",), lambda one: one.follower_waits, 8),
    Target("a single publish against the ceiling", ("publish", "ceiling"), lambda a, b: a.p50_ms / b.p50_ms, 2.0),
    Target("from a follower against the leader", ("follower", "publish"), lambda a, b: a.p50_ms / b.p50_ms, 1.3),
    Target('acks="all" against a single publish', ("all", "publish"), lambda a, b: a.p50_ms / b.p50_ms, 2.0),
    Target("1,024 in flight against the ceiling", ("many", "ceiling-many"), lambda a, b: a.rate / b.rate, 0.45, at_least=True),
)


class Service:
    """Three running hosts.

    Args:
        imports: The directory from which they import, see `hosts.imports_of`.

    Attributes:
        threads: {operation: {(process, thread, "µs" or "waits"): sum over the rounds, for one operation}}
    """

    def __init__(self, stack: contextlib.ExitStack, imports: Path) -> None:
        self._hosts: dict[str, common.Process] = {}
        self._directories: dict[str, Path] = {}
        self._published = 0
        self.threads: dict[str, dict[tuple[str, str, str], float]] = defaultdict(lambda: defaultdict(float))
        for config in hosts.three_hosts(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="service-")))):
            name = config["node_id"]
            self._directories[name] = Path(config["data_dir"])
            stack.callback(hosts.kill_node, self._directories[name])
            command = [sys.executable, "-m", "benchmarks.host", json.dumps(config)]
            self._hosts[name] = common.Process(name, command, quiet=True, imports=imports)
            stack.callback(self._hosts[name].kill)

    def _leader_first(self) -> list[str]:
        leader = [json.loads(host.ask("leader")) for host in self._hosts.values()][-1]
        return sorted(self._hosts, key=lambda name: name != leader)

    def measure(self, name: str, scale: float) -> Cost:
        operation, order = OPERATIONS[name], self._leader_first()
        calls, roles = max(5, round(operation.calls * scale)), ("leader", "follower 1", "follower 2")
        pids = {f"{role}, node": node_of(self._directories[host]) for role, host in zip(roles, order, strict=True)}
        pids |= {f"{role}, service": self._hosts[host].process.pid for role, host in zip(roles, order, strict=True)}
        before = {process: hosts.thread_usage(pid) for process, pid in pids.items()}
        cpu, began = hosts.processor_seconds(pids.values()), time.perf_counter()
        figures = json.loads(self._hosts[order[operation.on_follower]].ask(f"run {operation.command} {calls}"))
        self._published += calls * operation.publishes
        for host in self._hosts.values():
            host.ask(f"wait {self._published}")
        took, cpu = time.perf_counter() - began, hosts.processor_seconds(pids.values()) - cpu
        waits = Counter[str]()
        for process, pid in pids.items():
            for number, usage in hosts.thread_usage(pid).items():
                earlier = before[process].get(number, hosts.Usage("", 0.0, 0))
                waits[process] += usage.waits - earlier.waits
                self.threads[name][process, usage.name, "waits"] += (usage.waits - earlier.waits) / calls
                self.threads[name][process, usage.name, "µs"] += 1e6 * (usage.seconds - earlier.seconds) / calls
        followers = (waits["follower 1, node"] + waits["follower 2, node"]) / 2
        return Cost(figures["p50_ms"], calls / took, 1e3 * cpu / calls, waits["leader, node"] / calls, followers / calls)


def ceiling(scale: float) -> Round:
    figures = trials.run(trials.System("packed", ("benchmarks.ceiling", "--packed", "--levels", "1,1024")), scale / 2)
    if "error" in figures:
        raise RuntimeError(f"the ceiling failed: {figures['error']}")
    levels = {"ceiling": figures["1"], "ceiling-many": figures["1024"]}
    return {name: Cost(level["p50_ms"], level["rate"], 0.0, 0.0, 0.0) for name, level in levels.items()}


def measure(versions: dict[str, Path], options: argparse.Namespace) -> tuple[dict[str, list[Round]], dict[str, Service]]:
    """Return the rounds and the stopped service of each version."""
    found: dict[str, list[Round]] = {version: [] for version in versions}
    with contextlib.ExitStack() as stack:
        services = {version: Service(stack, imports) for version, imports in versions.items()}
        for service in services.values():
            for name in options.only:  # opens the connections, and imports what the operations need
                service.measure(name, options.scale / 10)
            service.threads.clear()
        for _ in range(options.rounds):
            baseline = ceiling(options.scale)
            for rounds in found.values():
                rounds.append(dict(baseline))
            for name in options.only:
                for version, service in services.items():
                    found[version][-1][name] = service.measure(name, options.scale)
    return found, services


def task_ratios(versions: dict[str, Path], scale: float) -> dict[str, tuple[float, float]]:
    """Return the tasks per second of each version that has tasks, and those of Dramatiq."""
    having = {version: imports for version, imports in versions.items() if (imports / "coterie" / "tasks.py").exists()}
    rates: dict[str, list[float]] = defaultdict(list)
    for _ in range(TASK_ROUNDS):
        rates[""].append(tasks.measure("dramatiq", scale * TASK_SCALE, only_rate=True).rate)
        for version, imports in having.items():
            rates[version].append(tasks.measure("coterie", scale * TASK_SCALE, only_rate=True, imports=imports).rate)
    return {version: (median(rates[version]), median(rates[""])) for version in having}


def cost_table(found: dict[str, list[Round]]) -> Iterator[list[str]]:
    yield ["default isolation", "version", "p50, ms", "per second", "processor time, ms", "waits: leader", "follower"]
    titles = {"ceiling": "ceiling", "ceiling-many": "ceiling, 1,024 in flight"} | {name: each.title for name, each in OPERATIONS.items()}
    for name in found[THIS][0]:
        for version in found if name in OPERATIONS else (THIS,):
            medians = map(median, zip(*(one[name] for one in found[version]), strict=True))
            yield [titles[name], version if name in OPERATIONS else "", *(rows.number(value) if value else "" for value in medians)]


def target_rows(rounds: list[Round], task_rates: tuple[float, float] | None) -> Iterator[rows.Row]:
    for what, needs, value, bound, at_least in TARGETS:
        if set(needs) <= rounds[0].keys():
            figure = median(value(*(one[name] for name in needs)) for one in rounds)
            yield rows.absolute(what, figure, "×" * (len(needs) > 1), bound, at_least)
    if task_rates is not None:
        yield rows.ratio("tasks against Dramatiq", task_rates[0], "/s", "Dramatiq", task_rates[1], 1.5)


def target_table(targets: dict[str, list[rows.Row]]) -> Iterator[list[str]]:
    yield ["", *targets, "target"]
    for row in targets[THIS]:
        theirs = [next((each for each in version if each.what == row.what), None) for version in targets.values()]
        cells = [rows.number(each.value) + (f" ({rows.number(each.figure)}/s)" if each.beside else "") if each else "" for each in theirs]
        yield [row.what, *cells, f"{'≥' if row.at_least else '≤'} {row.bound:g}"]


def thread_table(title: str, usage: dict[tuple[str, str, str], float], rounds: int) -> Iterator[list[str]]:
    yield [title, "thread", "µs", "waits"]
    least = sum(value for (_, _, unit), value in usage.items() if unit == "µs") / 300
    busy = [(process, thread) for (process, thread, unit), value in usage.items() if unit == "µs" and value >= least]
    for process, thread in sorted(busy, key=lambda place: (place[0], -usage[place[0], place[1], "µs"])):
        yield [process, thread, f"{usage[process, thread, 'µs'] / rounds:,.1f}", f"{usage[process, thread, 'waits'] / rounds:.2f}"]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", action="append", type=Path, default=[], metavar="CHECKOUT", help="also measure this version")
    parser.add_argument("--tasks", action="store_true", help="also compare the rate of tasks with Dramatiq's")
    parser.add_argument("--threads", action="store_true", help="also show the cost in each thread of this checkout")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(OPERATIONS), help=f"some of {','.join(OPERATIONS)}")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--json", action="store_true", help="print the figures for `python -m benchmarks`")
    options = parser.parse_args()
    if unknown := set(options.only) - set(OPERATIONS):
        parser.error(f"unknown operations {sorted(unknown)}: give some of {', '.join(OPERATIONS)}")
    if wrong := [str(checkout) for checkout in options.against if not (checkout / "coterie" / "__init__.py").exists()]:
        parser.error(f"{', '.join(wrong)}: not a checkout of coterie; create one with `git worktree add DIRECTORY COMMIT`")
    if options.tasks and not tasks.installed("dramatiq"):
        parser.error("--tasks needs redis-server, and `pip install 'dramatiq[redis]'`")
    return options


def main() -> None:
    options = parse()
    if not Path("/proc/self/schedstat").exists():
        print(json.dumps({"skipped": "it reads /proc, which this system does not have; run it on Linux"}))
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    checkouts = {str(checkout): checkout for checkout in options.against} | {THIS: hosts.ROOT}
    with contextlib.ExitStack() as stack:
        versions = {name: stack.enter_context(hosts.imports_of(checkout)) for name, checkout in checkouts.items()}
        found, services = measure(versions, options)
        task_rates = task_ratios(versions, options.scale) if options.tasks else {}
    targets = {version: list(target_rows(rounds, task_rates.get(version))) for version, rounds in found.items()}
    if options.json:
        rows.report(targets[THIS], list(cost_table(found)))
        return
    console = Console(width=None if sys.stdout.isatty() else 200)
    for name, usage in services[THIS].threads.items() if options.threads else ():
        console.print(rows.plain_table(thread_table(OPERATIONS[name].title, usage, options.rounds)))
    console.print(rows.plain_table(cost_table(found)), rows.plain_table(target_table(targets)))


if __name__ == "__main__":
    main()

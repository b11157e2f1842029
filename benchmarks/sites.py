"""One or three hosts of `load_app` on loopback, with disks that can be slow and a network that can be long.

It needs Linux and a C compiler. The disk is a model: each sync first waits, and syncs don't queue behind each other.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ctypes
import json
import mmap
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks import hosts, rows
from benchmarks.common import Process, Skipped

RELAY = "127.0.0.2"  # as in slow_host.c


class Controls(ctypes.Structure):
    """The memory that this process shares with slow_host.c in the processes of one host."""

    _fields_ = (
        *((name, ctypes.c_long) for name in ("delay", "stalled_until", "syncs", "writes", "bytes")),
        ("relayed", ctypes.c_bool * (1 << 16)),
    )


class App(Process):
    """A process of `load_app`. Calling it runs a method of `load_app.Orders`."""

    def __call__(self, order: str, **arguments: object) -> Any:
        return json.loads(self.ask(json.dumps([order, arguments])))


class Site:
    """Running hosts. The first one leads, and has the worker and the caller.

    Attributes:
        apps: One process for each host, which keeps its node running. The first is the worker.
        trip: Seconds that the relay adds to each round trip between hosts.
    """

    caller: App

    def __init__(self) -> None:
        self.apps: list[App] = []
        self.disks: list[Controls] = []
        self.trip = 0.0

    @property
    def worker(self) -> App:
        return self.apps[0]

    def slow_down(self, sync: float, trip: float = 0.0) -> None:
        """Set the seconds that are added to each sync and each round trip."""
        self.trip = trip
        for disk in self.disks:
            disk.delay = int(sync * 1e9)

    def lead_from(self, host: int) -> None:
        while (leader := self.apps[host]("leader")) != f"n{host + 1}":
            self.apps[int(leader[1:]) - 1]("transfer", to=f"n{host + 1}")

    async def relay(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(self._carry(reader, far_writer), self._carry(far_reader, writer))

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def deliver(data: bytes, previous: asyncio.Task[None] | None) -> None:
            await asyncio.sleep(self.trip / 2)
            if previous is not None:
                await previous  # keeps the order when `trip` shrinks
            if not writer.is_closing():
                writer.write(data)

        last = None
        with contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                last = asyncio.create_task(deliver(data, last))
            await deliver(b"", last)


@contextlib.contextmanager
def relaying(site: Site, ports: list[int]) -> Iterator[None]:
    listening, ended = threading.Event(), threading.Event()

    async def serve() -> None:
        servers = [await asyncio.start_server(partial(site.relay, port), RELAY, port) for port in ports]
        listening.set()
        await asyncio.to_thread(ended.wait)
        for server in servers:
            server.close()

    thread = threading.Thread(target=asyncio.run, args=[serve()])
    thread.start()
    try:
        if not listening.wait(10):
            raise RuntimeError(f"the relay can't listen on {RELAY}")
        yield
    finally:
        ended.set()
        thread.join()


@contextlib.contextmanager
def running(nodes: int, checkout: Path = hosts.ROOT, distant: bool = False, **settings: object) -> Iterator[Site]:
    """Start hosts with the library of `checkout`.

    Args:
        distant: Lead the TCP connections between nodes through a relay, so that `Site.trip` takes effect.
        settings: Further arguments of `Cluster`.
    """
    compiler = shutil.which("cc")
    if compiler is None or sys.platform != "linux":
        raise Skipped("slow disks need Linux and a C compiler named cc")
    site = Site()
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="site-")))
        imports = stack.enter_context(hosts.imports_of(checkout))
        subprocess.run([compiler, "-O2", "-shared", "-fPIC", Path(__file__).with_name("slow_host.c"), "-o", home / "slow.so"], check=True)
        configs: list[dict[str, Any]] = [each | settings for each in hosts.three_hosts(home)[:nodes]]
        if nodes == 1:
            configs[0] |= {"seeds_csv": "", "bootstrap_expect": 1}
        ports: list[int] = []
        if distant:
            ports = [int(each[name].rpartition(":")[2]) for each in configs for name in ("raft_addr", "mem_bind", "mgmt_addr")]
            ports += [port + 1 for port in ports]  # gRPC has the port after `mgmt_addr`
            stack.enter_context(relaying(site, ports))

        def start(config: dict[str, Any], worker: bool) -> App:
            preload = [f"LD_PRELOAD={home}/slow.so", f"SLOW_HOST={config['data_dir']}.controls"]
            command = ["env", *preload, sys.executable, "-m", "benchmarks.load_app", json.dumps(config | {"worker": worker})]
            app = App(config["node_id"], command, quiet=True, imports=imports)
            stack.callback(app.kill)
            return app

        for config in configs:
            with Path(f"{config['data_dir']}.controls").open("w+b") as file:
                file.truncate(ctypes.sizeof(Controls))
                site.disks.append(Controls.from_buffer(mmap.mmap(file.fileno(), 0)))
            for port in ports:  # A node also connects to a port of its own, to test its lookup of users.
                site.disks[-1].relayed[port] = True
            stack.callback(hosts.kill_node, Path(config["data_dir"]))
        site.apps = [start(config, worker=config is configs[0]) for config in configs]
        site.lead_from(0)
        site.caller = start(configs[0], worker=False)
        site.caller("warm_up")
        yield site


def choice_of(known: list[str]) -> Callable[[str], list[str]]:
    """Return an argument type for some of `known`, separated by commas."""

    def chosen(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(known):
            raise argparse.ArgumentTypeError(f"unknown {sorted(unknown)}: give some of {','.join(known)}")
        return text.split(",")

    return chosen


def checkout(text: str) -> Path:
    if not Path(text, "coterie", "__init__.py").exists():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of coterie; create one with `git worktree add DIRECTORY COMMIT`")
    return Path(text)


def parser(description: str | None, parts: list[str], default: list[str]) -> argparse.ArgumentParser:
    """Return a parser with the options of all trials that use a site."""
    options = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--only", type=choice_of(parts), default=default, help=f"some of {','.join(parts)}")
    options.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    options.add_argument("--against", type=checkout, metavar="CHECKOUT", help="also measure this version, as the baseline")
    options.add_argument("--scale", type=float, default=1.0)
    options.add_argument("--json", action="store_true", help="print the figures for `python -m benchmarks`")
    return options


def compare(options: argparse.Namespace, measure: Callable[[str, Path], list[rows.Row]]) -> list[rows.Row]:
    """Measure each selected part, in turns with the checkout of --against."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    found = []
    for part in options.only:
        try:
            ours = measure(part, hosts.ROOT)
        except Skipped as why:
            print(json.dumps({"skipped": str(why)}))
            sys.exit()
        if options.against:
            theirs = measure(part, options.against)
            ours = [row._replace(beside=options.against.name, baseline=old.figure) for row, old in zip(ours, theirs, strict=True)]
        found += ours
    return found


def show(options: argparse.Namespace, found: list[rows.Row]) -> None:
    if options.json:
        rows.report(found)
    else:
        Console(width=None if sys.stdout.isatty() else 160).print(rows.table(found))

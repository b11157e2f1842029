"""Compares this checkout with earlier ones and with peers, on a machine whose speed drifts.

All systems of a part start together, and then take turns in short bursts. Each ratio compares two bursts of one round.
Figures that end in _us, _ms or _s are times. The others are rates per second.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rich.console import Console

from benchmarks import hosts, rows, sites
from benchmarks.burst_parts import PARTS
from benchmarks.common import Process

OURS = "this checkout"
PAUSE = 0.1  # seconds in which a system ends the background work of its burst


def take_turns(systems: dict[str, Callable[[], float]], rounds: int) -> dict[str, list[float]]:
    """Return each system's figure in each round. The order rotates, and a first round only warms up."""
    names = list(systems)
    found: dict[str, list[float]] = {name: [] for name in names}
    for number in range(rounds + 1):
        first = number % len(names)
        for name in names[first:] + names[:first]:
            found[name].append(systems[name]())
    return {name: figures[1:] for name, figures in found.items()}


def ratios(ours: list[float], theirs: list[float]) -> str:
    """Format the median and the range of the rounds' ratios."""
    each = [one / other for one, other in zip(ours, theirs, strict=True)]
    return f"{statistics.median(each):.2f} ({min(each):.2f} to {max(each):.2f})"


def burst(process: Process, figure: str, seconds: float) -> float:
    time.sleep(PAUSE)
    return float(process.ask(json.dumps([figure, seconds])))


def measure(name: str, libraries: dict[str, Path], options: argparse.Namespace) -> list[list[str]]:
    """Run a part, and return its table."""
    part = PARTS[name]
    peer = part.peer if options.peers and part.has_peer() else ""
    if options.peers and part.peer and not peer:
        print(f"{name}: {part.peer} is not installed, so it is left out", file=sys.stderr)
    table = [[name, "system", "median", f"{OURS} / system", f"system / {peer or 'peer'}"]]
    with contextlib.ExitStack() as stack:

        def start(system: str, imports: Path | None) -> Process:
            process = Process(system, [sys.executable, "-m", "benchmarks.burst_parts", name, system], quiet=True, imports=imports)
            stack.callback(process.kill)
            stack.callback(process.end)
            return process

        processes = {label: start("coterie", imports) for label, imports in libraries.items()}
        if peer:
            processes[peer] = start(peer, None)
        if options.peers and part.ceiling:
            processes[part.ceiling] = start(part.ceiling, None)
        figures, *_ = [json.loads(process.receive()) for process in processes.values()]
        if options.figures and not set(figures) & set(options.figures):
            sys.exit(f"{name} has none of the figures {options.figures}: give some of {','.join(figures)}")
        for figure in figures:
            if options.figures and figure not in options.figures:
                continue
            found = take_turns({label: partial(burst, each, figure, options.seconds) for label, each in processes.items()}, options.rounds)
            for label, values in found.items():
                ours = ratios(found[OURS], values) if label != OURS else ""
                to_peer = ratios(values, found[peer]) if peer and label != peer else ""
                table.append([figure, label, rows.number(statistics.median(values)), ours, to_peer])
    return table


def checkout_of(text: str, stack: contextlib.ExitStack) -> Path:
    """Return a directory that is a checkout, or a temporary copy of a commit."""
    if Path(text, "coterie", "__init__.py").exists():
        return Path(text)
    archive = subprocess.run(["git", "archive", "--end-of-options", text], cwd=hosts.ROOT, capture_output=True, check=False)
    if archive.returncode:
        sys.exit(f"--against {text} is neither a checkout of coterie nor a commit: give a directory, or a name that `git log` knows")
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="commit-"))
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return Path(directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", type=sites.choice_of(list(PARTS)), default=list(PARTS), help=f"some of {','.join(PARTS)}")
    parser.add_argument("--figures", type=lambda text: text.split(","), help="only these figures, such as rate,asks")
    parser.add_argument("--against", nargs="+", action="extend", default=[], metavar="CHECKOUT_OR_COMMIT")
    parser.add_argument("--no-peers", dest="peers", action="store_false", help="leave out Dramatiq, Redis, Restate and the relay")
    parser.add_argument("--rounds", type=int, default=6, help="best a multiple of the number of systems")
    parser.add_argument("--seconds", type=float, default=1.0, help="the length of a burst")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error(f"--rounds and --seconds must be positive, got {options.rounds} and {options.seconds:g}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    with contextlib.ExitStack() as stack:
        checkouts = {OURS: hosts.ROOT} | {text: checkout_of(text, stack) for text in options.against}
        libraries = {label: stack.enter_context(hosts.imports_of(checkout)) for label, checkout in checkouts.items()}
        for name in options.only:
            began = time.monotonic()
            Console(width=None if sys.stdout.isatty() else 160).print(rows.plain_table(measure(name, libraries, options)))
            print(f"{options.rounds} rounds of {options.seconds:g} s took {time.monotonic() - began:.0f} s", flush=True)


if __name__ == "__main__":
    main()

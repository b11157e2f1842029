"""Code that all benchmarks share: options, the load generator, and child processes that answer commands through a pipe.

Each system prints `{"<in flight>": {"rate": per second, "p50_ms": …, "p99_ms": …}}` as its last line.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PAYLOAD = 128
LEVELS: tuple[tuple[int, int], ...] = ((1, 1_500), (16, 15_000), (256, 80_000), (1024, 150_000))
TIMEOUT = 120.0  # seconds for one answer


def parser() -> argparse.ArgumentParser:
    """Return a parser with the options that all benchmarks have. --follower and --directory are for the processes that a benchmark starts itself."""
    options = argparse.ArgumentParser()
    options.add_argument("--scale", type=float, default=1.0)
    options.add_argument("--payload", type=int, default=PAYLOAD)
    options.add_argument("--levels", type=lambda text: [int(level) for level in text.split(",")], default=[level for level, _ in LEVELS])
    options.add_argument("--profile", default="", choices=("", "threads"))
    options.add_argument("--follower", default="")
    options.add_argument("--directory", default="")
    return options


def arguments() -> argparse.Namespace:
    return parser().parse_args()


def levels(options: argparse.Namespace) -> list[tuple[int, int]]:
    """Return (requests in flight, number of requests) for each selected level."""
    return [(in_flight, max(in_flight, int(count * options.scale))) for in_flight, count in LEVELS if in_flight in options.levels]


def drive(send: Callable[[], Any], in_flight: int, count: int, finish: Callable[[], None] = lambda: None) -> dict[str, float]:
    """Keep `in_flight` requests open from one thread, and measure them.

    Args:
        send: Sends a request and returns its future.
        finish: Called after the last answer. The rate includes its time.
    """
    waiting: collections.deque[tuple[float, Any]] = collections.deque()
    latencies: list[float] = []
    clock = time.perf_counter
    began = clock()

    def settle() -> None:
        sent, future = waiting.popleft()
        future.get(timeout=TIMEOUT)
        latencies.append(clock() - sent)

    for _ in range(count):
        waiting.append((clock(), send()))
        if len(waiting) >= in_flight:
            settle()
    while waiting:
        settle()
    finish()
    return _figures(latencies, clock() - began)


def one_by_one(call: Callable[[], Any], count: int, finish: Callable[[], None] = lambda: None) -> dict[str, float]:
    """Call a function that waits for its answer, and return the same figures as `drive`."""
    latencies: list[float] = []
    clock = time.perf_counter
    began = clock()
    for _ in range(count):
        sent = clock()
        call()
        latencies.append(clock() - sent)
    finish()
    return _figures(latencies, clock() - began)


def _figures(latencies: list[float], seconds: float) -> dict[str, float]:
    count = len(latencies)
    latencies.sort()
    return {"rate": count / seconds, "p50_ms": latencies[count // 2] * 1e3, "p99_ms": latencies[int(count * 0.99)] * 1e3}


class Skipped(Exception):
    """The benchmark can't run on this machine. The text says what is missing."""


def importing(directory: Path | None) -> dict[str, str]:
    """Return the variables with which a process imports from `directory` instead of the current one."""
    return {} if directory is None else {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}


class Process:
    """A process that answers each line of input with a line, and exits at the end of the input.

    Args:
        quiet: Show its standard error only if it fails.
        imports: See `importing`.
    """

    def __init__(self, name: str, command: list[str], quiet: bool = False, imports: Path | None = None) -> None:
        self.name = name
        self._log = tempfile.TemporaryFile() if quiet else None  # noqa: SIM115 - it lives as long as the process
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            env=os.environ | {"PYTHONUNBUFFERED": "1"} | importing(imports),
        )

    def send(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def receive(self) -> str:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"the process {self.name!r} ended with {self.process.wait()}\n{self._errors()}".strip())
        return line.strip()

    def ask(self, line: str) -> str:
        self.send(line)
        return self.receive()

    def end(self, timeout: float = TIMEOUT) -> None:
        """Close the process's input and wait until it exits. Kills the process at the time limit."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        try:
            self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            print(
                f"the process {self.name!r} did not end within {timeout:g} s and was killed: its output is incomplete",
                file=sys.stderr,
            )
            self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        for stream in (self.process.stdin, self.process.stdout, self._log):
            if stream is not None:
                with contextlib.suppress(BrokenPipeError):  # the process has not read everything
                    stream.close()

    def _errors(self) -> str:
        if self._log is None:
            return ""
        size = os.fstat(self._log.fileno()).st_size
        return os.pread(self._log.fileno(), 4096, max(0, size - 4096)).decode(errors="replace")


class Child(Process):
    """A process of a benchmark module, started with --follower NAME."""

    def __init__(self, module: str, name: str, *extra: str) -> None:
        super().__init__(name, [sys.executable, "-m", module, "--follower", name, *extra])


def report(levels: dict[int, dict[str, float]]) -> None:
    print(json.dumps(levels))

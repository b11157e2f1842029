"""Run `coterie` and other programs as processes."""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import IO

from tests.support.processes.scripts import run_script, start_script
from tests.support.processes.template import ForkedProcess

ROOT = Path(__file__).parents[3]
CLI = "coterie.cli"  # for `ForkedNode`
CLUSTERCTL = str(Path(sys.executable).parent / "coterie")
PRINTED: deque[tuple[float, str]] = deque(maxlen=300)  # the latest lines of all programs, for the report of a failed test

MODULE = (
    "import runpy, sys; sys.stdout.reconfigure(line_buffering=True); runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)
CRASHED = 99  # an exit code
MAIN = f"""
import sys, traceback
from coterie import cli

try:
    cli.main(sys.argv[1:])
except Exception:
    traceback.print_exc()
    sys.exit({CRASHED})
"""


def clusterctl(*arguments: str, timeout: float = 60, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run `coterie` to its end in another process, with standard output in a pipe."""
    done = run_script(MAIN, *arguments, cwd=cwd, node=arguments[:1] == ("run",), timeout=timeout)
    crashed = done.returncode < 0 or done.returncode == CRASHED
    assert not crashed, f"coterie {' '.join(arguments)} crashed, or did not end within {timeout} s:\n{done.stdout}{done.stderr}"
    return done


class Program:
    """A process whose standard output and error are collected line by line, each from its own pipe."""

    def __init__(self, *arguments: str, cwd: Path = ROOT) -> None:
        self.arguments = arguments
        self.lines: list[str] = []
        self._changed = threading.Condition()
        self._ended = False
        self._errors, errors = os.pipe()
        with os.fdopen(errors, "wb") as stderr:
            self.process = self._start(cwd, stderr)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _start(self, cwd: Path, stderr: IO[bytes]) -> subprocess.Popen[str] | ForkedProcess:
        return subprocess.Popen(
            self.arguments,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            cwd=cwd,
            env=os.environ | {"PYTHONUNBUFFERED": "1"},
        )

    def _read(self) -> None:
        unfinished = {self._errors: b"", self.process.stdout.fileno(): b""}  # the last line of each open pipe
        with selectors.DefaultSelector() as selector:
            for pipe in unfinished:
                selector.register(pipe, selectors.EVENT_READ)
            while unfinished:
                lines = []
                # Once a test sees a line, it must also see what the other pipe has got before it.
                for timeout in (None, 0):
                    for key, _ in selector.select(timeout):
                        data = os.read(key.fd, 1 << 20)
                        *whole, unfinished[key.fd] = (unfinished[key.fd] + data).split(b"\n")
                        if not data:
                            selector.unregister(key.fd)
                            whole += filter(None, [unfinished.pop(key.fd)])
                        lines += [line.decode(errors="replace") for line in whole]
                PRINTED.extend([(time.time(), f"[{self.process.pid}] {line}") for line in lines])
                with self._changed:
                    self.lines += lines
                    self._changed.notify_all()
        os.close(self._errors)
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def wait_line(self, wanted: str | Callable[[str], bool], deadline: float = 20) -> str:
        """Return the first line that contains the text or satisfies the function."""
        takes = wanted if callable(wanted) else lambda line: wanted in line
        with self._changed:
            self._changed.wait_for(lambda: self._ended or any(map(takes, self.lines)), deadline)
            found = next(filter(takes, self.lines), None)
        assert found is not None, f"{' '.join(self.arguments)} printed no {wanted!r} within {deadline} s, but:\n{self.text}"
        return found

    @property
    def text(self) -> str:
        return "\n".join(self.lines)

    def stop(self, number: signal.Signals = signal.SIGTERM, deadline: float = 20) -> int:
        """Send the signal and return the exit code."""
        if self.process.poll() is None:
            self.process.send_signal(number)
        try:
            self.process.wait(deadline)
            return self.process.returncode
        finally:
            self.kill()

    def kill(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(10)
        self._reader.join(10)
        assert self.process.stdout is not None
        if not self._reader.is_alive():  # a child that still runs holds the output, and close() would wait for it
            self.process.stdout.close()


class ForkedNode(Program):
    """A module that runs a node in its own process, like `python -m`, but without the time for imports."""

    def _start(self, cwd: Path, stderr: IO[bytes]) -> subprocess.Popen[str] | ForkedProcess:
        process = start_script(MODULE, *self.arguments, stderr=stderr, cwd=cwd, node=True)
        process.stdin.close()
        return process

"""Run `coterie` and other programs as processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from tests.product.scripts import start_script

ROOT = Path(__file__).parents[2]
CLUSTERCTL = str(Path(sys.executable).parent / "coterie")

# Only the parent of a process gets its exit code, so the script writes the code to a file.
MAIN = """
import pathlib, sys
from coterie import cli

try:
    cli.main(sys.argv[2:])
except SystemExit as end:
    pathlib.Path(sys.argv[1]).write_text(str(end.code))
"""


def clusterctl(*arguments: str, timeout: float = 60) -> subprocess.CompletedProcess[str]:
    """Run `coterie` to its end in another process, with standard output in a pipe."""
    with tempfile.NamedTemporaryFile("w+") as code, tempfile.TemporaryFile("w+") as stderr:
        process = start_script(MAIN, code.name, *arguments, stderr=stderr, cwd=ROOT, node=arguments[:1] == ("run",))
        deadline = threading.Timer(timeout, process.kill)
        deadline.start()
        try:
            process.stdin.close()
            with process.stdout:
                output = process.stdout.read()
            process.wait()
        finally:
            deadline.cancel()
            process.kill()
        stderr.seek(0)
        errors, returncode = stderr.read(), code.read()
    assert returncode, f"coterie {' '.join(arguments)} crashed, or did not end within {timeout} s:\n{output}{errors}"
    return subprocess.CompletedProcess(["coterie", *arguments], int(returncode), output, errors)


class Program:
    """A process whose standard output and error are collected line by line."""

    def __init__(self, *arguments: str, cwd: Path = ROOT) -> None:
        self.arguments = arguments
        self.lines: list[str] = []
        self._changed = threading.Condition()
        self._ended = False
        self.process = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=cwd,
            env=os.environ | {"PYTHONUNBUFFERED": "1"},
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._changed:
                self.lines.append(line.rstrip("\n"))
                self._changed.notify_all()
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
            return self.process.wait(deadline)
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

"""Runs scripts like `python -c`, in forks of a template that has already imported coterie.

A test of the imports, or of the way a process starts, must use `subprocess` instead.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import threading
import types
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any, Final

from coterie.node.ipc import launch
from tests.support.processes.template import SUPPORTED, ForkedProcess, Template, fork, template

ROOT: Final = Path(__file__).parents[3]
NODE_TEMPLATE: Final = "COTERIE_TEST_NODE_TEMPLATE"  # in the environment: the descriptor of that template's socket


def _template(*, node: bool) -> Template:
    return template("tests.support.processes.node_script" if node else "tests.support.processes.client_script", ROOT)


def start_script(
    source: str, *arguments: str, stderr: IO[Any] | None, cwd: Path, node: bool = False
) -> ForkedProcess | subprocess.Popen[str]:
    """Start a script, with pipes for its standard input and output.

    Args:
        stderr: None for the pipe of its standard output.
        node: Whether the script runs a node itself.
    """
    if SUPPORTED:
        shared = [int(os.environ[NODE_TEMPLATE])] if NODE_TEMPLATE in os.environ else []
        return _template(node=node).start([str(cwd), source, *arguments], stderr, shared)
    command = [sys.executable, "-c", source, *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr or subprocess.STDOUT, cwd=cwd, text=True)


def run_script(
    source: str, *arguments: str, cwd: Path = ROOT, node: bool = False, timeout: float = 100
) -> subprocess.CompletedProcess[str]:
    """Run a script to its end, and return its output and exit code. It is killed after `timeout` seconds."""
    with tempfile.TemporaryFile("w+") as stderr:
        process = start_script(source, *arguments, stderr=stderr, cwd=cwd, node=node)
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
        return subprocess.CompletedProcess(arguments, process.returncode, output, stderr.read())


@contextlib.contextmanager
def forking_nodes() -> Iterator[None]:
    """Within the block, this process and its scripts fork the process of a node from a template."""
    if not SUPPORTED:
        yield
        return
    _template(node=False)  # now, because some tests check that they leave no socket open
    requests = _template(node=True).requests
    os.environ[NODE_TEMPLATE] = str(requests.fileno())
    launch.subprocess = _NodeLauncher(requests)
    try:
        yield
    finally:
        launch.subprocess = subprocess
        del os.environ[NODE_TEMPLATE]


class _NodeLauncher:
    """The part of `subprocess` with which a service starts its node."""

    PIPE: Final = subprocess.PIPE

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests

    def Popen(self, command: list[str], stdout: IO[bytes], stderr: IO[bytes], pass_fds: Sequence[int], **others: Any) -> ForkedProcess:
        assert command[:2] == [sys.executable, "-c"] and others == {"stdin": self.PIPE, "start_new_session": True, "env": others["env"]}
        stdin, to_stdin = os.pipe()
        files = {0: stdin, 1: stdout.fileno(), 2: stderr.fileno()} | {file: file for file in pass_fds}
        try:
            forked = fork(self._requests, [str(Path.cwd()), f"import os; os.setsid(); {command[2]}", *command[3:]], files)
        finally:
            os.close(stdin)
        return ForkedProcess(*forked, os.fdopen(to_stdin, "wb"), None)


def main() -> None:
    """Run the script in the fork."""
    directory, source, *arguments = sys.argv[1:]
    os.chdir(directory)
    sys.argv[:] = ["-c", *arguments]
    if NODE_TEMPLATE in os.environ and "coterie.node.process.main" not in sys.modules:
        launch.subprocess = _NodeLauncher(socket.socket(fileno=int(os.environ[NODE_TEMPLATE])))
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    exec(source, vars(module))

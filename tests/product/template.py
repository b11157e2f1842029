"""Starts processes quickly, by forking a process that has already imported their modules.

The imports take most of the processor time of a node's start, and the tests start hundreds of nodes. This needs Linux.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import functools
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import IO, Any, Final

MOST: Final = 1 << 17  # bytes of a request
MOST_FILES: Final = 8
SUPPORTED: Final = hasattr(os, "pidfd_open")


class ForkedProcess:
    """A forked process, with the methods of `subprocess.Popen` that the tests need. Its exit code is unknown."""

    def __init__(self, pid: int, descriptor: int, stdin: IO[Any], stdout: IO[Any] | None) -> None:
        self.pid, self.stdin, self.stdout = pid, stdin, stdout
        self._descriptor = descriptor  # refers to this process, even after another one got its id

    def __del__(self) -> None:
        os.close(self._descriptor)

    def poll(self) -> int | None:
        """Return None while the process runs."""
        return 0 if select.select([self._descriptor], [], [], 0)[0] else None

    def wait(self, timeout: float | None = None) -> None:
        if not select.select([self._descriptor], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            signal.pidfd_send_signal(self._descriptor, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class Template:
    """A process that forks one for each call of `start`."""

    def __init__(self, program: str, directory: Path) -> None:
        self.requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, program, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                cwd=directory,
                pass_fds=[theirs.fileno()],
                env=os.environ | {"PYTHONWARNINGS": "error::ResourceWarning"},
            )
        atexit.register(self._close)

    def start(self, arguments: Sequence[str], stderr: IO[Any], shared: Sequence[int] = ()) -> ForkedProcess:
        """Run the program's `main` in a new process, which also gets the descriptors `shared`."""
        stdin, to_stdin = os.pipe()
        from_stdout, stdout = os.pipe()
        try:
            pid, descriptor = fork(self.requests, arguments, {0: stdin, 1: stdout, 2: stderr.fileno()} | {file: file for file in shared})
        finally:
            os.close(stdin)
            os.close(stdout)
        return ForkedProcess(pid, descriptor, os.fdopen(to_stdin, "w"), os.fdopen(from_stdout))

    def _close(self) -> None:
        self.requests.shutdown(socket.SHUT_WR)  # other processes may have a copy
        self.requests.close()
        self._process.wait()


def fork(requests: socket.socket, arguments: Sequence[str], files: Mapping[int, int]) -> tuple[int, int]:
    """Ask a template for a process with this process' environment. Several threads and processes may ask at once.

    Args:
        files: {descriptor in the new process: descriptor in this one}

    Returns:
        The id of the process, and a descriptor that refers to it.
    """
    answers, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with answers:
        with theirs:
            socket.send_fds(requests, [json.dumps([arguments, dict(os.environ), list(files)]).encode()], [theirs.fileno(), *files.values()])
        pid, descriptors, _, _ = socket.recv_fds(answers, MOST, 1)
    assert descriptors, "the template process has ended"
    return int(pid), descriptors[0]


@functools.cache
def _templates(program: str, directory: Path) -> list[Template]:
    return [Template(program, directory) for _ in range(3)]


def template(program: str, directory: Path, node: str) -> Template:
    """Return one of three templates.

    n1, n2 and n3 get different ones. So the hashes of their texts differ, as if each had been started alone.
    """
    return _templates(program, directory)[ord(node[-1]) % 3]


def reap(_signal: int, _frame: FrameType | None) -> None:
    """Remove the ended children, so that they don't look like running processes."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        pass


def main() -> None:
    program = importlib.import_module(sys.argv[1])
    gc.freeze()  # collections would copy the shared pages
    signal.signal(signal.SIGCHLD, reap)
    with socket.socket(fileno=int(sys.argv[2])) as requests:
        while True:
            request, files, _, _ = socket.recv_fds(requests, MOST, MOST_FILES)
            if not request:
                return  # the tests have ended
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])  # `reap` must not come before `pidfd_open`
            pid = os.fork()
            if pid == 0:
                break
            descriptor = os.pidfd_open(pid)
            with socket.socket(fileno=files.pop(0)) as answers, contextlib.suppress(ConnectionError):  # a test has killed the caller
                socket.send_fds(answers, [str(pid).encode()], [descriptor])
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
            for file in (descriptor, *files):
                os.close(file)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    arguments, environment, targets = json.loads(request)
    moved = [fcntl.fcntl(file, fcntl.F_DUPFD, max(targets) + 1) for file in files[1:]]  # so that `dup2` overwrites none of them
    for file in files:
        os.close(file)
    for file, target in zip(moved, targets, strict=True):
        os.dup2(file, target)
        os.close(file)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv[1:] = arguments
    program.main()


if __name__ == "__main__":
    main()

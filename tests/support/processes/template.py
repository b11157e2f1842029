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
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import IO, Any, Final

from tests.support.processes.preload import preload

MOST: Final = 1 << 17  # bytes of a request
MOST_FILES: Final = 8
SUPPORTED: Final = hasattr(os, "pidfd_open")


class ForkedProcess:
    """A forked process, with the methods of `subprocess.Popen` that the tests need. Only `returncode` has its exit code."""

    def __init__(self, pid: int, descriptor: int, answers: int, stdin: IO[Any], stdout: IO[Any] | None) -> None:
        self.pid, self.stdin, self.stdout = pid, stdin, stdout
        self._answers = answers  # where the template writes the exit code
        self._descriptor = descriptor  # refers to this process, even after another one got its id

    def __del__(self) -> None:
        os.close(self._descriptor)
        os.close(self._answers)

    @functools.cached_property
    def returncode(self) -> int:
        """The exit code. Waits for the end of the process."""
        return int(os.read(self._answers, MOST))

    def poll(self) -> int | None:
        """Return None while the process runs."""
        return 0 if select.select([self._descriptor], [], [], 0)[0] else None

    def wait(self, timeout: float | None = None) -> None:
        if not select.select([self._descriptor], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has ended since `poll`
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

    def start(self, arguments: Sequence[str], stderr: IO[Any] | None, shared: Sequence[int] = ()) -> ForkedProcess:
        """Run the program's `main` in a new process, which also gets the descriptors `shared`.

        Without `stderr`, it writes its errors to its standard output.
        """
        stdin, to_stdin = os.pipe()
        from_stdout, stdout = os.pipe()
        files = {0: stdin, 1: stdout, 2: stdout if stderr is None else stderr.fileno()} | {file: file for file in shared}
        try:
            forked = fork(self.requests, arguments, files)
        finally:
            os.close(stdin)
            os.close(stdout)
        return ForkedProcess(*forked, os.fdopen(to_stdin, "w"), os.fdopen(from_stdout))

    def _close(self) -> None:
        self.requests.shutdown(socket.SHUT_WR)  # other processes may have a copy
        self.requests.close()
        self._process.wait()


def fork(requests: socket.socket, arguments: Sequence[str], files: Mapping[int, int]) -> tuple[int, int, int]:
    """Ask a template for a process with this process' environment. Several threads and processes may ask at once.

    Args:
        files: {descriptor in the new process: descriptor in this one}

    Returns:
        The id of the process, a descriptor that refers to it, and one that gets its exit code.
    """
    answers, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with answers:
        with theirs:
            socket.send_fds(requests, [json.dumps([arguments, dict(os.environ), list(files)]).encode()], [theirs.fileno(), *files.values()])
        pid, descriptors, _, _ = socket.recv_fds(answers, MOST, 1)
        assert descriptors, "the template process has ended"
        return int(pid), descriptors[0], answers.detach()


_templates: dict[tuple[str, Path, int], Template] = {}
_creating = threading.Lock()


def template(program: str, directory: Path, number: int = 0) -> Template:
    """Return the template for a program. Those with different numbers differ in the hashes of their texts."""
    key = program, directory, number
    with _creating:
        if key not in _templates:
            _templates[key] = Template(program, directory)
        return _templates[key]


def reap(callers: dict[int, socket.socket], _signal: int, _frame: FrameType | None) -> None:
    """Remove the ended children, so that they don't look like running processes, and report their exit codes."""
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            pid, status = ended
            with callers.pop(pid) as answers, contextlib.suppress(ConnectionError):
                answers.send(str(os.waitstatus_to_exitcode(status)).encode())


def main() -> None:
    gc.disable()  # imports leave little garbage
    program = importlib.import_module(sys.argv[1])
    preload(node=getattr(program, "RUNS_NODE", True))
    gc.freeze()  # collections would copy the shared pages
    gc.set_threshold(20_000, 20, 20)  # most forks end before they need a collection
    gc.enable()
    callers: dict[int, socket.socket] = {}  # by the id of the child
    signal.signal(signal.SIGCHLD, functools.partial(reap, callers))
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
            answers = callers[pid] = socket.socket(fileno=files.pop(0))
            with contextlib.suppress(ConnectionError):  # a test has killed the caller
                socket.send_fds(answers, [str(pid).encode()], [descriptor])
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
            for file in (descriptor, *files):
                os.close(file)
    for answers in callers.values():
        answers.close()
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

"""The worker's handle of one child: the guard's process, and two sockets."""

from __future__ import annotations

import _imp
import contextlib
import math
import os
import signal
import socket
import subprocess
import sys
import time
import weakref
from pathlib import Path
from typing import Final

from coterie.actors.disk.presence import describe_exit
from coterie.actors.host_process import forks
from coterie.node.ipc.launch import interpreter
from coterie.taskqueue.tasks.children.channel import QUIETLY, Channel

_GUARD: Final = str(Path(__file__).absolute().with_name("guard.py"))
# `ps` shows this code, so the name comes first.
_MAIN: Final = "'coterie child'; import sys; sys.path[:] = {path!r}; from coterie.service.child.main import main; main({channel})"

_open: Final[weakref.WeakSet[Child]] = weakref.WeakSet()


class Child:
    """Starts a new interpreter, since a fork would inherit other threads' locks.

    The constructor raises OSError. The caller of `kill_after` and `spare` holds a lock.
    """

    def __init__(self) -> None:
        self.pid, self._deadline = 0, math.inf
        (ours, theirs), (self._control, guards) = socket.socketpair(), socket.socketpair()
        self.channel = Channel(ours)
        self._control.settimeout(None)
        self._lines = self._control.makefile("rb", buffering=0)
        _open.add(self)
        with theirs, guards:
            theirs.setblocking(True)
            descriptors = guards.fileno(), theirs.fileno()
            code = _MAIN.format(path=list(map(str, sys.path)), channel=theirs.fileno())
            command = [interpreter(), *_interpreter_options(), "-c", code]
            try:
                # `-S` skips `sitecustomize`, which may start threads.
                # The guard gets its own session, because it must outlive a kill of the worker's group.
                self._guard = subprocess.Popen(
                    [interpreter(), "-S", "-P", _GUARD, str(os.getpid()), *map(str, descriptors), *command],
                    stdin=subprocess.DEVNULL,
                    start_new_session=True,
                    pass_fds=descriptors,
                )
            except BaseException:
                self._close()
                raise
        self.pid = int(self._read_line() or 0)

    def kill_after(self, seconds: float) -> None:
        """Let the guard kill the child's process group. The earliest deadline applies."""
        if (deadline := time.monotonic() + seconds) < self._deadline:
            self._deadline = deadline
            self._send(seconds + 0.001)  # The extra millisecond keeps the kill from coming before `_deadline`, despite rounding.

    def spare(self) -> bool:
        """Withdraw the deadline. Returns False if that may have been too late."""
        deadline, self._deadline = self._deadline, math.inf
        if deadline < math.inf:
            self._send(math.inf)
        return time.monotonic() < deadline

    def _send(self, seconds: float) -> None:
        with contextlib.suppress(OSError):
            self._control.send(b"%.3f\n" % seconds, QUIETLY)

    def wait(self) -> str:
        """Wait until all its processes have ended.

        Returns how, as a text that follows "the process".
        """
        line = self._read_line()
        if not line and self.pid:  # Without a last line, the guard itself was killed.
            with contextlib.suppress(OSError):
                os.killpg(self.pid, signal.SIGKILL)
        code = self._guard.wait()
        self._close()
        if not line:
            return f"ended with its guard, which {describe_exit(code)}"
        return "was killed" if line == b"killed" else describe_exit(int(line))

    def _read_line(self) -> bytes:
        with contextlib.suppress(OSError):
            return self._lines.readline().strip()
        return b""

    def _close(self) -> None:
        for each in (self.channel, self._lines, self._control):
            each.close()


def _interpreter_options() -> list[str]:
    """Return the options with which this interpreter was started."""
    # `multiprocessing` passes the same options to its children.
    options: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    for name, value in sys._xoptions.items():
        options += ["-X", name if value is True else f"{name}={value}"]
    if getattr(sys.__stdout__, "write_through", False):  # `sys.flags` doesn't show the option `-u`.
        options.append("-u")
    return [*(each for each in options if each != "-i"), "--check-hash-based-pycs", _imp.check_hash_based_pycs]


def _forget_parent() -> None:
    for child in tuple(_open):  # A fork's copy of a socket would hide the end of the worker.
        child._close()


forks.reset_after_fork(_forget_parent)

"""Lets a child process write a large snapshot of a running node.

In the node, each row would release the interpreter and then wait for it behind the busy threads. The child reads the buffer's file without
LMDB's locks. That is safe because the node writes nothing while the child begins its transaction, and keeps the same transaction open.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, Final

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import Overloaded
from coterie.actors.host_process import green

START_PATIENCE: Final = 30.0  # The child process has this many seconds for its imports.
OPEN_PATIENCE: Final = 5.0  # The buffer's writes may wait this many seconds for the child process.
CHECK_EVERY: Final = 0.05  # The node checks on the child process at this interval, in seconds.

_MAIN: Final = "import sys; sys.path[:] = {path!r}; from {module} import {name} as work; from {own} import serve; serve(work)"

# The child's function takes (buffer, file, begun, arguments). It calls `begun` inside its last read transaction.
Work = Callable[[LmdbBuffer, IO[bytes], Callable[[], object], list[Any]], object]


class NoChild(Exception):
    """The child could not start, or has failed. The file may be partly written."""


def write_in_child(buffer: LmdbBuffer, out: IO[bytes], work: Work, arguments: list[Any], check: Callable[[], object]) -> None:
    """Run `work`, a function of a module, in a child process.

    Args:
        arguments: Values of JSON.
        check: Called now and then. Its exception ends the child.

    Raises:
        NoChild: Do the work in this process, which also shows the reason if it fails again.
        Overloaded, StorageError: The buffer must grow or close.
    """
    is_python = Path(sys.executable or "").name.lower().startswith("python") and not getattr(sys, "frozen", False)
    if not is_python or green.only_in_main_thread("subprocess"):
        raise NoChild("this program can't start Python")
    main = _MAIN.format(path=list(map(str, sys.path)), module=work.__module__, name=work.__name__, own=__name__)
    ended = threading.Event()
    with ExitStack() as stack:
        try:
            ours, theirs = map(stack.enter_context, socket.socketpair())
            command = [sys.executable, "-c", main, json.dumps([str(buffer.path), buffer.identity, out.fileno(), arguments])]
            quiet = subprocess.DEVNULL
            child = subprocess.Popen(
                command, stdin=theirs.fileno(), stdout=quiet, stderr=quiet, pass_fds=[out.fileno()], start_new_session=True
            )
            stack.callback(child.wait)
            stack.callback(child.kill)
            theirs.close()
            _expect(ours, START_PATIENCE)
            with buffer.paused():
                stack.enter_context(buffer.pinned(ended.set))
                ours.sendall(b".")
                _expect(ours, OPEN_PATIENCE)
        except OSError as error:
            raise NoChild(str(error)) from error
        while not ended.is_set():
            check()
            with suppress(TimeoutError):
                _expect(ours, CHECK_EVERY)
                return
        raise Overloaded("the snapshot ended early, because the buffer must grow or close; try again")


def _expect(child: socket.socket, seconds: float) -> None:
    """Wait until the child has done its next step. Raises TimeoutError and NoChild."""
    child.settimeout(seconds)
    if not child.recv(1):
        raise NoChild("it ended early")


def serve(work: Work) -> None:
    """Run in the child. Its standard input is a socket to the node."""
    path, identity, descriptor, arguments = json.loads(sys.argv[1])
    os.set_blocking(0, True)  # The application may have set a default timeout, which makes its sockets non-blocking.
    os.write(0, b".")
    if not os.read(0, 1):
        return
    threading.Thread(target=_end_with_node, daemon=True).start()
    with os.fdopen(descriptor, "wb") as out:
        work(LmdbBuffer.open_read_only(Path(path), Identity(*identity)), out, lambda: os.write(0, b"."), arguments)
    os.write(0, b".")


def _end_with_node() -> None:
    with suppress(OSError):
        os.read(0, 1)
    os._exit(1)

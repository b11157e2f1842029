"""The process of a node that a service has started.

`launch` runs `main` and writes the settings to its standard input.
"""

from __future__ import annotations

import contextlib
import faulthandler
import logging
import os
import queue
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Final

from coterie.actors.config import Config, development
from coterie.node.ipc.codec import decode, encode
from coterie.node.ipc.connection import drain
from coterie.node.ipc.launch import OUTPUT, read_with_length, unlock, with_length
from coterie.node.ipc.telemetry import LogForwarder
from coterie.node.process.heap import share_one_heap
from coterie.node.process.server import Retire, ServiceServer, stop_node
from coterie.node.process.serving import ServingSupervisor
from coterie.transport import logs
from coterie.transport.connection_limit import raise_file_limit

LOG_PATIENCE: Final = 1.0  # An ending node has this many seconds to write its last log records, and as long to send them.
MAX_OUTPUT: Final = 1 << 20  # An earlier node's output file is replaced once it has this many bytes.


def main() -> None:
    """Run a node until no process uses it, it fails, or signals arrive.

    Writes the outcome of the start to standard output: the error, or None.
    """
    lock = int(sys.argv[1])
    # An item is true if a signal asks for the end. A signal handler may call only the queue's `put`.
    over: queue.SimpleQueue[bool] = queue.SimpleQueue()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, lambda *_: over.put(True))
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # Such a signal asks a service to reload, for example, and may reach all of its processes.
    # The service may have blocked signals to wait for them, and this process inherits that mask.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    raise_file_limit()
    share_one_heap()
    faulthandler.disable()  # The node enables the fault handler again, with its `CrashFile` as the output.
    end = partial(over.put, False)
    output = logging.StreamHandler()
    output.setFormatter(logging.Formatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s"))
    forwarder = LogForwarder(output)
    logging.basicConfig(level=logging.INFO, handlers=[forwarder])
    try:
        config = Config(**decode(read_with_length(sys.stdin.buffer)))
        node = development.start_node(config, ServingSupervisor.start)
        server = ServiceServer.start(config, node, config.linger, end)
        forwarder.start(server.actor.forward)
    except Exception as error:  # noqa: BLE001
        # The process that started this one raises the error.
        _report(error)
        return
    _keep_output(Path(config.data_dir, OUTPUT))
    with contextlib.suppress(OSError):
        sys.stderr.write(node.actor.last_crash)
    _report(None)
    unlock(lock)
    supervisor = node.actor
    supervisor.restart = end
    # After a failure, the processes that use the node start the next one. Without its data, that node could silently begin an empty
    # cluster. So this one stays, and answers every request with the reason.
    supervisor.failed.on_done(lambda: supervisor.data_lost or end())
    while _signalled(over) and not supervisor.data_lost:
        server.send(Retire())
    with contextlib.suppress(Exception):
        stop_node(node, server)
    logs.backlog.drain(LOG_PATIENCE)
    forwarder.close()
    drain(LOG_PATIENCE)
    os._exit(0)  # Exiting closes the connections, which tells the other processes that the node has ended.


def _signalled(over: queue.SimpleQueue[bool]) -> bool:
    """Wait for the next signal. Returns False if the node must end now."""
    while True:
        with contextlib.suppress(queue.Empty):
            return over.get(timeout=1.0)  # The wait is short, because a signal interrupts only short waits reliably.


def _keep_output(path: Path) -> None:
    """Append this process's standard error to a file.

    The file's earlier content may explain why a previous node crashed.
    """
    with contextlib.suppress(OSError):  # The disk may be full.
        small = path.exists() and path.stat().st_size < MAX_OUTPUT
        with path.open("ab" if small else "wb") as file:
            os.dup2(file.fileno(), sys.stderr.fileno())


def _report(error: Exception | None) -> None:
    with contextlib.suppress(BrokenPipeError):  # The starting process may have ended, but another one may still use the node.
        sys.stdout.buffer.write(with_length(encode(error)))
        sys.stdout.flush()
    with Path(os.devnull).open("wb") as nothing:
        os.dup2(nothing.fileno(), sys.stdout.fileno())

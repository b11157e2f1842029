"""Stops the node of a data directory before its last process exits.

A platform kills all other processes of a container when the first one has ended. A node that is killed neither hands over nor saves its
cache. So each process tells its nodes when it ends, and waits if one of them stops.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import threading
import time
from pathlib import Path
from typing import Final

from coterie.actors.config import Config, development
from coterie.actors.errors import CoterieError
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.sdk.link import masters

ANSWER_TIMEOUT: Final = 10.0  # A node has this many seconds to say whether it stops.
STALLED_TIMEOUT: Final = 2.0  # A node that already keeps this process waiting has only this many seconds to answer.
START_TIMEOUT: Final = 30.0  # A starting node has this many seconds to finish its start.
AFTERMATH: Final = 2.0  # The process normally exits within this many seconds after telling its nodes, and starts no node meanwhile.
POLL: Final = 0.05  # A wait for `_exits_at` checks the time at this interval, in seconds.

_configs: Final[dict[Path, Config]] = {}  # The key is the data directory.
_exits_at = 0.0  # This process starts no node before this monotonic time.


def prepare(config: Config) -> None:
    """Watch a server's node before this process uses it.

    An earlier worker may have started the node, and left it to this one.
    """
    if masters.in_server() and not config.runs_in_thread:
        watch(development.apart_from_tests(config))


def watch(config: Config) -> None:
    """Tell the node of `config` when this process ends."""
    masters.notice()
    _configs[Path(config.data_dir).absolute()] = config
    _install()


def hold_back() -> None:
    """Block while this process exits, so that it doesn't start the node again."""
    while time.monotonic() < _exits_at:
        time.sleep(POLL)


def tell_nodes() -> None:
    """Tell the nodes that this process ends, and wait for those that stop."""
    global _exits_at  # noqa: PLW0603 - The value belongs to the whole process.
    forks.notice()
    _exits_at = float("inf")
    try:
        for directory, config in tuple(_configs.items()):
            # No node may be running, or Python may refuse a thread. A running node then ends after `linger`.
            with contextlib.suppress(CoterieError, OSError, RuntimeError):
                _tell(directory, config)
    finally:
        _exits_at = time.monotonic() + AFTERMATH


def _tell(directory: Path, config: Config) -> None:
    master = masters.master()
    ends_container = masters.ends_container(master or os.getpid())
    if not master and not ends_container and masters.may_return(config.is_explicit("linger")):
        return
    with IMPORTING:
        from coterie.node.ipc.attendance import own_unit
        from coterie.node.ipc.launch import lock_directory, unlock
        from coterie.node.ipc.messages import Ending
        from coterie.sdk.link.asking import ask_node
        from coterie.sdk.link.session import is_stalled

    unlock(lock_directory(directory, START_TIMEOUT))  # This waits for a starting node, which has the cache only in its memory.
    stops = bool(master) and masters.master_stops(master)
    ending = Ending(os.getpid(), own_unit(), master, stops, ends_container)
    # `is_stalled` is checked only after the first wait, because an idle process has sent its last requests just now.
    ask_node(directory, ending, STALLED_TIMEOUT, lambda: 0.0 if is_stalled(directory) else ANSWER_TIMEOUT - STALLED_TIMEOUT)


class _LastExitHandler:
    """Calls `tell_nodes` after all exit handlers, which may use the cluster.

    `atexit` calls the earliest handlers last. But it releases them all afterwards, while the interpreter and its threads still work.
    """

    exits = False  # This flag tells a real exit from a new child of `multiprocessing`, which also releases the handlers.

    def note_exit(self) -> None:
        self.exits = True

    def __del__(self) -> None:
        if self.exits or getattr(threading, "_SHUTTING_DOWN", False):  # `atexit` doesn't call a handler that another handler has added.
            with contextlib.suppress(KeyboardInterrupt):
                tell_nodes()


@functools.cache
def _install() -> None:
    atexit.register(_LastExitHandler().note_exit)


def _after_fork() -> None:
    global _exits_at  # noqa: PLW0603 - The value belongs to the whole process.
    _exits_at = 0.0


forks.reset_after_fork(_after_fork)

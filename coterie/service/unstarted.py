"""Warns about a cluster object that has work to do, but that nobody starts.

The warning is about a node's id, not about an object: a program may replace the object, or import its module twice.
A process with workers gets none, because they may start the cluster. Each worker that doesn't gets its own.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable
from typing import Final

from coterie.actors.host_process import forks, green

# Not a `Log`: after monkey-patching, it would start its greenlet in the timer's thread, and all later records would be lost.
LOG: Final = logging.getLogger("coterie.cluster")
PATIENCE = 15.0  # seconds after the last work was added
# `multiprocessing` imports these when it starts a worker without a fork of this process, as for `uvicorn --workers`.
_SPAWNERS: Final = ("multiprocessing.popen_spawn_posix", "multiprocessing.popen_forkserver")

_unstarted: Final[dict[str, bool]] = {}  # {id of a node: whether the main program created its cluster object}
_timers: Final[dict[str, threading.Timer]] = {}
_warned: Final[set[str]] = set()
_refusals: Final[list[Callable[[], object]]] = []  # not empty in a process that only inspects the application


class _Timer(threading.Timer):
    def run(self) -> None:
        super().run()
        green.may_end(self)  # decorators often run before the monkey-patching


def forbid_starts(refuse: Callable[[], object]) -> None:
    """Let each start of a cluster object in this process call a function that raises."""
    _refusals.append(refuse)


def check_start() -> None:
    for refuse in _refusals:
        refuse()


def expect_start(node: str, in_main: bool) -> None:
    """Warn once, unless `cancel` is called within `PATIENCE`.

    Args:
        in_main: Also warn if the program ends earlier. Other modules are imported by tools too, such as Django's `manage.py`.
    """
    if node in _warned or _refusals:
        return
    cancel(node)
    _unstarted[node] = in_main
    if not _has_workers():
        timer = _timers[node] = _Timer(PATIENCE, _warn, (node,))
        timer.name, timer.daemon = "coterie/unstarted", True
        with contextlib.suppress(RuntimeError):  # Python exits, and refuses threads
            timer.start()


def cancel(node: str) -> None:
    """Note that this process starts or stops the node."""
    _unstarted.pop(node, None)
    if (timer := _timers.pop(node, None)) is not None:
        timer.cancel()


def _warn(node: str) -> None:
    if node in _timers and not _has_workers():
        _warned.add(node)
        cancel(node)
        LOG.warning(
            "the cluster of node %s has handlers, functions, jobs, tasks or actors, but this process has not started it, so they don't run; "
            "call start(), or use `with cluster:`. Under gunicorn, call start() in the hook post_worker_init",
            node,
            extra={"node": node, "concern": "cluster"},
        )


def _has_workers() -> bool:
    """Return whether this process has workers that Python's fork hooks don't report."""
    in_uwsgi_master = getattr(sys.modules.get("uwsgi"), "worker_id", lambda: None)() == 0
    return in_uwsgi_master or any(name in sys.modules for name in _SPAWNERS)


def _before_fork() -> None:
    """End the timers, so that the parent gets no warning and forks without threads."""
    for node in tuple(_timers):
        if (timer := _timers.pop(node, None)) is not None:
            timer.cancel()
            if timer.is_alive() and timer is not threading.current_thread() and not green.patcher():  # a greenlet must not wait here
                timer.join(1.0)


def _in_child() -> None:
    for node in tuple(_unstarted):
        expect_start(node, in_main=False)


@atexit.register
def _at_exit() -> None:
    for node, in_main in tuple(_unstarted.items()):
        if in_main and not hasattr(sys, "last_value"):  # after an exception, its traceback explains more
            _warn(node)


os.register_at_fork(before=_before_fork)
forks.start_after_fork(_in_child)

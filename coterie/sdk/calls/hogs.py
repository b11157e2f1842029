"""Warns when tasks in threads make a web worker wait for the Python interpreter.

A thread sleeps in short steps, and measures how late it wakes. A request waits as long after each call that releases the interpreter.
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from coterie.actors.host_process import forks
from coterie.transport.logs import Log

PAUSE: Final = 0.05  # This many seconds pass between two measurements.
WINDOW: Final = 3.0  # The measurements of this many seconds are judged together.
SLOW: Final = 0.004  # A median wait of this many seconds is too slow. Python lets a thread keep the interpreter for 5 ms.
LONG: Final = 1.0  # A single wait of this many seconds is too slow as well.
SHARE: Final = 0.5  # Tasks must have used more than this share of the process's processor time. Otherwise the requests cause the waits.
QUIET: Final = 3600.0  # After a warning, measuring pauses for this many seconds.
# Only a running server imports these modules. An application may import the packages of uvicorn and daphne without running them.
SERVERS: Final = (
    "gunicorn.workers.base",
    "uwsgi",
    "mod_wsgi",
    "waitress.server",
    "hypercorn.run",
    "granian",
    "daphne.cli",
    "uvicorn.loops.auto",
    "uvicorn.loops.uvloop",
)


class HogWatch:
    """Measures while tasks run in the process of a web server."""

    def __init__(self, node: str) -> None:
        self._node, self._log = node, Log(f"coterie.{node}.tasks", node, "tasks")
        # This maps each thread to its task's name, its processor clock, and the processor time counted so far.
        self._running: dict[int, tuple[str, int | None, float]] = {}
        self._used = defaultdict[str, float](float)  # This maps each task to its seconds of processor time in the current window.
        self._lock = threading.Lock()
        self._measuring, self._quiet_until = False, 0.0

    @contextlib.contextmanager
    def running(self, name: str) -> Iterator[None]:
        """Count the processor time of this thread for a task."""
        if time.monotonic() < self._quiet_until or sys.modules.keys().isdisjoint(SERVERS):
            yield
            return
        me, clock = threading.get_ident(), _clock_of_thread()
        with self._lock:
            self._running[me] = name, clock, time.thread_time()
            idle, self._measuring = not self._measuring, True
        if idle:
            with contextlib.suppress(RuntimeError):  # The task runs even if the system refuses a thread to watch it.
                forks.own_thread(f"{self._node}/hogs", self._measure).start()
        try:
            yield
        finally:
            with self._lock:
                self._used[name] += time.thread_time() - self._running.pop(me)[2]

    def _measure(self) -> None:
        while True:
            until, before, waits = time.monotonic() + WINDOW, time.process_time(), []
            while time.monotonic() < until:
                waits.append(_wait())
            with self._lock:
                for thread, (name, clock, counted) in tuple(self._running.items()):
                    if clock is not None:
                        self._running[thread] = name, clock, (now := time.clock_gettime(clock))
                        self._used[name] += now - counted
                used, self._used = self._used, defaultdict(float)
                if text := complaint(waits, dict(used), time.process_time() - before):
                    self._log.warning("%s", text)
                    self._quiet_until = time.monotonic() + QUIET
                if text or not (used or self._running):
                    self._measuring = False
                    return


def complaint(waits: list[float], used: dict[str, float], total: float) -> str:
    """Return the warning for one window, or "".

    Args:
        waits: Seconds that each measurement has waited for the interpreter.
        used: Seconds of processor time, by task. `total`: those of the whole process.
    """
    typical, longest, computed = statistics.median(waits), max(waits), sum(used.values())
    # A paused process waits too, but doesn't compute meanwhile.
    if computed <= SHARE * total or computed < sum(waits) / 4 or (typical < SLOW and longest < LONG):
        return ""
    return (
        f"the task {max(used, key=used.__getitem__)} computes in a web worker, whose requests wait {typical * 1e3:.0f} ms for the Python "
        f"interpreter at each step, and up to {longest * 1e3:.0f} ms. Give it process=True, or a queue that only `coterie worker` runs"
    )


def _wait() -> float:
    """Sleep once. Returns how long this thread then waited for the interpreter."""
    queued, began = _queued(), time.monotonic()
    time.sleep(PAUSE)
    late = time.monotonic() - began - PAUSE
    return max(0.0, late - (_queued() - queued))


def _queued() -> float:
    """Return the seconds that this thread has waited for a processor, or 0."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError, ValueError, IndexError:
        return 0.0


def _clock_of_thread() -> int | None:
    """Return the clock of this thread's processor time, which other threads can read.

    Without one, a task's time counts when it ends.
    """
    # Linux derives the clock from the id of the thread. `time.pthread_getcpuclockid` would crash on the id of a greenlet.
    return (~threading.get_native_id() << 3) | 6 if sys.platform == "linux" else None

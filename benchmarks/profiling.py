"""Reads the processor clock of each thread of a process, which costs nothing.

Call `start` before the threads start, and `report` at the end.
"""

from __future__ import annotations

import collections
import sys
import threading
import time
from typing import TextIO

_spent: dict[str, float] = collections.defaultdict(float)
_clocks: dict[int, tuple[str, int]] = {}
_began = [0.0]
_run = threading.Thread.run


def start(how: str) -> None:
    if not how:
        return
    _began[0] = time.perf_counter()

    def run(thread: threading.Thread) -> None:
        ident = threading.get_ident()
        _clocks[ident] = (thread.name, time.pthread_getcpuclockid(ident))
        try:
            _run(thread)
        finally:
            _clocks.pop(ident, None)
            _spent[thread.name] += time.thread_time()

    threading.Thread.run = run  # type: ignore[method-assign, assignment]


def report(title: str, file: TextIO = sys.stderr) -> None:
    """Print the processor time of each thread since `start`."""
    threading.Thread.run = _run  # type: ignore[method-assign]
    spent = dict(_spent)
    for name, clock in list(_clocks.values()):
        try:
            spent[name] = spent.get(name, 0.0) + time.clock_gettime(clock)
        except OSError:  # the thread has just ended
            continue
    spent["main (the driver)"] = time.clock_gettime(time.pthread_getcpuclockid(threading.main_thread().ident or 0))
    took = time.perf_counter() - _began[0]
    print(f"\n== {title}: {time.process_time():.2f} s of processor in {took:.2f} s", file=file)
    for name, seconds in sorted(spent.items(), key=lambda item: -item[1])[:10]:
        print(f"   {seconds:8.3f} s  {name}", file=file)

"""Measure how long some work holds the interpreter lock.

Also makes inputs that hold it for long.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.support.speed import scaled

LONGEST = 0.050  # seconds; no input may hold the interpreter for longer

LISTS = b"[" + b"[]," * ((5 << 20) - 1) + b"[]]"  # JSON of 16 MB


def array(count: int, item: bytes) -> bytes:
    """Return a msgpack array."""
    return b"\xdd" + count.to_bytes(4, "big") + item * count


def lists_in_lists(count: int) -> bytes:
    return array(count, array(60_000, b"\x90"))


def in_append(key: bytes, value: bytes) -> bytes:
    """Return an AppendEntries request with only this field."""
    return b"\x00\x81" + bytes((0xA0 | len(key),)) + key + value


def check_holds(work: Callable[[], object]) -> None:
    """Check that `work` never holds the interpreter for `LONGEST`, or for as much longer as this machine is slower."""
    limit = scaled(LONGEST)
    longest = longest_hold(work, limit)
    assert longest < limit, f"held the interpreter for {longest:.3f} s, and the limit on this machine is {limit:.3f} s"


def longest_hold(work: Callable[[], object], enough: float = LONGEST, runs: int = 10) -> float:
    """Return the longest time in which no other thread could run during `work`.

    The time is processor time in seconds.

    Another thread reads this thread's processor time whenever it gets the interpreter. On a busy machine, it may also have waited for a processor.
    So the lowest result of several runs counts, and the first one below `enough` ends the measurement.
    """

    shortest = float("inf")
    with _memory_kept():
        for _ in range(runs):
            shortest = min(shortest, _one_run(work))
            if shortest < enough:
                break
    return shortest


@contextmanager
def _memory_kept() -> Iterator[None]:
    """Keep freed memory in the process, so that only the first run pays for it.

    On a virtual machine that returned free memory to its host, new memory costs up to 2 ms per MiB, which has nothing to do with `work`.
    """

    malloc = ctypes.CDLL(None)
    if not hasattr(malloc, "mallopt"):  # not the GNU C library
        yield
        return
    trim_threshold, most_mappings = -1, -4  # names of options in malloc.h
    malloc.mallopt(most_mappings, 0)
    malloc.mallopt(trim_threshold, (1 << 31) - 1)
    try:
        yield
    finally:
        malloc.mallopt(most_mappings, 65_536)
        malloc.mallopt(trim_threshold, 128 << 10)
        malloc.malloc_trim(0)


def _one_run(work: Callable[[], object]) -> float:
    clock = time.pthread_getcpuclockid(threading.get_ident())
    ready, over = threading.Event(), threading.Event()
    longest = 0.0

    def watch() -> None:
        nonlocal longest
        last = time.clock_gettime(clock)
        ready.set()
        while not over.wait(0.0005):
            now = time.clock_gettime(clock)
            longest = max(longest, now - last)
            last = now
        longest = max(longest, time.clock_gettime(clock) - last)

    watcher = threading.Thread(target=watch)
    watcher.start()
    ready.wait()
    work()  # the measurement includes freeing the result
    over.set()
    watcher.join()
    return longest

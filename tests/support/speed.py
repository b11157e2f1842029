"""Limits of processor time that follow the speed of the machine.

A test that guards against a slow algorithm measures the processor time of its thread, which other processes don't lengthen.
It compares that time with a baseline from the same run. Rates and latencies belong in the benchmarks.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

BASELINE: Final = 0.0035  # seconds that `_baseline` takes on the machine for which the tests state their limits


def _baseline() -> float:
    began = time.thread_time()
    sum(len(str(number)) for number in range(50_000))
    return time.thread_time() - began


def scaled(seconds: float) -> float:
    """Return a limit of processor time, raised by as much as this machine is slower now."""
    return seconds * max(1.0, min(_baseline() for _ in range(3)) / BASELINE)


@contextmanager
def at_most(seconds: float) -> Iterator[None]:
    """Check that this thread uses at most `scaled(seconds)` of processor time in the block."""
    began = time.thread_time()
    yield
    took, limit = time.thread_time() - began, scaled(seconds)
    assert took < limit, f"took {took:.3f} s of processor time, and the limit on this machine is {limit:.3f} s"

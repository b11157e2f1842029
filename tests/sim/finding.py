"""Searches for a seed in which a planted bug breaks its promise."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tests.sim.bugs import planted
from tests.sim.kernel import InvariantViolated


def find(bug: str, promise: str, run: Callable[[int], object], seeds: Sequence[int]) -> int:
    """Return the first seed whose violation begins with `promise`."""
    with planted(bug):
        for seed in seeds:
            try:
                run(seed)
            except InvariantViolated as problem:
                if f": {promise}:" in str(problem):
                    return seed
    raise AssertionError(f"{bug} broke no promise of the kind {promise!r} in {len(seeds)} seeds")

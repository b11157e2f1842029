"""The size of tests that try many seeds or generated examples.

`make test` runs a quarter of each campaign. `make release`, and pytest by itself, run all of it.
`make release` finds these tests by the marker `campaign`, or by the one that Hypothesis adds.
"""

from __future__ import annotations

import math
import os
from typing import Final

SHARE: Final = 0.25 if os.environ.get("COTERIE_TEST_CAMPAIGNS") == "short" else 1.0


def share(count: int) -> int:
    """Return how many of `count` examples this run tries."""
    return math.ceil(SHARE * count)


def share_of(seeds: range) -> range:
    """Return the seeds that this run tries."""
    return seeds[: share(len(seeds))]

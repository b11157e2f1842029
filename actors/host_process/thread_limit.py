"""Reads how many threads the control groups of this process allow."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path


def most_threads(root: Path = Path("/")) -> int:
    """Return the lowest `pids.max` that applies, or `sys.maxsize` if none is known."""
    groups = {Path()}  # a container sees its own group at the top
    with contextlib.suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers in ("", "pids"):  # versions 2 and 1
                own = Path(controllers, path.lstrip("/"))
                groups |= {own, *own.parents}
    lowest = sys.maxsize
    for group in groups:
        with contextlib.suppress(OSError, ValueError):  # "max" is no limit
            lowest = min(lowest, int((root / "sys/fs/cgroup" / group / "pids.max").read_text()))
    return lowest

"""Reads how many threads the control groups of this process allow."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path


def most_threads(root: Path = Path("/")) -> int:
    """Return the lowest `pids.max` that applies, or `sys.maxsize` if none is known."""
    groups = {Path()}  # A container sees its own cgroup at the top.
    with contextlib.suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers in ("", "pids"):  # The field is empty in cgroup v2, and names the controller in v1.
                own = Path(controllers, path.lstrip("/"))
                groups |= {own, *own.parents}
    lowest = sys.maxsize
    for group in groups:
        with contextlib.suppress(OSError, ValueError):  # The value "max" means no limit, and raises ValueError.
            lowest = min(lowest, int((root / "sys/fs/cgroup" / group / "pids.max").read_text()))
    return lowest

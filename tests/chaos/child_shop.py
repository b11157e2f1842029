"""The application of `test_children`. The variable SETTINGS has its `Config` as JSON."""

from __future__ import annotations

import json
import os
import subprocess

from coterie import Cluster
from tests.support.processes import child_functions

cluster = Cluster(**json.loads(os.environ.get("SETTINGS", '{"node_id": "none"}')))


@cluster.task(process=True)
def healthy(number: int) -> int:
    return number * number


@cluster.task(process=True)
def leaks(number: int) -> int:
    """Return the megabytes that this child has leaked."""
    child_functions.leak(40)
    return 40 * len(child_functions.leaked)


@cluster.task(process=True)
def abandons(number: int) -> int:
    """Leave subprocesses behind."""
    return min(subprocess.Popen(["sleep", "600"], start_new_session=apart).pid for apart in (False, True))


@cluster.task(process=True, timeout=1, grace=0.2, retries=1, backoff=0.1)
def spins(number: int) -> None:
    child_functions.spin(os.devnull)


@cluster.task(process=True, retries=1, backoff=0.1)
def segfaults(number: int) -> None:
    child_functions.crash("segfault")

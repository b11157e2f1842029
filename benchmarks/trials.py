"""The list of systems and trials that `make bench` runs, each in its own process.

The last line of each output is JSON: figures by level for a system, {"rows": [...]} for a trial, or {"skipped": reason}.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from typing import Any, Final, NamedTuple

from benchmarks.hosts import with_descendants


class System(NamedTuple):
    """A system or trial.

    Attributes:
        command: The module and its options.
        seconds: Time limit at scale 1. A small scale keeps three minutes, because nodes start no faster there.
        long: Run it only by name, or with --long.
    """

    name: str
    command: tuple[str, ...]
    seconds: float = 300.0
    long: bool = False


SYSTEMS: Final = (
    System("bare", ("benchmarks.ceiling",)),
    System("packed", ("benchmarks.ceiling", "--packed")),
    System("raft", ("benchmarks.raft_alone",)),
    System("hashicorp", ("benchmarks.go_peer",)),
    System("publish", ("benchmarks.publish",)),
    System("publish-many", ("benchmarks.publish_many",)),
    System("publish-follower", ("benchmarks.publish", "--from-follower"), long=True),
    System("pysyncobj", ("benchmarks.pysyncobj_peer",), long=True),
)
TRIALS: Final = (
    System("service", ("benchmarks.service", "--json")),
    System("tasks", ("benchmarks.tasks",), seconds=600.0),
    System("reads", ("benchmarks.reads",)),
    System("maps", ("benchmarks.maps",)),
    System("cache", ("benchmarks.cache",)),
    System("channels", ("benchmarks.channel_layers",)),
    System("actors", ("benchmarks.durable_actors",), seconds=600.0, long=True),
    System("keys", ("benchmarks.keys",), seconds=600.0, long=True),
    System("many-keys", ("benchmarks.many_keys",), seconds=1800.0, long=True),
    System("rows", ("benchmarks.key_rows", "--json"), seconds=900.0, long=True),
    System("archive", ("benchmarks.archive", "--json"), seconds=1200.0, long=True),
    System("overload", ("benchmarks.overload", "--json"), seconds=900.0, long=True),
    System("sizing", ("benchmarks.sizing", "--json"), seconds=600.0, long=True),
    System("throttled", ("benchmarks.throttled", "--json"), seconds=900.0, long=True),
    System("churn", ("benchmarks.churn",), seconds=1800.0, long=True),
    System("celery", ("benchmarks.celery_host",), long=True),
    System("state", ("benchmarks.state",), long=True),
    System("backlog", ("benchmarks.backlog",), seconds=600.0, long=True),
    System("full", ("benchmarks.full_node",), seconds=600.0, long=True),
    System("isolation", ("benchmarks.isolation",), seconds=600.0, long=True),
    System("workers", ("benchmarks.workers",), long=True),
    System("payload", ("benchmarks.payload",), long=True),
    System("frozen", ("benchmarks.frozen",), long=True),
    System("restart", ("benchmarks.restart",), long=True),
    System("catchup", ("benchmarks.behind", "catchup"), long=True),
    System("memory", ("benchmarks.behind", "memory"), long=True),
    System("steady", ("tests.chaos.calm",), seconds=900.0, long=True),
    System("idle", ("benchmarks.idle",)),
)
ALL: Final = (*SYSTEMS, *TRIALS)
NAMES: Final = tuple(system.name for system in ALL)


def run(system: System, scale: float) -> dict[str, Any]:
    """Run a system. Returns its figures, {"skipped": reason} or {"error": output}."""
    command = [sys.executable, "-m", *system.command, "--scale", str(scale)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            output, errors = process.communicate(timeout=max(180.0, system.seconds * scale))
        except subprocess.TimeoutExpired as error:
            # Its nodes have sessions of their own, and would slow down the next trials.
            for pid in with_descendants([process.pid]):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            said = error.stderr.decode(errors="replace") if isinstance(error.stderr, bytes) else (error.stderr or "")
            return {"error": f"not done after {error.timeout:g} s\n{said}".strip()}
    try:
        figures: dict[str, Any] = json.loads(output.splitlines()[-1])
    except IndexError, ValueError:
        return {"error": (errors or output).strip() or f"ended with {process.returncode} without output"}
    return figures

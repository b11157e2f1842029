"""Runs programs and web servers that use a cluster, and ends their nodes."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.processes.nodes import node_of

PATIENCE = 60
STREAMS = ("stderr", "stdout")
# Earlier releases know these settings too. A node that has them also needs a `data_dir`.
ON_DISK = 'node_id="n1", bootstrap=True, raft_addr="127.0.0.1:0", mem_bind="127.0.0.1:0", mgmt_addr="127.0.0.1:0", request_timeout=30'
SETTINGS = f"{ON_DISK}, in_memory=True"


@contextlib.contextmanager
def running(directory: Path, *command: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in `directory`, with its output in the files `stdout` and `stderr` there."""
    with (directory / "stdout").open("wb") as stdout, (directory / "stderr").open("wb") as stderr:
        process = subprocess.Popen(
            command, cwd=directory, env=os.environ | environment, stdout=stdout, stderr=stderr, start_new_session=True
        )
    try:
        yield process
    except BaseException:
        print(*((directory / name).read_text()[-5000:] for name in STREAMS), sep="\n")
        raise
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        if node := node_of(directory / "data"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(node, signal.SIGKILL)


def printed_in(directory: Path) -> str:
    """Return a command's errors and then its output, so no warning lands inside or after its results."""
    return "".join((directory / name).read_text() for name in STREAMS)


def output_of(directory: Path, source: str, *arguments: str, **environment: str) -> str:
    """Run a program in which SETTINGS stands for those of a node. It must succeed."""
    (directory / "program.py").write_text(source.replace("SETTINGS", SETTINGS))
    with running(directory, sys.executable, "program.py", *arguments, **environment) as process:
        assert process.wait(PATIENCE) == 0
    return printed_in(directory)

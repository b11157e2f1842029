"""The log records of a child process and of its forks."""

from __future__ import annotations

import subprocess
import sys

CHILD = """
import logging, os
from coterie.taskqueue.tasks.children import telemetry

sent = []
telemetry.Forwarding(telemetry.observers(), sent.append).complete()
if not os.fork():
    logging.getLogger("shop").warning("page %d is empty", 7)
    os._exit(0)
os.wait()
logging.getLogger("shop").warning("for the worker")
print(len(sent))
"""


def test_a_fork_of_a_child_logs_to_standard_error() -> None:
    child = subprocess.run([sys.executable, "-W", "ignore", "-c", CHILD], capture_output=True, text=True, check=True)
    assert (child.stdout, child.stderr) == ("1\n", "page 7 is empty\n")

"""The node sets its tracer provider once, however many traced processes connect."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import logging, sys, threading
from concurrent.futures import ThreadPoolExecutor
from opentelemetry import trace
from coterie.node.ipc.telemetry import forward_spans

logging.basicConfig()
sys.setswitchinterval(1e-6)
together, spans = threading.Barrier(8), []

def connect(number):
    together.wait()
    forward_spans(spans.append)
    trace.get_tracer("node").start_span(str(number)).end()

with ThreadPoolExecutor(8) as pool:
    list(pool.map(connect, range(8)))
print(*sorted(span.name for span in spans))
"""


def test_threads_that_start_tracing_together_cause_no_warning() -> None:
    ran = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert (ran.stdout, ran.stderr) == ("0 1 2 3 4 5 6 7\n", "")

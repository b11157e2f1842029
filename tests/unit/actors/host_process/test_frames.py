"""Looking at the call stacks must not disturb the program."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.waiting import TIMEOUT

# If Python 3.11.7 collects garbage inside `sys._current_frames`, a thread that starts meanwhile stops the process for good.
PROGRAM = """
import _thread, gc, sys, threading
from coterie import Cluster

def start_a_thread(phase, info):
    if phase == "start":
        gc.set_threshold(700)
        gc.callbacks.clear()
        _thread.start_new_thread(int, ())

def collect_soon(event, arguments):
    if event == "sys._current_frames":
        gc.callbacks.append(start_a_thread)
        gc.set_threshold(1)

def create():
    sys.addaudithook(collect_soon)
    Cluster(node_id="n1")
    print("created, and the collector is", gc.isenabled())

if sys.argv[1] == "False":
    gc.disable()
thread = threading.Thread(target=create)
thread.start()
thread.join()
"""


@pytest.mark.parametrize("collects", [True, False])
def test_a_cluster_is_created_while_garbage_is_collected_and_a_thread_starts(collects, tmp_path):
    command = [sys.executable, "-c", PROGRAM, str(collects)]
    ended = subprocess.run(command, check=False, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)
    assert ended.stdout == f"created, and the collector is {collects}\n", ended.stderr

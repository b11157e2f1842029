"""Looking at the call stacks must not disturb the program."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.actors.host_process.frames import pytest_config
from tests.support.processes.programs import output_of
from tests.support.waiting import TIMEOUT

# If Python 3.11.7 collects garbage inside `sys._current_frames`, a thread that starts meanwhile stops the process for good.
PROGRAM = """
import _thread, gc, sys, threading, unittest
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


WATCHED = """
import sys, threading
from coterie import Cluster

sys.addaudithook(lambda event, arguments: event == "sys._current_frames" and print("read"))
threading.Thread(target=lambda: print(type(Cluster(node_id="n1")).__name__)).start()
"""


def test_no_other_stack_is_read_in_a_program_without_servers_and_test_runners(tmp_path):
    assert output_of(tmp_path, WATCHED) == "Cluster\n"


# Each `f_back` creates an object here, so Python 3.11 would begin hundreds of collections, each of which can end a frame.
DEEP = """
import gc, threading, unittest
from coterie.actors.host_process.frames import in_test_runner

def look():
    collections = []
    gc.callbacks.append(lambda phase, info: phase == "start" and collections.append(1))
    gc.set_threshold(5)
    print(in_test_runner(), len(collections) < 50)
    gc.set_threshold(700)

def descend(depth):
    if depth:
        return descend(depth - 1)
    (thread := threading.Thread(target=look)).start()
    thread.join()

unittest.TestSuite([unittest.FunctionTestCase(lambda: descend(800))]).debug()
"""


def test_no_garbage_is_collected_between_the_frames_of_the_main_thread(tmp_path):
    assert output_of(tmp_path, DEEP) == "True True\n"


def test_a_thread_finds_the_configuration_of_pytest(pytestconfig):
    with ThreadPoolExecutor() as pool:
        assert pool.submit(pytest_config).result() is pytestconfig

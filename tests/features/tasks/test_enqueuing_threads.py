"""Threads that enqueue at the same time share requests, and need not come back."""

from __future__ import annotations

import pytest

from tests.support.processes.programs import output_of

PROGRAM = """
import os, signal, sys, warnings

warnings.simplefilter("ignore")
if sys.argv[1] == "gevent":
    from gevent import monkey
    monkey.patch_all()

import gc, threading, time
from coterie import Cluster
from coterie.sdk.link import batching

batching.LINGER = 3600  # so that no caller gives up waiting, and sends its task itself
batching.MOST_GATHERS = 3_600_000  # so that a late thread still counts as the first to come back
cluster = Cluster(SETTINGS, data_dir="data")
echo = cluster.task(name="echo")(lambda number: number)
cluster.start()
node, tasks = int(open("data/LOCK").read()), {}
send_soon, gathers, may_send = batching.Combiner._send_soon, [], threading.Event()

def held_back(combiner, expected):
    gathers.append(expected)
    may_send.wait()
    send_soon(combiner, expected)

batching.Combiner._send_soon = held_back

def wait_for(condition):
    while not condition():
        time.sleep(0.01)

def enqueue_once(numbers, waiting):
    for number in numbers:
        threading.Thread(target=lambda n=number: tasks.update({n: echo.enqueue(n)}), daemon=True).start()
    wait_for(lambda: sum(len(each._waiting) for each in COMBINERS) == waiting)

COMBINERS = [each for each in gc.get_objects() if type(each) is batching.Combiner]
os.kill(node, signal.SIGSTOP)
os.waitid(os.P_PID, node, os.WSTOPPED)
enqueue_once(range(8), waiting=7)  # behind the first
os.kill(node, signal.SIGCONT)
wait_for(lambda: len(tasks) == 8)
enqueue_once([8], waiting=1)  # for seven threads that have ended
wait_for(lambda: gathers)

if (child := os.fork()) == 0:
    echo.enqueue(9)
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0

may_send.set()
wait_for(lambda: len(tasks) == 9)
print(gathers, [tasks[number].result(30) for number in range(9)], echo.enqueue(10).result(30))
cluster.stop()
"""


@pytest.mark.parametrize("library", ["threading", "gevent"])
def test_a_task_and_a_forked_child_do_not_wait_for_threads_that_never_come_back(tmp_path, library):
    assert output_of(tmp_path, PROGRAM, library) == "[7] [0, 1, 2, 3, 4, 5, 6, 7, 8] 10\n"

"""Functions for topics in forked workers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

FORKED = """
import os, sys, time
from coterie import Cluster

ANY = "127.0.0.1:0"
cluster = Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=sys.argv[1])
log = os.open(sys.argv[1] + ".log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

@cluster.on("orders", each="process")
def book(number: int):
    os.write(log, b"%d order %d\\n" % (os.getpid(), number))

@cluster.job(every="1s")
def tick(run):
    os.write(log, b"%d tick %s\\n" % (os.getpid(), run.id.encode()))

def ran(*wanted):
    return all(any(text in line for line in open(sys.argv[1] + ".log")) for text in wanted)

def wait(*wanted):
    until = time.monotonic() + 60
    while not ran(*wanted):
        assert time.monotonic() < until, wanted
        time.sleep(0.02)

if sys.argv[2] == "started":
    cluster.start()
workers = []
for number in range(2):
    if (worker := os.fork()) == 0:
        cluster.start()
        try:
            wait(f"{os.getpid()} order 7", "tick")
        except BaseException as error:
            print(error, flush=True)
            os._exit(1)
        cluster.stop()
        os._exit(0)
    workers.append(worker)
with cluster:
    until = time.monotonic() + 60
    while not ran(*(f"{worker} order 7" for worker in workers)) and time.monotonic() < until:
        cluster.publish("orders", 7)
        time.sleep(0.1)
    assert [os.waitpid(worker, 0)[1] for worker in workers] == [0, 0]
print("passed")
"""


@pytest.mark.parametrize("parent", ["started", "only imported"])
def test_functions_run_in_forked_workers(tmp_path: Path, parent: str) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKED, str(tmp_path / "n1"), parent]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout == "passed\n", done.stdout + done.stderr
    ticks = [line.split()[2] for line in (tmp_path / "n1.log").read_text().splitlines() if "tick" in line]
    assert len(ticks) == len(set(ticks))


BUSY = """
import os, signal, threading
from coterie.sdk.calls.loop import EventLoop

loop = EventLoop()

def handle():
    while True:
        loop.call(int)

threading.Thread(target=handle, daemon=True).start()
for _ in range(50):
    if (worker := os.fork()) == 0:
        signal.alarm(20)
        os._exit(loop.call(int))
    assert os.waitpid(worker, 0)[1] == 0, "the call hangs"
"""


def test_a_worker_calls_functions_although_it_was_forked_during_a_call() -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", BUSY]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr


LATE = """
import os, queue, sys
from coterie import Cluster

ANY = "127.0.0.1:0"
cluster = Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=sys.argv[1])
got = queue.Queue()

def register(name, topic):
    cluster.on(topic, each="process", start="oldest", name=name)(lambda data: got.put((name, data)))

def expect(name, topic, data):
    cluster.publish(topic, data)
    assert got.get(timeout=20) == (name, data)

cluster.map("flags").get("checkout")  # starts the cluster
register("at import", "orders")
if (worker := os.fork()) == 0:
    expect("at import", "orders", b"1")
    register("in the worker", "news")
    expect("in the worker", "news", b"2")
    cluster.start()  # repeats no record
    expect("at import", "orders", b"3")
    expect("in the worker", "news", b"4")
    cluster.stop()
    print("passed")
else:
    os.waitpid(worker, 0)
    cluster.stop()
"""


def test_functions_that_were_registered_after_the_start_run_in_a_forked_worker(tmp_path: Path) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", LATE, str(tmp_path / "n1")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout == "passed\n", done.stdout + done.stderr

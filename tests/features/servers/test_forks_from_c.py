"""A server that forks without Python's hooks, as uWSGI does."""

from __future__ import annotations

from tests.support.processes.programs import output_of

WORKERS = """
import concurrent.futures.thread, contextlib, logging, os, socket, time, warnings

warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # A fork from C prints no such warning.
os.register_at_fork = lambda **hooks: None
from coterie import Cluster, LockLost

socket.setdefaulttimeout(0.05)  # an application's choice for its own sockets
cluster = Cluster(SETTINGS, data_dir="data")
values = cluster.map("values", int)
values.put("shared", 0)
assert values.view["shared"] == 0

def work(number):
    if number == 0:  # each kind of first use must notice the fork; 2 and 3 begin with a write
        assert held.lost.is_set()
    elif number == 1:
        while values.view["shared"] != 1:
            time.sleep(0.01)
    elif number == 4:
        with contextlib.suppress(LockLost):
            held.check()
            print('a child holds the lock', flush=True)
    for turn in range(20):
        values.put(f"key{number}", 100 * number + turn)
        assert values.get(f"key{number}") == 100 * number + turn
    cluster.stop()

with cluster.lock("billing") as held:
    workers = []
    for number in range(5):
        if (worker := os.fork()) == 0:
            work(number)
            os._exit(0)
        workers.append(worker)
    values.put("shared", 1)
    print([os.waitpid(worker, 0)[1] for worker in workers])
print([values.get(f"key{number}") for number in range(5)])
cluster.stop()
"""


def test_each_worker_gets_its_own_connection_and_copies_and_none_of_the_locks(tmp_path):
    assert output_of(tmp_path, WORKERS) == "[0, 0, 0, 0, 0]\n[19, 119, 219, 319, 419]\n"

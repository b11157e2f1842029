"""The threads of a process that calls actors through a node in another process."""

from tests.support.processes.programs import output_of

PROGRAM = """
import os, queue, threading, time
import pykka
from coterie import Cluster, ClusterActor, Indeterminate, NoQuorum

gate = threading.Event()

class Tally(ClusterActor[int]):
    def add(self) -> int:
        gate.wait()
        self.state += 1
        return self.state

cluster = Cluster(SETTINGS, data_dir="data")
cluster.start()
cluster.register(Tally, name="tally", each="key")
tally = cluster.ref.actor_named("tally", Tally, key="ada")
"""

CALLBACK = """
states = queue.Queue()
tally.submit(Tally.add).on_done(lambda: states.put(tally.state()))
gate.set()
print(states.get(timeout=30))
cluster.stop()
"""


def test_a_callback_of_a_reply_may_use_the_cluster(tmp_path):
    assert output_of(tmp_path, PROGRAM + CALLBACK) == "1\n"


STOP = """
gate.set()
counts, errors = [], []

def add(call):
    try:
        while True:
            counts.append(call(Tally.add))
    except (Indeterminate, NoQuorum, pykka.ActorDeadError) as error:
        errors.append(error)

patient = tally.using(timeout=600)
threads = [threading.Thread(target=add, args=(call,)) for call in [patient.ask, lambda method: patient.submit(method).get()] * 8]
[thread.start() for thread in threads]
while len(counts) < 200:
    time.sleep(0.01)
cluster.stop()
[thread.join() for thread in threads]
print(len(errors), len(set(counts)) == len(counts))
"""


def test_a_stop_ends_the_call_of_each_thread(tmp_path):
    assert output_of(tmp_path, PROGRAM + STOP) == "16 True\n"

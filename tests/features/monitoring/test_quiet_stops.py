"""A clean stop logs nothing that alarms, and a real loss still does."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coterie.transport.secret import new_secret
from tests.support.alarms import alarms
from tests.support.ports import free_entry
from tests.support.processes.commands import Program

WAIT = 90.0
SERVICE = """
import os, signal, sys, threading
import pykka
from coterie import Cluster, ClusterActor

data, hosts, secret, ending = sys.argv[1:]
os.environ.update(COTERIE_DATA=data, COTERIE_HOSTS=hosts)
if secret:
    os.environ["COTERIE_SECRET"] = secret
cluster = Cluster.from_env()

class Account(ClusterActor[int]):
    def pay(self) -> None:
        self.state += 1

class Mailer(pykka.ThreadingActor):
    def on_receive(self, message: bytes) -> None:
        pass

@cluster.task()
def send_receipt() -> None:
    pass

@cluster.job(cron="0 0 1 1 *")
def close_year() -> None:
    pass

def start() -> None:
    cluster.register(Account, name="account", each="key")
    cluster.register(Mailer, name="mailer", topics="orders", type=bytes)
    cluster.actor_named("account", Account, key=data).using(timeout=60).ask(Account.pay)
    cluster.actor_named("mailer").using(timeout=60).ask(b"hello")
    send_receipt.enqueue().result(timeout=60)
    print("runs")

stop = threading.Event()
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: stop.set())
if ending == "exit":
    cluster.start()
    start()
else:
    with cluster:
        start()
        stop.wait()
"""
TAKEOVER = """
import queue, sys, threading
import pykka
from coterie import Cluster, Config

started = threading.Semaphore(0)
received = queue.Queue()
taken_over = threading.Event()

class Mailer(pykka.ThreadingActor):
    def on_start(self) -> None:
        started.release()

    def on_receive(self, message: bytes) -> None:
        received.put(message)

class Slow(pykka.ThreadingActor):
    def on_receive(self, message: bytes) -> None:
        pass

    def on_stop(self) -> None:
        taken_over.wait(60)

ports = dict(raft_addr="127.0.0.1:0", mem_bind="127.0.0.1:0", mgmt_addr="127.0.0.1:0")
config = Config(node_id="n1", data_dir=sys.argv[1], bootstrap=True, **ports)
with Cluster(config) as old, Cluster(config) as new:
    old.register(Mailer, name="mailer", topics="orders", type=bytes)
    old.register(Slow, name="slow", grace=60)
    for name in ("mailer", "slow"):
        old.actor_named(name).using(timeout=60).ask(b"hello")
    new.register(Mailer, name="mailer", topics="orders", type=bytes)
    print("runs")
    stopping = threading.Thread(target=old.stop)
    stopping.start()
    assert started.acquire(timeout=60) and started.acquire(timeout=60)
    new.publish("orders", b"order")
    while received.get(timeout=60) != b"order":
        pass
    taken_over.set()
    stopping.join()
"""

Start = Callable[..., list[Program]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts replicas, and waits until each has used the cluster."""
    programs: list[Program] = []

    def replicas(count: int, ending: str = "signal") -> list[Program]:
        script = tmp_path / "service.py"
        script.write_text(SERVICE)
        settings = ",".join(free_entry() for _ in range(count)), new_secret() if count > 1 else "", ending
        programs.extend(Program(sys.executable, str(script), str(tmp_path / str(number)), *settings) for number in range(count))
        for program in programs:
            program.wait_line("runs", WAIT)
        return programs

    yield replicas
    for program in programs:
        program.kill()


def alarms_since_start(program: Program) -> list[str]:
    """On a busy machine, a start may have to wait, and rightly says so."""
    return alarms(program.text.partition("runs")[2])


def test_the_end_of_a_script_is_quiet(start: Start) -> None:
    (program,) = start(1, "exit")
    assert program.process.wait(WAIT) == 0
    program.kill()
    assert alarms_since_start(program) == []


def test_a_stop_is_quiet_if_an_actor_with_topics_moves_before_its_end(tmp_path: Path) -> None:
    program = Program(sys.executable, "-c", TAKEOVER, str(tmp_path))
    try:
        assert program.process.wait(WAIT) == 0, program.text
    finally:
        program.kill()
    assert alarms_since_start(program) == []


@pytest.mark.timeout(240)
def test_replicas_that_stop_in_turn_are_quiet_although_the_last_has_no_quorum(start: Start) -> None:
    first, second, last = replicas = start(3)
    assert first.stop(deadline=WAIT) == 0
    last.wait_line("has stopped", WAIT)
    for program in (second, last):
        assert program.stop(signal.SIGINT, WAIT) == 0
    assert [alarms_since_start(program) for program in replicas] == [[], [], []]


@pytest.mark.long
@pytest.mark.timeout(240)
def test_replicas_that_stop_together_are_quiet(start: Start) -> None:
    replicas = start(3)
    for program in replicas:
        program.process.terminate()
    for program in replicas:
        assert program.process.wait(WAIT) == 0
        program.kill()
    assert [alarms_since_start(program) for program in replicas] == [[], [], []]


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_replica_that_keeps_running_without_a_quorum_reports_its_loss(start: Start) -> None:
    *others, last = start(3)
    for program in others:
        assert program.stop(deadline=WAIT) == 0
    last.wait_line("the actor 'account' has lost its keys", WAIT)
    last.wait_line("have stopped, so writes wait for a quorum", WAIT)

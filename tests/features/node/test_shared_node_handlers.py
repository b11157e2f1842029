"""One of the processes that share a node runs the handler, and another one takes over when it ends."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from coterie import Config, Read
from coterie.node.process.server import ServiceServer
from coterie.node.requests import Requests
from coterie.node.supervisor import Supervisor
from tests.support.processes.services import ALONE, Service, handled, kill_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def test_processes_share_a_node_and_one_of_them_handles_all_records(directory: Path, services: Callable[..., Service]) -> None:
    workers = [services() for _ in range(4)]
    for worker in workers:
        worker.post("cluster.start() and [cluster.publish('t', b'x').seq for _ in range(5)]")
    seqs = [seq for worker in workers for seq in worker.answer()]
    assert sorted(seqs) == list(range(1, 21))
    assert {len(worker("cluster.status().members.__len__() * 'm'")) for worker in workers} == {1}
    eventually(lambda: len(handled(directory)) == 20)
    assert [int(seq) for _, _, seq, _ in handled(directory)] == list(range(1, 21))
    (owner,) = {pid for pid, *_ in handled(directory)}
    assert {worker("cluster.write('who')") for worker in workers} == {owner.encode()}


def test_another_process_takes_over_the_records_that_the_first_one_has_not_handled(
    directory: Path, services: Callable[..., Service]
) -> None:
    first = services(pause=0.01)
    first("cluster.start() and 0")
    second = services()
    assert second("cluster.publish_many('t', [b'%d' % n for n in range(300)]).last_seq") == 300
    eventually(lambda: len(handled(directory)) > 20)
    first.kill()
    eventually(lambda: handled(directory) and handled(directory)[-1][2] == "300")
    lines = handled(directory)
    by_first = [int(seq) for pid, _, seq, _ in lines if pid == str(first.process.pid)]
    by_second = [int(seq) for pid, _, seq, _ in lines if pid == str(second.process.pid)]
    assert by_first == list(range(1, len(by_first) + 1))
    assert by_second == list(range(by_second[0], 301)) and by_second[0] <= len(by_first) + 1


def test_a_read_waits_for_the_process_that_is_taking_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = Config(**ALONE, data_dir=str(tmp_path))
    node = Supervisor.start(config)
    server = ServiceServer.start(config, node)
    first, second = Service(tmp_path), Service(tmp_path)
    taking_over, reported, register, closed = threading.Event(), threading.Event(), Requests.register, ServiceServer._closed

    def slow_register(self, message):
        taking_over.set()
        reported.wait(60)
        return register(self, message)

    def note_read(self, process, unanswered):
        closed(self, process, unanswered)
        if any(type(getattr(request, "message", None)).__name__ == "HandleReads" for request, _ in unanswered):
            reported.set()

    try:
        assert first("cluster.read('who', consistency='linearizable')") == b"%d" % first.process.pid
        second("cluster.start() and 0")
        monkeypatch.setattr(Requests, "register", slow_register)
        monkeypatch.setattr(ServiceServer, "_closed", note_read)
        first.kill()
        assert taking_over.wait(60)
        assert node.ask(Read("who", consistency="local", timeout=60)) == b"%d" % second.process.pid
        assert reported.is_set()
    finally:
        reported.set()
        first.kill()
        second.kill()
        server.stop()
        node.stop()


def test_acks_of_all_members_wait_for_the_process_that_takes_over(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(pause=600.0, repl_window=8), services(pause=0.5, repl_window=8)
    first("cluster.start() and 0")
    second("globals().update(published=cluster.ref.ask(Publish('t', b'x', acks='all', timeout=60.0), block=False))")
    eventually(lambda: second("[topic.seq for topic in cluster.status().topics]") == [1])
    first.kill()
    assert second("(published.get(timeout=60).seq, os.path.exists(sys.argv[1] + '.handled'))") == (1, True)


COMMANDS = """
stock = []

def handle_apply(self, index, op, data):
    stock.append(data)
    return b"%d" % len(stock)

def handle_snapshot(self):
    yield from stock

def handle_restore(self, chunks):
    stock[:] = chunks

for method in (handle_apply, handle_snapshot, handle_restore):
    setattr(App, method.__name__, method)
cluster.start()
"""


def test_commands_continue_in_the_next_process_and_on_the_next_node(directory: Path, services: Callable[..., Service]) -> None:
    workers = [services(command_snapshot_every=5) for _ in range(3)]
    for worker in workers:
        worker(f"exec({COMMANDS!r}, globals())")
    first, second, third = workers
    assert second("[cluster.apply('add', b'%d' % number).result for number in range(12)][-1]") == b"12"
    first.kill()
    assert second("cluster.apply('add', b'12').result") == b"13"
    second("cluster.stop()")
    assert third("cluster.apply('add', b'13').result") == b"14"
    kill_node(directory)
    assert third("cluster.apply('add', b'14', session='s', number=1, timeout=60).result") == b"15"
    assert third("stock") == [b"%d" % number for number in range(15)]
    eventually(lambda: not list(directory.glob("handler-state-*")))


def test_a_write_whose_process_dies_is_indeterminate(directory: Path, services: Callable[..., Service]) -> None:
    first = services()
    first("cluster.start() and 0")
    second = services()
    second("cluster.start() and 0")
    second.post("outcome(cluster.write, 'sleep')")
    eventually(Path(f"{directory}.writing").exists)
    first.kill()
    assert second.answer() == "Indeterminate"
    assert second("cluster.write('who')") == str(second.process.pid).encode()


@pytest.mark.parametrize("consistency", ["local", "linearizable"])
def test_a_read_whose_process_dies_goes_to_the_next_one(directory: Path, services: Callable[..., Service], consistency: str) -> None:
    first = services()
    first("cluster.start() and 0")
    second = services()
    second("cluster.start() and 0")
    second.post(f"outcome(cluster.read, 'who', b'{first.process.pid}', consistency={consistency!r}, timeout=60)")
    eventually(Path(f"{directory}.reading").exists)
    first.kill()
    assert second.answer() == str(second.process.pid).encode()


@pytest.mark.long
def test_a_process_can_stop_while_its_handler_hangs(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(), services()
    first("cluster.start() and 0")
    second("cluster.start() and 0")
    second.post("outcome(cluster.write, 'sleep')")
    eventually(Path(f"{directory}.writing").exists)
    first("cluster.stop()")
    assert second.answer() == "Indeterminate"


def test_a_process_that_stops_lets_its_handler_finish(directory: Path, services: Callable[..., Service]) -> None:
    first = services(pause=0.01)
    first("cluster.start() and 0")
    second = services()
    second("cluster.publish_many('t', [b'x'] * 30).count")
    first("cluster.stop()")
    eventually(lambda: len(handled(directory)) >= 30)
    assert [int(seq) for _, _, seq, _ in handled(directory)] == list(range(1, 31))


BUSY_READER = """
seen = []

class Reader(HandlerActor):
    each, start_at = "process", "oldest"

    def handle_sync(self, topic, data, record):
        if record.seq == 100 and record.attempt == 1:
            raise ValueError("once")
        seen.append((int(data), record.seq, record.index, record.attempt))

def read_while_computing(count, seconds):
    sys.setswitchinterval(0.05)  # each message of the node waits this long for the interpreter
    cluster.register(Reader.start())
    until = time.monotonic() + seconds
    while len(seen) < count and time.monotonic() < until:
        pass
    return list(seen)
"""


def test_a_busy_process_needs_no_round_trip_for_each_log_entry(services: Callable[..., Service]) -> None:
    worker = services()
    worker(f"exec({BUSY_READER!r}, globals())")
    indexes = worker("[cluster.publish('t', b'%d' % seq).index for seq in range(1, 601)]")
    expected = [(seq, seq, index, 2 if seq == 100 else 1) for seq, index in enumerate(indexes, 1)]
    assert worker("read_while_computing(600, seconds=20)") == expected


def test_the_node_notices_the_end_of_a_process_whose_child_lives_on(directory: Path, services: Callable[..., Service]) -> None:
    parent, other = services(), services()
    parent("cluster.start() and 0")
    child = parent("fork_and_sleep()")
    try:
        other("cluster.start() and 0")
        parent.process.kill()
        parent.process.wait()
        eventually(lambda: other("outcome(cluster.write, 'who', timeout=2)") in (b"%d" % child, b"%d" % other.process.pid))
    finally:
        os.kill(child, signal.SIGKILL)


def test_a_handler_actor_that_was_started_before_the_fork_is_left_to_the_parent(services: Callable[..., Service]) -> None:
    parent = services()
    parent("[cluster.start(), cluster.register(App.start(), name='second')] and 0")
    assert parent("in_child(lambda: cluster.publish('t', b'1').seq)") == 1
    assert parent("cluster.write('who')") == str(parent.process.pid).encode()


def test_a_stopped_handler_actor_lets_another_process_take_over(services: Callable[..., Service]) -> None:
    first, second = services(), services()
    first("globals().update(actor=App.start()) or cluster.register(actor)")
    second("cluster.start() and 0")
    assert second("cluster.write('who')") == str(first.process.pid).encode()
    first("actor.stop()")
    eventually(lambda: second("outcome(cluster.write, 'who')") == str(second.process.pid).encode())

"""Several processes of a service share one node, which survives each of them, and they survive the node."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from ast import literal_eval
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from coterie import (
    Cluster,
    ClusterSupervisor,
    Config,
    ConfigError,
    Indeterminate,
    Overloaded,
    PayloadTooLarge,
    Publish,
    RejectRecord,
    Status,
    StorageError,
    Subscribe,
    Unreachable,
    __version__,
)
from coterie.actors.process.client import ask_node
from coterie.actors.process.connection import Connection
from coterie.actors.process.launch import connect, lock_directory, node_settings, unlock
from coterie.actors.process.messages import Detach, Hello
from coterie.actors.process.server import ServiceServer
from coterie.actors.runtime import LightFuture
from tests.product.nodes import node_of, pause_process
from tests.waiting import eventually

ANY = "127.0.0.1:0"

SERVICE = '''
import os, signal, sys, threading, time
from coterie import *

class App(HandlerActor):
    # The handled records of all processes are lines of one file.
    def handle_sync(self, topic, data, record):
        time.sleep(PAUSE)
        with open(sys.argv[1] + ".handled", "a") as file:
            file.write(f"{os.getpid()} {topic} {record.seq} {data.decode()}\\n")

    def handle_write(self, op, request):
        if op == "sleep":
            open(sys.argv[1] + ".writing", "w").close()
            time.sleep(600)
        return b"%d" % os.getpid()

def settings(**more):
    any = "127.0.0.1:0"
    return dict(node_id="n1", bootstrap=True, raft_addr=any, mem_bind=any, mgmt_addr=any, data_dir=sys.argv[1]) | more

def outcome(call, *args, **kwargs):
    try:
        return call(*args, **kwargs)
    except CoterieError as error:
        return type(error).__name__

def hold_interpreter(pipe):
    # No thread of this process runs until something is written to the pipe.
    import ctypes
    with open(pipe, "rb") as file:
        return ctypes.PyDLL(None).read(file.fileno(), ctypes.create_string_buffer(1), 1)

def in_child(work):
    # Fork, run `work` in the child, and return its result.
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.write(writing, repr(work()).encode())
        except BaseException as error:
            os.write(writing, repr(repr(error)).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as file:
        result = eval(file.read())
    os.waitpid(child, 0)
    return result

def fork_and_sleep():
    child = os.fork()
    if not child:
        time.sleep(600)
    return child

def answers(seconds):
    # The types of all answers to several threads.
    until = time.monotonic() + seconds
    found = set()
    def ask():
        while time.monotonic() < until:
            for request in (Status(timeout=60.0), Publish("t", b"x", timeout=60.0)):
                try:
                    found.add(type(cluster.ref.ask(request)).__name__)
                except Exception as error:
                    found.add(repr(error))
    threads = [threading.Thread(target=ask) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return found

def publish_after_an_invalid_request():
    # The second request comes from a callback of the first one.
    later = []
    invalid = cluster.ref.ask(Publish("t", object()), block=False)
    invalid.on_done(lambda: later.append(cluster.ref.ask(Publish("t", b"x", timeout=60.0), block=False)))
    outcome(invalid.get, timeout=60)
    while not later:
        time.sleep(0.01)
    return later[0].get(timeout=60).seq

def interrupted(call, *args, **kwargs):
    # Returns the name of an error that a signal handler raises during the call.
    def interrupt(*_):
        raise InterruptedError
    signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    try:
        return call(*args, **kwargs)
    except InterruptedError as error:
        return type(error).__name__

def in_flight(publishes):
    # The sequence numbers or errors of publishes that are sent without waiting.
    futures = [cluster.ref.ask(publish, block=False) for publish in publishes]
    return [found if isinstance(found, str) else found.seq for found in (outcome(future.get, timeout=60) for future in futures)]

TELEMETRY = """
import logging
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

records, spans = [], InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(spans))
trace.set_tracer_provider(provider)

class Keep(logging.Handler):
    def emit(self, record):
        records.append(record)

logging.getLogger("coterie").setLevel("INFO")
logging.getLogger("coterie").addHandler(Keep())
"""
PAUSE = float(sys.argv[2])
cluster = Cluster(Config(**settings(**eval(sys.argv[3]))), App)
for line in sys.stdin:
    try:
        print(repr(eval(line)), flush=True)
    except Exception as error:
        print(repr(repr(error)), flush=True)
'''


class Service:
    """A process that shares the node of `directory`. Call it with an expression to evaluate there."""

    def __init__(self, directory: Path, pause: float = 0.0, **settings: Any) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", SERVICE, str(directory), str(pause), repr(settings)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __call__(self, expression: str) -> Any:
        self.post(expression)
        return self.answer()

    def post(self, expression: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(expression + "\n")
        self.process.stdin.flush()

    def answer(self) -> Any:
        assert self.process.stdout is not None
        return literal_eval(self.process.stdout.readline())

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """A data directory. Its node is killed at the end."""
    yield tmp_path / "n1"
    if node_of(tmp_path / "n1"):
        kill_node(tmp_path / "n1")


@pytest.fixture
def services(directory: Path) -> Iterator[Callable[..., Service]]:
    with contextlib.ExitStack() as stack:

        def start(**arguments: Any) -> Service:
            service = Service(directory, **arguments)
            stack.callback(service.kill)
            return service

        yield start


def running_node(directory: Path) -> int:
    """Return the process id of the node that serves a directory.

    Never returns 0, since a signal to process 0 reaches all processes of this test run.
    """
    return eventually(lambda: node_of(directory), "a node runs")


def kill_node(directory: Path) -> int:
    node = running_node(directory)
    os.kill(node, signal.SIGKILL)
    return node


def handled(directory: Path) -> list[list[str]]:
    file = Path(f"{directory}.handled")
    return [line.split() for line in file.read_text().splitlines()] if file.exists() else []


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


def test_the_node_starts_again_after_a_crash(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    assert worker("cluster.publish('t', b'1').seq") == 1
    before = kill_node(directory)
    assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2
    assert worker("cluster.write('who')") == str(worker.process.pid).encode()
    assert node_of(directory) not in (0, before)
    eventually(lambda: [seq for _, _, seq, _ in handled(directory)][-1] == "2")


def test_the_last_stop_ends_the_node_and_waits_for_that(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(), services()
    first("cluster.start() and 0")
    second("cluster.start() and 0")
    node = running_node(directory)
    first("cluster.stop()")
    assert second("cluster.publish('t', b'1').seq") == 1
    second("cluster.stop()")
    eventually(lambda: not Path(f"/proc/{node}").exists())  # the process that started it has to collect its exit code
    assert first("cluster.publish('t', b'2')").startswith("ActorDeadError")
    assert first("cluster.start().publish('t', b'2').seq") == 2


def test_a_node_stays_during_a_reload(directory: Path, services: Callable[..., Service]) -> None:
    first = services(linger=600.0)
    first("cluster.start() and 0")
    node = running_node(directory)
    first.kill()
    second = services(linger=600.0)
    second("cluster.start() and 0")
    assert node_of(directory) == node


def test_a_node_ends_after_all_its_processes_were_killed(directory: Path, services: Callable[..., Service]) -> None:
    workers = [services(linger=1.0) for _ in range(2)]
    for worker in workers:
        worker("cluster.start() and 0")
    for worker in workers:
        worker.kill()
    eventually(lambda: node_of(directory) == 0)


def test_a_node_with_a_short_linger_still_waits_for_its_first_process(directory: Path, services: Callable[..., Service]) -> None:
    worker = services(linger=0.001)
    assert worker("cluster.publish('t', b'1').seq") == 1
    worker.kill()
    eventually(lambda: node_of(directory) == 0)


def test_the_next_start_works_after_everything_was_killed(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.publish('t', b'1').seq")
    kill_node(directory)
    worker.kill()
    assert services()("cluster.publish('t', b'2', timeout=60).seq") == 2


def test_a_failed_node_is_replaced(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("exec(TELEMETRY, globals()) or cluster.start() and 0")
    node = running_node(directory)
    resource.prlimit(node, resource.RLIMIT_FSIZE, (0, 0))  # each write to its disk fails
    worker("outcome(cluster.publish, 't', b'1')")
    eventually(lambda: node_of(directory) not in (0, node))
    assert worker("cluster.publish('t', b'2', timeout=60).topic") == "t"
    assert worker("any('this node has failed' in record.getMessage() for record in records)")


def test_a_node_starts_although_python_prints_something_first(directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('welcome')\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=directory) as cluster:
        assert cluster.publish("t", b"x").seq == 1


def test_the_node_counts_what_its_processes_lose(directory: Path) -> None:
    cluster = Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=directory)

    @cluster.on("t")
    def refuse(data: bytes) -> None:
        raise RejectRecord("each dead letter is an event")

    with cluster, cluster.ref.ask(Subscribe(capacity=1)):
        url = f"http://{cluster.ref.addresses()['http']}/metrics"
        cluster.ref.tell(Publish("", b"x"))
        eventually(lambda: 'coterie_dropped_total{reason="told_InvalidRequest"} 1.0' in httpx.get(url).text)
        cluster.publish_many("t", [b"1", b"2", b"3"])
        eventually(lambda: "coterie_events_missed_total 0.0" not in httpx.get(url).text)


def test_requests_end_while_the_node_hangs(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    os.kill(node, signal.SIGSTOP)
    try:
        assert worker("outcome(cluster.ref.ask(Publish('t', b'x', timeout=0.5), block=False).get, timeout=60)") == "DeadlineExceeded"
    finally:
        os.kill(node, signal.SIGCONT)


@pytest.mark.parametrize("fault", ["hangs", "is down"])
def test_requests_that_wait_for_the_node_take_limited_memory(directory: Path, fault: str) -> None:
    settings: dict[str, Any] = {"raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY, "data_dir": directory, "request_timeout": 120}
    with Cluster(node_id="n1", bootstrap=True, max_payload=1024, **settings) as cluster:
        too_large, node = Publish("t", bytes(1 << 20)), running_node(directory)  # so that the node need not store them
        with contextlib.ExitStack() as stack:
            pause_process(node)
            if fault == "hangs":
                stack.callback(os.kill, node, signal.SIGCONT)
            else:
                stack.callback(unlock, lock_directory(directory))  # no other node can start
                lost = cluster.ref.ask(Publish("lost", b"x"), block=False)
                os.kill(node, signal.SIGKILL)
                eventually(lambda: lost.done)
            answers = [cluster.ref.ask(too_large, block=False) for _ in range(300)]
            assert not any(answer.done for answer in answers[:250])
            assert {type(answer.error) for answer in answers[270:]} == {Overloaded}
        eventually(lambda: all(answer.done for answer in answers), within=120)
        assert {type(answer.error) for answer in answers[:250]} == {PayloadTooLarge}
        assert cluster.publish("t", b"x").seq == 1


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


def test_a_late_answer_is_not_mistaken_for_the_next_one(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    os.kill(node, signal.SIGSTOP)
    try:
        assert worker("outcome(cluster.publish, 'late', b'x', timeout=0.1)") == "DeadlineExceeded"
        assert worker("interrupted(cluster.publish, 'interrupted', b'x')") == "InterruptedError"
    finally:
        os.kill(node, signal.SIGCONT)
    assert worker("[cluster.publish(topic, b'x').topic for topic in 'abc' * 10]") == list("abc" * 10)


def test_signals_do_not_prolong_a_call(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    worker("[signal.signal(signal.SIGALRM, lambda *_: None), signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)] and 0")
    os.kill(node, signal.SIGSTOP)
    try:
        assert worker("outcome(cluster.publish, 't', b'x', timeout=0.1)") == "DeadlineExceeded"
    finally:
        os.kill(node, signal.SIGCONT)


def test_a_node_that_ends_during_a_call_leaves_its_outcome_open(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    for call, expected in (("'t', b'x'", "Indeterminate"), ("'t', b'x', message_id='a', timeout=60", "Published")):
        worker("cluster.publish('t', b'first', timeout=60) and 0")
        os.kill(running_node(directory), signal.SIGSTOP)
        worker.post(f"(lambda found: found if isinstance(found, str) else type(found).__name__)(outcome(cluster.publish, {call}))")
        time.sleep(0.3)  # until the call waits for the answer
        kill_node(directory)
        assert worker.answer() == expected


def test_the_outcome_stays_open_if_the_next_node_refuses_a_repeated_publish(directory: Path) -> None:
    with Cluster(node_id="n1", bootstrap_expect=3, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=str(directory)) as cluster:
        pause_process(running_node(directory))
        published = cluster.ref.ask(Publish("t", b"x", message_id="a", timeout=2.5), block=False)
        kill_node(directory)  # the process can't know whether this node has stored the record, and the next one has no quorum
        with pytest.raises(Indeterminate):
            published.get(timeout=60)


def test_a_call_does_not_overtake_earlier_requests(services: Callable[..., Service]) -> None:
    worker = services()
    script = (
        "[in_flight([Publish('t', b'x')] * 40)[0], cluster.ref.ask(Publish('t', b'x'), block=False) and cluster.publish('t', b'x').seq]"
    )
    assert worker(f"[{script} for _ in range(20)]") == [[42 * n + 1, 42 * n + 42] for n in range(20)]


def test_publishes_that_travel_together_have_their_own_outcomes(services: Callable[..., Service]) -> None:
    """The small window splits them. The node accepts only some of them."""
    worker = services(max_payload=1000, repl_window=8)
    publishes = "[Publish('t', bytes(1001 if n % 50 == 49 else 10)) for n in range(300)]"
    seqs = iter(range(1, 301))
    assert worker(f"in_flight({publishes})") == ["PayloadTooLarge" if n % 50 == 49 else next(seqs) for n in range(300)]
    others = "[Publish('t', b'x'), Publish('', b'x'), Publish('u', b'x', message_id='a'), Publish('t', b'x')] * 20"
    found = worker(f"in_flight({others})")
    assert found == [answer for n in range(20) for answer in (295 + 2 * n, "InvalidRequest", 1, 296 + 2 * n)]


def test_a_callback_may_send_a_request_while_the_node_is_down(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    kill_node(directory)
    eventually(lambda: not worker("bool(cluster.ref._node.actor._connection)"))
    assert worker("publish_after_an_invalid_request()") == 1


def test_the_node_starts_again_after_the_application_has_changed_its_working_directory(
    directory: Path, services: Callable[..., Service]
) -> None:
    worker = services(data_dir=os.path.relpath(directory))
    assert worker("cluster.publish('t', b'1').seq") == 1
    worker("os.chdir('/')")
    kill_node(directory)
    assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2


def test_processes_that_stop_together_wait_for_the_end_of_the_node(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(pause=1.5), services()
    first("cluster.start() and 0")
    second("cluster.publish('t', b'1').seq")
    first.post("cluster.stop()")  # its handler is busy
    second("time.sleep(0.3)")
    second("cluster.stop()")
    first.answer()
    assert not (directory / "node.sock").exists()


def test_a_process_can_stop_while_another_one_starts(services: Callable[..., Service]) -> None:
    first, second, third = services(pause=1.0), services(), services()
    first("cluster.start() and 0")
    second("cluster.publish('t', b'1').seq")
    third("time.time() and 0")  # it has imported everything
    first.post("cluster.stop()")  # its handler is busy
    second("time.sleep(0.2)")
    third("cluster.start() and 0")
    first.answer()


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


def test_a_cluster_can_be_passed_to_another_process(services: Callable[..., Service]) -> None:
    """As `multiprocessing` does it without a fork."""
    worker = services()
    assert worker("cluster.publish('t', b'1').seq") == 1
    assert worker("__import__('pickle').loads(__import__('pickle').dumps(cluster)).publish('t', b'2').seq") == 2


def test_a_cluster_works_in_forked_children(services: Callable[..., Service]) -> None:
    """Whether the parent has only created it, as in `gunicorn --preload`, or already uses it."""
    parent = services()
    assert parent("in_child(lambda: cluster.publish('t', b'1').seq)") == 1
    assert parent("cluster.publish('t', b'2').seq") == 2
    assert parent("in_child(lambda: cluster.publish('t', b'3').seq)") == 3
    assert parent("in_child(lambda: (cluster.write('who'), cluster.stop()))")[0] == str(parent.process.pid).encode()
    assert parent("cluster.publish('t', b'4').seq") == 4


def test_a_process_can_leave_a_node_that_stops_already(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    config = Config(node_id="n1", data_dir=str(tmp_path / "n1"), raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, isolation="thread")
    node, left = ClusterSupervisor.start(config), LightFuture()
    server = ServiceServer.start(config, node, linger=60.0, end=lambda: None)
    sock = connect(tmp_path / "n1")
    assert sock is not None
    connection = Connection(sock, "test", lambda message, reply: None, lambda connection, unanswered: None)
    connection.start()
    try:
        welcome = LightFuture()
        connection.ask(Hello(__version__, os.getpid(), node_settings(config), 30, "p"), welcome)
        welcome.get(timeout=60)
        node.stop()
        connection.ask(Detach(), left)
        assert left.get(timeout=60) is True
    finally:
        connection.close()
        server.stop()
        node.stop()
    assert "failed" not in caplog.text


class HoldsStatus:
    """The reference of a node that does not take a `Status` until `free` is set."""

    def __init__(self, node: Any) -> None:
        self.node, self.free = node, threading.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.node, name)

    def ask(self, message: Any, **options: Any) -> Any:
        if isinstance(message, Status):
            self.free.wait()
        return self.node.ask(message, **options)


def test_the_last_stop_ends_the_node_although_another_process_is_just_closing_its_connection(tmp_path: Path) -> None:
    config = Config(node_id="n1", data_dir=str(tmp_path / "n1"), raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, isolation="thread")
    node, ended = HoldsStatus(ClusterSupervisor.start(config)), threading.Event()
    server = ServiceServer.start(config, node, linger=600.0, end=ended.set)
    connections = []
    try:
        for name in ("first", "second"):
            sock, welcome = connect(tmp_path / "n1"), LightFuture()
            assert sock is not None
            connections.append(Connection(sock, "test", lambda message, reply: None, lambda connection, unanswered: None))
            connections[-1].start()
            connections[-1].ask(Hello(__version__, os.getpid(), node_settings(config), 30, name), welcome)
            welcome.get(timeout=60)
        first, second = connections
        first.ask(Detach(), LightFuture())
        first.tell(Status())  # its thread in the node notices the end of the connection later
        first.wait_closed(60)
        assert not ended.is_set()
        second.ask(Detach(), LightFuture())
        assert ended.wait(60)
    finally:
        node.free.set()
        for connection in connections:
            connection.close()
        server.stop()
        node.stop()


def test_the_process_list_shows_the_name_of_a_node(directory: Path, services: Callable[..., Service]) -> None:
    services()("cluster.start() and 0")
    command = Path(f"/proc/{running_node(directory)}/cmdline").read_text()
    assert "'coterie node n1'" in command[:200]


def test_other_settings_are_accepted_but_not_another_node_id(directory: Path, services: Callable[..., Service]) -> None:
    services()("cluster.start() and 0")
    with (
        pytest.raises(ConfigError, match="node_id='n2': node 'n1' serves this data_dir"),
        Cluster(Config(node_id="n2", data_dir=str(directory))),
    ):
        pass
    assert services(max_payload=1000)("cluster.publish('t', b'1').seq") == 1


def test_a_data_directory_may_have_a_path_that_is_too_long_for_a_socket(services: Callable[..., Service], tmp_path: Path) -> None:
    worker = services(data_dir=str(tmp_path / ("long" * 50)))
    assert worker("cluster.publish('t', b'1').seq") == 1
    worker("cluster.stop()")


def test_a_node_that_cannot_start_gives_the_reason(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(Config(node_id="n1", data_dir=str(directory)))
    monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(StorageError, match="the node's process ended during its start"):
        cluster.start()
    monkeypatch.setattr(sys, "executable", "/no/python")
    with pytest.raises(StorageError, match="'/no/python' can't start a process for the node: No such file or directory"):
        cluster.start()
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(ConfigError, match="a frozen application can't start another process"):
        cluster.start()


IMPOSTOR = """
import os, socket, sys
sock = socket.socket(socket.AF_UNIX)
sock.bind(sys.argv[1])
os.setuid(65534)
sock.listen()
print("listens", flush=True)
print(len(sock.accept()[0].recv(100)), flush=True)
"""


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
def test_a_process_of_another_user_gets_no_settings(directory: Path) -> None:
    directory.mkdir()
    command = [sys.executable, "-c", IMPOSTOR, str(directory / "node.sock")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as impostor:
        assert impostor.stdout is not None and impostor.stdout.readline() == "listens\n"
        with pytest.raises(StorageError, match="a process of another user serves this directory"):
            Cluster(Config(node_id="n1", data_dir=str(directory))).start()
        assert impostor.stdout.readline() == "0\n"
    (directory / "node.sock").unlink()


def test_garbage_on_the_socket_only_ends_that_connection(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    for garbage in (
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xc6\xff\xff\xff\xff",
        b"\0\0\0\x06\x93\x00\x01\xc7\x00\x01",
        b"\0\0\0\x04\x93\x09\x01\x02",
    ):
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(directory / "node.sock"))
            sock.sendall(garbage)
            sock.settimeout(60)
            with contextlib.suppress(ConnectionResetError):
                assert sock.recv(100) == b""
    address = worker("cluster.ref.addresses()['http']")

    def counted() -> bool:
        return 'coterie_refused_connections_total{reason="garbage"} 4.0' in httpx.get(f"http://{address}/metrics", timeout=60).text

    eventually(counted)
    assert worker("cluster.publish('t', b'1').seq") == 1


def test_a_node_accepts_processes_again_after_the_system_has_refused_a_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example because a container has reached its `pids.max`."""
    config = Config(node_id="n1", data_dir=str(tmp_path / "n1"), raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, isolation="thread")
    node = ClusterSupervisor.start(config)
    server, start = ServiceServer.start(config, node, linger=600.0), threading.Thread.start
    refused = {"n1/process-1-writer", "n1/process-2"}

    def limited(thread: threading.Thread) -> None:
        if thread.name in refused:
            refused.remove(thread.name)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", limited)
    try:
        for _ in range(2):
            with pytest.raises(Unreachable, match="has ended"):
                ask_node(tmp_path / "n1", Status(), timeout=60)
        assert ask_node(tmp_path / "n1", Status(), timeout=60).answered_by == "n1"
        eventually(lambda: "n1/process-2-writer" not in {thread.name for thread in threading.enumerate()})
    finally:
        server.stop()
        node.stop()


def test_the_node_restarts_with_the_new_settings_when_the_last_old_process_ends(directory: Path, services: Callable[..., Service]) -> None:
    old = services()
    assert old("cluster.publish('t', bytes(5000)).seq") == 1
    node = running_node(directory)
    new = services(max_payload=1000)
    assert new("cluster.publish('t', bytes(5000)).seq") == 2
    old("cluster.stop()")
    eventually(lambda: node_of(directory) not in (0, node))
    assert new("outcome(cluster.publish, 't', bytes(5000))") == "PayloadTooLarge"
    assert new("cluster.publish('t', b'x').seq") == 3


def test_clusterctl_finds_the_node_by_its_directory_and_restarts_it(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    assert '"n1"' in clusterctl("status", "--data", str(directory), "--output", "json")
    clusterctl("restart", "--data", str(directory))
    assert worker("cluster.publish('t', b'x', message_id='a', timeout=60).seq") == 1
    assert node_of(directory) not in (0, node)


def test_a_stop_waits_for_the_answers_to_earlier_requests(services: Callable[..., Service]) -> None:
    worker, other = services(), services()
    other("cluster.start() and 0")
    worker("globals().update(futures=[cluster.ref.ask(Publish('t', b'x'), block=False) for _ in range(500)]) or cluster.stop()")
    assert worker("futures[-1].get(timeout=60).seq") == 500


def test_requests_wait_while_the_node_restarts(directory: Path, services: Callable[..., Service]) -> None:
    workers = [services() for _ in range(2)]
    for worker in workers:
        worker("cluster.start() and 0")
        worker.post("answers(4.0)")
    clusterctl("restart", "--data", str(directory))
    for worker in workers:
        assert worker.answer() == {"ClusterStatus", "Published"}


def clusterctl(*arguments: str) -> str:
    done = subprocess.run([sys.executable, "-m", "coterie.cli", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_node_of_clusterctl_run_is_shared_and_stays(directory: Path, services: Callable[..., Service]) -> None:
    with clusterctl_run(directory) as node:
        worker = services()
        assert worker("cluster.write('who')") == str(worker.process.pid).encode()
        worker("cluster.stop()")
        assert node_of(directory) == node


def test_clusterctl_run_replaces_the_node_of_a_service(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    assert worker("cluster.publish('t', b'1').seq") == 1
    with clusterctl_run(directory) as node:
        assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2
        assert node_of(directory) == node


def test_a_forked_child_waits_for_the_next_node_of_clusterctl_run(directory: Path, services: Callable[..., Service]) -> None:
    parent = services()
    with clusterctl_run(directory):
        parent("cluster.start() and 0")
    parent.post("in_child(lambda: cluster.publish('t', b'1', timeout=60).seq)")
    time.sleep(0.5)  # the child must not start a node itself
    with clusterctl_run(directory) as node:
        assert parent.answer() == 1
        assert node_of(directory) == node


@contextlib.contextmanager
def clusterctl_run(directory: Path) -> Iterator[int]:
    """Run a node like a service manager. Yields its process id."""
    ports = [argument for name in ("raft-addr", "mem-bind", "mgmt-addr", "grpc-addr") for argument in (f"--{name}", "127.0.0.1:0")]
    command = [sys.executable, "-m", "coterie.cli", "run", "--id", "n1", "--bootstrap", "--data", str(directory), *ports]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as program:
        try:
            eventually(lambda: node_of(directory) == program.pid)
            yield program.pid
        finally:
            program.terminate()


def test_log_records_and_spans_of_the_node_reach_the_application(services: Callable[..., Service]) -> None:
    worker = services()
    worker("exec(TELEMETRY, globals()) or cluster.start() and 0")
    worker("trace.get_tracer('app').start_as_current_span('request').__enter__() and 0")

    def spans() -> set[str]:
        worker("cluster.publish('t', b'x').seq")
        return set(worker("[span.name for span in spans.get_finished_spans()]"))

    eventually(lambda: {"publish t", "deliver t"} <= spans())
    others = services()("in_flight([Publish('t', b'x')] * 100)")
    assert others == list(range(others[0], others[0] + 100))
    eventually(lambda: worker("any(record.process != os.getpid() for record in records)"))
    worker("cluster.ref.tell(Publish('t', bytes(2 << 20)))")
    eventually(lambda: worker("any('sent with tell failed: PayloadTooLarge' in record.getMessage() for record in records)"))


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


def test_a_process_that_holds_the_interpreter_does_not_disturb_the_node(directory: Path, services: Callable[..., Service]) -> None:
    busy, other = services(), services()
    busy("cluster.start() and 0")
    term = other("cluster.status().term")
    pipe = Path(f"{directory}.pipe")
    os.mkfifo(pipe)
    busy.post(f"[hold_interpreter({str(pipe)!r}), cluster.publish('t', b'late').seq]")
    with pipe.open("wb") as release:
        assert other("[cluster.publish('t', b'x').seq for _ in range(20)]") == list(range(1, 21))
        release.write(b"x")
    assert busy.answer()[1] == 21
    assert other("cluster.status().term") == term

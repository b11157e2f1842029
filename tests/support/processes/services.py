"""Processes of a service that share a node, and helpers to observe and kill that node."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from ast import literal_eval
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.lines import complete_lines
from tests.support.processes import commands
from tests.support.processes.nodes import node_of
from tests.support.processes.scripts import start_script
from tests.support.waiting import eventually

ANY = "127.0.0.1:0"
# Earlier releases know these settings too. A node that has them also needs a `data_dir`.
ALONE_ON_DISK = {"node_id": "n1", "bootstrap": True, "raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY, "grpc_addr": ANY}
ALONE = ALONE_ON_DISK | {"in_memory": True}


SERVICE = '''
import logging, os, signal, sys, threading, time
from coterie import *

# A failed test shows this file. It has the log of the node too.
log_file = logging.FileHandler(sys.argv[1] + ".log", delay=True)
log_file.setFormatter(logging.Formatter("%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s"))
logging.getLogger("coterie").addHandler(log_file)
logging.getLogger("coterie").addHandler(logging.lastResort)
logging.getLogger("coterie").setLevel("INFO")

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

    def handle_read(self, op, request):
        if request == b"%d" % os.getpid():  # this process hangs in the read
            open(sys.argv[1] + ".reading", "w").close()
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
        self.process = start_script(SERVICE, str(directory), str(pause), repr(settings), stderr=sys.__stderr__, cwd=Path.cwd())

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
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


def running_node(directory: Path) -> int:
    """Return the process id of the node that serves a directory.

    Never returns 0, since a signal to process 0 reaches all processes of this test run.
    """
    return eventually(lambda: node_of(directory), "a node runs")


def kill_node(directory: Path) -> int:
    node = running_node(directory)
    os.kill(node, signal.SIGKILL)
    return node


def delete_in_one_step(directory: Path | str) -> None:
    """Delete the directory of a running node. `rmtree` alone fails if the node creates a file meanwhile."""
    shutil.rmtree(Path(directory).rename(f"{directory}.deleted"), ignore_errors=True)


def handled(directory: Path) -> list[list[str]]:
    return [line.split() for line in complete_lines(Path(f"{directory}.handled"))]


def clusterctl(*arguments: str) -> str:
    done = commands.clusterctl(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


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


# A transaction that is under way has its own copies of pages, and its commit would undo a flip. So the program takes LMDB's write lock.
_FLIP = """
import mmap, sys
import lmdb

buffer, text = sys.argv[1], sys.stdin.buffer.read()
with lmdb.open(buffer, create=False, lib_version=0) as environment, open(f"{buffer}/data.mdb", "r+b", buffering=0) as file:
    writing = environment.begin(write=True)
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        assert data.find(text) >= 0, f"{buffer} lacks {text!r:.80}"
        while (at := data.find(text)) >= 0:
            file.seek(at)
            file.write(bytes([text[0] ^ 1]))
    writing.abort()
"""


def flip_stored(directory: Path, text: bytes) -> None:
    """Flip a bit in each copy of `text` in a node's buffer, which may be open."""
    # The node may run in this process, and LMDB lets a process open a file only once.
    subprocess.run([sys.executable, "-c", _FLIP, directory / "buffer"], input=text, check=True)

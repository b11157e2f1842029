"""Measures the start of a client, and what 500 idle clients cost a node. `python -m benchmarks.clients`.

Everything runs under a secret. The baselines are an empty Python process, and the same node without clients.
"""

from __future__ import annotations

import io
import os
import random
import selectors
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import msgpack
from rich.console import Console

from benchmarks import common
from benchmarks.idle import processor_seconds, resident_megabytes
from benchmarks.rows import Row, absolute, info, table
from coterie import Cluster, __version__
from coterie.node.ipc.codec import encode
from coterie.node.ipc.connection import HEAD
from coterie.node.ipc.messages import Attach, ClientHello, OpenWatch
from coterie.node.ipc.remote_connection import HEARTBEAT, PROTOCOL
from coterie.state.messages import WatchMap
from coterie.transport.connection_limit import raise_file_limit
from coterie.transport.secret import new_secret
from coterie.transport.secret_tls import SecretTls

MODULE = "benchmarks.clients"
CLIENTS = 500
ASK, REPLY = 0, 1  # kinds of messages
BEAT = HEARTBEAT * 7 / 8  # a client's timer fires a little early
STARTS = 9
SECONDS = 10.0
CLIENT_OFFSET = 4  # from the port in `hosts` to the port for clients
# Prints the seconds and the processor time from the start of the interpreter to the first answer.
FIRST_REQUEST = """
import sys, time
from coterie import Cluster
with Cluster.from_env() as cluster:
    cluster.publish("ready", b"")
    print(time.time(), time.process_time(), sum(name in sys.modules for name in ("lmdb", "grpc", "uvicorn")))
"""
NOTHING = "import time; print(time.time(), time.process_time(), 0)"


def run_node(directory: str) -> None:
    raise_file_limit()
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr", "client_addr"), "127.0.0.1:0")
    secret = os.environ["COTERIE_SECRET"]
    with Cluster(node_id="n1", bootstrap=True, data_dir=directory, isolation="thread", secret=secret, **addresses) as cluster:
        cluster.map("flags").put("a", 1)
        print(cluster.ref.addresses()["client"].rpartition(":")[2])
        sys.stdin.read()


class IdleClient:
    """Sends what an idle client sends, without its threads. 500 whole clients would need more cores than the node."""

    def __init__(self, number: int, port: int, context: ssl.SSLContext) -> None:
        self.sock = context.wrap_socket(socket.create_connection(("127.0.0.1", port), common.TIMEOUT), server_hostname="localhost")
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer, self.changes, self.beat_at = b"", 0, time.monotonic() + random.random()
        self.name = f"{number}-idle@benchmark"
        self.send([ASK, 1, ClientHello(PROTOCOL, __version__, self.name)])
        self.receive()
        self.send([ASK, 0, Attach()])

    def send(self, item: list[Any] | None) -> None:
        data = b"" if item is None else encode(item)
        self.sock.sendall(HEAD.pack(len(data)) + data)

    def receive(self) -> None:
        """Read one TLS record, and answer the messages of the view."""
        if not (data := self.sock.recv(1 << 16)):
            sys.exit("the node has closed a connection, so the figures would be wrong")
        self.buffer += data
        while len(self.buffer) >= HEAD.size and len(self.buffer) >= (end := HEAD.size + HEAD.unpack_from(self.buffer)[0]):
            frame, self.buffer = self.buffer[HEAD.size : end], self.buffer[end:]
            for kind, number, *_ in msgpack.Unpacker(io.BytesIO(frame), read_size=len(frame) + 1):
                if kind == ASK and number:
                    self.changes += 1
                    self.send([REPLY, number, None])


def run_clients() -> None:
    """Connect as many clients as the first line says. The second opens their views, and the third asks how many of these are served."""
    raise_file_limit()
    count, port = map(int, input().split())
    context, clients, selector = SecretTls(os.environ["COTERIE_SECRET"]).client(), list[IdleClient](), selectors.DefaultSelector()
    selector.register(sys.stdin, selectors.EVENT_READ)
    while True:
        if len(clients) < count:
            clients.append(IdleClient(len(clients), port, context))
            selector.register(clients[-1].sock, selectors.EVENT_READ, clients[-1])
            if len(clients) == count:
                print("connected")
        for key, _ in selector.select(0 if len(clients) < count else 0.005):
            if key.data is not None:
                key.data.receive()
                continue
            if input() == "views":
                for client in clients:
                    for number, name in enumerate(("flags", ""), 1):  # the second one tells the age of all its views
                        client.send([ASK, 1 + number, OpenWatch(number, WatchMap(name, None, sliced=True, group=client.name))])
            print(sum(client.changes > 0 for client in clients))
        now = time.monotonic()
        for client in clients:
            if now >= client.beat_at:
                client.beat_at = now + BEAT
                client.send(None)


def start_times(source: str) -> tuple[float, float, float]:
    """Return the seconds and the processor seconds of one start, and how many of a node's libraries it has imported."""
    began = time.time()
    ready, spent, libraries = subprocess.run([sys.executable, "-c", source], check=True, capture_output=True).stdout.split()
    return float(ready) - began, float(spent), float(libraries)


def share_of_core(pid: int, seconds: float) -> float:
    time.sleep(seconds / 5)  # the connections settle
    before, began = processor_seconds(pid), time.perf_counter()
    time.sleep(seconds)
    return 100 * (processor_seconds(pid) - before) / (time.perf_counter() - began)


def measure(node: common.Child, port: int, children: list[common.Child], scale: float) -> list[Row]:
    pid, seconds, clients = node.process.pid, max(0.5, SECONDS * scale), max(1, round(CLIENTS * scale))
    starts = [(*start_times(FIRST_REQUEST), *start_times(NOTHING)) for _ in range(max(1, round(STARTS * scale)))]
    ready, spent, libraries, empty, empty_spent, _ = map(statistics.median, zip(*starts, strict=True))
    alone, memory = share_of_core(pid, seconds), resident_megabytes(pid)
    children.append(worker := common.Child(MODULE, "clients"))
    worker.ask(f"{clients} {port}")
    idle, grown = share_of_core(pid, seconds), resident_megabytes(pid) - memory
    worker.ask("views")
    watching = share_of_core(pid, seconds)
    return [
        Row("from a client's start to its first publish", ready, "s", ready, 0.5, False, "empty Python", empty),
        Row("its processor time", spent, "s", spent, None, False, "empty Python", empty_spent),
        absolute("of LMDB, gRPC and uvicorn, it imports", libraries, "", 0, at_least=False),
        Row(f"a node with {clients} idle clients", idle, "% of a core", idle, 10, False, "no clients", alone),
        info("its further memory", grown, "MB"),
        Row("the same, each with a view", watching, "% of a core", watching, None, False, "no clients", alone),
        absolute("views that the node has served", int(worker.ask("count")), "", clients),
    ]


def main() -> None:
    options = common.arguments()
    if options.follower:
        return run_node(options.directory) if options.follower == "node" else run_clients()
    if not Path("/proc/self/stat").exists():
        sys.exit("this benchmark reads /proc, which this system does not have; run it on Linux")
    for name in [name for name in os.environ if name.startswith("COTERIE_")]:  # they may name a real cluster
        del os.environ[name]
    os.environ["COTERIE_SECRET"] = new_secret()
    with tempfile.TemporaryDirectory(prefix="clients-") as directory:
        children = [common.Child(MODULE, "node", "--directory", directory)]
        try:
            port = int(children[0].receive())
            os.environ["COTERIE_HOSTS"] = f"127.0.0.1:{port - CLIENT_OFFSET}"
            Console(width=140).print(table(measure(children[0], port, children, options.scale)))
        finally:
            for child in reversed(children):
                child.kill()
    return None


if __name__ == "__main__":
    main()

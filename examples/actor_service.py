"""A service of three nodes, written with actors and messages alone.

Run `python -m examples.actor_service n1`, and the same for n2 and n3. examples/README.md has the further commands.
examples/three_node_service.py is the same service with `Cluster` and callbacks.
"""

from __future__ import annotations

import argparse
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pykka

from coterie import (
    ClusterSupervisor,
    Config,
    CoterieError,
    ElectionEnd,
    ElectionStart,
    Event,
    HandlerActor,
    LeaderChanged,
    Publish,
    RegisterHandler,
    Status,
    Subscribe,
    SupervisorRef,
    Write,
)
from examples.three_node_service import PORTS, arguments, print_line


class Service(HandlerActor):
    """Answers writes and reads on the leader, and gets the records on every node."""

    def handle_write(self, op: str, request: bytes) -> bytes:
        return f"op={op} at={int(time.time())} payload={request.decode(errors='replace')}".encode()

    def handle_read(self, op: str, request: bytes) -> bytes:
        return b"read-ok"

    def handle_sync(self, topic: str, data: bytes) -> None:
        print_line(f"SYNC topic={topic} data={data.decode(errors='replace')}")


class Observer(pykka.ThreadingActor):
    """A plain pykka actor that gets the cluster's events as messages."""

    def on_receive(self, message: Event) -> None:
        print_line(f"EVENT type={type(message).__name__} term={message.term}")
        match message:
            case ElectionStart():
                print_line("election started")
            case ElectionEnd():
                print_line(f"election ended leader={message.leader_id}")
            case LeaderChanged():
                print_line(f"LEADER {message.leader_id or '(none)'} term={message.term}")


def respond(node: SupervisorRef, path: str) -> tuple[int, bytes]:
    """Turn an HTTP request into a message, and return the status code and body."""
    match path:
        case "/healthz":
            return 200, b"ok"
        case "/status":
            status = node.ask(Status())
            return 200, f"leader={status.leader_id} term={status.term} members={len(status.members)}\n".encode()
        case "/write":
            return 200, node.ask(Write("demo", b"hello"))
        case "/publish":
            node.ask(Publish("demo.topic", b"sync-data"))
            return 200, b"ok"
    return 404, b"not found\n"


def http_server(node: SupervisorRef, port: int) -> ThreadingHTTPServer:
    class Request(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            try:
                code, body = respond(node, self.path)
            except (CoterieError, pykka.ActorDeadError) as error:
                code, body = 500, f"{error}\n".encode()
            self.send_response(code)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Log nothing."""

    return ThreadingHTTPServer(("127.0.0.1", port), Request)


def main(options: argparse.Namespace) -> None:
    raft, gossip, mgmt, http = map(int, options.ports.split(",")) if options.ports else PORTS[options.id]
    is_first = options.id == "n1"
    data_dir = options.data or f"/tmp/cluster-{options.id}"
    config = Config(
        node_id=options.id,
        raft_addr=f"127.0.0.1:{raft}",
        mem_bind=f"127.0.0.1:{gossip}",
        mgmt_addr=f"127.0.0.1:{mgmt}",
        bootstrap=is_first,
        seeds_csv="" if is_first else options.seed,
        data_dir=data_dir,
        repl_buffer_dir=f"{data_dir}/replbuf",
        isolation=options.isolation,
    )
    stopping = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())

    try:
        # `stop_all` stops the newest actor first, so these two outlive the node that sends to them.
        service = Service.start()
        observer = Observer.start()
        node = ClusterSupervisor.start(config)
        node.ask(RegisterHandler(service))
        node.ask(Subscribe(listener=observer, past=True, replay=False))  # begin with the events since the node started
        with http_server(node, http) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            print_line(f"READY {options.id} at http://127.0.0.1:{http}")
            while not stopping.wait(0.5):  # Python can miss a signal during an endless wait
                pass
            server.shutdown()
    finally:
        pykka.ActorRegistry.stop_all()


if __name__ == "__main__":
    main(arguments())

"""A service of three nodes, with HTTP endpoints, callbacks and events.

Start it in three terminals:

    python -m examples.three_node_service n1
    python -m examples.three_node_service n2
    python -m examples.three_node_service n3

Then make n2 and n3 voters, and use any node:

    coterie join --id n2 --raft-addr 127.0.0.1:9522 --addr 127.0.0.1:17946
    coterie join --id n3 --raft-addr 127.0.0.1:9523 --addr 127.0.0.1:17946
    curl -sS http://127.0.0.1:8082/status        # leader=n1 term=2 members=3
    curl -sS http://127.0.0.1:8082/publish       # every terminal prints SYNC
"""

from __future__ import annotations

import argparse
import signal
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from coterie import Cluster, Config, CoterieError, HandlerActor, LeaderInfo

PORTS = {  # id: (raft, gossip, management, http)
    "n1": (9521, 7946, 17946, 8081),
    "n2": (9522, 8946, 18946, 8082),
    "n3": (9523, 9946, 19946, 8083),
}


def print_line(line: str) -> None:
    """Print a line without mixing it with the output of other threads.

    `print` writes the text and the end of the line separately when output is unbuffered, so two lines can end up in one.
    """
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


class Service(HandlerActor):
    """The handler, an actor with its own thread."""

    def handle_write(self, op: str, request: bytes) -> bytes:
        """Runs only on the leader, whichever node gets the request."""
        return f"op={op} at={int(time.time())} payload={request.decode(errors='replace')}".encode()

    def handle_read(self, op: str, request: bytes) -> bytes:
        return b"read-ok"

    def handle_sync(self, topic: str, data: bytes) -> None:
        """Runs on every node for every record."""
        print_line(f"SYNC topic={topic} data={data.decode(errors='replace')}")


def http_server(cluster: Cluster, address: tuple[str, int]) -> ThreadingHTTPServer:
    """Serve GET for /healthz, /status, /write and /publish."""

    def healthz() -> bytes:
        return b"ok"

    def status() -> bytes:
        seen = cluster.status()
        return f"leader={seen.leader_id} term={seen.term} members={len(seen.members)}\n".encode()

    def write() -> bytes:
        return cluster.write("demo", b"hello")

    def publish() -> bytes:
        cluster.publish("demo.topic", b"sync-data")
        return b"ok"

    routes = {"/healthz": healthz, "/status": status, "/write": write, "/publish": publish}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            route = routes.get(self.path)
            try:
                code, body = (200, route()) if route else (404, b"not found\n")
            except CoterieError as error:
                code, body = 500, f"{error}\n".encode()
            self.send_response(code)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            """Log nothing."""

    return ThreadingHTTPServer(address, Handler)


def show_events(cluster: Cluster) -> None:
    """Print the current state as events, then each change until the node stops."""
    for event in cluster.events():
        print_line(f"EVENT type={type(event).__name__} term={event.term}")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="A service of three nodes.")
    parser.add_argument("id", choices=sorted(PORTS))
    parser.add_argument("--data", default="", help="data directory (default /tmp/cluster-<id>)")
    parser.add_argument("--ports", default="", help="raft,gossip,management,http (default: the ports of the tutorial)")
    parser.add_argument("--seed", default="127.0.0.1:7946", help="gossip address of the first node")
    parser.add_argument(
        "--isolation", default="thread", help="thread (default): the node ends with this process; process: it survives a restart"
    )
    return parser.parse_args()


def main() -> None:
    options = arguments()
    raft, gossip, mgmt, http = map(int, options.ports.split(",")) if options.ports else PORTS[options.id]

    def on_leader_change(info: LeaderInfo) -> None:
        print_line(f"LEADER {info.id or '(none)'} term={info.term}")

    def on_election_start() -> None:
        print_line("election started")

    def on_election_end(info: LeaderInfo) -> None:
        print_line(f"election ended leader={info.id}")

    data_dir = options.data or f"/tmp/cluster-{options.id}"
    config = Config(
        node_id=options.id,
        raft_addr=f"127.0.0.1:{raft}",
        mem_bind=f"127.0.0.1:{gossip}",
        mgmt_addr=f"127.0.0.1:{mgmt}",
        seeds_csv="" if options.id == "n1" else options.seed,
        data_dir=data_dir,
        isolation=options.isolation,
        repl_window=1024,
        repl_retry="1500ms",
        repl_buffer_dir=f"{data_dir}/replbuf",
        bootstrap=options.id == "n1",
        on_leader_change=on_leader_change,
        on_election_start=on_election_start,
        on_election_end=on_election_end,
    )
    done = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: done.set())
    with Cluster(config, handler=Service.start()) as cluster:
        server = http_server(cluster, ("127.0.0.1", http))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        threading.Thread(target=show_events, args=(cluster,), daemon=True).start()
        print_line(f"READY {options.id} listening at :{http} — endpoints: /healthz /status /write /publish")
        while not done.wait(0.5):  # Python can miss a signal during an endless wait
            pass
        server.shutdown()
        server.server_close()


if __name__ == "__main__":
    main()

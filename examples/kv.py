"""A replicated key-value store. Every node has all keys and accepts changes. Acknowledged changes survive the loss of a minority of the nodes.

`set`, `cas` and `delete` are commands, which all handlers apply in the same order. `get` is also a command, so it is linearizable. With `?local`, a GET request
reads this node's state, which may be slightly old.

    python -m examples.kv n1 --data /tmp/kv
    python -m examples.kv n2 --data /tmp/kv
    python -m examples.kv n3 --data /tmp/kv
    coterie join --id n2 --raft-addr 127.0.0.1:9522 --addr 127.0.0.1:17946
    coterie join --id n3 --raft-addr 127.0.0.1:9523 --addr 127.0.0.1:17946

    curl -X PUT -d blue http://127.0.0.1:8081/colour              each answer is JSON
    curl http://127.0.0.1:8082/colour
    curl -X PUT -d green 'http://127.0.0.1:8083/colour?if=blue'   compare and set: 409 if the value differs
    curl -X DELETE http://127.0.0.1:8081/colour

A client can retry safely with `?client=NAME&number=N`, where N counts its changes from 1. The store makes the change once, and each retry gets the first answer.

The state is in memory. After a restart, the handler gets its latest snapshot and the later commands from the node's data directory.
"""

from __future__ import annotations

import argparse
import json
import signal
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from coterie import AlreadyApplied, Cluster, Config, CoterieError, HandlerActor, Indeterminate, SessionExpired
from examples.three_node_service import PORTS, print_line


class Store(HandlerActor):
    """The handler. It is deterministic: it uses no clock and no random numbers."""

    def __init__(self, values: dict[str, str]) -> None:
        super().__init__()
        self.values = values

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes:
        asked = json.loads(data)
        key, held = asked["key"], self.values.get(asked["key"])
        done = True
        if op == "set":
            self.values[key] = asked["value"]
        elif op == "cas":
            done = held == asked["if"]
            if done:
                self.values[key] = asked["value"]
        elif op == "delete":
            done = self.values.pop(key, None) is not None
        elif op != "get":
            raise ValueError(f"op={op!r}: give set, cas, delete or get")
        return json.dumps({"done": done, "value": self.values.get(key), "before": held}).encode()

    def handle_snapshot(self) -> Iterator[bytes]:
        for item in self.values.items():
            yield json.dumps(item).encode()

    def handle_restore(self, chunks: Iterator[bytes]) -> None:
        self.values.clear()
        self.values.update(json.loads(chunk) for chunk in chunks)


class Api(BaseHTTPRequestHandler):
    """Serves GET, PUT and DELETE for /KEY."""

    cluster: Cluster
    values: dict[str, str]  # the state of the store; any thread may read a key
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        key, asked = self._asked()
        if "local" in asked:
            self._answer(200, {"value": self.values.get(key)})
        else:
            self._apply("get", {"key": key}, asked)

    def do_PUT(self) -> None:
        key, asked = self._asked()
        value = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if "if" in asked:
            self._apply("cas", {"key": key, "value": value, "if": asked["if"]}, asked)
        else:
            self._apply("set", {"key": key, "value": value}, asked)

    def do_DELETE(self) -> None:
        key, asked = self._asked()
        self._apply("delete", {"key": key}, asked)

    def _asked(self) -> tuple[str, dict[str, str]]:
        url = urlsplit(self.path)
        return unquote(url.path.lstrip("/")), {name: given[0] for name, given in parse_qs(url.query, keep_blank_values=True).items()}

    def _apply(self, op: str, request: dict[str, str], asked: dict[str, str]) -> None:
        client = asked.get("client")
        try:
            number = int(asked.get("number", "")) if client is not None else None
            applied = self.cluster.apply(op, json.dumps(request).encode(), session=client, number=number)
        except (Indeterminate, SessionExpired, AlreadyApplied) as error:
            self._answer(500, {"error": f"{type(error).__name__}: {error}"})  # the change may have happened
        except (CoterieError, ValueError) as error:
            self._answer(503, {"error": f"{type(error).__name__}: {error}"})  # the change did not happen
        else:
            result = json.loads(applied.result)
            self._answer(200 if result["done"] else 409, {"index": applied.index, **result})

    def _answer(self, code: int, document: dict[str, Any]) -> None:
        body = json.dumps(document).encode() + b"\n"
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - its name in the standard library
        """Log nothing."""


def main() -> None:
    parser = argparse.ArgumentParser(description="A replicated key-value store.")
    parser.add_argument("id", choices=sorted(PORTS))
    parser.add_argument("--data", default="", help="parent directory of the nodes' data directories (default: keep the state in memory)")
    parser.add_argument("--ports", default="", help="raft,gossip,management,http (default: the ports of the tutorial)")
    parser.add_argument("--seed", default="127.0.0.1:7946", help="gossip address of the first node")
    parser.add_argument("--snapshot-every", type=int, default=10_000, help="number of commands between two snapshots")
    options = parser.parse_args()
    raft, gossip, mgmt, http = map(int, options.ports.split(",")) if options.ports else PORTS[options.id]
    config = Config(
        node_id=options.id,
        raft_addr=f"127.0.0.1:{raft}",
        mem_bind=f"127.0.0.1:{gossip}",
        mgmt_addr=f"127.0.0.1:{mgmt}",
        seeds_csv="" if options.id == "n1" else options.seed,
        bootstrap=options.id == "n1",
        data_dir=f"{options.data}/{options.id}" if options.data else "",
        in_memory=not options.data,
        command_snapshot_every=options.snapshot_every,
    )
    done = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: done.set())
    values: dict[str, str] = {}
    handler = Store.start(values)
    with Cluster(config, handler) as cluster:
        Api.cluster, Api.values = cluster, values
        server = ThreadingHTTPServer(("127.0.0.1", http), Api)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        print_line(f"READY {options.id}")
        while not done.wait(0.5):  # Python can miss a signal during an endless wait
            pass
        server.shutdown()
    handler.stop()


if __name__ == "__main__":
    main()

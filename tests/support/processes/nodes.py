"""Clusters of real processes.

Start, ask, kill, pause and restart nodes, and read what their handlers received.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.support.http import fetch
from tests.support.ports import free_address
from tests.support.processes.template import SUPPORTED, ForkedProcess, Template, template
from tests.support.waiting import eventually

ISOLATION: Final = os.environ.get("COTERIE_TEST_ISOLATION", "thread")  # of all nodes


def pause_process(pid: int) -> None:
    """Send SIGSTOP, and wait until it has taken effect."""
    os.kill(pid, signal.SIGSTOP)
    eventually(lambda: all(_paused(thread) for thread in Path(f"/proc/{pid}/task").iterdir()))


def _paused(thread: Path) -> bool:
    try:
        return (thread / "stat").read_text().rpartition(")")[2].split()[0] == "T"
    except OSError:  # it has just ended
        return True


def node_of(directory: Path) -> int:
    """Return the process id of the node that serves a directory, 0 if there is none."""
    with socket.socket(socket.AF_UNIX) as sock:
        try:
            sock.connect(str(directory / "node.sock"))
        except OSError:
            return 0
        return int(struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])


class Delivery(NamedTuple):
    """One call of a node's handler. `life` identifies the process."""

    seq: int
    index: int
    attempt: int
    life: int
    digest: str
    head: str


class NodeFailed(AssertionError):
    """A node process could not start, or ended."""


class CommandFailed(Exception):
    """The node answered with an error.

    `name` is the exception's class, `text` its message.
    """

    def __init__(self, name: str, text: str) -> None:
        super().__init__(f"{name}: {text}")
        self.name, self.text = name, text


class Node:
    """One node's settings and, while it runs, its process."""

    program: str = "tests.support.processes.worker"
    source: Path = Path(__file__).parents[3]  # where the process finds the project; another checkout runs another version

    def __init__(self, directory: Path, name: str, seeds: str, bootstrap: bool = False, handler: bool = True, **config: Any) -> None:
        self.directory, self.name, self.handler = directory, name, handler
        self.machine: tuple[str, ...] = ()  # a command that runs others on the node's machine; empty: this machine
        self.map_bytes = 0  # initial size of the Raft log's map; 0: the default
        self.poison = ""  # from its start, the handler raises on data with this prefix
        self.config = {
            "node_id": name,
            "raft_addr": free_address(),
            "mem_bind": free_address(),
            "mgmt_addr": free_address(),
            "seeds_csv": seeds,
            "data_dir": str(directory / name),
            "bootstrap": bootstrap,
            "isolation": ISOLATION,
            **config,
        }
        self.process: subprocess.Popen[str] | ForkedProcess | None = None
        self.lines: list[dict[str, Any]] = []
        self._changed = threading.Condition()
        self._numbers = itertools.count()
        self._ended = False

    @property
    def raft_addr(self) -> str:
        return str(self.config["raft_addr"])

    @property
    def mgmt_addr(self) -> str:
        return str(self.config["mgmt_addr"])

    @property
    def deliveries_path(self) -> Path:
        return self.directory / f"{self.name}.deliveries"

    def start(self, deadline: float = 60) -> Node:
        config = {
            name: value for name, value in self.config.items() if name != "isolation" or self.source == Node.source
        }  # earlier versions lack it
        settings = {"config": config, "deliveries": str(self.deliveries_path), "handler": self.handler, "poison": self.poison}
        if self.map_bytes:
            settings["map_bytes"] = self.map_bytes
        self._ended = False
        begin = len(self.lines)
        with (self.directory / f"{self.name}.stderr").open("ab") as stderr:
            if SUPPORTED and not self.machine and (forking := self._template()):
                self.process = forking.start([json.dumps(settings)], stderr)
            else:
                self.process = subprocess.Popen(
                    [*self.machine, sys.executable, "-m", self.program, json.dumps(settings)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=stderr,
                    text=True,
                    cwd=self.source,
                    env=os.environ | {"PYTHONWARNINGS": "error::ResourceWarning"},
                )
        threading.Thread(target=self._read, args=(self.process,), daemon=True).start()
        line = self.wait_line(lambda line: line.get("event") in ("started", "failed"), deadline, begin)
        if line["event"] == "failed":
            raise NodeFailed(f"{line['error']}: {line['text']}")
        return self

    def _template(self) -> Template | None:
        """Return the template that forks this process, or None if it needs a new interpreter."""
        if (self.program, self.source) != (Node.program, Node.source):
            return None
        return template(self.program, self.source, ord(self.name[-1]) % 2)  # so n2 hashes texts unlike n1 and n3

    def _read(self, process: subprocess.Popen[str] | ForkedProcess) -> None:
        assert process.stdout is not None
        for text in process.stdout:
            with self._changed:
                self.lines.append({"at": time.monotonic(), **json.loads(text)})
                self._changed.notify_all()
        with self._changed:
            self._ended = self.process is process
            self._changed.notify_all()

    def wait_line(self, wanted: Callable[[dict[str, Any]], bool], deadline: float, begin: int = 0) -> dict[str, Any]:
        found: list[dict[str, Any]] = []

        def look() -> bool:
            found[:] = [line for line in self.lines[begin:] if wanted(line)]
            return bool(found) or self._ended

        with self._changed:
            self._changed.wait_for(look, deadline)
        if not found:
            stderr = (self.directory / f"{self.name}.stderr").read_text()[-3000:]
            raise NodeFailed(
                f"{self.name}: no such line within {deadline} s; the process {'has ended' if self._ended else 'is running'}\n{stderr}"
            )
        return found[0]

    def post(self, cmd: str, **arguments: Any) -> int:
        number = next(self._numbers)
        assert self.process is not None and self.process.stdin is not None
        self.process.stdin.write(json.dumps({"cmd": cmd, "n": number, **arguments}) + "\n")
        self.process.stdin.flush()
        return number

    def ask(self, cmd: str, wait: float = 30, **arguments: Any) -> Any:
        begin = len(self.lines)
        number = self.post(cmd, **arguments)
        line = self.wait_line(lambda line: line.get("reply") == number, wait, begin)
        if "error" in line:
            raise CommandFailed(line["error"], line["text"])
        return line["value"]

    def status(self, local: bool = False) -> dict[str, Any]:
        answer: dict[str, Any] = self.ask("status", local=local)
        return answer

    # -- processes ------------------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process, and to that of the node if it has its own."""
        assert self.process is not None
        node = self._node_process()
        self.process.send_signal(number)
        if node:
            os.kill(node, number)

    @property
    def node_pid(self) -> int:
        """The process in which the node itself runs."""
        assert self.process is not None
        return self._node_process() or self.process.pid

    def _node_process(self) -> int:
        return node_of(Path(self.config["data_dir"])) if self.config["isolation"] == "process" else 0

    def kill(self) -> None:
        """Kill the process, even if it is paused, and wait for its end."""
        if self.running:
            assert self.process is not None
            self.signal(signal.SIGKILL)
            self.process.wait(10)
        self._close_pipes()

    def stop(self, deadline: float = 20) -> None:
        """Stop gracefully."""
        if self.running:
            assert self.process is not None
            self.post("stop")
            self.process.wait(deadline)
        self._close_pipes()

    def _close_pipes(self) -> None:
        if self.process is not None:
            for pipe in (self.process.stdin, self.process.stdout):
                if pipe is not None:
                    with contextlib.suppress(OSError):
                        pipe.close()

    def get(self, path: str) -> Any:
        """Return the JSON of a GET on the management API."""
        with urllib.request.urlopen(f"http://{self.mgmt_addr}{path}", timeout=10) as answer:
            return json.loads(answer.read())

    def post_json(self, path: str, **body: Any) -> Any:
        headers = {"Content-Type": "application/json"}
        return json.loads(fetch(f"http://{self.mgmt_addr}{path}", json.dumps(body).encode(), 20, headers)[1])

    def count(self, event: str, begin: int = 0) -> int:
        return sum(line.get("event") == event for line in self.lines[begin:])

    # -- load -----------------------------------------------------------------------------------------------------------------

    def load(self, publisher: str = "", **command: Any) -> str:
        """Start a load and return the publisher's name."""
        publisher = publisher or self.name
        self.post("load", publisher=publisher, outcome=str(self.outcome_path(publisher)), **command)
        return publisher

    def load_done(self, publisher: str = "", deadline: float = 60, stop: bool = False) -> dict[str, Any]:
        """Wait for the load's end and return its summary. `stop` ends it now."""
        publisher = publisher or self.name
        if stop:
            self.post("stop-load", publisher=publisher)
        return self.wait_line(lambda line: line.get("event") == "load-done" and line["publisher"] == publisher, deadline)

    def outcome_path(self, publisher: str) -> Path:
        return self.directory / f"{publisher}.outcome"

    # -- deliveries -----------------------------------------------------------------------------------------------------------

    def deliveries(self) -> dict[str, list[Delivery]]:
        """Return the deliveries of each topic, over all lives of the node."""
        by_topic: dict[str, list[Delivery]] = collections.defaultdict(list)
        text = self.deliveries_path.read_text() if self.deliveries_path.exists() else ""
        for line in text.splitlines():
            topic, seq, index, attempt, life, digest, head = line.split("\t")
            by_topic[json.loads(topic)].append(Delivery(int(seq), int(index), int(attempt), int(life), digest, head))
        return dict(by_topic)


class ProcessCluster:
    """Nodes n1, n2, …; n1 bootstraps, the others join as voters."""

    def __init__(self, directory: Path, count: int = 3, **config: Any) -> None:
        self.directory, self.settings = directory, config
        first = Node(directory, "n1", "", bootstrap=True, **config)
        self.seed = str(first.config["mem_bind"])
        self.nodes = [first, *(Node(directory, f"n{n}", self.seed, **config) for n in range(2, count + 1))]

    def __getitem__(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def add(self, name: str, **config: Any) -> Node:
        """Add a node without starting it."""
        node = Node(self.directory, name, self.seed, **self.settings | config)
        self.nodes.append(node)
        return node

    def others(self, *but: Node) -> list[Node]:
        return [node for node in self.nodes if node.running and node not in but]

    def start(self) -> ProcessCluster:
        for node in self.nodes:
            node.start()
        self.wait_leader(self.nodes)
        for node in self.nodes[1:]:
            self.nodes[0].ask("join", id=node.name, raft_addr=node.raft_addr)
        self.wait_all_alive()
        return self

    def wait_all_alive(self, deadline: float = 15) -> None:
        """Wait until every running node knows a leader and sees all running nodes alive."""
        names = {node.name for node in self.others()}
        for node in self.others():
            seen: dict[str, Any] = {}

            def sees_all(node: Node = node, seen: dict[str, Any] = seen) -> bool:
                status = node.status(local=True)
                seen.update(
                    leader=status["leader_id"], members={m["id"]: m["state"] for m in status["members"]}, warnings=status["warnings"]
                )
                return bool(status["leader_id"]) and all(seen["members"].get(name) == "alive" for name in names)

            try:
                eventually(sees_all, f"{node.name} sees a leader and {sorted(names)}", within=deadline)
            except AssertionError as error:
                raise AssertionError(f"{error}; it sees {seen}") from None

    def wait_leader(self, among: list[Node], deadline: float = 15) -> Node:
        """Return the node that reports itself as the leader."""
        found: list[Node] = []

        def look() -> bool:
            for node in among:
                with contextlib.suppress(CommandFailed, NodeFailed):
                    if node.running and node.ask("status", local=True, wait=5)["role"] == "leader":
                        found[:] = [node]
                        return True
            return False

        eventually(look, "there is a leader", within=deadline)
        return found[0]

    def leader(self, deadline: float = 15) -> Node:
        return self.wait_leader(self.nodes, deadline)

    def followers(self) -> list[Node]:
        return self.others(self.leader())

    def wait_settled(self, deadline: float = 30, nodes: list[Node] | None = None) -> None:
        """Wait until all running nodes have delivered every published record."""
        last: list[Any] = []

        def settled() -> bool:
            views = [{t["topic"]: (t["seq"], t["delivered"]) for t in node.status(local=True)["topics"]} for node in nodes or self.others()]
            last[:] = views
            return all(view == views[0] for view in views) and all(seq == delivered for seq, delivered in views[0].values())

        try:
            eventually(settled, "all nodes have delivered the same", within=deadline)
        except AssertionError as error:
            raise AssertionError(f"{error}: {last}") from None

    def stop(self) -> None:
        for node in self.nodes:
            if node.running:
                node.post("stop")
        for node in self.nodes:
            if node.process is not None:
                try:
                    node.process.wait(20)
                finally:
                    node.kill()


@contextlib.contextmanager
def process_cluster(directory: Path, count: int = 3, **config: Any) -> Iterator[ProcessCluster]:
    cluster = ProcessCluster(directory, count, **config)
    try:
        yield cluster.start()
    finally:
        for node in cluster.nodes:
            node.kill()

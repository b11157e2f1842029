"""`make demo`: three processes form a cluster and survive the loss of their leader.

The demonstration starts examples/three_node_service.py three times. It checks the nodes through the management API and the output of their handlers.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import http.client
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from coterie.cli.output import OK, status_code
from coterie.cli.tables import show, status_view

TIMEOUT = 60.0  # seconds; starting three processes can take long on a busy machine

console = Console(highlight=False, soft_wrap=True)


class Failed(Exception):
    """A step of the demonstration failed."""


def free_ports(count: int) -> list[int]:
    """Return ports that are free for TCP and UDP. The port after each of them is free too, for the second management server.

    The ports are below the range that outgoing connections use, so no connection takes the port of a node that is down.
    """
    found: list[int] = []
    for port in random.sample(range(10_000, 20_000, 2), 5_000):
        with contextlib.suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, socket.socket() as above:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            above.bind(("127.0.0.1", port + 1))
            found.append(port)
        if len(found) == count:
            return found
    raise Failed(f"fewer than {count} ports between 10000 and 20000 are free on this machine")


def wait_until(condition: Callable[[], Any], what: str) -> float:
    """Wait until the condition is true, and return how many seconds that took."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > TIMEOUT:
            raise Failed(f"timed out after {TIMEOUT:.0f} s while waiting until {what}")
        time.sleep(0.02)
    return time.monotonic() - began


class Node:
    """A process with a node. ports: for Raft, gossip, management and HTTP, in this order."""

    def __init__(self, name: str, directory: Path, ports: list[int], seed: str, isolation: str) -> None:
        self.name, self.directory, self.ports, self.seed, self.isolation = name, directory, ports, seed, isolation
        self.received: list[str] = []
        self.process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        self.received = []
        command = [sys.executable, "-m", "examples.three_node_service", self.name, "--data", str(self.directory / self.name)]
        command += ["--ports", ",".join(map(str, self.ports)), "--seed", self.seed, "--isolation", self.isolation]
        with (self.directory / f"{self.name}.log").open("a") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, cwd=Path(__file__).parents[1])
        threading.Thread(target=self.read_output, args=(self.process,), daemon=True).start()

    def kill(self) -> None:
        """Kill the process, and the node if it runs in a process of its own."""
        assert self.process is not None
        node = int((self.directory / self.name / "LOCK").read_text())
        self.process.kill()
        if node != self.process.pid:
            os.kill(node, signal.SIGKILL)
        self.process.wait()

    def read_output(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            if line.startswith("SYNC"):
                self.received.append(line.split("data=", 1)[1].strip())

    def wait_ready(self) -> None:
        """Wait until the node accepts requests."""
        wait_until(self.is_ready, f"{self.name} is ready")

    def is_ready(self) -> bool:
        if self.process is None or self.process.poll() is not None:
            raise Failed(f"{self.name} exited")
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{self.ports[2]}/readyz", timeout=5):
            return True
        return False

    def call(self, method: str, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", self.ports[2], timeout=10)
        try:
            connection.request(method, path, json.dumps(body) if body is not None else None, {"Content-Type": "application/json"})
            answer: dict[str, Any] = json.loads(connection.getresponse().read())
        finally:
            connection.close()
        return answer

    def status(self) -> dict[str, Any]:
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.call("GET", "/status")
        return {"Healthy": False, "LeaderID": "", "Members": []}

    def publish(self, text: str) -> None:
        answer = self.call("POST", "/appsync", {"topic": "demo.topic", "data": base64.b64encode(text.encode()).decode()})
        if answer.get("error"):
            raise Failed(f"{self.name} could not publish {text!r}: {answer['error']}")


def print_step(text: str) -> None:
    console.print(f"[bold cyan]›[/] {text}")


def form_cluster(nodes: list[Node]) -> None:
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_ready()
    first = nodes[0]
    wait_until(lambda: first.status()["LeaderID"] == "n1", "n1 leads")
    for node in nodes[1:]:
        answer = first.call("POST", "/join", {"id": node.name, "raftAddr": f"127.0.0.1:{node.ports[0]}"})
        if not answer.get("accepted"):
            raise Failed(f"join of {node.name}: {answer}")
    wait_until(lambda: all(len(node.status()["Members"]) == 3 and node.status()["Healthy"] for node in nodes), "all three see each other")


def ends_with(node: Node, expected: list[str]) -> bool:
    return node.received[-len(expected) :] == expected


def publish_and_check(nodes: list[Node], publishers: list[Node], label: str) -> None:
    expected = []
    for node in publishers:
        for number in range(1, 4):
            expected.append(f"{label}-{number} via {node.name}")
            node.publish(expected[-1])
    for node in nodes:
        wait_until(partial(ends_with, node, expected), f"the handler of {node.name} gets {expected}")
        console.print(f"    handler of {node.name}: {', '.join(expected)}")


def run(nodes: list[Node]) -> None:
    print_step("start three processes: n1 forms a cluster, n2 and n3 join it")
    form_cluster(nodes)
    show(status_view(nodes[1].status()))
    print_step("publish on the leader and on a follower: all handlers get the same records in the same order")
    publish_and_check(nodes, nodes[:2], "hello")
    print_step("kill the leader, n1")
    began = time.monotonic()
    dead, alive = nodes[0], nodes[1:]
    dead.kill()
    wait_until(lambda: alive[0].status()["LeaderID"] not in ("", dead.name), "another node leads")
    alive[0].publish("still here")
    for node in alive:
        wait_until(partial(ends_with, node, ["still here"]), f"{node.name} has the publish after the kill")
    print_step(
        f"{alive[0].status()['LeaderID']} is the new leader; the next publish succeeded {time.monotonic() - began:.2f} s after the kill"
    )
    publish_and_check(alive, alive, "without-n1")
    print_step("restart n1: it is still a voter, and fetches the missing records")
    dead.start()
    dead.wait_ready()
    took = wait_until(lambda: "without-n1-3 via n3" in dead.received, "the handler of n1 gets the missing records")
    missed = [text for text in dead.received if text == "still here" or text.startswith("without-n1")]
    console.print(f"    {took:.2f} s after n1 was ready, its handler had them: {', '.join(missed)}")
    wait_until(lambda: status_code(nodes[2].status()) == OK and len(nodes[2].status()["Members"]) == 3, "the cluster is healthy again")
    publish_and_check(nodes, nodes, "together")
    show(status_view(nodes[2].status()))


def main() -> int:
    parser = argparse.ArgumentParser(description="Run a cluster of three processes, and kill its leader.")
    parser.add_argument("--isolation", default="thread", choices=("thread", "process"), help="where the nodes run")
    isolation = parser.parse_args().isolation
    directory = Path(tempfile.mkdtemp(prefix="coterie-demo-"))
    nodes: list[Node] = []
    began = time.monotonic()
    try:
        ports = free_ports(12)
        seed = f"127.0.0.1:{ports[1]}"
        nodes = [Node(f"n{number + 1}", directory, ports[4 * number : 4 * number + 4], seed, isolation) for number in range(3)]
        run(nodes)
        print_step(f"done in {time.monotonic() - began:.1f} s; stop all nodes")
    except Failed as error:
        console.print(f"[bold red]the demonstration failed:[/] {error}")
        for node in nodes:
            log = directory / f"{node.name}.log"
            if log.exists():
                console.print(f"--- {node.name}\n{log.read_text()[-2000:]}", markup=False)
        return 1
    finally:
        for node in nodes:
            if node.process is not None and node.process.poll() is None:
                node.process.send_signal(signal.SIGTERM)
        for node in nodes:
            if node.process is not None:
                try:
                    node.process.wait(10)
                except subprocess.TimeoutExpired:
                    node.process.kill()
        shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

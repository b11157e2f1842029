"""A host of the chaos test: two workers of a service, and the node that they share in the default isolation."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import select
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from benchmarks.pidfds import pidfd_open, pidfd_send_signal
from tests.support.processes.nodes import Delivery, Node, node_of, pause_process
from tests.support.processes.template import Template, template

WORKERS: Final = 2


class Worker(Node):
    """One process of the service. Signals reach only this process, and not the node."""

    program = "tests.chaos.node"

    def __init__(self, host: Host, number: int) -> None:
        super().__init__(host.directory, host.name, "")
        self.config = host.config
        self.label = f"{host.name}{'ab'[number]}"  # the prefix of its clients' names
        self.history_path = host.directory / f"{self.label}.history"

    def _template(self) -> Template | None:
        has_current_clients = (self.source / "tests/chaos/forked.py").exists()
        if self.program != Worker.program or not has_current_clients:
            return None
        return template("tests.chaos.forked", self.source)

    def _node_process(self) -> int:
        return 0


class Host(Node):
    """Acts like a `Node`: signals reach all its processes, and its first worker answers requests.

    The workers append to the same files of deliveries and of logs.
    """

    def __init__(self, like: Node) -> None:
        super().__init__(like.directory, like.name, "")
        self.config = like.config | {"isolation": "process"}
        self.data = Path(self.config["data_dir"])
        self.workers: list[Worker] = []
        self.crashes = 0  # of the node alone
        self.install(Node.source)

    def install(self, source: Path, workers: int = WORKERS) -> None:
        """Use this checkout from the next start on."""
        assert not any(worker.running for worker in self.workers)
        self.workers = [Worker(self, number) for number in range(workers)]
        self.source = source
        for worker in self.workers:
            worker.source = source

    def start(self, deadline: float = 60) -> Host:
        """Start the workers that don't run, at the same time. One of them starts the node."""
        for worker in self.workers:
            worker.machine = self.machine
        with ThreadPoolExecutor(len(self.workers)) as pool:
            list(pool.map(lambda worker: worker.running or worker.start(deadline), self.workers))
        return self

    def ask(self, cmd: str, wait: float = 30, **arguments: Any) -> Any:
        return self.workers[0].ask(cmd, wait, **arguments)

    @property
    def running(self) -> bool:
        return all(worker.running for worker in self.workers)

    def logs(self) -> str:
        """Return the output of the workers and of the node."""
        paths = self.directory / f"{self.name}.stderr", self.data / "node.log"
        return "".join(path.read_text() for path in paths if path.exists())

    def deliveries(self) -> dict[str, list[Delivery]]:
        """Return the deliveries. A life also ends with the node's process, after which a worker may get records again.

        So for each crash of the node alone, one step back in each topic counts as the beginning of another life.
        """
        by_topic = super().deliveries()
        for topic, deliveries in by_topic.items():
            by_topic[topic], repeats = deliveries[:1], 0
            for before, delivery in pairwise(deliveries):
                if before.life == delivery.life and delivery.seq <= before.seq and repeats < self.crashes:
                    repeats += 1
                by_topic[topic].append(delivery._replace(life=delivery.life + (repeats << 32)))
        return by_topic

    def snapshots(self) -> set[tuple[int, str]]:
        """Return the last entry and the sender of each snapshot that the node has received."""
        return {(int(index), sender) for index, sender in re.findall(r"installing a snapshot up to entry (\d+) from (\w+)", self.logs())}

    def node_pid(self) -> int:
        """Return the id of the node's process, 0 if there is none. Waits for a node that is starting."""
        if (pid := node_of(self.data)) or not self.data.exists():
            return pid
        lock = os.open(self.data, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            return node_of(self.data)
        finally:
            os.close(lock)

    def signal_node(self, number: signal.Signals) -> None:
        if pid := node_of(self.data):
            os.kill(pid, number)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to all processes, so that none of them sees what it does to the others."""
        self.signal_node(signal.SIGSTOP if number == signal.SIGKILL else number)
        for worker in self.workers:
            if worker.running:
                worker.signal(number)

    @contextlib.contextmanager
    def paused_node(self) -> Iterator[None]:
        pid = self.node_pid()
        pause_process(pid)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def kill_node(self) -> None:
        """Kill the node, and wait for its end. Workers that still run start another one."""
        self.crashes += 1
        self._end_node(signal.SIGKILL, 30)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        for worker in self.workers:
            worker.kill()
        self._end_node(signal.SIGKILL, 30)

    def stop(self, deadline: float = 20) -> None:
        """Stop the workers gracefully. The node ends with the last one."""
        for worker in self.workers:
            worker.stop(deadline)
        self._end_node(0, deadline)

    def _end_node(self, number: int, deadline: float) -> None:
        """Send a signal to the node, or none with 0, and wait for its end."""
        if pid := self.node_pid():
            with contextlib.suppress(ProcessLookupError):
                process = pidfd_open(pid)
                try:
                    pidfd_send_signal(process, number)
                    assert select.select([process], [], [], deadline)[0], f"the node of {self.name} has not ended within {deadline} s"
                finally:
                    os.close(process)

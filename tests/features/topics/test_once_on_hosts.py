"""A function with `each="cluster"` in real processes, which stop, die and hang."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from pathlib import Path

import pytest

from coterie import Cluster
from tests.support.lines import complete_lines
from tests.support.ports import free_port
from tests.support.processes.job_worker import FORKS
from tests.support.processes.nodes import node_of, pause_process
from tests.support.waiting import eventually


def work(config, directory, forks):
    """The program of a worker. A call lasts while the file `hold-<number>` has its pid."""
    from coterie.topics import cluster_wide

    cluster_wide.TTL = 3.0
    calls, cluster = os.open(Path(directory, "calls"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), Cluster(**config)

    @cluster.on("orders", each="cluster", name="book on orders")
    def book(number: int) -> None:
        hold = Path(directory, f"hold-{number}")
        first = hold.exists() and not hold.read_text() and hold.write_text(str(os.getpid()))
        os.write(calls, b"%d %d\n" % (number, os.getpid()))
        while first and hold.exists():
            time.sleep(0.01)

    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with cluster:
        if forks and not os.fork():
            Path(directory, f"child-{os.getpid()}").touch()
            while not stopping.wait(0.1):
                pass
            os._exit(0)
        Path(directory, f"started-{os.getpid()}").touch()
        while not stopping.wait(0.1):
            pass


class Hosts:
    def __init__(self, directory, count):
        self.directory, self.workers, self.published = directory, {}, 0
        ports = {f"n{number + 1}": [f"127.0.0.1:{free_port()}" for _ in range(3)] for number in range(count)}
        common = {"seeds_csv": ports["n1"][1], "auto_join": True}
        self.configs = {
            name: {"node_id": name, "data_dir": str(directory / name), "bootstrap": name == "n1", **common}
            | dict(zip(("raft_addr", "mem_bind", "mgmt_addr"), addresses, strict=True))
            for name, addresses in ports.items()
        }
        self.client = Cluster(**self.configs["n1"])  # without functions

    def start(self, name, forks=False):
        process = FORKS.Process(target=work, args=(self.configs[name], str(self.directory), forks))
        process.start()
        self.workers[process.pid] = name, process
        eventually((self.directory / f"started-{process.pid}").exists, "the worker has started", within=60)
        return process.pid

    def end(self, pid, number):
        os.kill(pid, number)
        process = self.workers.pop(pid)[1]
        eventually(lambda: not process.is_alive(), "the worker has ended", within=60)

    def calls(self):
        return [tuple(map(int, line.split())) for line in complete_lines(self.directory / "calls")]

    def numbers(self):
        return [number for number, _ in self.calls()]

    def publish(self, count):
        self.client.publish_many("orders", range(self.published, self.published + count), timeout=60)
        self.published += count

    def settle(self):
        """Wait until the cluster has stored that all records are handled."""
        positions = self.client.map("coterie.on/book on orders", int)
        eventually(lambda: positions.get("next:orders", timeout=60) == self.published + 1, "all records are handled", within=60)

    def hold(self):
        """Publish three records, and return the first one and the process that hangs in it."""
        number = self.published
        (self.directory / f"hold-{number}").touch()
        self.publish(3)
        return number, eventually(lambda: dict(self.calls()).get(number), "a call begins", within=60)

    def children(self):
        return [int(path.name.removeprefix("child-")) for path in self.directory.glob("child-*")]

    def close(self):
        for pid in (*self.workers, *self.children()):
            os.kill(pid, signal.SIGKILL)
        self.client.stop()
        for pid in filter(None, [node_of(self.directory / name) for name in self.configs]):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def test_workers_of_one_host_take_over_from_each_other(tmp_path):
    with contextlib.closing(Hosts(tmp_path, 1)) as hosts:
        hosts.publish(2)  # before the function exists
        hosts.end(hosts.start("n1"), signal.SIGKILL)
        hosts.publish(3)  # no process runs it
        hosts.start("n1"), hosts.start("n1")
        hosts.settle()
        killed, pid = hosts.hold()
        hosts.end(pid, signal.SIGKILL)
        hosts.settle()

        parent = hosts.start("n1", forks=True)
        stopped, pid = hosts.hold()
        os.kill(pid, signal.SIGTERM)
        (tmp_path / f"hold-{stopped}").unlink()
        hosts.end(pid, 0)
        hosts.settle()

        (child,) = eventually(hosts.children, "the child runs")
        hosts.end(parent, signal.SIGKILL)
        hosts.publish(1)
        hosts.settle()
        assert hosts.calls()[-1][1] == child

        os.kill(node_of(tmp_path / "n1"), signal.SIGKILL)
        eventually(lambda: hosts.client.status().healthy, "the node is back", within=60)
        hosts.publish(1)
        hosts.settle()
        assert hosts.numbers() == sorted([*range(2, hosts.published), killed])


@pytest.mark.long
def test_a_paused_host_does_not_continue_and_a_returning_one_repeats_nothing(tmp_path):
    with contextlib.closing(Hosts(tmp_path, 3)) as hosts:
        hosts.client.start()
        hosts.start("n2"), hosts.start("n3")
        eventually(lambda: sum(each.suffrage == "voter" for each in hosts.client.status().members) == 3, "three voters", within=60)
        paused, pid = hosts.hold()
        both = pid, node_of(tmp_path / hosts.workers[pid][0])
        for each in both:
            pause_process(each)
        hosts.settle()
        (tmp_path / f"hold-{paused}").unlink()
        for each in both:
            os.kill(each, signal.SIGCONT)
        hosts.publish(3)
        hosts.settle()

        killed, pid = hosts.hold()
        name = hosts.workers[pid][0]
        node = node_of(tmp_path / name)
        pause_process(node)  # so that it doesn't report the end of the worker
        hosts.end(pid, signal.SIGKILL)
        os.kill(node, signal.SIGKILL)
        hosts.publish(500)
        hosts.settle()
        other = next(iter(hosts.workers))
        returned = hosts.start(name)
        hosts.end(other, signal.SIGTERM)
        hosts.publish(1)
        hosts.settle()
        assert hosts.calls()[-1][1] == returned
        assert hosts.numbers() == sorted([*range(hosts.published), paused, killed])

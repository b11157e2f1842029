"""Hosts with several workers each, which run jobs and functions for topics. Every call adds a line to a file."""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import signal
import threading
import time
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final

from coterie import Cluster, CoterieError, JobStatus, Run
from tests.support.lines import complete_lines
from tests.support.ports import free_port
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

FORKS: Final = multiprocessing.get_context("forkserver")  # so that only one process imports the library
FORKS.set_forkserver_preload(["tests.support.processes.job_worker", "coterie.jobs"])

HUNT: Final = "hunt"  # the run of the job `victim` that removes this file lasts until its process dies
MONDAY: Final = 4 * 86_400  # seconds since the epoch; intervals count from here


def work(config: dict[str, Any], directory: str) -> None:
    """The program of a worker."""
    calls = os.open(Path(directory, "calls"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def note(what: str, name: str, **more: Any) -> None:
        line = {"what": what, "name": name, "time": time.time(), "pid": os.getpid(), "node": config["node_id"], **more}
        os.write(calls, json.dumps(line).encode() + b"\n")

    cluster = Cluster(**config)

    @cluster.job(every="1s")
    def tick(run: Run) -> None:
        note("run", "tick", id=run.id, due=run.due.timestamp(), attempt=run.attempt, token=run.token)

    @cluster.job(every="1s")
    def victim(run: Run) -> None:
        waits = False
        if run.attempt == 1:
            with contextlib.suppress(FileNotFoundError):
                Path(directory, HUNT).unlink()
                waits = True
        note("run", "victim", id=run.id, attempt=run.attempt, token=run.token, waits=waits)
        if waits:
            run.stopping.wait()

    @cluster.on("news", each="process")
    def read(number: int) -> None:
        note("record", "news", number=number)

    planned: set[Path] = set()

    def register_planned_jobs() -> None:
        for path in set(Path(directory).glob("once-*")) - planned:
            planned.add(path)
            due = int(path.name.removeprefix("once-"))
            # The first interval ends at `due`, and the second one decades later.
            cluster.job(every=due - MONDAY, name=path.name)(lambda run: note("run", "once", due=run.due.timestamp()))

    register_planned_jobs()
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with cluster:
        note("started", "worker")
        while not stopping.wait(0.5):  # Python may notice a signal only after a wait, if another thread has received it
            register_planned_jobs()


class Hosts:
    """Three nodes, each with workers that share it."""

    def __init__(self, directory: Path, workers: int) -> None:
        self.directory = directory
        ports = {name: [f"127.0.0.1:{free_port()}" for _ in range(3)] for name in ("n1", "n2", "n3")}
        self.configs: dict[str, dict[str, Any]] = {
            name: {
                "node_id": name,
                "data_dir": str(directory / name),
                "raft_addr": raft,
                "mem_bind": gossip,
                "mgmt_addr": management,
                "seeds_csv": ports["n1"][1],
                "bootstrap": name == "n1",
                "auto_join": True,
            }
            for name, (raft, gossip, management) in ports.items()
        }
        self.workers: list[tuple[str, BaseProcess]] = []
        for name in self.configs:
            self.start(name)
        self.client = Cluster(**self.configs["n2"])  # without functions
        eventually(lambda: sum(member.suffrage == "voter" for member in self.status().members) == 3, "three voters", within=90)
        for name in self.configs:
            for _ in range(workers - 1):
                self.start(name)
        eventually(lambda: len(self.calls("started")) == 3 * workers, "all workers run", within=90)

    def status(self) -> Any:
        return self.client.status()

    def start(self, name: str) -> None:
        process = FORKS.Process(target=work, args=(self.configs[name], str(self.directory)))
        process.start()
        self.workers.append((name, process))

    def calls(self, what: str, name: str | None = None) -> list[dict[str, Any]]:
        """Return the calls so far, in order."""
        lines = complete_lines(self.directory / "calls")
        return [call for call in map(json.loads, lines) if call["what"] == what and name in (None, call["name"])]

    def plan(self, due: int) -> None:
        """Make all workers register a job with only this due time."""
        (self.directory / f"once-{due}").touch()

    def planned(self, due: int) -> JobStatus | None:
        """Return the status of that job, None until all workers have registered it."""
        if {process.pid for _, process in self.workers} <= {call["pid"] for call in self.calls("started")}:
            with contextlib.suppress(CoterieError):
                return next((job for job in self.status().jobs if (job.name, job.processes) == (f"once-{due}", len(self.workers))), None)
        return None

    def restart_most_workers(self) -> None:
        """Restart workers at the same time, except the newest one of each host."""
        staying = list(dict(self.workers).items())  # they keep the nodes running
        leaving = [worker for worker in self.workers if worker not in staying]
        for _, process in leaving:
            process.terminate()
        for name, process in leaving:
            self.start(name)
            process.join(60)
            assert not process.is_alive(), f"{name}: worker {process.pid} ends after SIGTERM"
            self.workers.remove((name, process))

    def replace(self, pid: int, number: signal.Signals) -> None:
        """End a worker with a signal, and start another one on the same host."""
        ((name, process),) = [(name, process) for name, process in self.workers if process.pid == pid]
        self.workers.remove((name, process))
        os.kill(pid, number)
        self.start(name)
        process.join(60)
        assert not process.is_alive(), f"{name}: worker {pid} ends after signal {number}"

    def leader(self) -> str:
        def leading() -> str:
            try:
                return str(self.status().leader_id)
            except CoterieError:
                return ""

        return eventually(leading, "a leader", within=60)

    def node(self, name: str) -> int:
        """Return the process id of a node."""
        return eventually(lambda: node_of(self.directory / name), f"{name} runs", within=60)

    def close(self) -> None:
        nodes = [node_of(self.directory / name) for name in self.configs]
        for _, process in self.workers:
            process.kill()
        for pid in filter(None, nodes):
            os.kill(pid, signal.SIGKILL)
        self.client.stop()
        for _, process in self.workers:
            process.join(60)

"""A job that runs on one node at a time: the leader.

The job starts when this node becomes the leader, and stops when another node does. A node that was cut off learns of the new leader late, so two nodes may briefly
run the job. Therefore the storage refuses writes with a lower term than it has seen. In this example, the storage is a locked file. With a database, put the
condition into the UPDATE.

    python -m examples.leader_job n1 --ledger /tmp/ledger.json
    python -m examples.leader_job n2 --ledger /tmp/ledger.json
    python -m examples.leader_job n3 --ledger /tmp/ledger.json
    coterie join --id n2 --raft-addr 127.0.0.1:9522 --addr 127.0.0.1:17946
    coterie join --id n3 --raft-addr 127.0.0.1:9523 --addr 127.0.0.1:17946
"""

from __future__ import annotations

import argparse
import fcntl
import json
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from coterie import Cluster, Config, LeaderChanged
from examples.three_node_service import PORTS, print_line


class Refused(Exception):
    """Raised when the ledger has already seen a higher token."""


class Ledger:
    """A file that all nodes share. Its content is {"token": highest token, "by": last writer, "count": number of writes}."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def add(self, token: int, by: str) -> int:
        """Increment the count and return it. Raises Refused for an old token."""
        with self._path.open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            known = json.loads(file.read() or '{"token": 0, "count": 0}')
            if token < known["token"]:
                raise Refused(f"token {token} of {by} is older than {known['token']}")
            count: int = known["count"] + 1
            file.truncate(0)
            file.write(json.dumps({"token": token, "by": by, "count": count}))
            return count

    def read(self) -> dict[str, Any]:
        """Return the content, which is empty before the first write."""
        with self._path.open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            known: dict[str, Any] = json.loads(file.read() or "{}")
            return known


class LeaderJob:
    """Runs `work(token, stopping)` in a thread while this node leads. `work` must return when `stopping` is set."""

    def __init__(self, node_id: str, work: Callable[[int, threading.Event], None]) -> None:
        self._node_id, self._work = node_id, work
        self._running: tuple[threading.Thread, threading.Event] | None = None

    def follow(self, cluster: Cluster) -> None:
        """Start and stop the job when the leader changes, until the node stops. The first event names the current leader."""
        for event in cluster.events():
            if isinstance(event, LeaderChanged):
                self.stop()
                if event.leader_id == self._node_id:
                    self._start(event.term)
        self.stop()

    def _start(self, token: int) -> None:
        stopping = threading.Event()
        thread = threading.Thread(target=self._work, args=(token, stopping), name="leader-job", daemon=True)
        self._running = thread, stopping
        thread.start()

    def stop(self) -> None:
        if self._running is not None:
            thread, stopping = self._running
            self._running = None
            stopping.set()
            thread.join()


def main() -> None:
    parser = argparse.ArgumentParser(description="A job that runs on the leader.")
    parser.add_argument("id", choices=sorted(PORTS))
    parser.add_argument("--ledger", type=Path, required=True, help="file in which all nodes count")
    parser.add_argument("--ports", default="", help="raft,gossip,management (default: the ports of the tutorial)")
    parser.add_argument("--seed", default="127.0.0.1:7946", help="gossip address of the first node")
    options = parser.parse_args()
    raft, gossip, mgmt = map(int, options.ports.split(",")) if options.ports else PORTS[options.id][:3]
    ledger = Ledger(options.ledger)

    def work(token: int, stopping: threading.Event) -> None:
        print_line(f"JOB starts on {options.id} token={token}")
        while not stopping.wait(0.1):
            try:
                count = ledger.add(token, options.id)
            except Refused as refusal:
                print_line(f"JOB refused: {refusal}")
                break
            print_line(f"JOB {options.id} token={token} count={count}")
        print_line(f"JOB stops on {options.id}")

    config = Config(
        node_id=options.id,
        in_memory=True,  # A real service needs a `data_dir`, or its tokens start again after a restart of all nodes.
        raft_addr=f"127.0.0.1:{raft}",
        mem_bind=f"127.0.0.1:{gossip}",
        mgmt_addr=f"127.0.0.1:{mgmt}",
        seeds_csv="" if options.id == "n1" else options.seed,
        bootstrap=options.id == "n1",
    )
    done = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: done.set())
    job = LeaderJob(options.id, work)
    with Cluster(config) as cluster:
        threading.Thread(target=job.follow, args=(cluster,), daemon=True).start()
        print_line(f"READY {options.id}")
        while not done.wait(0.5):  # Python can miss a signal during an endless wait
            pass
        job.stop()


if __name__ == "__main__":
    main()

"""Make tests/data/data_dir_used, the data directory of a node that has used all features. Every later version must be able to open it.

    python -m tools.make_data_dir_used [directory]

Keep the directory in the repository as it is. To compare, or to test another platform, make another one elsewhere.
tests/features/compatibility/test_used_directory.py checks the content.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from coterie import Cluster, Config, HandlerActor

HERE = Path(__file__).resolve().parent.parent / "tests" / "data" / "data_dir_used"
NODE = "n1 نود"
RECORDS = [b"record %d" % number for number in range(1, 6)]
MESSAGE_ID = "order-17"
SESSION = "client-1"
COMMANDS = [b"%d" % number for number in range(1, 9)]  # the data of the session's commands


class Sum(HandlerActor):
    """Adds up the commands, and fails on the record `bad`."""

    strict = False

    def __init__(self) -> None:
        super().__init__()
        self.total = 0
        self.records: list[tuple[str, bytes]] = []

    def handle_sync(self, topic: str, data: bytes) -> None:
        if data == b"bad":
            raise ValueError("a bad record")
        self.records.append((topic, data))

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes:
        self.total += int(data)
        return b"%d" % self.total

    def handle_read(self, op: str, request: bytes) -> bytes:
        return b"%d" % self.total

    def handle_snapshot(self) -> Iterator[bytes]:
        yield b"%d" % self.total

    def handle_restore(self, chunks: Iterator[bytes]) -> None:
        self.total = int(b"".join(chunks))


def open_node(directory: Path, handler: Any = None, bootstrap: bool = False) -> Cluster:
    """Start a node in `directory`, on free ports. It takes a snapshot after every five commands."""
    anywhere = "127.0.0.1:0"
    config = Config(
        node_id=NODE,
        data_dir=str(directory),
        bootstrap=bootstrap,
        raft_addr=anywhere,
        mem_bind=anywhere,
        mgmt_addr=anywhere,
        repl_retry=0.05,
        repl_attempts=2,
        command_snapshot_every=5,
    )
    return Cluster(config, handler)


def make(directory: Path) -> None:
    handler = Sum.start()
    try:
        with open_node(directory, handler, bootstrap=True) as cluster:
            for number, record in enumerate(RECORDS):
                cluster.publish("orders", record, headers={"number": str(number)})
            cluster.publish("orders", b"once", message_id=MESSAGE_ID)
            cluster.publish("سفارش", b"bad")
            cluster.publish_many("many", RECORDS)
            for number, data in enumerate(COMMANDS, 1):
                cluster.apply("add", data, session=SESSION, number=number)
            cluster.apply("add", b"100")
            _wait(lambda: bool(cluster.dead_letters().letters))
            _wait(lambda: all(topic.delivered == topic.seq for topic in cluster.status().topics))
    finally:
        handler.stop()


def _wait(condition: Callable[[], bool]) -> None:
    until = time.monotonic() + 20
    while not condition():
        if time.monotonic() > until:
            raise TimeoutError("the node did not reach the expected state within 20 s")
        time.sleep(0.02)


if __name__ == "__main__":
    target = Path(sys.argv[1]) if len(sys.argv) > 1 else HERE
    make(target)
    for name in ("LOCK", "raft/lock.mdb", "buffer/lock.mdb"):
        (target / name).unlink(missing_ok=True)

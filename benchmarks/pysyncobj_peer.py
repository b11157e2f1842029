"""Measures PySyncObj, a popular Raft library for Python, with a replicated method on three nodes. `python -m benchmarks.pysyncobj_peer`.

Its journal is on, but PySyncObj never syncs it to disk, so it promises less than coterie. The settings are those that its documentation recommends for speed.
The rate includes the time until the method has run on all three nodes.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf, replicated

from benchmarks import common
from coterie.actors.runtime import LightFuture
from tests.support.ports import free_address

MODULE = "benchmarks.pysyncobj_peer"
SETTINGS: Final[dict[str, Any]] = {
    "appendEntriesUseBatch": True,  # the default; False is faster for a single request (0.45 ms), but reaches only 8,000 to 13,000 per second
    "appendEntriesPeriod": 0.001,  # default 0.1, the time that a request waits for its batch; 2, 5 and 10 ms were slower at every level
    "autoTickPeriod": 0.001,  # default 0.05; 0.2 ms was slower
    "appendEntriesBatchSizeBytes": 1 << 20,
    "sendBufferSize": 1 << 20,
    "recvBufferSize": 1 << 20,
    "commandsQueueSize": 1 << 20,
    "logCompactionMinEntries": 1 << 30,  # no compaction during the measurement
    "logCompactionMinTime": 1 << 30,
}


class Peer(SyncObj):  # type: ignore[misc]
    def __init__(self, me: str, others: list[str], directory: str, **changes: Any) -> None:
        self.count = 0
        settings = SETTINGS | {"journalFile": str(Path(directory) / me.replace(":", "-")), "connectionRetryTime": 0.2} | changes
        super().__init__(me, others, SyncObjConf(**settings))

    @replicated  # type: ignore[untyped-decorator]
    def handle(self, data: bytes) -> None:
        self.count += 1

    def wait(self, count: int) -> None:
        deadline = time.monotonic() + common.TIMEOUT
        while self.count < count:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.count} of {count} commands are applied after {common.TIMEOUT:g} s")
            time.sleep(0.001)


def follow(me: str, others: list[str], directory: str, changes: dict[str, Any]) -> None:
    peer = Peer(me, others, directory, **changes)
    print("up", flush=True)
    for line in sys.stdin:
        peer.wait(int(line))
        print("done", flush=True)
    os._exit(0)


def main() -> None:
    parser = common.parser()
    parser.add_argument("--others", default="")
    parser.add_argument("--no-batch", action="store_true", help="appendEntriesUseBatch=False, its setting for a single request's latency")
    options = parser.parse_args()
    changes = {"appendEntriesUseBatch": False} if options.no_batch else {}
    if options.follower:
        # Long timeouts keep the followers from campaigning, so that this process leads.
        patience = {"raftMinTimeout": 30.0, "raftMaxTimeout": 31.0, "connectionTimeout": 60.0}
        follow(options.follower, options.others.split(","), options.directory, changes | patience)
        return
    directory = tempfile.mkdtemp(prefix="pysyncobj-")
    me, *others = [free_address() for _ in range(3)]  # not port 0, because addresses are also the names of its nodes
    flags = ["--no-batch"] if options.no_batch else []
    children = [
        common.Child(MODULE, other, "--directory", directory, "--others", ",".join({me, *others} - {other}), *flags) for other in others
    ]
    try:
        for child in children:
            child.receive()
        peer = Peer(me, others, directory, **changes)
        deadline = time.monotonic() + common.TIMEOUT
        while not (peer._isLeader() and peer.isReady()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"no leader after {common.TIMEOUT:g} s")
            time.sleep(0.05)
        payload = b"x" * options.payload
        total = 0

        def send() -> LightFuture:
            future = LightFuture()

            def done(result: Any, error: int) -> None:
                if error:
                    future.fail(RuntimeError(f"PySyncObj failed with reason {error}"))
                else:
                    future.set(True)

            peer.handle(payload, callback=done)
            return future

        def handled() -> None:
            for child in children:
                child.send(str(total))
            peer.wait(total)
            for child in children:
                child.receive()

        def level(in_flight: int, count: int) -> dict[str, float]:
            nonlocal total
            total += count
            return common.drive(send, in_flight, count, handled)

        level(16, 64)
        common.report({in_flight: level(in_flight, count) for in_flight, count in common.levels(options)})
        sys.stdout.flush()
    finally:
        for child in children:
            child.kill()
        shutil.rmtree(directory, ignore_errors=True)
    os._exit(0)  # its thread would keep the process alive for seconds


if __name__ == "__main__":
    main()

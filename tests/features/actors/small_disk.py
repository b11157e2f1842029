"""Fills a disk with the mailbox of an actor, and lets its first process drain it.

Run it as root in a mount namespace of its own. Its arguments are an empty folder, and the MiB that another program leaves free.
With a third one, each message has a step whose result has so many bytes.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from coterie import Cluster, ClusterActor, DiskFull, Publish
from tests.support.processes.services import ALONE
from tests.support.waiting import eventually

FETCHED: list[int] = []


def fetch(size: int) -> bytes:
    FETCHED.append(size)
    return os.urandom(size)


class Sink(ClusterActor[int]):
    def __init__(self, result_bytes: int = 0) -> None:
        super().__init__()
        self.result_bytes = result_bytes

    def on_start(self) -> None:
        self.node.tell(Publish("started", self.token))

    def on_receive(self, message: str) -> int:
        if self.result_bytes and len(message) > 1:
            self.node.step("fetch", fetch, self.result_bytes)
        self.state += len(message) > 1
        return self.state


def total(cluster: Cluster) -> int | None:
    with contextlib.suppress(DiskFull):
        return cluster.actor_named("sink", Sink).ask("?", timeout=60)
    return None


def main(home: Path, left: int, result_bytes: int = 0) -> None:
    (disk := home / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m,mode=0700", "none", disk], check=True)
    with Cluster(**ALONE, data_dir=disk / "node") as cluster:
        cluster.register(Sink, name="sink")
        assert total(cluster) == 0
    with Cluster(**ALONE, data_dir=disk / "node") as cluster:
        (disk / "ballast").write_bytes(bytes(100 << 20))
        accepted = 0
        with contextlib.suppress(DiskFull):
            while True:
                cluster.actor_named("sink").tell(os.urandom(50_000).hex())
                accepted += 1
        (disk / "other").write_bytes(bytes(max(0, shutil.disk_usage(disk).free - (left << 20))))
        cluster.register(Sink, name="sink", args=(result_bytes,))
        eventually(lambda: cluster.status().actors[0].waiting == 0, within=60)
        (disk / "other").unlink()
        assert len(FETCHED) == (accepted if result_bytes else 0)
        print(accepted, eventually(lambda: total(cluster), within=60))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))

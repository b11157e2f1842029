"""Fills a disk with the mailbox of an actor, and lets its first process drain it.

Run it as root in a mount namespace of its own. Its arguments are an empty folder, and the MiB that another program leaves free.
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


class Sink(ClusterActor[int]):
    def on_start(self) -> None:
        self.node.tell(Publish("started", self.token))

    def on_receive(self, message: str) -> int:
        self.state += len(message) > 1
        return self.state


def total(cluster: Cluster) -> int | None:
    with contextlib.suppress(DiskFull):
        return cluster.actor_named("sink", Sink).ask("?", timeout=60)
    return None


def main(home: Path, left: int) -> None:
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
        cluster.register(Sink, name="sink")
        eventually(lambda: cluster.status().actors[0].waiting == 0, within=60)
        (disk / "other").unlink()
        print(accepted, eventually(lambda: total(cluster), within=60))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))

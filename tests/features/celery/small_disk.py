"""Fills a disk with chains, and lets the first worker of their queue drain them.

Run it as root in a mount namespace of its own, with an empty folder as its argument.
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

from kombu.exceptions import OperationalError

from coterie import Cluster
from coterie.celery import process
from tests.support.celery.world import Orders
from tests.support.processes.services import ALONE
from tests.support.waiting import eventually


def main(home: Path) -> None:
    (disk := home / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m,mode=0700", "none", disk], check=True)
    with Cluster(**ALONE, data_dir=disk / "node") as cluster, contextlib.closing(Orders(cluster, home, "small")) as shop:
        process.use(cluster)
        accepted = 0
        try:
            while True:
                first, last = (shop.tasks["ship"].si(os.urandom(100_000).hex(), step, "") for step in ("first", "last"))
                (first | last).delay()
                accepted += 1
        except OperationalError as error:
            assert "less free space than their reserve" in str(error), error
        shop.worker("-c", "2", "-l", "warning")
        eventually(lambda: len(shop.done("last")) == accepted, "all chains finish", within=90)


if __name__ == "__main__":
    main(Path(sys.argv[1]))

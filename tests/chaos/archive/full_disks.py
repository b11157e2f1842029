"""Fills the disk of an archive in a directory, and then the data disks of all hosts.

The full archive must delete its expired bases and become whole again, although nobody frees its disk. The data disks stay full until all
hosts die. Timers and delayed tasks run meanwhile, and the archive must get them and a new base, so that no restore repeats their work.
"""

from __future__ import annotations

import contextlib
import random
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from coterie import Cluster
from coterie.node.archive.lineage import Lineage, iso, lineages
from coterie.node.archive.stores import open_store
from coterie.transport.secret import new_secret
from tests.chaos.archive.checks import Operation
from tests.chaos.archive.program import PATIENCE, Shop
from tests.chaos.archive.stage import LOG_LENGTH, WRITERS, ArchivedHosts, Restores, Writers
from tests.chaos.remote import NODES
from tests.chaos.tasks import Tell
from tests.support.waiting import eventually

KEEP: Final = 35  # This is `archive_keep` in seconds. A base is due after a seventh of it.
BALLAST: Final = 800_000  # A record of so many bytes makes each base much larger than all that the writers add.
LEFT: Final = 22 << 20  # A full data disk has this many free bytes. That is below its reserve, but accepted work still runs.


@contextlib.contextmanager
def small_disk(path: Path) -> Iterator[None]:
    """Mount a disk, and afterwards leave its files in its place."""
    path.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m,mode=0700", "none", path], check=True)
    try:
        yield
    finally:
        copy = shutil.copytree(path, path.with_suffix(".copy"), ignore=shutil.ignore_patterns("filler", "*.sock"))
        subprocess.run(["umount", "--lazy", path], check=True)
        copy.replace(path)


def fill(disk: Path, left: int = 0) -> None:
    with (disk / "filler").open("ab", buffering=0) as filler, contextlib.suppress(OSError):
        while (surplus := shutil.disk_usage(disk).free - left) > 0:
            filler.write(bytes(min(surplus, 1 << 20)))


class Days:
    """The faults of one running cluster."""

    def __init__(self, directory: Path, url: str, shop: Shop, tell: Tell) -> None:
        self._directory, self._store, self._shop, self._tell = directory, open_store(url), shop, tell

    @property
    def lineage(self) -> Lineage:
        names = eventually(lambda: lineages(self._store), "a lineage", PATIENCE)
        assert len(names) == 1, f"one cluster has written the lineages {names}"
        return Lineage(self._store, names[0], "")

    def wait_whole(self, base_after: float) -> None:
        """Wait for a later base, and for all entries that are committed now."""
        cluster, lineage = self._shop.cluster, self.lineage
        commit = cluster.status().commit_index
        eventually(lambda: lineage.bases()[-1].time > 1000 * base_after, "a new base", PATIENCE)
        eventually(lambda: max(each.last for each in (*lineage.bases(), *lineage.last_segments())) >= commit, "all entries", PATIENCE)
        eventually(lambda: (archive := cluster.status().archive) and not archive.why, "the archive is whole", PATIENCE)

    def fill_archive(self) -> None:
        cluster, disk = self._shop.cluster, self._directory / "archive"
        cluster.publish("ballast", random.randbytes(BALLAST))
        began = time.time()
        eventually(lambda: sum(base.time > 1000 * began for base in self.lineage.bases()) >= 5, "several bases", PATIENCE)
        fill(disk)
        self._tell("filled the archive's disk")
        # The next base needs the room of several old ones, and the log drops entries that the archive lacks.
        cluster.publish("ballast", random.randbytes(BALLAST // 2))
        last = cluster.status().commit_index + 2 * LOG_LENGTH
        while cluster.status().commit_index < last:
            for number in range(50):
                fill(disk)
                cluster.map("campaign").put("number", number)
        eventually(lambda: (archive := cluster.status().archive) and "No space left" in archive.why, "the archive is full", PATIENCE)
        full = time.time()
        self.wait_whole(full)
        self._tell(f"the full archive is whole again after {time.time() - full:.0f} s")
        (disk / "filler").unlink()
        self.wait_whole(time.time())

    def fill_data_disks(self, histories: list[list[Operation]]) -> Operation:
        """Return the span in which the disks were full."""
        for host in NODES:
            fill(self._directory / host, LEFT)
        eventually(lambda: "disk_reserve keeps" in str(self._shop.cluster.status().warnings), "the disks are full", PATIENCE)
        began = time.time()
        self._tell("filled all data disks")
        for writer, history in enumerate(histories):
            self._shop.wait_due_work(writer, len(history))
        self.wait_whole(began)
        self._tell("the archive has a base and all entries of the full disks")
        return Operation(began, time.time())


def run(seed: int, directory: Path, tell: Tell) -> Counter[str]:
    """Return the figures. Raises AssertionError."""
    key, url = new_secret(), f"file://{directory}/archive/shop"
    with contextlib.ExitStack() as stack:
        for name in (*NODES, "archive"):
            stack.enter_context(small_disk(directory / name))
        (directory / "key").write_text(key)
        (directory / "archive" / "shop").mkdir()
        hosts = ArchivedHosts(directory, url, key)
        hosts.environment["COTERIE_ARCHIVE_KEEP"] = f"{KEEP}s"
        stack.callback(hosts.kill, NODES)
        hosts.start_missing()
        shop = Shop(Cluster(hosts=hosts.environment["COTERIE_HOSTS"], secret=hosts.environment["COTERIE_SECRET"], request_timeout=10))
        days = Days(directory, url, shop, tell)
        with shop.cluster, ThreadPoolExecutor(WRITERS) as pool:
            writers = Writers(shop, pool)
            try:
                days.fill_archive()
                writers.wait_progress(14)
            finally:
                writers.finish()
            full = days.fill_data_disks(writers.histories)
    hosts.check_logs()
    assert any("the archive lacks the entries" in path.read_text() for path in directory.glob("*.log")), "the log has dropped nothing"
    restores = Restores(directory, url, key, writers.histories, Operation(0, 0), tell)
    checked = restores.python("coterie", "check", url)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    figures = restores.check(0, None)
    assert not figures["work left to restores"], f"the restore repeats work of the full disks: {figures}"
    rng = random.Random(seed)
    earliest = max(full.began, days.lineage.bases()[0].time / 1000)
    moments = [iso(int(1000 * rng.uniform(earliest, full.ended))) for _ in range(2)]
    with ThreadPoolExecutor(len(moments)) as pool:
        figures = sum(pool.map(restores.check, (1, 2), moments), figures)
    return Counter({"restores after full disks": figures["restores"], "operations before full disks": sum(map(len, writers.histories))})

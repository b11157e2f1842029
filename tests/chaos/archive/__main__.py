"""Kill leaders, stop the bucket, fill the disks, and restore at random moments.

Run it with `make chaos-archive`, or `python -m tests.chaos.archive [--kills N] [--restores N] [--seed N]`.
It needs root and `make seaweedfs`.
`checks.check_prefix` has the rules. A violation ends the run with exit code 1 and keeps the logs.

Three hosts on loopback have an encrypted archive. Three writers change states, rows and timers, publish records, enqueue tasks, and leave
calls half done. One leader dies while the bucket is stopped. In the end all hosts die, and each restore runs as a cluster of its own.
It must have exactly the operations up to its moment, and finish their work once. Only a moment in the outage's gap may be refused,
and the moments that the refusal names must work. A second cluster then gets the faults of `full_disks`.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from coterie import Cluster
from coterie.node.archive.lineage import Lineage, iso, lineages
from coterie.node.archive.reading import extent_of
from coterie.node.archive.stores import open_store
from coterie.transport.secret import new_secret
from tests.chaos.archive import full_disks
from tests.chaos.archive.checks import Operation
from tests.chaos.archive.program import PATIENCE, Shop
from tests.chaos.archive.stage import LOG_LENGTH, TEMPORARY, WRITERS, ArchivedHosts, Restores, Writers
from tests.chaos.remote import NODES
from tests.chaos.tasks import Tell, run_and_report
from tests.support import seaweed
from tests.support.processes import disks
from tests.support.waiting import eventually

URL: Final = f"s3://{seaweed.BUCKET}/campaign"


def the_lineage() -> Lineage:
    store = open_store(URL)
    names = eventually(lambda: lineages(store), "a lineage", PATIENCE)
    assert len(names) == 1, f"one cluster has written the lineages {names}"
    return Lineage(store, names[0], "")


def wait_base(after: float) -> None:
    eventually(lambda: any(base.time > 1000 * after for base in the_lineage().bases()), "a new base", PATIENCE)


def live(
    hosts: ArchivedHosts, bucket: seaweed.Seaweed, kills: int, rng: random.Random, tell: Tell
) -> tuple[list[list[Operation]], Operation]:
    """Run the cluster through its faults. Returns the writers' histories, and the span in which the archive may have a gap."""
    hosts.start_missing()
    wait_base(0)
    shop = Shop(Cluster(hosts=hosts.environment["COTERIE_HOSTS"], secret=hosts.environment["COTERIE_SECRET"], request_timeout=10))

    def status() -> tuple[str, int] | None:
        with contextlib.suppress(*TEMPORARY):
            found = shop.cluster.status()
            return (found.leader_id, found.commit_index) if found.leader_id else None
        return None

    def kill_leader() -> None:
        writers.wait_progress(rng.randint(10, 30))
        leader, _ = eventually(status, "a leader", PATIENCE)
        hosts.kill([leader])
        tell(f"killed the leader {leader}, after {sum(map(len, writers.histories))} operations")
        writers.wait_progress(3)
        hosts.start_missing()

    def wait_archived(moment: float) -> None:
        eventually(lambda: extent_of(open_store(URL), the_lineage().name).latest > 1000 * moment, "the archive catches up", PATIENCE)

    with shop.cluster, ThreadPoolExecutor(WRITERS) as pool:
        writers = Writers(shop, pool)
        try:
            for _ in range(kills // 2):
                kill_leader()
            wait_archived(whole_until := time.time())
            bucket.kill()
            tell("stopped the bucket")
            _, first = eventually(status, "a leader", PATIENCE)
            kill_leader()
            eventually(lambda: (now := status()) and now[1] > first + 2 * LOG_LENGTH, "the log drops its entries", 2 * PATIENCE)
            bucket.start()
            tell("started the bucket")
            wait_base(whole_until)
            wait_archived(time.time())
            gap = Operation(whole_until, the_lineage().bases()[-1].time / 1000)
            for _ in range(kills - kills // 2 - 1):
                kill_leader()
            writers.wait_progress(10)
        finally:
            writers.finish()
        ended = time.time()
        shop.cluster.map("campaign").put("ended", True)
        wait_archived(ended)
    return writers.histories, gap


def run(kills: int, count: int, seed: int, directory: Path, tell: Tell) -> Counter[str]:
    """Return the figures. Raises AssertionError."""
    rng = random.Random(seed)
    key = new_secret()
    (directory / "key").write_text(key)  # After a violation, one can repeat the restore.
    (directory / "bucket").mkdir()
    with seaweed.running_seaweed(directory / "bucket") as bucket:
        hosts = ArchivedHosts(directory, URL, key)
        try:
            histories, gap = live(hosts, bucket, kills, rng, tell)
        finally:
            hosts.kill(NODES)
        (directory / "histories.json").write_text(json.dumps(histories))
        hosts.check_logs()
        for path in (*directory.glob("*.log"), *directory.glob("*/node.log")):
            assert not any(each in path.read_text() for each in (key, seaweed.KEY_ID, seaweed.SECRET)), f"{path} has a credential"
        restores = Restores(directory, URL, key, histories, gap, tell)
        checked = restores.python("coterie", "check", URL)
        assert checked.returncode == 0, checked.stdout + checked.stderr
        (lineage,) = json.loads(checked.stdout)["lineages"]
        assert lineage["gaps"], "the outage has left no gap, so it was shorter than the log"
        operations = [operation for history in histories for operation in history]
        in_gap = [each for each in operations if gap.began < each.began < gap.ended]
        chosen = rng.sample(sorted(set(operations) - set(in_gap)), count) + rng.sample(in_gap, 2)
        # Each moment lies within an operation, so that the restore cuts it in two.
        moments = [iso(int(1000 * rng.uniform(*operation))) for operation in chosen]
        with ThreadPoolExecutor(4) as pool:
            figures = sum(pool.map(restores.check, itertools.count(), [None, *moments]), Counter[str]())
    figures["operations in restores"] = figures.pop("operations")
    return figures + Counter({"operations": len(operations), "killed leaders": kills, "gaps": len(lineage["gaps"])})


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.archive", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--kills", type=int, default=6, help="of leaders, at least 1 (%(default)s)")
    parser.add_argument("--restores", type=int, default=20, help="at random moments, besides two in the gap and the latest (%(default)s)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults and the moments")
    parser.add_argument("--only", choices=("bucket", "disks"), help="of the two clusters (both)")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if missing := seaweed.missing_requirement() or disks.missing_requirement():
        sys.exit(missing)
    if not given.unshared:  # The disks vanish with this mount namespace.
        os.execvp("unshare", ["unshare", "--mount", *sys.orig_argv, "--unshared"])

    def run_both(directory: Path, tell: Tell) -> Counter[str]:
        figures = run(given.kills, given.restores, given.seed, directory, tell) if given.only != "disks" else Counter[str]()
        return figures + (full_disks.run(given.seed, directory / "full", tell) if given.only != "bucket" else Counter())

    run_and_report("archive", given.seed, run_both)


if __name__ == "__main__":
    main()

"""Fills the disk of one node of three, while its worker runs a chain.

Run it as root in a mount namespace of its own, with an empty folder as its argument.
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

from coterie import Cluster, CoterieError
from coterie.celery import process
from tests.support.celery.world import Shop
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT, eventually


def main(home: Path) -> None:
    (disk := home / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m,mode=0700", "none", disk], check=True)
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Cluster(**ALONE, data_dir=home / "n1"))
        for name, parent in ("n2", home), ("n3", disk):
            settings = ALONE | {"node_id": name, "bootstrap": False, "seeds_csv": first.ref.addresses()["gossip"]}
            last = stack.enter_context(Cluster(**settings, data_dir=parent / name))
            first.join(name, last.ref.addresses()["raft"])
        process.use(first)
        healthy, sick = (stack.enter_context(contextlib.closing(Shop(each, home, "full", ttl=300))) for each in (first, last))
        note = healthy.tasks["note"]
        worker = sick.worker("-c", "1", "--without-gossip")
        (note.si(0) | note.si(1)).delay()  # the child declares its queue, which needs a read
        sick.await_note(1)
        (healthy.tasks["hold"].si("gate") | note.si(2)).delay()
        note.delay(3)
        note.delay(4)
        sick.await_note(["gate", False])
        eventually(lambda: healthy.counts() == {"running": 3})
        with contextlib.suppress(OSError), (disk / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(bytes(4096))

        def is_behind() -> bool:
            first.map("ballast").put(os.urandom(8).hex(), "x" * 100_000)
            try:
                last.map("ballast").get("any")
            except CoterieError:
                return True
            return False

        eventually(is_behind)
        (home / "gate").touch()
        eventually(lambda: sick.log().count("does not start here") == 2, "the prefetched tasks return")
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
        healthy.worker("-P", "solo", "--without-gossip")
        eventually(lambda: healthy.counts() == {})
        eventually(lambda: sorted(each for each in healthy.notes() if isinstance(each, int)) == [0, 1, 2, 3, 4])
        assert "may run twice" not in sick.log()


if __name__ == "__main__":
    main(Path(sys.argv[1]))

"""Make tests/data/shared_state: a data directory and a backup with maps, held locks and jobs. Every later version must open them.

    python tools/make_data_dir_shared.py DIRECTORY

Version 0.1.0 wrote the files in the repository. Keep them as they are. tests/features/compatibility/test_stored_shared_state.py checks the content.
"""

from __future__ import annotations

import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from coterie import Cluster, Run

HERE = Path(__file__).resolve().parent.parent / "tests" / "data" / "shared_state"
ANYWHERE: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
FLAGS = {"checkout": {"on": True, "share": 0.25}, "پرچم": [1, None, "two"], "changed": "second", "session": "lasts a day"}
BLOB = bytes(range(256))


def use(cluster: Cluster, other: Cluster) -> dict[str, Any]:
    """Fill the shared state, and return its revisions and tokens. The locks stay held, and a run continues."""
    flags, tokens = cluster.map("flags"), queue.SimpleQueue[int]()
    flags.put("changed", "first")
    flags.put("deleted", 1)
    revisions = {key: flags.put(key, value, ttl="24h" if key == "session" else None) for key, value in FLAGS.items() if key != "changed"}
    remote = other.lock("of another host", ttl="1h").__enter__()

    @cluster.job(every="1s", ttl=3)
    def tick(run: Run) -> None:
        pass

    @cluster.job(ttl=3)
    def collect(run: Run) -> None:
        tokens.put(run.token)
        threading.Event().wait()

    run_token = tokens.get(timeout=20)
    while not any(job.last_success for job in cluster.status().jobs):
        time.sleep(0.1)
    for number in range(30):  # so that the node stores its state; the later changes are only in the log
        cluster.map("numbers", int).put(f"{number:02}", number)
    revisions["changed"] = flags.put("changed", FLAGS["changed"])
    flags.delete("deleted")
    cluster.map("blobs", bytes).put("all bytes", BLOB)
    local = cluster.lock("of this host", ttl=3).__enter__()
    last = cluster.map("expiring").put("soon", 1, ttl=4)
    return {"revisions": revisions, "last revision": last, "remote token": remote.token, "local token": local.token, "run token": run_token}


def make(target: Path) -> None:
    directory = target / "n1"
    cluster = Cluster(node_id="n1", data_dir=str(directory), bootstrap=True, command_snapshot_every=20, **ANYWHERE).start()
    addresses = cluster.ref.addresses()
    other = Cluster(node_id="n2", in_memory=True, seeds_csv=addresses["gossip"], **ANYWHERE).start()  # outside the quorum
    (target / "facts.json").write_text(json.dumps(use(cluster, other), indent=2, ensure_ascii=False) + "\n")
    backup = ["backup", str(target / "n1.backup"), "--addr", addresses["mgmt"]]
    subprocess.run([Path(sys.executable).with_name("clusterctl"), *backup], check=True)
    os.kill(int((directory / "LOCK").read_text()), signal.SIGKILL)  # a node that stops would release its locks
    for name in ("LOCK", "node.sock", "node.log", "members.json", "raft/lock.mdb", "buffer/lock.mdb"):
        (directory / name).unlink(missing_ok=True)


if __name__ == "__main__":
    make(Path(sys.argv[1]).absolute())
    os._exit(0)

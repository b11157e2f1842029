"""A data directory and a backup of version 0.1.0 open with their maps, locks and jobs.

`tools/make_data_dir_shared.py` wrote tests/data/shared_state on a little-endian 64-bit machine. Never regenerate it to make this test pass.
"""

from __future__ import annotations

import json
import queue
import shutil
import struct
import sys
from pathlib import Path

import pytest

from coterie import Cluster, LockTimeout, RevisionConflict, Run
from tests.support.ports import free_address
from tests.support.processes.json_answers import answer
from tests.support.waiting import eventually
from tools.make_data_dir_shared import ANYWHERE, BLOB, FLAGS, HERE

pytestmark = pytest.mark.usefixtures("forked_nodes")

FACTS = json.loads((HERE / "facts.json").read_text())


def check_maps(cluster: Cluster) -> None:
    flags = cluster.map("flags")
    assert dict(flags.items()) == dict(flags.view) == FLAGS
    assert {key: flags.entry(key).revision for key in FLAGS} == FACTS["revisions"]
    assert cluster.map("numbers", int).items() == [(f"{number:02}", number) for number in range(30)]
    assert cluster.map("blobs", bytes).items() == [("all bytes", BLOB)]


@pytest.mark.parametrize("source", ["data directory", "backup"])
def test_maps_locks_and_jobs_of_the_first_release_open_whole(directory: Path, source: str) -> None:
    address = free_address()
    if source == "backup":
        answer("restore", str(HERE / "n1.backup"), str(directory), "--id", "n1", "--raft-addr", address)
    elif sys.byteorder != "little" or struct.calcsize("P") != 8:
        pytest.skip("the LMDB files need a little-endian 64-bit machine")
    else:
        shutil.copytree(HERE / "n1", directory)
    assert answer("check", str(directory))["sound"]
    cluster = Cluster(node_id="n1", data_dir=str(directory), request_timeout=30.0, **ANYWHERE | {"raft_addr": address})
    with cluster:
        check_maps(cluster)
        jobs = {job.name: job for job in cluster.status().jobs}
        assert (jobs["tick"].schedule, jobs["tick"].last_outcome) == ("every 1s", "succeeded")
        assert [(run.node, run.attempt) for run in jobs["collect"].runs] == [("n1", 1)]

        # The other host may still hold its lock, for up to an hour.
        held = {lock["lock"]: lock["token"] for lock in answer("locks", "--data", str(directory))["locks"]}
        assert held["of another host"] == FACTS["remote token"]
        with pytest.raises(LockTimeout), cluster.lock("of another host", wait=0):
            pass

        # The process that had the other lock and the run has ended.
        runs = queue.SimpleQueue[Run]()
        cluster.job(name="collect")(lambda run: (runs.put(run), run.stopping.wait()))
        cluster.job(name="tick", every="1s")(lambda run: None)
        with cluster.lock("of this host", wait=60) as lock:
            assert lock.token > FACTS["local token"]
        assert runs.get(timeout=60).token > FACTS["run token"]
        eventually(lambda: any(job.name == "tick" and job.last_success > jobs["tick"].last_success for job in cluster.status().jobs))

        eventually(lambda: cluster.map("expiring").keys() == [], "the key has kept its ttl")
        with pytest.raises(RevisionConflict):
            cluster.map("flags").put("checkout", None, if_revision=0)
        assert cluster.map("later").put("key", 1) > FACTS["last revision"]
    with cluster:  # from what this version has stored
        check_maps(cluster)
        assert cluster.map("later").get("key") == 1

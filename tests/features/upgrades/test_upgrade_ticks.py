"""A worker of 0.8.0 gives a tick the same ids as one of this version."""

import json
import shutil
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from tests.support.processes.json_answers import answer
from tests.support.processes.programs import printed_in, running
from tests.support.releases import checkout
from tests.support.stored import cluster_from
from tests.support.waiting import eventually
from tools import make_data_dir_timers
from tools.make_data_dir_tasks import ANYWHERE
from tools.make_data_dir_timers import KINDS, Account, accounts, register

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
WAIT = 90  # a tick of `cron` may take a minute
WORKER = """
import json, sys, threading
import coterie
from tools.make_data_dir_timers import register

with coterie.Cluster(**json.loads(sys.argv[1])) as cluster:
    register(cluster)
    print("runs", coterie.__file__, flush=True)
    threading.Event().wait()
"""


def ids_of_ticks(cluster: Cluster) -> list[str]:
    eventually(lambda: all(set(account.state() or ()) == set(KINDS) for account in accounts(cluster)), within=WAIT)
    return [each for account in accounts(cluster) for kind in KINDS for each in account.state()[kind]]


def test_a_restore_repeats_the_ids_of_an_earlier_worker(tmp_path: Path) -> None:
    old = checkout("1fee51b4", tmp_path / "old")
    shutil.copy(make_data_dir_timers.__file__, old / "tools")
    settings = ANYWHERE | {"node_id": "n1", "data_dir": str(tmp_path / "data"), "bootstrap": True, "request_timeout": 30}
    with Cluster(**settings) as cluster, running(old, sys.executable, "-c", WORKER, json.dumps(settings), PYTHONPATH=str(old)):
        eventually(lambda: f"runs {old}" in printed_in(old), within=WAIT)
        for account in accounts(cluster):
            account.ask(Account.plan, 10.0, "* * * * *")
        answer("backup", str(tmp_path / "n1.backup"), "--data", settings["data_dir"])
        assert not any("after" in account.state() for account in accounts(cluster)), "the backup has the timers"
        first = ids_of_ticks(cluster)
    assert len(set(first)) == len(first) == 2 * len(KINDS)
    with cluster_from(tmp_path, "backup", tmp_path / "restored") as cluster:
        register(cluster)
        assert ids_of_ticks(cluster) == first

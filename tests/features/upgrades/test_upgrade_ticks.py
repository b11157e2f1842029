"""After a restore, this version gives a tick the same ids as earlier ones did.

Before 0.9.0, the ids of a tick came from its arrival, which no restore repeats.
"""

import json
import shutil
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from tests.support.processes.programs import printed_in, running
from tests.support.releases import COMMITS, checkout
from tests.support.stored import cluster_from
from tests.support.waiting import eventually
from tools import make_data_dir_timers
from tools.make_data_dir_tasks import ANYWHERE
from tools.make_data_dir_timers import KINDS, accounts, register

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
WAIT = 90  # a tick of `cron` may take a minute
WORKER = """
import json, subprocess, sys, time
import coterie
from tools.make_data_dir_timers import KINDS, Account, accounts, register

settings = json.loads(sys.argv[1])
with coterie.Cluster(**settings) as cluster:
    register(cluster)
    for account in accounts(cluster):
        account.ask(Account.plan, 10.0, "* * * * *")
    subprocess.run([sys.executable, "-m", "coterie", "backup", "../n1.backup", "--data", settings["data_dir"]], check=True)
    assert not any("after" in account.state() for account in accounts(cluster)), "the backup has the timers"
    while not all(set(account.state() or ()) == set(KINDS) for account in accounts(cluster)):
        time.sleep(0.1)
    with open("../ids.json", "w") as file:
        json.dump([each for account in accounts(cluster) for kind in KINDS for each in account.state()[kind]], file)
"""


def ids_of_ticks(cluster: Cluster) -> list[str]:
    eventually(lambda: all(set(account.state() or ()) == set(KINDS) for account in accounts(cluster)), within=WAIT)
    return [each for account in accounts(cluster) for kind in KINDS for each in account.state()[kind]]


@pytest.mark.parametrize("version", ["0.9.0", "0.11.0"])
def test_a_restore_repeats_the_ids_of_an_earlier_worker(tmp_path: Path, version: str) -> None:
    old = checkout(COMMITS[version], tmp_path / "old")
    shutil.copy(make_data_dir_timers.__file__, old / "tools")
    settings = ANYWHERE | {"node_id": "n1", "data_dir": str(tmp_path / "data"), "bootstrap": True, "request_timeout": 30}
    with running(old, sys.executable, "-c", WORKER, json.dumps(settings), PYTHONPATH=str(old)) as worker:
        assert worker.wait(2 * WAIT) == 0, printed_in(old)
    first = json.loads((tmp_path / "ids.json").read_text())
    assert len(set(first)) == len(first) == 2 * len(KINDS)
    with cluster_from(tmp_path, "backup", tmp_path / "restored") as cluster:
        register(cluster)
        assert ids_of_ticks(cluster) == first

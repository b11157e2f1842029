"""Calls that an unsupported release has left half done finish after all processes were stopped and upgraded."""

import json
import shutil
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from tests.features.upgrades import relay_race
from tests.features.upgrades.relay_race import LEGS, RUNNERS, Ledger, register
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import printed_in, running
from tests.support.processes.services import ALONE_ON_DISK
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
WAIT = 60


@pytest.mark.parametrize("release", ["0.7.0", "0.8.0", "0.9.0", "0.10.0"])
def test_half_done_calls_repeat_no_ask_and_no_step(tmp_path: Path, release: str) -> None:
    old = checkout(COMMITS[release], tmp_path / "old")
    settings = ALONE_ON_DISK | {"raft_addr": free_address(), "data_dir": str(tmp_path / "data"), "request_timeout": WAIT}
    program = shutil.copy(relay_race.__file__, tmp_path)
    with running(tmp_path, sys.executable, program, json.dumps(settings), str(tmp_path / "mails"), PYTHONPATH=str(old)):
        eventually(lambda: "all wait at the gate" in printed_in(tmp_path), within=WAIT)
    eventually(lambda: not node_of(tmp_path / "data"))

    with Cluster(**settings) as cluster:
        register(cluster, gates=LEGS)
        for name, (cls, key) in RUNNERS.items():
            assert eventually(cluster.actor_named(name, cls, key=key).state, name, within=WAIT) == list(range(1, 2 * LEGS + 1))
            assert cluster.actor_named("ledger", Ledger, key=name).state() == sorted([*range(LEGS)] * 2)
            for leg in range(LEGS):
                assert cluster.actor_named(f"gate{leg}", Ledger, key=name).state() == [leg]
        assert [each for each in cluster.status().actors if each.waiting or each.problems] == []
    assert sorted((tmp_path / "mails").read_text().split()) == ["plain", "plain-key"]

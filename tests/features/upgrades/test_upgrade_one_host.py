"""One host upgrades without a new setting, and grows to three."""

import contextlib
import os
import subprocess
import sys

import pytest

from coterie import Cluster
from coterie.transport.secret import new_secret
from tests.support.http import fetch
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.integration]

SERVICE = """
import sys, coterie
with coterie.Cluster.from_env(request_timeout=60) as cluster:
    for line in sys.stdin:
        cluster.map("orders").put(line.strip(), 1)
        print(coterie.__version__, flush=True)
"""


def test_one_host_upgrades_with_its_settings_and_grows_to_three(tmp_path, monkeypatch, forked_nodes):
    entries = [free_entry() for _ in range(3)]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_HOSTS", entries[0])
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path / "a"))
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

    def order(service, name):
        print(name, file=service.stdin, flush=True)
        assert service.stdout.readline().strip() == PREVIOUS

    def old_service():
        return subprocess.Popen([sys.executable, "-c", SERVICE], cwd=old, env=os.environ | {"PYTHONPATH": ""}, **pipes)

    with old_service() as service:
        order(service, "before")
    with Cluster.from_env(request_timeout=60) as cluster, old_service() as service:
        order(service, "during")
        assert fetch(f"http://{cluster.ref.addresses()['http']}/backup")[0] == 401
        done = clusterctl("backup", str(tmp_path / "before.backup"))
        assert done.returncode == 0, done.stderr

    monkeypatch.delenv("COTERIE_DATA")
    settings = {"hosts": entries, "secret": new_secret(), "request_timeout": 60}
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Cluster(data_dir=tmp_path / "a", **settings))
        first.map("orders").put("after", 1)
        others = [stack.enter_context(Cluster(data_dir=tmp_path / name, **settings)) for name in "bc"]
        eventually(lambda: [member.suffrage for member in first.status().members] == ["voter"] * 3, within=60)
        for replica in others:
            assert [replica.map("orders").get(name) for name in ("before", "during", "after")] == [1, 1, 1]

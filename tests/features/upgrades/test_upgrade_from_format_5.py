"""A cluster of the previous release that has used only maps and locks is still in format 5."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import __version__
from coterie.proto.formats import FORMAT_5, NEWEST_FORMAT, OLDEST_PEER
from tests.features.upgrades import counting
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.support.alarms import assert_replicas_agree
from tests.support.processes.programs import printed_in
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.integration, pytest.mark.timeout(600)]


def view(hosts: Hosts, host: str) -> dict[str, object]:
    path = hosts.home / host / "view.json"
    return json.loads(path.read_text()) if path.exists() else {}


def confirmed(hosts: Hosts, host: str) -> list[list[str]]:
    path = hosts.home / host / "confirmed"
    return [line.split() for line in path.read_text().splitlines()] if path.exists() else []


def wait_for_writes(hosts: Hosts, form: int, *running: str) -> None:
    """Wait until each of these hosts has written again, and sees this format."""
    before = {host: len(confirmed(hosts, host)) for host in running}
    eventually(lambda: all(len(confirmed(hosts, host)) > before[host] + 1 for host in running), within=WAIT)
    eventually(lambda: {view(hosts, host).get("format") for host in running} == {form}, within=WAIT)


def assert_nothing_is_lost(hosts: Hosts, through: str) -> None:
    writes = {(key, host, int(revision)) for host in HOSTS for key, revision in confirmed(hosts, host)}
    (hosts.home / through / "list").touch()
    entries = eventually(lambda: view(hosts, through).get("entries"), within=WAIT)
    assert writes <= set(map(tuple, entries))
    assert not any("RevisionConflict" in printed_in(hosts.home / host) for host in HOSTS), "two hosts have held the lock"
    assert_replicas_agree(hosts.home)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    old = checkout(COMMITS["0.11.0"], tmp_path / "old")
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, counting)
        for host in HOSTS:
            hosts.launch(host, old)
        for host in HOSTS:
            hosts.wait_ready(host)
        wait_for_writes(hosts, FORMAT_5, *HOSTS)
        yield hosts


def followers_first(hosts: Hosts) -> list[str]:
    leader = eventually(lambda: view(hosts, HOSTS[0]).get("leader"), within=WAIT)
    return sorted(HOSTS, key=lambda host: host == leader)


def test_maps_and_locks_go_on_while_the_followers_and_then_the_leader_are_upgraded(hosts: Hosts) -> None:
    *followers, leader = followers_first(hosts)
    for host in followers:
        hosts.deploy(host)
        wait_for_writes(hosts, OLDEST_PEER, *HOSTS)
        assert view(hosts, host)["version"] == __version__ != view(hosts, leader)["version"]
    hosts.deploy(leader)
    wait_for_writes(hosts, NEWEST_FORMAT, *HOSTS)
    assert_nothing_is_lost(hosts, leader)


def test_an_upgraded_node_writes_under_an_old_leader_while_the_third_server_is_down(hosts: Hosts, tmp_path: Path) -> None:
    upgraded, away, leader = followers_first(hosts)
    (idle := tmp_path / upgraded / "idle").touch()
    hosts.deploy(upgraded)
    eventually(lambda: view(hosts, upgraded).get("version") == __version__, within=WAIT)
    hosts.stop(away)
    wait_for_writes(hosts, FORMAT_5, leader)
    idle.unlink()
    wait_for_writes(hosts, OLDEST_PEER, upgraded, leader)
    hosts.launch(away, tmp_path / "old")
    wait_for_writes(hosts, OLDEST_PEER, *HOSTS)
    assert_nothing_is_lost(hosts, upgraded)

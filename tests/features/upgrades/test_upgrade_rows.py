"""Rows wait for the last node of 0.9.0, whose workers keep running the keys without rows."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from coterie import Cluster
from tests.features.upgrades import with_rows
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts, worker
from tests.features.upgrades.with_rows import Counter, Notes
from tests.support.processes.nodes import Node
from tests.support.releases import checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_rows_wait_for_the_last_node_and_never_reach_an_earlier_worker(tmp_path: Path) -> None:
    old = checkout("f6d49fc6", tmp_path / "old")
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, with_rows)
        for host in HOSTS:
            hosts.launch(host, old if host == "c" else Node.source)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        counter = client.actor_named("counter", Counter, key="ada")
        ada = client.actor_named("notes", Notes, key="ada")

        def wait_stuck(reason: str) -> None:
            eventually(lambda: reason in (client.actor_operator("notes").show(key="ada").get("reason") or ""), reason, within=WAIT)

        with worker(hosts, "old-1", old, "counter"), worker(hosts, "new", Node.source, "notes"):
            for text in "abc":
                ada.tell(Notes.add, text)
            wait_stuck("need version 0.10.0 on all nodes")
            assert counter.ask(Counter.add) == (1, False)
            assert counter.using(message_id="7").ask(Counter.headers) is None  # it might pass them on to an HTTP client
            hosts.deploy("c")
            assert ada.ask(Notes.add, "d")
            assert counter.ask(Counter.add) == (2, False)

        with worker(hosts, "old-2", old, "notes"):
            ada.tell(Notes.add, "e")
            wait_stuck("it has rows that version 0.9.0 can't read")
            assert not client.actor_named("notes", Notes, key="bob").ask(Notes.add, "without rows")
            client.register(Notes, name="notes", each="key")
            assert all(ada.ask(Notes.add, text) for text in "fghij")

        assert ada.rows(Notes.notes).items() == list(enumerate("abcdefghij", 1))
        assert ada.state() == 10
        assert not client.dead_letters().letters

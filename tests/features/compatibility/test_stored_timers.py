"""The timers, half-done messages and letters of version 0.8.0 continue with their ids."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.stored import cluster_from
from tests.support.waiting import eventually
from tools.make_data_dir_timers import HERE, KINDS, Account, Bank, accounts, register

pytestmark = pytest.mark.usefixtures("forked_nodes")
WAIT = 30


def ids_of_ticks(source: str, directory: Path) -> list[str]:
    """Let all stored work end, and check that each message has kept its step and its id."""
    with cluster_from(HERE, source, directory) as cluster:
        register(cluster)
        cluster.register(Bank, name="bank", each="key")
        letters = cluster.dead_letters().letters
        assert ["out of paper" in letter.reason for letter in letters] == [True, True]
        for letter in letters:
            cluster.requeue(letter.letter)
        bob = cluster.actor_named("account", Account, key="bob")
        payments = [eventually(bob.state, within=WAIT)["call"]]
        ids = []
        for account in accounts(cluster):
            eventually(lambda account=account: set(account.state() or ()) == {*KINDS, "tick", "letter"}, within=WAIT)
            state = account.state()
            payments += [state["tick"], state["letter"]]
            ids += [each for kind in KINDS for each in state[kind]]
        assert [(version, first == last) for version, first, last in payments] == [("0.8.0", True)] * 5
        assert [cluster.actor_named("bank", Bank, key=key).state() for key in ("ada tick", "ada letter", "bob call")] == [1, 1, 1]
        return ids


def test_stored_work_continues_and_its_ticks_agree_after_a_restore(directory: Path) -> None:
    upgraded = ids_of_ticks("data directory", directory / "a")
    assert len(set(upgraded)) == len(upgraded) == 2 * len(KINDS)
    assert ids_of_ticks("backup", directory / "b") == upgraded

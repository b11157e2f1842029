"""Rows that only the tables hold outlast a restore, a new replica and a recovery."""

from __future__ import annotations

import json

import pytest

from coterie import Cluster, ClusterActor, Rows, StorageError, UndecodablePayload
from coterie.state.commands import EndProcess
from tests.support.cores.hiding import hide, zero_root
from tests.support.cores.ledgers import Ledgers
from tests.support.cores.salvaging import NOW, damage
from tests.support.ports import free_address, free_entry
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.ci


class Ledger(ClusterActor[str]):
    entries = Rows[int, str]()
    booked = Rows[str, str]()

    def book(self, text: str) -> list[str]:
        self.entries.append(text)
        return [each for _, each in self.entries.items()]


@pytest.fixture
def path(tmp_path):
    ledgers = Ledgers()
    ledgers.do(EndProcess("n1", "p", NOW))
    return ledgers.store(tmp_path / "n1")


def run(*words):
    done = clusterctl(*map(str, words))
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_key_that_has_lost_a_row_waits_for_its_import_and_others_continue(path, tmp_path):
    damage(path, b"ur", b"bob-2")
    [loss] = json.loads(run("recover", path, "--alone"))["lost"]
    assert (loss["name"], loss["id"]) == ("cart", "bob") and "'entries' has lost 1 of its rows" in loss["what"]
    with Cluster(data_dir=path, hosts=[free_entry()], request_timeout=TIMEOUT) as node:
        node.register(Ledger, name="cart", each="key")
        ada, bob = (node.actor_named("cart", Ledger, key=key) for key in ("ada", "bob"))
        bob.tell(Ledger.book, "waiting")
        assert ada.ask(Ledger.book, "new") == ["ada-1", "ada-2", "new"]
        with pytest.raises(UndecodablePayload, match="damage on a disk"):
            bob.rows(Ledger.entries).get(2)

        lines = run("actors", "export", "cart", "--prefix", "bob", "--data", path)
        assert "waiting" not in lines
        (file := tmp_path / "bob.jsonl").write_text(lines.replace(',"lost":true', ""))
        run("actors", "import", "cart", file, "--overwrite", "--data", path)
        assert bob.ask(Ledger.book, "new") == ["bob-1", "bob-3", "waiting", "new"]


@pytest.mark.parametrize(("prefix", "text"), [(b"ur", b"bob-2"), (b"H", b"bob")], ids=["row", "head"])
def test_a_row_that_a_damaged_page_hides_is_not_absent(path, prefix, text):
    hide(path / "buffer", prefix, text)
    with Cluster(data_dir=path, hosts=[free_entry()], request_timeout=TIMEOUT) as node:
        ada, bob = (node.actor_named("cart", Ledger, key=key).rows(Ledger.entries) for key in ("ada", "bob"))
        assert (ada.get(2), ada.get(9)) == ("ada-2", None)
        with pytest.raises(StorageError, match="lacks a row"):
            bob.get(2)
    assert clusterctl("check", str(path)).returncode == 1


def test_a_recovery_names_a_restore_if_the_rows_and_their_copied_keys_are_unreadable(path):
    for table in ("rows 0", "copied keys 0"):
        zero_root(path / "buffer", table)
    before = (path / "buffer" / "data.mdb").read_bytes()
    done = clusterctl("recover", str(path), "--alone")
    assert done.returncode == 1 and "coterie restore" in done.stderr and "disk is full" not in done.stderr, done.stderr
    assert (path / "buffer" / "data.mdb").read_bytes() == before


def test_a_restored_node_gives_its_rows_to_a_new_replica(path, tmp_path):
    first, second = ({each: free_address() for each in ("raft_addr", "mgmt_addr", "grpc_addr", "mem_bind")} for _ in range(2))
    run("backup", path, tmp_path / "backup")
    run("restore", tmp_path / "backup", tmp_path / "a", "--id", "a", "--raft-addr", first["raft_addr"])
    with (
        Cluster(node_id="a", data_dir=tmp_path / "a", **first),
        Cluster(node_id="b", data_dir=tmp_path / "b", seeds_csv=first["mem_bind"], request_timeout=TIMEOUT, **second) as new,
    ):
        new.register(Ledger, name="cart", each="key")
        assert new.actor_named("cart", Ledger, key="ada").ask(Ledger.book, "new") == ["ada-1", "ada-2", "new"]
    run("check", tmp_path / "b")

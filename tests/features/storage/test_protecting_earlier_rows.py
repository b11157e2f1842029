"""A node gives the rows of an earlier format their copied keys, and its status shows that."""

from __future__ import annotations

import queue
from contextlib import closing

import pytest

from coterie import Cluster, StorageError
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir
from coterie.node.maintenance import protection
from coterie.proto.formats import FORMAT_12
from coterie.state.commands import EndProcess
from coterie.state.durable.commands import BEGIN_FORMAT
from tests.support.cores.hiding import hide, revive
from tests.support.cores.keys import Carts
from tests.support.cores.salvaging import NOW, History
from tests.support.planting import plant_value
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually


class IdleKeys(History):
    """Format 12 gives the head of a key no copy."""

    def before_commit(self) -> None:
        carts = Carts(lambda: self.state, self.do)
        self.do(BEGIN_FORMAT[FORMAT_12]())
        carts.join("p")
        for key in ("ada", "bob", "eve"):
            carts.send(key)
            carts.handle(key, state=b'"%s-state"' % key.encode())


@pytest.fixture
def path(tmp_path):
    history = IdleKeys()
    history.do(EndProcess("n1", "p", NOW))
    return history.store(tmp_path / "n1")


def started(path):
    return Cluster(data_dir=path, hosts=[free_entry()], request_timeout=TIMEOUT, isolation="thread")  # The patches reach only a thread.


def notice(node):
    return next((text for text in node.status().notices if "not yet protected" in text), "")


@pytest.mark.parametrize("few_rows", [0, protection.FEW_ROWS], ids=["large", "small"])
def test_the_work_pauses_on_a_low_disk_and_then_protects_an_idle_key(path, monkeypatch, few_rows):
    monkeypatch.setattr(protection, "FEW_ROWS", few_rows)
    with monkeypatch.context() as low_disk:
        low_disk.setattr(protection, "dispensable_limit", lambda directory: 0)
        with started(path) as node:
            assert "free space on its disk" in eventually(lambda: notice(node))
        with started(path) as node:
            eventually(lambda: notice(node), "a restart continues the work")
            low_disk.undo()
            eventually(lambda: not notice(node), within=60)
    assert clusterctl("check", str(path)).returncode == 0
    with closing(DataDir.open(path, "n1")) as directory, closing(LmdbBuffer.open(path / "buffer", directory.identity)) as buffer:
        assert buffer.row_tables.uncopied() is None
    hide(path / "buffer", b"H", b"bob")
    with started(path) as node, pytest.raises(StorageError, match="lacks a row"):
        node.actor_operator("cart").show(key="bob")


@pytest.mark.parametrize("few_rows", [0, protection.FEW_ROWS], ids=["large", "small"])
def test_rows_on_an_outdated_page_get_no_copies_that_would_vouch_for_them(path, monkeypatch, few_rows):
    monkeypatch.setattr(protection, "FEW_ROWS", few_rows)
    with monkeypatch.context() as low_disk:
        low_disk.setattr(protection, "dispensable_limit", lambda directory: 0)
        with started(path) as node:
            eventually(lambda: notice(node))
    revive(path / "buffer", "rows 0", lambda: plant_value(path, "n1", "count-1", b"9"))
    of_child, of_buffer, notices = [], [], queue.SimpleQueue()
    with closing(DataDir.open(path, "n1")) as directory, closing(LmdbBuffer.open(path / "buffer", directory.identity)) as buffer:
        buffer.report_damage(of_buffer.append)
        before = buffer.row_tables.uncopied()
        with closing(protection.Protection("n1", path, buffer, of_child.append, notices.put)) as work:
            work.start()
            while "It checks its files first" in (last := notices.get(timeout=TIMEOUT)):
                pass
        assert "It continues after the repair of its files" in last
        # A child process checks a large table, and the work stops before it reads a row.
        assert (bool(of_child), bool(of_buffer)) == (few_rows == 0, few_rows != 0)
        assert buffer.row_tables.uncopied() == before

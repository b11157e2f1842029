"""A repair at the start makes nothing worse."""

from __future__ import annotations

import contextlib
import errno

import pytest

from coterie import StorageError
from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.format import pack_topic, unpack_topic
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.disk.lmdb_env import seal, unseal
from coterie.actors.maintenance.repair import drop_old_copies, open_stores
from coterie.actors.maintenance.stores import note_crash, note_damage
from tests.support.cores.salvaging import damage
from tests.support.cores.stored import SERVERS, change, make, rows


@contextlib.contextmanager
def started(path, ask_peers=lambda voters, needed: ""):
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(contextlib.closing(DataDir.open(path, "n1")))
        yield open_stores(directory, path / "buffer", lambda store: stack.callback(store.close), ask_peers)


def start(*arguments):
    with started(*arguments) as opened:
        return opened


@pytest.fixture
def path(tmp_path, monkeypatch):
    """A node that can run with its damaged buffer."""
    monkeypatch.setattr("sys.frozen", True, raising=False)  # no child processes
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    with started(path) as opened:
        opened.stores.buffer.write(BufferWrite(batches=[StoredBatch("late", 1, 9, 35, b"records")], cursors={"late": 4}))
    damage(path, b"", table="batches")
    note_damage(path, path / "buffer")
    return path


def test_a_repair_names_unhandled_records_and_keeps_their_copy(path):
    assert "'late' 4..9" in start(path).repair
    (copy,) = path.glob("buffer.damaged-*")
    (path / "buffer.damaged-9999").mkdir()
    drop_old_copies(path / "buffer")
    assert (copy / "data.mdb").exists()


def test_a_node_without_handlers_has_no_unhandled_records(path):
    for key, value in rows(path, "buffer", "topics"):
        number, topic = unpack_topic(unseal(key, value))
        change(path, "buffer", "topics", key, seal(key, pack_topic(number, topic._replace(cursor=0))))
    assert "unhandled" not in start(path).repair


def test_a_failed_repair_only_stops_a_node_that_needs_it(path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EACCES, "Permission denied")

    monkeypatch.setattr("coterie.actors.raft.recovery.move_aside", refuse)
    for _ in range(2):
        opened = start(path)
        assert list(opened.damage) == ["replication buffer"]
        assert "Permission denied" in opened.failure
    note_damage(path, path / "buffer", stopped=True)
    with pytest.raises(StorageError, match=r"buffer is damaged.*Permission denied"):
        start(path)


@pytest.mark.parametrize(("table", "voters"), [("log", [server.id for server in SERVERS.voters()]), ("configurations", None)])
def test_a_damaged_log_tells_the_voters_if_its_configurations_are_intact(path, table, voters):
    damage(path, b"", table=table, part="raft")
    note_damage(path, path / "raft", stopped=True)
    with pytest.raises(StorageError) as raised:
        start(path, lambda voters, needed: f"of {voters}")
    assert str(raised.value).endswith(f"because of {voters}")


def test_only_a_second_crash_stops_a_node_that_serves_around_damage(path):
    note_crash(path, path / "buffer")
    assert start(path, lambda *_: "it is alone").damage
    note_crash(path, path / "buffer")
    with pytest.raises(StorageError, match="it is alone"):
        start(path, lambda *_: "it is alone")

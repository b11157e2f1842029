"""A repair at the start makes nothing worse."""

from __future__ import annotations

import contextlib
import errno
import shutil

import pytest

from coterie import StorageError
from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.format import pack_topic, unpack_topic
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.disk.lmdb_format import seal, unseal
from coterie.node.maintenance.repair import drop_old_copies, open_stores
from coterie.node.maintenance.stores import note_crash, note_damage
from tests.support.cores.salvaging import damage
from tests.support.cores.stored import SERVERS, change, make, rows


@contextlib.contextmanager
def started(path, ask_peers=lambda voters, needed: "", reserve=0):
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(contextlib.closing(DataDir.open(path, "n1")))
        yield open_stores(directory, path / "buffer", lambda store: stack.callback(store.close), ask_peers, reserve)


def start(*arguments, **options):
    with started(*arguments, **options) as opened:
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


def leave_free(monkeypatch, path, parts, more):
    """Leave room for copies of these stores and `more` bytes, on a large disk."""
    size = sum((path / part / "data.mdb").stat().st_blocks * 512 for part in parts)
    usage = shutil.disk_usage(path)._replace(total=1 << 40, free=size + more)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)


@pytest.mark.parametrize(("reserve", "kept_free"), [(0, 64 << 20), (256 << 20, 256 << 20)])
def test_a_voter_gives_up_its_files_only_with_room_for_new_ones_and_the_reserve(path, monkeypatch, reserve, kept_free):
    leave_free(monkeypatch, path, ["buffer", "raft"], kept_free - 1)
    with started(path, reserve=reserve) as opened:
        assert (opened.stores.log.last_index, opened.stores.log.doubt(), opened.stores.buffer.applied[0]) == (40, None, 35)
    note_damage(path, path / "buffer", stopped=True)
    with pytest.raises(StorageError, match=r"The files stay in place.*disk_reserve; free 1 MiB"):
        start(path, reserve=reserve)
    leave_free(monkeypatch, path, ["buffer", "raft"], kept_free)
    assert "from the leader" in start(path, reserve=reserve).repair


@pytest.mark.parametrize(("part", "table"), [("raft", "log"), ("buffer", "batches")])
def test_a_repair_from_its_own_files_uses_the_reserve_only_if_the_node_cannot_run(tmp_path, monkeypatch, part, table):
    monkeypatch.setattr("sys.frozen", True, raising=False)
    path = make(tmp_path / "n1", last=40, applied=35, compacted=0)
    damage(path, b"", table=table, part=part)
    note_damage(path, path / part)
    leave_free(monkeypatch, path, [part], 1 << 20)
    assert start(path, reserve=256 << 20).damage
    assert not list(path.glob("*.damaged-*"))
    note_damage(path, path / part, stopped=True)
    assert start(path, reserve=256 << 20).repair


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
        assert not list(path.glob("*.new"))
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

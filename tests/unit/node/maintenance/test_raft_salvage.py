"""Repairing a damaged log or buffer."""

from __future__ import annotations

import contextlib
import json
import shutil
from pathlib import Path

import pytest

from coterie import StorageError
from coterie.actors.disk.data_dir import DAMAGE_FILE, DataDir
from coterie.actors.disk.lmdb_format import META, Damaged
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import Doubt, HardState
from coterie.actors.raft.log_format import KEY_HARD_STATE, index_key
from coterie.actors.raft.recovery import finish_salvage, salvage
from coterie.node.maintenance.repair import NO_PEERS, open_stores
from coterie.node.maintenance.stores import note_damage
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import CONFIGURATION, Configuration, LogEntry
from tests.support.cores.stored import SERVERS, TERM, change, entries, make, rows


@pytest.fixture(autouse=True)
def without_children(monkeypatch):
    """Repair as a frozen application does, which is faster."""
    monkeypatch.setattr("sys.frozen", True, raising=False)


@contextlib.contextmanager
def opened(path: Path, obstacle: str = NO_PEERS):
    directory = DataDir.open(path, "n1")
    closing = [directory]
    try:
        stores = open_stores(directory, directory.buffer_path(), closing.append, lambda voters, needed: obstacle).stores
        yield stores
    finally:
        for one in reversed(closing):
            one.close()


def flip(path: Path, index: int) -> None:
    value = dict(rows(path, "raft", "log"))[index_key(index)]
    change(path, "raft", "log", index_key(index), value[:-1] + bytes((value[-1] ^ 1,)))


def report_damage(path: Path, part: str = "raft") -> None:
    note_damage(path, path / part, stopped=True)


def aside(path: Path, part: str) -> list[Path]:
    return sorted(path.glob(f"{part}.damaged-*"))


def test_damaged_last_entry_is_dropped_and_the_rest_kept(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    flip(path, 40)
    damaged = (path / "raft" / "data.mdb").read_bytes()
    with opened(path) as (log, buffer):
        assert (log.first_index, log.last_index, log.hard_state()) == (11, 39, HardState(TERM, "n1"))
        assert log.entries(11, 39, 1 << 30) == entries(11, 39)
        assert log.configuration() == (1, SERVERS)
        assert log.doubt() == Doubt(40, TERM)
        assert buffer.load().applied[0] == 35
    (kept,) = aside(path, "raft")
    assert (kept / "data.mdb").read_bytes() == damaged, "the damaged file must be moved unchanged"
    with opened(path) as (log, _):
        assert log.doubt() == Doubt(40, TERM), "the doubt must survive a restart"
        log.append([entries(40, 40)[0]])
        log.settle()
    with opened(path) as (log, _):
        assert log.doubt() is None
        assert log.last_index == 40
    assert len(aside(path, "raft")) == 1


def test_damage_below_the_applied_index_costs_nothing(tmp_path):
    """A start reads the whole log only after an earlier run has reported damage."""
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    flip(path, 20)
    with opened(path) as (log, _):
        with pytest.raises(Damaged) as caught:
            log.entries(11, 40, 1 << 30)
        assert caught.value.path == path / "raft"
    note_damage(path, caught.value.path)
    assert json.loads((path / DAMAGE_FILE).read_bytes()) == [str(path / "raft")]
    with opened(path) as (log, _):
        assert (log.first_index, log.last_index, log.doubt()) == (36, 40, None)
        assert log.term(35) == entries(35, 35)[0].term
        assert log.entries(36, 40, 1 << 30) == entries(36, 40)
        assert log.configuration() == (1, SERVERS)
    assert not (path / DAMAGE_FILE).exists()


def test_damage_above_and_below_the_applied_index_is_repaired(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    flip(path, 20)
    flip(path, 38)
    report_damage(path)
    with opened(path) as (log, _):
        assert (log.first_index, log.last_index, log.doubt()) == (36, 37, Doubt(40, TERM))


def test_false_report_of_damage_changes_nothing(tmp_path):
    path = make(tmp_path / "n1")
    report_damage(path)
    report_damage(path, "buffer")
    before = rows(path, "raft", "log"), rows(path, "buffer", "batches")
    with opened(path) as (log, _):
        assert log.doubt() is None
    assert (rows(path, "raft", "log"), rows(path, "buffer", "batches")) == before
    assert not aside(path, "raft") and not aside(path, "buffer") and not (path / DAMAGE_FILE).exists()


@pytest.mark.parametrize("key", [KEY_HARD_STATE, b"start", b"node_id"])
def test_log_with_a_damaged_vote_or_identity_is_refused_unchanged(tmp_path, key):
    path = make(tmp_path / "n1")
    value = dict(rows(path, "raft", META))[key]
    change(path, "raft", META, key, value[:-1] + bytes((value[-1] ^ 1,)))
    before = (path / "raft" / "data.mdb").read_bytes()
    with pytest.raises(StorageError, match="coterie check"), opened(path):
        pass
    assert (path / "raft" / "data.mdb").read_bytes() == before
    assert not aside(path, "raft")


def test_log_that_may_lack_its_last_transaction_is_refused_unchanged(tmp_path):
    """With this flipped bit, LMDB would open the previous state."""
    path = make(tmp_path / "n1")
    file = path / "raft" / "data.mdb"
    data = bytearray(file.read_bytes())
    older = min(144, 4096 + 144, key=lambda at: int.from_bytes(data[at : at + 8], "little"))
    data[older + 2] ^= 1
    file.write_bytes(data)
    with (
        pytest.raises(StorageError, match=r"last transaction may be missing(.|\n)*remove this server from the quorum") as raised,
        opened(path),
    ):
        pass
    assert str(raised.value).count("and the others have a quorum") == 1
    assert file.read_bytes() == data
    assert not aside(path, "raft")


def test_single_voter_that_lost_entries_stays_down(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    alone = LogEntry(36, TERM, CONFIGURATION, encode_configuration(Configuration(SERVERS.servers[:1])))
    directory = DataDir.open(path, "n1")
    log = LmdbLog.open(directory.raft_path, directory.identity)
    log.append([alone, *entries(37, 40)], truncate_from=36)
    log.close()
    directory.close()
    flip(path, 40)
    with pytest.raises(StorageError, match=r"the only voter(.|\n)*coterie check(.|\n)*coterie recover"), opened(path):
        pass
    assert not aside(path, "raft")


def test_log_ends_at_a_missing_entry(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    change(path, "raft", "log", index_key(37), None)
    with opened(path) as (log, _):
        assert (log.last_index, log.doubt()) == (36, Doubt(40, TERM))


def test_interrupted_repair_is_finished_at_the_next_start(tmp_path, monkeypatch):
    path = make(tmp_path / "n1", last=40, applied=35)
    flip(path, 40)
    directory = DataDir.open(path, "n1")
    real = Path.rename

    def dies(self, target):
        if self.name == "raft.new":
            raise KeyboardInterrupt
        return real(self, target)

    monkeypatch.setattr(Path, "rename", dies)
    with pytest.raises(KeyboardInterrupt):
        salvage(directory.raft_path, directory.identity, (35, 4))
    monkeypatch.undo()
    directory.close()
    assert not (path / "raft").exists()
    with opened(path) as (log, _):
        assert (log.last_index, log.doubt()) == (39, Doubt(40, TERM))
    finish_salvage(path / "raft")  # does nothing
    assert (path / "raft").exists()


def test_damaged_buffer_is_rebuilt_from_the_log_and_keeps_its_cursors(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=0)
    key, value = rows(path, "buffer", "batches")[3]
    change(path, "buffer", "batches", key, value[:-1] + bytes((value[-1] ^ 1,)))
    report_damage(path, "buffer")
    with opened(path) as (log, buffer):
        state = buffer.load()
        assert (state.applied, state.topics["orders"].cursor, state.topics["orders"].next_seq) == ((0, 0), 32, 0)
        assert (log.first_index, log.last_index, log.doubt()) == (1, 40, None), "the log has all records"
    assert len(aside(path, "buffer")) == 1 and not aside(path, "raft")


def test_damaged_buffer_with_a_compacted_log_waits_for_a_snapshot(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    key, value = rows(path, "buffer", "batches")[3]
    change(path, "buffer", "batches", key, value[:-1] + bytes((value[-1] ^ 1,)))
    report_damage(path, "buffer")
    with opened(path, obstacle="") as (log, buffer):
        assert buffer.load().applied == (0, 0)
        assert (log.first_index, log.last_index, log.hard_state(), log.doubt()) == (1, 0, HardState(TERM, "n1"), Doubt(40, TERM))
    assert len(aside(path, "buffer")) == 1 and len(aside(path, "raft")) == 1


def test_log_with_an_invalid_key_is_replaced(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    change(path, "raft", "log", b"odd", b"x")
    with opened(path) as (log, _):
        assert (log.first_index, log.last_index, log.doubt()) == (11, 40, Doubt(0, TERM))
    assert len(aside(path, "raft")) == 1


@pytest.fixture
def damaged_buffer(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    key, value = rows(path, "buffer", "batches")[3]
    change(path, "buffer", "batches", key, value[:-1] + bytes((value[-1] ^ 1,)))
    note_damage(path, path / "buffer")
    return path


def test_a_buffer_that_nobody_can_replace_stays_in_place(damaged_buffer):
    with opened(damaged_buffer, "the others are down") as (log, buffer):
        assert (log.last_index, buffer.applied[0]) == (40, 35)
    report_damage(damaged_buffer, "buffer")
    with pytest.raises(StorageError, match="the others are down"), opened(damaged_buffer, "the others are down"):
        pass
    assert not aside(damaged_buffer, "*")


def test_a_buffer_stays_without_room_for_a_second_one(damaged_buffer, monkeypatch):
    full = shutil.disk_usage(damaged_buffer)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full)
    with opened(damaged_buffer, "") as (_, buffer):
        assert buffer.applied[0] == 35


@pytest.mark.parametrize("name", ["raft", "raft.new", "buffer", "buffer.new"])
def test_a_crash_at_any_rename_of_a_repair_loses_neither_cursors_nor_the_vote(damaged_buffer, monkeypatch, name):
    real = Path.rename

    def dies(self, target):
        if self.name == name:
            raise KeyboardInterrupt
        return real(self, target)

    monkeypatch.setattr(Path, "rename", dies)
    with pytest.raises(KeyboardInterrupt), opened(damaged_buffer, ""):
        pass
    monkeypatch.setattr(Path, "rename", real)
    with opened(damaged_buffer, "") as (log, buffer):
        assert (buffer.applied, buffer.load().topics["orders"].cursor) == ((0, 0), 32)
        assert (log.last_index, log.hard_state(), log.doubt()) == (0, HardState(TERM, "n1"), Doubt(40, TERM))
    assert len(aside(damaged_buffer, "buffer")) == 1


@pytest.mark.parametrize("name", ["raft", "buffer", "buffer.new"])
def test_the_next_start_finishes_an_interrupted_repair_of_both_files(damaged_buffer, monkeypatch, name):
    real = Path.rename

    def dies(self, target):
        if self.name == name:
            raise KeyboardInterrupt
        return real(self, target)

    flip(damaged_buffer, 38)
    monkeypatch.setattr(Path, "rename", dies)
    with pytest.raises(KeyboardInterrupt), opened(damaged_buffer, ""):
        pass
    monkeypatch.setattr(Path, "rename", real)
    with pytest.raises(StorageError, match="the others are down"), opened(damaged_buffer, "the others are down"):
        pass
    with opened(damaged_buffer, "") as (log, buffer):
        assert (log.last_index, buffer.applied, buffer.load().topics["orders"].cursor) == (0, (0, 0), 32)


@pytest.mark.parametrize("log_is_damaged", [False, True])
def test_a_repair_leaves_linked_stores_on_their_disk(tmp_path, damaged_buffer, log_is_damaged):
    if log_is_damaged:
        flip(damaged_buffer, 38)
    (disk := tmp_path / "disk").mkdir()
    for part in ("raft", "buffer"):
        (damaged_buffer / part).symlink_to((damaged_buffer / part).rename(disk / part))
    with opened(damaged_buffer, "") as (log, buffer):
        assert (log.last_index, buffer.applied) == (0, (0, 0))
    for part in ("raft", "buffer"):
        assert ((damaged_buffer / part).resolve(), len(aside(disk, part))) == (disk / part, 1)


@pytest.mark.parametrize("linked", [False, True])
def test_a_start_succeeds_after_a_kill_behind_the_last_rename(tmp_path, damaged_buffer, monkeypatch, linked):
    real = Path.rename

    def dies(self, target):
        real(self, target)
        if self.name == "raft":
            raise KeyboardInterrupt

    disk = damaged_buffer
    if linked:
        (disk := tmp_path / "disk").mkdir()
        (damaged_buffer / "raft").symlink_to((damaged_buffer / "raft").rename(disk / "raft"))
    shutil.copytree(disk / "raft", disk / "raft.new")  # from an earlier attempt, so it does not fit the new buffer
    flip(damaged_buffer, 38)
    monkeypatch.setattr(Path, "rename", dies)
    with pytest.raises(KeyboardInterrupt), opened(damaged_buffer, ""):
        pass
    monkeypatch.setattr(Path, "rename", real)
    with opened(damaged_buffer, "") as (log, buffer):
        assert (log.last_index, buffer.applied, buffer.load().topics["orders"].cursor) == (0, (0, 0), 32)
    assert (disk / "raft/data.mdb").exists()


def test_a_link_to_a_missing_disk_gets_no_new_log(tmp_path):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    note_damage(path, path / "raft")
    (disk := tmp_path / "disk").mkdir()
    shutil.rmtree(path / "raft")
    (path / "raft").symlink_to(disk / "raft")
    with pytest.raises(StorageError), opened(path, ""):
        pass
    assert not list(disk.iterdir())


@pytest.mark.parametrize("part", ["raft", "buffer"])
@pytest.mark.parametrize("content", [b"", bytes(8192)], ids=["empty", "zeros"])
def test_an_unreadable_file_is_replaced_if_the_others_can_do_that(tmp_path, part, content):
    path = make(tmp_path / "n1", last=40, applied=35, compacted=10)
    (path / part / "data.mdb").write_bytes(content)
    with opened(path, "") as (log, buffer):
        assert (log.last_index, buffer.applied) == (0, (0, 0))
    assert len(aside(path, part)) == 1

"""Backups: taking, verifying and restoring them."""

from __future__ import annotations

import io
import os
import random
import shutil
from pathlib import Path

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir, read_node
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import FORCED_TERMS, HardState
from coterie.actors.raft.recovery import check_start, finish_installation
from coterie.node.maintenance.backup import Verified, restore, take, verify
from coterie.node.maintenance.check import inspect
from coterie.proto import backup, frames
from coterie.proto.errors import WireError
from coterie.proto.raft_messages import CONFIGURATION, NONVOTER, Configuration, LogEntry, Server
from tests.support.cores.stored import SERVERS, TERM, change, entries, fingerprints, make, rows

ALONE = Configuration((Server("new", "127.0.0.1:9600"),))


def silent(part: str, done: int, total: int) -> None:
    pass


def taken(path: Path, to: Path) -> Verified:
    with to.open("xb") as out:
        take(path, None, out, silent)
    return verify(io.BytesIO(to.read_bytes()))


def test_backup_contains_the_buffer_and_the_later_log_entries(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    before = fingerprints(path)
    verified = taken(path, tmp_path / "b")
    header = verified.header
    assert fingerprints(path) == before
    assert (header.node_id, header.online, header.term, header.applied, header.last) == ("n1", False, TERM, (35, 4), (40, 4))
    assert (header.configuration_index, header.configuration, header.cursors) == (1, SERVERS, {"orders": 32})
    assert list(verified.source.entries()) == entries(36, 40)
    assert (verified.records, verified.entries, len(verified.content.ids)) == (33, 5, 6)


def test_restore_keeps_records_sequence_numbers_and_message_ids(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    verified = taken(path, tmp_path / "b")
    made = restore(verified, tmp_path / "new", None, "new", ALONE)
    assert (made.first_index, made.last_index, made.term) == (36, 41, TERM + FORCED_TERMS)
    seen = inspect(tmp_path / "new")
    assert seen.damage == 0 and seen.log is not None and seen.buffer is not None
    held = DataDir.open(tmp_path / "new", "new")
    log = LmdbLog.open(held.raft_path, held.identity)
    buffer = LmdbBuffer.open(held.buffer_path(), held.identity)
    old = LmdbBuffer.open_read_only(path / "buffer", read_node(path)[0])
    try:
        assert log.entries(36, 40, 1 << 30) == entries(36, 40)
        assert log.configuration() == (41, ALONE) and log.hard_state() == HardState(TERM + 2 * FORCED_TERMS, "new")
        assert not finish_installation(log, buffer.mark()), "the next start has nothing to mend"
        check_start(log, buffer.load().applied)
        assert buffer.load() == old.load()
        assert buffer.read("orders", 6, 1 << 30, 1000) == old.read("orders", 6, 1 << 30, 1000)
    finally:
        for store in (log, buffer, old, held):
            store.close()


def test_restore_without_cursors_delivers_from_the_first_record(tmp_path: Path) -> None:
    verified = taken(make(tmp_path / "n1"), tmp_path / "b")
    restore(verified, tmp_path / "new", None, "new", ALONE, keep_cursors=False)
    seen = inspect(tmp_path / "new")
    assert seen.buffer is not None
    assert (seen.buffer.topics["orders"].cursor, seen.buffer.topics["orders"].next_seq) == (1, 34)


def test_restored_handler_gets_the_first_new_records(tmp_path: Path) -> None:
    """The handler of a running node may be ahead of the snapshot in its backup."""
    source = taken(make(tmp_path / "n1", last=35), tmp_path / "b").source
    ahead = attrs.evolve(source.header, cursors={"orders": 36, "new": 3})
    verified = verify(io.BytesIO(b"".join(backup.frames(ahead, source.snapshot()))))  # type: ignore[arg-type]
    restore(verified, tmp_path / "new", None, "new", ALONE)
    seen = inspect(tmp_path / "new")
    assert seen.buffer is not None
    assert {name: topic.cursor for name, topic in seen.buffer.topics.items()} == {"orders": 34, "new": 1}


def test_restoring_on_several_servers_gives_them_the_same_log(tmp_path: Path) -> None:
    verified = taken(make(tmp_path / "n1"), tmp_path / "backup")
    several = Configuration((Server("a", "a:1"), Server("b", "b:1"), Server("c", "c:1", NONVOTER)))
    logs = []
    for name in "abc":
        restore(verified, tmp_path / name, tmp_path / f"{name}-buffer", name, several)
        logs.append([rows(tmp_path / name, "raft", table) for table in ("log", "configurations")])
        seen = inspect(tmp_path / name, tmp_path / f"{name}-buffer")
        assert seen.damage == 0 and seen.log is not None
        assert seen.log.hard_state.voted_for == ""
    assert logs[0] == logs[1] == logs[2]


def test_backup_works_with_an_empty_log_tail_and_with_an_uncompacted_log(tmp_path: Path) -> None:
    for name, last, applied, compacted in (("whole", 40, 40, 40), ("young", 12, 12, 0)):
        verified = taken(make(tmp_path / name, last=last, applied=applied, compacted=compacted), tmp_path / f"{name}.backup")
        assert (verified.header.applied[0], verified.entries) == (last, 0)
        assert restore(verified, tmp_path / f"{name}-new", None, "new", ALONE).last_index == last + 1


def test_backup_refuses_a_partly_installed_snapshot(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    buffer = LmdbBuffer.open(path / "buffer", read_node(path)[0])
    buffer.write(BufferWrite(reached={"orders": 34}))
    buffer.close()
    with pytest.raises(StorageError, match="only partly installed"):
        taken(path, tmp_path / "b")


def test_restore_refuses_a_directory_with_files_and_backup_a_damaged_one(tmp_path: Path) -> None:
    path = make(tmp_path / "n1")
    verified = taken(path, tmp_path / "b")
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "mine").touch()
    for where, buffer in ((path, None), (tmp_path / "full", None), (tmp_path / "new", tmp_path / "full")):
        with pytest.raises(StorageError, match="is not empty"):
            restore(verified, where, buffer, "new", ALONE)
    assert [entry.name for entry in (tmp_path / "full").iterdir()] == ["mine"]
    assert {entry.name for entry in (tmp_path / "new").iterdir()} <= {"LOCK"}, "a failed restore must leave no files"
    key, value = rows(path, "buffer", "batches")[3]
    change(path, "buffer", "batches", key, value[:-1] + b"?")
    with pytest.raises(StorageError, match="is damaged"), (tmp_path / "c").open("xb") as out:
        take(path, None, out, silent)
    held = DataDir.open(path, "n1")
    with pytest.raises(StorageError, match="in use"), (tmp_path / "d").open("xb") as out:
        take(path, None, out, silent)
    held.close()


def test_buffer_is_restored_to_the_top_directory_of_a_disk(tmp_path: Path) -> None:
    (tmp_path / "disk" / "lost+found").mkdir(parents=True)
    restore(taken(make(tmp_path / "n1"), tmp_path / "b"), tmp_path / "new", tmp_path / "disk", "new", ALONE)
    assert inspect(tmp_path / "new", tmp_path / "disk").damage == 0


@pytest.mark.parametrize("where", ["node", "node/new/n1"])
def test_files_restored_by_root_belong_to_the_owner_of_the_directory(tmp_path: Path, where: str) -> None:
    owner = 12345 if os.geteuid() == 0 else os.geteuid()
    home = tmp_path / "node"
    home.mkdir()
    os.chown(home, owner, -1)
    restore(taken(make(tmp_path / "old"), tmp_path / "b"), tmp_path / where, home / "buffers/n1" if where != "node" else None, "new", ALONE)
    made = sorted(home.rglob("*"))
    assert {"LOCK", "node.json", "data.mdb"} <= {path.name for path in made}
    assert {path: path.stat().st_uid for path in made} == dict.fromkeys(made, owner)


def test_interrupted_restore_leaves_no_valid_data_directory(tmp_path: Path) -> None:
    restore(taken(make(tmp_path / "n1"), tmp_path / "b"), tmp_path / "new", None, "new", ALONE)
    (tmp_path / "new" / "node.json").unlink()
    with pytest.raises(StorageError, match="contains other files"):
        DataDir.open(tmp_path / "new", "new")


@pytest.fixture(scope="module")
def content(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    directory = tmp_path_factory.mktemp("content")
    taken(make(directory / "n1"), directory / "b")
    return (directory / "b").read_bytes()


def test_verify_finds_every_flipped_bit_and_every_truncation(content: bytes) -> None:
    verify(io.BytesIO(content))
    chance = random.Random(1)
    for at in [*range(120), *chance.sample(range(len(content)), 150), len(content) - 1]:
        changed = bytearray(content)
        changed[at] ^= 1 << chance.randrange(8)
        with pytest.raises(WireError):
            verify(io.BytesIO(bytes(changed)))
    for end in chance.sample(range(len(content)), 60):
        with pytest.raises(WireError):
            verify(io.BytesIO(content[:end]))
    with pytest.raises(WireError, match="there is data after its end"):
        verify(io.BytesIO(content + b"x"))


def framed(*bodies: list[object]) -> io.BytesIO:
    return io.BytesIO(backup.MAGIC + b"".join(frames.encode_frame(*body) for body in bodies))


HEADER = {
    "node_id": "n1",
    "created": "2026-01-01T00:00:00+00:00",
    "version": "1",
    "online": True,
    "term": 3,
    "applied": [5, 2],
    "last": [5, 2],
    "configuration_index": 1,
    "configuration": [["n1", "n1:1", 0]],
    "cursors": {"t": 4},
}


@pytest.mark.parametrize(
    ("bodies", "expected"),
    [
        ([[2, b"x"]], "is not allowed at this position"),
        ([[1, HEADER], [3, []]], "is not allowed at this position"),
        ([[1, HEADER], [2, b""], [7, 1]], "which this version does not know"),
        ([[1, HEADER], [2, b""], [9, 3]], "it contains only 2 of 3 frames"),
        ([[1, {**HEADER, "term": "3"}]], "term='3' in the header is not of type int"),
        ([[1, {**HEADER, "applied": [5]}]], "applied="),
        ([[1, {**HEADER, "configuration": [["n1", 5, 0]]}]], "the configuration in the header"),
        ([[1, {**HEADER, "cursors": {"t": None}}]], "the cursors in the header"),
        ([[1]], "is malformed"),
        ([[[1], HEADER]], "is malformed"),
    ],
)
def test_malformed_backup_is_refused_with_the_reason(bodies: list[list[object]], expected: str) -> None:
    with pytest.raises(WireError, match=expected):
        backup.scan(framed(*bodies))


def test_unknown_header_keys_are_ignored() -> None:
    found = backup.scan(framed([1, {**HEADER, "more": 1}], [2, b"abc"], [2, b"de"], [9, 3]))
    assert found.header.configuration == Configuration((Server("n1", "n1:1"),))
    snapshot = found.snapshot()
    assert snapshot.read(4) == b"abcd" and snapshot.read() == b"e"
    snapshot.seek(0)
    assert snapshot.read() == b"abcde"


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_wire_error(garbage: bytes) -> None:
    for stream in (io.BytesIO(garbage), io.BytesIO(backup.MAGIC + garbage)):
        with pytest.raises(WireError):
            backup.scan(stream)


def test_verify_refuses_parts_that_contradict_each_other(tmp_path: Path, content: bytes) -> None:
    whole = backup.scan(io.BytesIO(content))
    snapshot = whole.snapshot().read()
    tail = list(whole.entries())
    header = whole.header

    def made(header: backup.BackupHeader, tail: list[LogEntry]) -> io.BytesIO:
        return io.BytesIO(b"".join(backup.frames(header, io.BytesIO(snapshot), tail)))

    verify(made(header, tail))
    odd = LogEntry(40, 4, 9, b"")
    old = LogEntry(40, 1, CONFIGURATION, b"")
    for changed, entries_, expected in (
        (attrs.evolve(header, applied=(30, 3)), tail, "its snapshot ends at"),
        (attrs.evolve(header, last=(41, 4)), tail, "its entries end at"),
        (header, tail[1:], "entry 37 of term 4"),
        (header, [*tail[:-1], odd], "kind 9 cannot follow"),
        (header, [*tail[:-1], old], "of term 1 and kind 5 cannot follow"),
    ):
        with pytest.raises(WireError, match=expected):
            verify(made(changed, entries_))
    shutil.rmtree(tmp_path)

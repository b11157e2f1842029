"""Snapshots, fetches and maintenance keep the rows of the shared state whole."""

import io
import os
import shutil
import sys
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from coterie.actors import reserve
from coterie.actors.buffer import snapshots
from coterie.actors.buffer.contract import BufferWrite, NewState, RetentionPolicy, StateHead, TopicLimits
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import CommandsDone, MakeSafe
from coterie.actors.buffer.snapshot_process import write_in_child
from coterie.actors.buffer.snapshots import StateTransfer, check, restore
from coterie.actors.buffer.writer import BufferWriter
from coterie.actors.disk.data_dir import DataDir, read_node
from coterie.actors.disk.lmdb_format import COPY_FILE, DATA_FILE
from coterie.actors.errors import DiskFull, Overloaded, StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.actors.state_file import StateFile
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.compact import compact
from coterie.node.maintenance.repair import open_stores
from coterie.node.maintenance.stores import note_damage
from coterie.node.peers import StateFetch
from coterie.proto import snapshot
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import decode_block, row_blocks
from coterie.proto.errors import WireError
from coterie.proto.frames import encode_frame
from tests.support.cores.buffers import ME, all_batches, batch, everything, full, install, later, snapshot_of, state_of
from tests.support.cores.stored import make
from tests.support.waiting import eventually

ROWS = [(b"%05d" % n, b"v" * (n % 200)) for n in range(9000)]
OLD = [(b"old", b"an old value")]
BLOCK = next(row_blocks([]))


@pytest.fixture
def disk(tmp_path):
    with closing(LmdbBuffer.open(tmp_path / "buffer", ME, 1 << 20)) as buffer:
        yield buffer


def keep(buffer, index, rows):
    with closing(buffer.new_storage()) as storage:
        storage.fill(rows)
        buffer.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(index, index, 1, len(BLOCK)), [BLOCK], storage)}))
    return buffer


def holding(buffer, index, rows):
    buffer.write(BufferWrite([batch(STATE_TOPIC, index, 1, index)], restart={STATE_TOPIC: index}, applied=(index, 1)))
    return keep(buffer, index, rows)


def rows_of(buffer, index):
    with closing(buffer.open_storage(index)) as storage:
        return everything(storage)


def leave_only_the_reserve(monkeypatch, path):
    monkeypatch.setitem(reserve._wanted, path, 1 << 20)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_frsize=1, f_bavail=1 << 20, f_blocks=1 << 30))


def taken(buffer):
    StateTransfer("n1", buffer, buffer.path, lambda: False).take(False, reply := LightFuture())
    return reply.get(timeout=60)


@pytest.mark.parametrize("arriving", [False, True])
@pytest.mark.parametrize("rows", [[], ROWS, [(b"large", bytes(17 << 20))]], ids=["none", "many", "large"])
def test_a_snapshot_replaces_the_rows(disk, rows, arriving):
    install(holding(disk, 1, OLD), holding(MemoryBuffer(), 5, rows), arriving)
    install(third := MemoryBuffer(), disk, arriving)
    assert rows_of(disk, 5) == rows_of(third, 5) == rows


@pytest.mark.parametrize("arriving", [False, True])
def test_a_follower_without_room_keeps_its_state_and_commands(disk, arriving, monkeypatch):
    holding(disk, 1, OLD)
    leave_only_the_reserve(monkeypatch, disk.path)
    with pytest.raises(DiskFull, match="no room for a second copy"):
        install(disk, holding(MemoryBuffer(), 5, ROWS), arriving)
    assert (disk.applied, rows_of(disk, 1), disk.state(STATE_TOPIC).first_seq) == ((1, 1), OLD, 1)
    install(disk, holding(MemoryBuffer(), 6, ROWS[:9]), arriving)
    assert rows_of(disk, 6) == ROWS[:9]


def test_a_snapshot_ends_a_fetch(disk):
    fetched = disk.new_storage(yields=True)
    fetched.fill(ROWS)
    install(disk, holding(MemoryBuffer(), 5, OLD), False)
    with pytest.raises(StorageError, match="closed"):
        fetched.fill([(b"z", b"")])
    with pytest.raises(ValueError, match="closed"):
        disk.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(6, 6, 1, len(BLOCK)), [BLOCK], fetched)}))
    assert rows_of(disk, 5) == OLD


@pytest.mark.parametrize("arriving", [False, True])
def test_a_stream_may_have_passed_the_snapshot_by_more_than_the_retention(disk, arriving):
    disk.write(BufferWrite([batch("a", 100, 3, 50)]))
    install(disk, full(MemoryBuffer()), arriving)
    assert state_of(disk) == state_of(full(MemoryBuffer()))


def test_only_a_small_state_file_may_use_the_reserve(tmp_path, monkeypatch):
    leave_only_the_reserve(monkeypatch, tmp_path)
    StateFile(tmp_path, blocks=[bytes(100_000)]).close()
    with pytest.raises(OSError, match="disk_reserve"):
        StateFile(tmp_path, blocks=[bytes(100_000)] * 2)


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 2, 3), (0, 2, 1, 3), (0, 0, 1, 2, 3)])
def test_missing_or_misplaced_rows_are_refused(order):
    *frames, _ = snapshot.read(snapshot_of(holding(MemoryBuffer(), 5, ROWS)))
    frames[3:7] = [frames[3 + at] for at in order]
    content = b"".join(encode_frame(kind, *values) for kind, values in [*frames, (snapshot.END, [len(frames)])])
    with pytest.raises(WireError, match="rows of the shared state"):
        check(io.BytesIO(snapshot.MAGIC + content))


def test_a_restore_in_steps_may_fail_at_each_of_them(monkeypatch):
    monkeypatch.setattr(snapshots, "AT_ONCE_BYTES", 0)
    monkeypatch.setattr(snapshots, "STEP_BYTES", 1)

    class Failing(MemoryBuffer):
        left = -1

        def write(self, change):
            self.left -= 1
            if not self.left:
                raise DiskFull("full")
            return super().write(change)

    content = check(stream := snapshot_of(later()))
    for step in range(1, 13):
        before = state_of(buffer := full(Failing()))
        buffer.left = step
        with pytest.raises(DiskFull):
            restore(buffer, stream, content, b"m")
        assert state_of(buffer) == before
        restore(buffer, stream, content, b"m")
        assert state_of(buffer) == state_of(later())
        assert all_batches(buffer, "b/ü") == all_batches(later(), "b/ü")


def test_a_child_writes_one_state_while_others_replace_it(disk, tmp_path):
    expected = snapshot_of(holding(disk, 5, ROWS)).read()
    disk.make_headroom()
    indexes = iter(range(6, 10))
    with (tmp_path / "out").open("wb") as out:
        write_in_child(disk, out, snapshots._dump_in_child, ["whole"], lambda: [keep(disk, index, ROWS[index:]) for index in indexes])
    assert (tmp_path / "out").read_bytes() == expected


@pytest.mark.parametrize("python", [sys.executable, "/missing/python", "uwsgi"], ids=["child", "missing", "embedded"])
def test_a_snapshot_is_the_same_without_a_child(disk, monkeypatch, python):
    monkeypatch.setattr(snapshots, "CHILD_BYTES", 0)
    monkeypatch.setattr(sys, "executable", python)
    found = taken(holding(disk, 5, ROWS))
    with found.content:
        expected = snapshot_of(disk).read()
        assert (found.index, found.size, found.content.read()) == (5, len(expected), expected)


def test_a_receiver_that_stalls_loses_a_streamed_snapshot(disk, monkeypatch):
    holding(disk, 5, OLD)
    leave_only_the_reserve(monkeypatch, disk.path)
    monkeypatch.setattr(snapshots, "STREAM_PATIENCE", -1)
    with taken(disk).content as content:
        eventually(lambda: not disk._environment._readers, "the read has ended")
        with pytest.raises(Overloaded, match="receiver is slow"):
            content.read()


@pytest.mark.parametrize("rows", [[], ROWS], ids=["none", "many"])
def test_a_fetch_gets_one_whole_state_although_it_is_replaced(disk, rows):
    source = holding(MemoryBuffer(), 5, rows)
    head, parts = StateTransfer("n2", source, None, lambda: False).shared_state()
    holding(source, 6, OLD)
    blocks = list(parts)
    with pytest.raises(WireError):
        decode_block(blocks[0])  # as a version without rows does

    def handler_state(address, at_least, channel, take, ended):
        for block in [b"", *(blocks[:-1] if address == "cut" else blocks)]:
            take(head, block)
        ended(None)

    topology = Topology(grpc_addr={"n2": "cut", "n3": "whole"}, leader_id="n2")
    fetch = StateFetch("n1", SimpleNamespace(handler_state=handler_state), lambda: topology, None, disk)
    found, file, storage = fetch(STATE_TOPIC, 5).get(timeout=0)
    with closing(file), closing(storage):
        assert (found.index, list(file), everything(storage)) == (5, [BLOCK], rows)


@pytest.fixture
def drained(tmp_path):
    """A stopped node that has had many rows."""
    path = make(tmp_path / "n1")
    with closing(LmdbBuffer.open(path / "buffer", read_node(path)[0])) as buffer:
        keep(keep(buffer, 1, ROWS), 2, OLD)
        buffer.new_storage().fill(ROWS)
    return path


def test_a_damaged_row_is_found_and_its_state_is_dropped(drained, monkeypatch):
    monkeypatch.setattr("sys.frozen", True, raising=False)  # saves the child processes
    file = drained / "buffer" / DATA_FILE
    file.write_bytes(file.read_bytes().replace(b"an old value", b"an odd value"))
    assert [finding.kind for finding in inspect(drained).findings if finding.damage] == ["row"]
    note_damage(drained, file.parent)
    with closing(DataDir.open(drained, "n1")) as held, ExitStack() as stack:
        stores = open_stores(held, file.parent, lambda store: stack.callback(store.close), lambda voters, needed: "").stores
        assert stores.buffer.state_head(STATE_TOPIC) is None


def test_compacting_frees_space_and_changes_no_content(drained):
    before = inspect(drained)
    assert (before.damage, before.buffer.rows) == (0, 1)
    (drained / "buffer" / COPY_FILE).write_bytes(b"left by a crash")
    _, buffer = compact(drained, None)
    assert buffer.after < buffer.before / 10
    assert inspect(drained) == before
    for _ in range(3):  # the copy numbers its transactions anew, which must not look like damage
        with closing(LmdbLog.open(drained / "raft", before.identity)) as log:
            log.compact(log.first_index)
    with closing(DataDir.open(drained, "n1")), pytest.raises(StorageError):
        compact(drained, None)


def test_compacting_the_buffer_makes_room_for_the_copy_of_the_log(drained, monkeypatch):
    file = drained / "buffer" / DATA_FILE
    size = file.stat().st_size

    def usage(path):
        fits = path.name == "buffer" or file.stat().st_size < size
        return SimpleNamespace(total=1 << 30, free=1 << 30 if fits else 0)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    log, buffer = compact(drained, None)
    assert log.path == str(drained / "raft" / DATA_FILE) and buffer.after < size / 10


@pytest.mark.parametrize(("streams", "covered", "first"), [(True, 9, 1), (False, 9, 8), (False, 3, 4)])
def test_few_covered_commands_are_kept_unless_the_node_streams(disk, streams, covered, first):
    batches = [batch(STATE_TOPIC, seq, 1, seq) for seq in range(1, 10)]
    disk.write(BufferWrite(batches, applied=(9, 1)))
    keep(disk, covered, OLD)
    retention = RetentionPolicy(TopicLimits(100, 16 * sum(len(each.data) for each in batches[-2:]), 0))
    writer = BufferWriter.start("n1", disk, disk.load(), {STATE_TOPIC: 10}, lambda _: None, streams=lambda: streams, retention=retention)
    try:
        writer.tell(CommandsDone(STATE_TOPIC, 10, covered + 1, {}, False))
        writer.ask(MakeSafe())
    finally:
        writer.stop()
    assert disk.state(STATE_TOPIC).first_seq == first


@pytest.mark.parametrize(("short", "covered", "first"), [(False, 5, 1), (True, 5, 6), (True, 9, 9)])
def test_commands_that_the_state_covers_are_dropped_when_room_is_short(disk, monkeypatch, short, covered, first):
    disk.write(BufferWrite([batch(STATE_TOPIC, seq, 1, seq) for seq in range(1, 10)], applied=(9, 1)))
    keep(disk, covered, OLD)
    monkeypatch.setitem(reserve._wanted, disk.path, 80)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_frsize=1, f_bavail=159 if short else 160, f_blocks=1 << 30))
    writer = BufferWriter.start("n1", disk, disk.load(), {STATE_TOPIC: 10}, lambda _: None)
    try:
        writer.tell(CommandsDone(STATE_TOPIC, 10, covered + 1, {}, False))
        writer.ask(MakeSafe())
    finally:
        writer.stop()
    assert disk.state(STATE_TOPIC).first_seq == first


def test_a_follower_asks_for_room_for_the_copied_keys_too(disk, monkeypatch):
    rows = [(b"ur%0400d" % number, b"") for number in range(500)]
    asked = []
    monkeypatch.setattr(MemoryBuffer, "require_room", lambda _, size: asked.append(size))
    install(MemoryBuffer(), holding(disk, 5, rows), True)
    assert max(asked) > 2 * sum(len(key) for key, _ in rows)

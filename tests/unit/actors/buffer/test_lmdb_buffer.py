"""The replication buffer on disk: reopening, formats, full disks and damage."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from unittest import mock

import attrs
import lmdb
import pytest

from coterie.actors.buffer.contract import BufferWrite, IdBlock, KnownMessageId, NewState, StateHead, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.messages import KeepState
from coterie.actors.buffer.writer import BufferWriter
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import DiskFull, StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.proto.command import COMMANDS_TOPIC
from tests.support.waiting import eventually

ME = Identity("n1", "a" * 32)
MUCH = 1 << 40


def test_reopened_buffer_has_the_same_content_and_accepts_writes(tmp_path: Path) -> None:
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    ids = [KnownMessageId(b"id-%d" % n, "only in the window", n, n) for n in range(1, 6)]
    buffer.write(BufferWrite(batches=[StoredBatch("a", 1, 2, 3, b"x"), StoredBatch("b", 5, 1, 3, b"y")], applied=(3, 1), dedupe_add=ids))
    before = buffer.load()
    buffer.close()
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    assert buffer.load() == before
    buffer.write(BufferWrite(batches=[StoredBatch("a", 3, 1, 4, b"z"), StoredBatch("c", 1, 1, 4, b"w")], dedupe_limit=1))
    assert [stored.data for stored in buffer.read("a", 1, MUCH, 9)] == [b"x", b"z"]
    assert [stored.data for topic in "bc" for stored in buffer.read(topic, 5 if topic == "b" else 1, MUCH, 9)] == [b"y", b"w"]
    assert buffer.load().dedupe == (ids[-1],)
    buffer.close()


def test_batches_that_their_own_write_removes_take_no_pages(tmp_path: Path) -> None:
    """Such pages would be holes in the file. They count as free, but a full disk can't write them."""
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    batches = [StoredBatch("a", seq, 1, seq, bytes([seq]) * (1 << 20)) for seq in range(1, 21)]
    buffer.write(BufferWrite(batches=batches[:1]))
    buffer.write(BufferWrite(batches=batches[1:], trim=[("a", 20)]))
    assert buffer.read("a", 20, MUCH, 9) == batches[-1:]
    assert (buffer.state("a").first_seq, buffer.size) == (20, 1 << 20)
    assert buffer.reusable() >> 20 == 1, "only the pages of the first batch"
    buffer.close()


def test_earlier_version_opens_the_buffer_until_it_has_a_newer_table(tmp_path: Path) -> None:
    earlier = mock.patch.object(LmdbBuffer, "layout", attrs.evolve(LmdbBuffer.layout, newest=0))
    block = IdBlock(1, 5, 6, bytes(64))
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    buffer.write(BufferWrite(batches=[StoredBatch("a", 1, 2, 3, b"x")], applied=(3, 1)))
    buffer.close()
    with earlier:
        LmdbBuffer.open(tmp_path / "buffer", ME).close()
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    buffer.write(BufferWrite(applied=(4, 1), id_blocks=[block]))
    buffer.close()
    with earlier, pytest.raises(StorageError, match="newer version of coterie"):
        LmdbBuffer.open(tmp_path / "buffer", ME)
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    assert buffer.load().id_blocks == (block,)
    buffer.write(BufferWrite(id_blocks=[block], first_generation=1))
    assert buffer.load().id_blocks == (block, block)
    buffer.close()


def test_failed_write_of_a_large_state_does_not_leave_the_buffer_full(tmp_path: Path) -> None:
    """A full buffer accepts no records, so no later write would end this state."""

    class TooLarge:
        def __iter__(self) -> Iterator[bytes]:
            raise lmdb.DiskError("mdb_txn_commit: No space left on device")

    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    buffer.survive_full_disk()
    writer = BufferWriter.start("n1", buffer, buffer.load(), {}, lambda stored: None)
    try:
        with pytest.raises(DiskFull):
            writer.ask(KeepState(NewState(StateHead(1, 1, 1, 1), TooLarge())), timeout=10)
        eventually(lambda: not buffer.full, "the next write has succeeded", within=10)
    finally:
        writer.stop()
        buffer.close()


def test_a_state_that_the_leaders_snapshot_has_overtaken_is_dropped_quietly(tmp_path: Path) -> None:
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    writer = BufferWriter.start("n1", buffer, buffer.load(), {}, lambda stored: None)
    try:
        for index, block in ((9, b"newer"), (5, b"older")):
            writer.ask(KeepState(NewState(StateHead(index, index, 1, 5), [block])), timeout=10)
        assert (buffer.state_head().index, buffer.block(9, 0)) == (9, b"newer")
    finally:
        writer.stop()
        buffer.close()


@pytest.mark.parametrize("interruption", [DiskFull("the disk is full"), KeyboardInterrupt()], ids=["full disk", "crash"])
def test_large_state_replaces_the_stored_one_whole_or_not_at_all(tmp_path: Path, interruption: BaseException) -> None:
    def keep(index: int, blocks: Iterable[bytes]) -> None:
        buffer.write(BufferWrite(states={COMMANDS_TOPIC: NewState(StateHead(index, index, 30, 30), blocks)}))

    def stored() -> list[bytes | None]:
        return [buffer.block(buffer.state_head().index, number) for number in range(30)]

    def interrupted() -> Iterator[bytes]:
        yield from [b"b"] * 20
        assert stored() == [b"a"] * 30
        raise interruption

    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    keep(1, [b"a"] * 30)
    with pytest.raises(type(interruption)):
        keep(3, interrupted())
    buffer.close()
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    assert stored() == [b"a"] * 30
    keep(2, [b"%d" % number for number in range(30)])
    assert stored() == [b"%d" % number for number in range(30)]
    buffer.close()
    with lmdb.open(str(tmp_path / "buffer"), readonly=True, lock=False, max_dbs=16) as raw, raw.begin() as transaction:
        assert transaction.stat(raw.open_db(b"blocks", transaction, create=False))["entries"] == 30


def test_full_map_is_enlarged_and_the_write_repeated(tmp_path: Path) -> None:
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME, map_bytes=1 << 17)
    for n in range(20):
        ids = [KnownMessageId(b"%d" % n, "t", n + 1, n)]
        buffer.write(BufferWrite(batches=[StoredBatch("t", n + 1, 1, n, b"y" * 50_000)], applied=(n, 1), dedupe_add=ids, dedupe_limit=5))
    assert buffer.usage().growths >= 3
    assert len(buffer.read("t", 1, MUCH, 100)) == 20
    assert [remembered.index for remembered in buffer.load().dedupe] == [15, 16, 17, 18, 19]
    buffer.close()


@pytest.mark.parametrize("database", ["topics", "batches", "dedupe", "meta"])
def test_flipped_bit_is_found_in_every_table(tmp_path: Path, database: str) -> None:
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    buffer.write(BufferWrite(batches=[StoredBatch("t", 1, 1, 1, b"x")], applied=(1, 1), dedupe_add=[KnownMessageId(b"i", "t", 1, 1)]))
    buffer.close()
    with lmdb.open(str(tmp_path / "buffer"), max_dbs=4, map_size=1 << 30) as environment:
        handle = environment.open_db(database.encode())
        with environment.begin(write=True, db=handle) as transaction:
            key = b"applied" if database == "meta" else next(iter(transaction.cursor()))[0]
            value = bytearray(transaction.get(key))
            value[-1] ^= 1
            transaction.put(key, bytes(value))

    def use() -> None:
        opened = LmdbBuffer.open(tmp_path / "buffer", ME)
        try:
            opened.read("t", 1, MUCH, 9)
        finally:
            opened.close()

    with pytest.raises(StorageError, match=r"buffer.*damaged\. To repair it, start the node again"):
        use()


def test_missing_batch_raises_an_error(tmp_path: Path) -> None:
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    buffer.write(BufferWrite(batches=[StoredBatch("t", 1, 1, 1, b"x"), StoredBatch("t", 2, 1, 2, b"y")]))
    buffer.close()
    with lmdb.open(str(tmp_path / "buffer"), max_dbs=4, map_size=1 << 30) as environment:
        handle = environment.open_db(b"batches")
        with environment.begin(write=True, db=handle) as transaction:
            transaction.delete(struct.pack(">IQ", 1, 2))
    buffer = LmdbBuffer.open(tmp_path / "buffer", ME)
    with pytest.raises(StorageError, match="missing"):
        buffer.read("t", 2, MUCH, 9)
    buffer.close()


def test_directory_with_other_files_is_refused(tmp_path: Path) -> None:
    LmdbLog.open(tmp_path / "raft", ME).close()
    with pytest.raises(StorageError, match="contains a coterie raft log, not a coterie replication buffer"):
        LmdbBuffer.open(tmp_path / "raft", ME)
    with lmdb.open(str(tmp_path / "strange"), map_size=1 << 20) as environment, environment.begin(write=True) as transaction:
        transaction.put(b"key", b"value")
    with pytest.raises(StorageError, match="not a coterie replication buffer"):
        LmdbBuffer.open(tmp_path / "strange", ME)
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter.txt").touch()
    with pytest.raises(StorageError, match=r"contains other files \(letter.txt\)"):
        LmdbBuffer.open(tmp_path / "full", ME)
    assert [path.name for path in (tmp_path / "full").iterdir()] == ["letter.txt"]

"""The contract of every replication buffer, on disk and in memory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie.actors.buffer import contract
from coterie.actors.buffer.contract import BufferWrite, Gap, IdBlock, KnownMessageId, ReplicationBuffer, StoredBatch, TopicState, Trim
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.disk.lmdb_format import Identity
from coterie.proto.record_batch import encode_batch

ME = Identity("n1", "a" * 32)
MUCH = 1 << 40


def batch(first_seq: int, count: int = 3, topic: str = "t", data: bytes = b"0123456789", index: int = 0) -> StoredBatch:
    return StoredBatch(topic, first_seq, count, index or first_seq, data)


def filled(count: int = 4) -> BufferWrite:
    """Return `count` batches of three records each, which start at 1, 4, 7 and so on."""
    return BufferWrite(batches=[batch(1 + 3 * n) for n in range(count)])


@pytest.fixture(params=["lmdb", "memory"])
def buffer(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ReplicationBuffer]:
    opened: ReplicationBuffer = LmdbBuffer.open(tmp_path / "buffer", ME) if request.param == "lmdb" else MemoryBuffer()
    yield opened
    opened.close()


def starts(batches: list[StoredBatch]) -> list[int]:
    return [stored.first_seq for stored in batches]


def test_new_buffer_is_empty(buffer: ReplicationBuffer) -> None:
    state = buffer.load()
    assert (dict(state.topics), state.applied, state.dedupe) == ({}, (0, 0), ())
    assert buffer.applied == (0, 0)
    assert buffer.read("t", 1, MUCH, 10) == []


def test_read_returns_the_batches_as_they_were_written(buffer: ReplicationBuffer) -> None:
    given = batch(1, 2, data=bytes(range(256)) * 40, index=77)
    buffer.write(BufferWrite(batches=[given, batch(3, 1, data=b"")]))
    assert buffer.read("t", 1, MUCH, 10) == [given, batch(3, 1, data=b"")]
    assert buffer.load().topics["t"] == TopicState(next_seq=4, first_seq=1, cursor=0, batches=2, size=256 * 40)


@pytest.mark.parametrize(("seq", "first"), [(1, 1), (3, 1), (4, 4), (5, 4), (12, 10)])
def test_read_starts_with_the_batch_that_contains_the_sequence_number(buffer: ReplicationBuffer, seq: int, first: int) -> None:
    buffer.write(filled())
    assert starts(buffer.read("t", seq, MUCH, 100)) == list(range(first, 11, 3))


def test_read_is_limited_in_bytes_and_batches_but_returns_at_least_one(buffer: ReplicationBuffer) -> None:
    buffer.write(filled())
    assert starts(buffer.read("t", 1, 20, 100)) == [1, 4]
    assert starts(buffer.read("t", 1, 21, 100)) == [1, 4, 7]
    assert starts(buffer.read("t", 1, 0, 100)) == [1]
    assert starts(buffer.read("t", 1, MUCH, 2)) == [1, 4]
    assert buffer.read("t", 13, MUCH, 100) == []


def test_topic_names_are_compared_exactly(buffer: ReplicationBuffer) -> None:
    names = ["a/b", "a_b", "a", "A", "سفارش", "سفارش‌ها", "x" * 255, "\0"]
    buffer.write(BufferWrite(batches=[batch(1, 1, name, name.encode()) for name in names]))
    assert set(buffer.load().topics) == set(names)
    for name in names:
        assert [stored.data for stored in buffer.read(name, 1, MUCH, 10)] == [name.encode()]


@pytest.mark.parametrize("topic", ["", "x" * 256, "ä" * 128])
def test_topic_name_of_invalid_length_is_refused(buffer: ReplicationBuffer, topic: str) -> None:
    with pytest.raises(ValueError, match="1 to 255"):
        buffer.write(BufferWrite(batches=[batch(1, 1, topic)]))
    assert buffer.load().topics == {}


def test_trim_drops_whole_batches_and_reading_below_raises_a_gap(buffer: ReplicationBuffer) -> None:
    buffer.write(filled())
    buffer.write(BufferWrite(trim=[("t", 9)]))
    assert buffer.load().topics["t"] == TopicState(next_seq=13, first_seq=7, cursor=0, batches=2, size=20)
    with pytest.raises(Gap) as gap:
        buffer.read("t", 6, MUCH, 10)
    assert gap.value.first_retained == 7
    assert starts(buffer.read("t", 7, MUCH, 10)) == [7, 10]


def test_trim_by_size_and_age_stops_at_the_given_sequence_number(buffer: ReplicationBuffer) -> None:
    def packed(first_seq: int, time: int) -> StoredBatch:
        return StoredBatch("t", first_seq, 1, first_seq, encode_batch("t", time, [b"x" * 100]).data)

    buffer.write(BufferWrite(batches=[packed(seq, 1_700_000_000_000 + seq) for seq in range(1, 9)]))
    size = buffer.size // 8
    buffer.write(BufferWrite(trim=[Trim("t", 0, 99, 6 * size)]))
    assert (buffer.state("t").first_seq, buffer.size) == (3, 6 * size)
    buffer.write(BufferWrite(trim=[Trim("t", 0, 99, since=1_700_000_000_005)]))
    assert buffer.state("t").first_seq == 5
    buffer.write(BufferWrite(trim=[Trim("t", 0, 7, size=0)]))
    assert (buffer.state("t").first_seq, buffer.size) == (7, 2 * size)


def test_one_write_trims_a_limited_number_of_batches(buffer: ReplicationBuffer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contract, "MOST_TRIMMED", 3)
    buffer.write(BufferWrite(batches=[batch(seq, 1, topic) for topic in "tu" for seq in (1, 2)]))
    assert buffer.write(BufferWrite(trim=[("t", 9), ("u", 9)])), "something is left"
    assert [buffer.state(topic).first_seq for topic in "tu"] == [3, 2]
    assert not buffer.write(BufferWrite(trim=[("t", 9), ("u", 9)]))
    assert [buffer.state(topic).first_seq for topic in "tu"] == [3, 3]


def test_topics_are_listed_in_pages(buffer: ReplicationBuffer) -> None:
    buffer.write(BufferWrite(batches=[batch(1, 1, name) for name in ("b", "ä", "a", "Z", "a/b")]))
    assert [name for name, _ in buffer.topics("", 99)] == ["Z", "a", "a/b", "b", "ä"]
    assert buffer.topics("a", 2) == [("a/b", buffer.state("a/b")), ("b", buffer.state("b"))]
    assert buffer.topics("ä", 2) == []


def test_trimming_all_records_keeps_the_next_sequence_number(buffer: ReplicationBuffer) -> None:
    buffer.write(filled(2))
    buffer.write(BufferWrite(batches=[batch(7), batch(10)], trim=[("t", 5), ("t", 10), ("t", 8)]))
    assert buffer.load().topics["t"] == TopicState(next_seq=13, first_seq=10, batches=1, size=10)
    buffer.write(BufferWrite(trim=[("t", 99), ("unheard of", 5)]))
    assert buffer.load().topics["t"] == TopicState(next_seq=13, first_seq=13)
    buffer.write(BufferWrite(batches=[batch(13)]))
    assert starts(buffer.read("t", 13, MUCH, 10)) == [13]


def test_cursors_may_be_ahead_of_the_stored_records(buffer: ReplicationBuffer) -> None:
    buffer.write(BufferWrite(cursors={"t": 9}))
    assert buffer.load().topics["t"] == TopicState(cursor=9)
    buffer.write(BufferWrite(batches=[batch(1, 2)], cursors={"t": 3}))
    assert buffer.load().topics["t"] == TopicState(next_seq=3, first_seq=1, cursor=3, batches=1, size=10)


def test_next_sequence_number_may_jump_forward_and_drops_earlier_records(buffer: ReplicationBuffer) -> None:
    buffer.write(BufferWrite(batches=[batch(1), batch(4)], topics={"t": 7, "u": 5}, cursors={"t": 2}))
    assert buffer.load().topics["u"] == TopicState(next_seq=5, first_seq=5)
    buffer.write(BufferWrite(topics={"t": 100}))
    assert buffer.load().topics["t"] == TopicState(next_seq=100, first_seq=100, cursor=2)
    with pytest.raises(Gap):
        buffer.read("t", 4, MUCH, 10)
    buffer.write(BufferWrite(batches=[batch(100)]))
    assert starts(buffer.read("t", 100, MUCH, 10)) == [100]


ADD = KnownMessageId(b"id-1", "t", 1, 1)


@pytest.mark.parametrize(
    "wrong",
    [
        BufferWrite(batches=[batch(8)]),
        BufferWrite(batches=[batch(6)]),
        BufferWrite(batches=[batch(7, 0)]),
        BufferWrite(topics={"t": 6}),
        BufferWrite(batches=[batch(7)], topics={"t": 11}),
        BufferWrite(cursors={"t": 0}),
        BufferWrite(applied=(4, 2)),
        BufferWrite(applied=(6, 1)),
        BufferWrite(dedupe_add=[ADD]),
        BufferWrite(dedupe_add=[ADD._replace(message_id=b"")]),
        BufferWrite(dedupe_add=[ADD._replace(message_id=b"2"), ADD._replace(message_id=b"2")]),
        BufferWrite(dedupe_drop=[b"unknown"]),
        BufferWrite(dedupe_drop=[b"id-1", b"id-1"]),
    ],
    ids=repr,
)
def test_invalid_write_is_refused_as_a_whole(buffer: ReplicationBuffer, wrong: BufferWrite) -> None:
    buffer.write(BufferWrite(batches=[batch(1), batch(4)], applied=(5, 2), dedupe_add=[ADD]))
    before = buffer.load()
    with pytest.raises(ValueError, match=r"topic|seq|applied|dedupe|message_id|cursor|declared|batch"):
        buffer.write(wrong)
    with pytest.raises(ValueError, match=r"topic|seq|applied|dedupe|message_id|cursor|declared|batch"):
        buffer.write(BufferWrite(batches=[batch(7), batch(99)], cursors={"t": 3}, dedupe_add=[ADD._replace(message_id=b"new")]))
    assert buffer.load() == before
    buffer.write(BufferWrite(batches=[batch(7)]))
    assert starts(buffer.read("t", 1, MUCH, 10)) == [1, 4, 7]


def remembered(number: int) -> KnownMessageId:
    return KnownMessageId(b"id-%d" % number, f"topic {number % 2}", number, number * 10)


def test_deduplication_window_drops_the_oldest_ids_first(buffer: ReplicationBuffer) -> None:
    buffer.write(BufferWrite(dedupe_add=[remembered(n) for n in (1, 2, 3)]))
    buffer.write(BufferWrite(dedupe_add=[remembered(4)], dedupe_drop=[b"id-2"]))
    assert buffer.load().dedupe == tuple(remembered(n) for n in (1, 3, 4))
    buffer.write(BufferWrite(dedupe_add=[remembered(5), remembered(6)], dedupe_limit=3))
    assert buffer.load().dedupe == tuple(remembered(n) for n in (4, 5, 6))
    buffer.write(BufferWrite(dedupe_add=[remembered(n) for n in (7, 8, 9, 10)], dedupe_drop=[b"id-5"], dedupe_limit=2))
    assert buffer.load().dedupe == tuple(remembered(n) for n in (9, 10))
    buffer.write(BufferWrite(dedupe_drop=[b"id-9"], dedupe_add=[remembered(9)]))
    assert buffer.load().dedupe == (remembered(10), remembered(9))
    buffer.write(BufferWrite(dedupe_limit=0))
    assert buffer.load().dedupe == ()


def test_one_write_changes_all_tables_together(buffer: ReplicationBuffer) -> None:
    buffer.write(BufferWrite(batches=[batch(1, 2)], cursors={"t": 2}, applied=(9, 4), dedupe_add=[ADD], topics={"t": 3}))
    state = buffer.load()
    assert state.topics == {"t": TopicState(next_seq=3, first_seq=1, cursor=2, batches=1, size=10)}
    assert (state.applied, state.dedupe) == ((9, 4), (ADD,))
    assert buffer.applied == (9, 4)


def test_blocks_of_message_ids_are_dropped_by_generation(buffer: ReplicationBuffer) -> None:
    def block(generation: int, number: int) -> IdBlock:
        return IdBlock(generation, number, number + 1, b"%032d" % number)

    buffer.write(BufferWrite(dedupe_add=[remembered(1)]))
    buffer.write(BufferWrite(dedupe_drop=[b"id-1"], id_blocks=[block(1, 1), block(1, 2)]))
    buffer.write(BufferWrite(id_blocks=[block(2, 3), block(3, 4)], first_generation=1))
    assert buffer.load().id_blocks == (block(1, 1), block(1, 2), block(2, 3), block(3, 4))
    buffer.write(BufferWrite(id_blocks=[block(2, 5), block(3, 6)], first_generation=3))
    assert buffer.load().id_blocks == (block(3, 4), block(3, 6)), "blocks of the same write are dropped too"
    buffer.write(BufferWrite(id_blocks=[block(1, 7)], ids_anew=True))
    assert (buffer.load().id_blocks, buffer.load().dedupe) == ((block(1, 7),), ())

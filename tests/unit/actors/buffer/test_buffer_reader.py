"""The reader of the buffer, and the index of topic patterns."""

from __future__ import annotations

import random
from fnmatch import fnmatchcase

import pytest

from coterie.actors.buffer import patterns
from coterie.actors.buffer.contract import BufferWrite, Gap, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.patterns import PatternIndex
from coterie.actors.buffer.reader import Reader, refuse_gap
from coterie.proto.record_batch import encode_batch


@pytest.fixture
def buffer():
    """Topic `t` retains the records 4 to 9, in two batches."""
    buffer = MemoryBuffer()
    data = {first: encode_batch("t", 5000, [b"%d" % seq for seq in range(first, first + 3)]).data for first in (1, 4, 7)}
    buffer.write(BufferWrite(batches=[StoredBatch("t", first, 3, first, batch) for first, batch in data.items()]))
    buffer.write(BufferWrite(trim=[("t", 4)]))
    return buffer


def test_a_reader_continues_inside_a_batch(buffer):
    reader = Reader(buffer, "t", 5)
    assert [(record.seq, record.data, record.time) for record in reader.records(last=7)] == [(5, b"5", 5), (6, b"6", 5), (7, b"7", 5)]
    assert [record.seq for record in reader.records()] == [8, 9]
    assert reader.records() == [] and reader.cursor == 10


def test_a_reader_reports_removed_records_and_skips_them(buffer):
    gaps = []
    reader = Reader(buffer, "t", 2, gaps.append)
    assert [batch.first_seq for batch in reader.batches(1)] == [4]
    assert [batch.first_seq for batch in reader.stored()] == [7]
    assert [(gap.seq, gap.first_retained) for gap in gaps] == [(2, 4)]


def test_a_reader_that_refuses_a_gap_stays_where_it_is(buffer):
    reader = Reader(buffer, "t", 2, refuse_gap)
    with pytest.raises(Gap):
        reader.records()
    assert reader.cursor == 2


def test_the_index_finds_exactly_the_patterns_that_match():
    rng, index, known = random.Random(1), PatternIndex(), {}
    for _ in range(2000):
        item = rng.randrange(40)
        if rng.random() < 0.2:
            index.discard(item)
            known.pop(item, None)
        else:
            known[item] = "".join(
                rng.choices(["a", "b", "*", "?", "[ab]", "[!a]", "[", "]"], [5, 5, 3, 1, 1, 1, 1, 1], k=rng.randrange(1, 5))
            )
            index.set(item, known[item])
        for topic in ("ab", "".join(rng.choices("aabb[]", k=rng.randrange(1, 5)))):
            assert sorted(index.matching(topic)) == sorted(item for item, pattern in known.items() if fnmatchcase(topic, pattern))


def test_a_lookup_tries_no_patterns_of_other_topics(monkeypatch):
    index, tried = PatternIndex(), []
    for number in range(1000):
        for pattern in (f"t{number}.x{number}", f"t{number}.*", f"*.x{number}"):
            index.set(pattern, pattern)
    monkeypatch.setattr(patterns, "fnmatchcase", lambda topic, pattern: tried.append(pattern) or fnmatchcase(topic, pattern))
    assert sorted(index.matching("t7.x7")) == ["*.x7", "t7.*", "t7.x7"]
    assert sorted(tried) == ["*.x7", "t7.*"]

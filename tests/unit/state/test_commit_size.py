"""The size of commits follows the speed of the disk."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.lmdb_format import Identity
from coterie.proto.command import STATE_TOPIC
from coterie.state.commits import CommitSize

MIB = 1 << 20


def settle(size, mebibytes_per_second, rest=0):
    for _ in range(20):
        size.learn(size.weight, rest, (size.weight + rest) / MIB / mebibytes_per_second)
    return size.weight / MIB


def test_commits_shrink_on_a_slow_disk_and_grow_when_it_recovers():
    size = CommitSize()
    assert [settle(size, speed) for speed in (500, 10, 0.1, 20, 500)] == pytest.approx([8, 1, 0.25, 2, 8], rel=0.01)


def test_small_commits_do_not_prove_that_the_disk_is_fast():
    size = CommitSize()
    for _ in range(20):
        size.learn(1000, 0, 0.0)
    assert size.weight == CommitSize().weight


def test_a_large_state_in_memory_is_not_written_again_for_a_few_rows():
    assert settle(CommitSize(), 10, rest=16 * MIB) == 4
    assert settle(CommitSize(), 10, rest=40 * MIB) == 8


def test_the_latency_of_a_disk_does_not_count_as_the_burst_of_a_commit(tmp_path, monkeypatch):
    clock = SimpleNamespace(now=1.0, step=0.0, sleep=lambda seconds: None)

    def monotonic():
        clock.now += clock.step
        return clock.now

    clock.monotonic = monotonic
    for module in ("disk.lmdb_env", "buffer.lmdb_storage"):
        monkeypatch.setattr(f"coterie.actors.{module}.time", clock)
    bursts = []
    with closing(LmdbBuffer.open(tmp_path / "buffer", Identity("n1", "a" * 32))) as buffer, closing(buffer.new_storage()) as storage:
        for index, seconds in enumerate([0.5, 2.0, 0.5], 1):
            clock.step = seconds
            buffer.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(index, index, 1, 1), [b"x"], storage, [(b"a", b"1")])}))
            bursts.append(storage.burst)
    assert bursts == [0.0, 1.5, 0.0]

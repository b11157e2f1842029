"""The rows of the shared state behave the same in memory and on disk."""

import random
from contextlib import closing, contextmanager

import pytest

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import KeepState
from coterie.actors.buffer.storage import AFTER_ALL, MAX_ROW_KEY, RANGE_BYTES
from coterie.actors.buffer.writer import BufferWriter
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import DiskFull, Overloaded, StorageError
from coterie.proto.command import STATE_TOPIC
from tests.support.cores.buffers import everything

ME = Identity("n1", "one")


@pytest.fixture(params=["memory", "lmdb"])
def buffer(request, tmp_path):
    with closing(MemoryBuffer() if request.param == "memory" else LmdbBuffer.open(tmp_path / "buffer", ME, 1 << 20)) as opened:
        yield opened


def state(index, storage, changes=(), blocks=1):
    return NewState(StateHead(index, index, blocks, blocks), [b"b"] * blocks, storage, changes)


def keep(buffer, *arguments, **more):
    buffer.write(BufferWrite(states={STATE_TOPIC: state(*arguments, **more)}))


def test_reads_agree_with_a_dict(buffer):
    rng = random.Random(1)
    keys = [bytes(rng.choices(b"\0ab\xfe", k=rng.choice([1, 2, 3, MAX_ROW_KEY]))) for _ in range(60)]
    storage, model = buffer.new_storage(), {}
    for index in range(1, 30):
        changes = {key: rng.choice([None, b"", rng.randbytes(9)]) for key in rng.sample(keys, index - 1)}
        keep(buffer, index, storage, sorted(changes.items()), blocks=rng.choice([1, 20]))
        model |= changes
        rows = sorted(row for row in model.items() if row[1] is not None)
        assert everything(storage) == rows
        assert [storage.get(key) for key in keys] == [model.get(key) for key in keys]
        for _ in range(30):
            low, high = rng.choices([b"", AFTER_ALL, *keys, *(key + b"\0" for key in keys)], k=2)
            between = [row for row in rows if low <= row[0] < high]
            assert storage.range(low, high, 5) == between[:5]
            assert storage.range(low, high, 5, reverse=True) == between[::-1][:5]


def test_the_buffer_grows_during_a_series_of_reads(buffer):
    storage = buffer.new_storage()
    storage.fill([(b"a", b"1")])
    assert storage.get(b"a") == b"1"
    keep(buffer, 1, storage, [(b"b%d" % n, bytes(RANGE_BYTES)) for n in range(10)])
    assert storage.get(b"a") == b"1"
    assert len(everything(storage)) == 11
    assert len(storage.range(b"", AFTER_ALL, 100)) == 2


def test_replaced_rows_stay_while_open_and_can_become_current_again(buffer):
    old = buffer.new_storage()
    assert not old.current
    keep(buffer, 1, old, [(b"a", b"old")])
    with closing(buffer.new_storage()) as new:
        new.fill([(b"b", b"new")])
        keep(buffer, 5, new)
        assert new.current and not old.current
    assert buffer.open_storage(1) is None
    writer = BufferWriter.start("n1", buffer, buffer.load(), {}, lambda _: None)
    try:
        assert writer.ask(KeepState(state(4, old, [(b"a", None)]), STATE_TOPIC), timeout=30) is False
        assert writer.ask(KeepState(state(5, old, [(b"c", b"")]), STATE_TOPIC), timeout=30) is True
    finally:
        writer.stop()
    assert old.current
    assert everything(buffer.open_storage(5)) == [(b"a", b"old"), (b"c", b"")]
    assert everything(buffer.new_storage()) == []


@pytest.mark.parametrize("blocks", [1, 20])
def test_a_state_that_fails_changes_no_row(buffer, blocks):
    def unreadable():
        yield b"b"
        raise ValueError("unreadable")

    storage = buffer.new_storage()
    keep(buffer, 1, storage, [(b"a", b"1")])
    with pytest.raises(ValueError, match="unreadable"):
        buffer.write(BufferWrite(states={STATE_TOPIC: state(2, storage, [(b"a", b"2")], blocks)._replace(blocks=unreadable())}))
    assert everything(buffer.open_storage(1)) == [(b"a", b"1")]


def test_no_rows_differ_from_no_storage(buffer):
    keep(buffer, 1, buffer.new_storage())
    assert everything(buffer.open_storage(1)) == []
    keep(buffer, 2, None)
    assert buffer.open_storage(2) is None


def test_a_restart_keeps_the_current_rows_and_discards_an_unfinished_copy(tmp_path):
    with closing(LmdbBuffer.open(tmp_path / "buffer", ME)) as buffer:
        storage = buffer.new_storage()
        keep(buffer, 1, storage, [(b"a", b"1")])
        buffer.new_storage().fill([(b"b", b"2")])
        with pytest.raises(Overloaded):
            buffer.new_storage()
        assert storage.get(b"a") == b"1"
    with pytest.raises(StorageError, match="closed"):
        storage.get(b"a")
    with closing(LmdbBuffer.open(tmp_path / "buffer", ME)) as buffer:
        assert everything(buffer.new_storage()) == []
        assert everything(buffer.open_storage(1)) == [(b"a", b"1")]


@pytest.mark.parametrize("failure", [DiskFull("no room"), SystemExit()])
def test_a_large_commit_that_is_cut_off_leaves_the_stored_rows(tmp_path, failure):
    def cut_off():
        yield from [b"b"] * 10
        raise failure

    with closing(LmdbBuffer.open(tmp_path / "buffer", ME)) as buffer:
        storage = buffer.new_storage()
        keep(buffer, 1, storage, [(b"a", b"1")])
        with pytest.raises(type(failure)):
            buffer.write(BufferWrite(states={STATE_TOPIC: state(2, storage, [(b"a", b"2")], 20)._replace(blocks=cut_off())}))
    with closing(LmdbBuffer.open(tmp_path / "buffer", ME)) as buffer:
        buffer.delete_unused_rows()
        storage = buffer.open_storage(1)
        assert storage is not None
        assert everything(storage) == [(b"a", b"1")]


def test_a_writer_may_end_a_read_that_has_failed_to_begin(tmp_path, monkeypatch):
    ends = []

    def fail():
        raise StorageError("reading failed")

    @contextmanager
    def read(self, end):
        ends.append(end)  # A writer that must grow the file may take this before the read fails.
        yield fail()

    with closing(LmdbBuffer.open(tmp_path / "buffer", ME, 1 << 20)) as buffer, monkeypatch.context() as patch:
        storage = buffer.new_storage()
        patch.setattr(LmdbEnvironment, "read", read)
        with pytest.raises(StorageError, match="reading failed"):
            storage.get(b"key")
        assert [end() for end in ends] == [None]

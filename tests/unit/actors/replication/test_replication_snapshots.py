"""Snapshots of the replication buffer."""

from __future__ import annotations

import io
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coterie.actors.buffer import snapshots
from coterie.actors.buffer.contract import BufferWrite, Gap, KnownMessageId, ReplicationBuffer, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.snapshots import Streamed, check, dump, restore, restore_arriving
from coterie.actors.errors import CoterieError, Overloaded, StorageError
from coterie.proto.errors import WireError
from coterie.proto.frames import encode_frame
from coterie.proto.record_batch import encode_batch
from coterie.proto.snapshot import BATCH, END, HEAD, MAGIC, TOPIC
from tests.support.campaigns import share
from tests.support.cores.buffers import ME, MUCH, all_batches, batch, full, install, later, snapshot_of, state_of

Open = Callable[[str], ReplicationBuffer]


@pytest.fixture(params=["lmdb", "memory"])
def open_(request: pytest.FixtureRequest, tmp_path: Path) -> Open:
    def opened(name: str) -> ReplicationBuffer:
        return LmdbBuffer.open(tmp_path / name, ME) if request.param == "lmdb" else MemoryBuffer()

    return opened


def test_restored_buffer_equals_the_source_except_for_the_cursors(open_: Open) -> None:
    source, target = full(open_("source"), trim=7), open_("target")
    stream = snapshot_of(source)
    content = check(stream)
    assert (content.applied, content.topics, len(content.ids)) == ((9, 3), {"a": (13, 7), "b/ü": (13, 1)}, 1500)
    restore(target, stream, content, b"mark")
    before, after = source.load(), target.load()
    assert (after.applied, after.dedupe, after.roster) == (before.applied, before.dedupe, before.roster)
    assert {t: s._replace(cursor=0) for t, s in after.topics.items()} == {t: s._replace(cursor=0) for t, s in before.topics.items()}
    assert all(all_batches(source, topic) == all_batches(target, topic) for topic in ("a", "b/ü"))
    assert target.mark() == b"mark"
    assert snapshot_of(target).read() == snapshot_of(source).read()
    source.close()
    target.close()


def test_older_buffer_keeps_its_cursors_and_records_and_gets_the_rest(open_: Open) -> None:
    source, target = full(open_("source")), open_("target")
    ids = [KnownMessageId(b"old", "a", 1, 2), KnownMessageId(b"id3", "a", 4, 4)]
    target.write(BufferWrite([batch("a", 1, 3, 2), batch("a", 4, 3, 4)], {}, {"a": 2, "b/ü": 1}, (4, 2), ids))
    stream = snapshot_of(source)
    restore(target, stream, check(stream), b"m")
    state = target.load()
    assert (state.topics["a"].cursor, state.topics["a"].first_seq, state.topics["a"].next_seq) == (2, 1, 13)
    assert all_batches(target, "a") == all_batches(source, "a")
    assert state.dedupe == source.load().dedupe
    source.close()
    target.close()


def test_records_missing_in_the_snapshot_cause_a_gap(open_: Open) -> None:
    source, target = full(open_("source"), trim=10), open_("target")
    target.write(BufferWrite([batch("a", 1, 3, 2)], {}, {"a": 2}, (2, 1)))
    stream = snapshot_of(source)
    restore(target, stream, check(stream), b"m")
    with pytest.raises(Gap) as gap:
        target.read("a", 2, MUCH, 10)
    assert gap.value.first_retained == 10
    assert [stored.first_seq for stored in all_batches(target, "a")] == [10]
    source.close()
    target.close()


def test_records_of_a_stream_beyond_the_snapshot_are_kept(open_: Open) -> None:
    source, target = full(open_("source")), open_("target")
    target.write(BufferWrite([batch("a", 1 + 3 * n, 3, 2 + 2 * n) for n in range(6)]))
    stream = snapshot_of(source)
    restore(target, stream, check(stream), b"m")
    state = target.load()
    assert (state.applied, state.topics["a"].next_seq, state.topics["b/ü"].next_seq) == ((9, 3), 19, 13)
    source.close()
    target.close()


def test_restored_buffer_accepts_writes_and_can_be_reopened(tmp_path: Path) -> None:
    source, target = full(MemoryBuffer(), trim=7), LmdbBuffer.open(tmp_path / "t", ME)
    stream = snapshot_of(source)
    restore(target, stream, check(stream), b"m")
    target.write(BufferWrite([batch("a", 13, 2, 11)], {}, {}, (11, 3), [KnownMessageId(b"new", "a", 13, 11)], [b"id0"]))
    state = target.load()
    target.close()
    again = LmdbBuffer.open(tmp_path / "t", ME)
    assert again.load() == state
    assert again.mark() == b"m"
    again.close()


def test_dump_is_not_affected_by_concurrent_writes(tmp_path: Path) -> None:
    buffer = LmdbBuffer.open(tmp_path / "b", ME)
    full(buffer)
    with buffer.frozen() as (state, batches, *_):
        reading = iter(batches)
        first = next(reading)
        buffer.write(BufferWrite([batch("a", 13, 3, 11)], {}, {}, (11, 3), (), (), None, [("a", 13)]))
        rest = list(reading)
    assert state.applied == (9, 3)
    assert len([first, *rest]) == 8
    buffer.close()


def test_dump_aborts_when_the_buffer_must_grow_or_close(tmp_path: Path) -> None:
    """Both must wait for readers, and a dump may read for minutes."""
    buffer = LmdbBuffer.open(tmp_path / "b", ME, 1 << 20)
    full(buffer)
    reading, given_way = threading.Event(), []

    def read(until: threading.Event) -> None:
        with buffer.frozen() as (_, batches, _blocks, _rows):
            reading.set()
            until.wait(10)
            try:
                for _ in batches:
                    pass
            except CoterieError as error:
                given_way.append(error)

    grown = threading.Event()
    one = threading.Thread(target=read, args=(grown,))
    one.start()
    assert reading.wait(10)

    def tell_when_the_writer_waits() -> None:
        with suppress(Overloaded):
            while True:
                buffer._environment.give_way()
                time.sleep(0.001)
        grown.set()

    threading.Thread(target=tell_when_the_writer_waits, daemon=True).start()
    records = [b"x" * 1000] * 100
    for n in range(30):
        buffer.write(BufferWrite([StoredBatch("big", 1 + 100 * n, 100, 20 + n, encode_batch("big", 7, records).data)]))
    one.join(10)
    assert isinstance(given_way.pop(), Overloaded)
    assert buffer.usage().growths > 0

    reading.clear()
    closed = threading.Event()
    two = threading.Thread(target=read, args=(closed,))
    two.start()
    assert reading.wait(10)
    threading.Timer(0.2, closed.set).start()
    buffer.close()
    two.join(10)
    assert isinstance(given_way.pop(), StorageError)


def test_dump_without_enough_disk_space_does_not_start() -> None:
    buffer, out = full(MemoryBuffer()), io.BytesIO()
    with pytest.raises(OSError, match="are available for it"):
        dump(buffer, out, 10)
    assert not out.getvalue()


def test_streamed_snapshot_equals_a_dump_despite_concurrent_writes(open_: Open) -> None:
    buffer = full(open_("one"))
    expected = snapshot_of(buffer).read()
    with Streamed(buffer) as stream:
        head = stream.read(100)
        buffer.write(BufferWrite([batch("a", 13, 3, 11)], {}, {}, (11, 3), (), (), None, [("a", 13)]))
        assert (stream.applied, stream.size) == ((9, 3), len(expected))
        assert len(second := stream.read(2000) or b"") == 2000, "read must return as much as requested, across batches"
        assert head + second + stream.readall() == expected
    buffer.close()


def test_growing_or_closing_buffer_does_not_wait_for_a_slow_reader(tmp_path: Path) -> None:
    buffer = LmdbBuffer.open(tmp_path / "b", ME, 1 << 20)
    full(buffer)
    data = encode_batch("big", 7, [b"x" * 1000] * 100).data
    with Streamed(buffer) as stream:
        stream.read(10)
        for n in range(30):
            buffer.write(BufferWrite([StoredBatch("big", 1 + 100 * n, 100, 20 + n, data)]))
        assert buffer.usage().growths > 0
        with pytest.raises(Overloaded):
            stream.readall()
    with Streamed(buffer) as stream:
        stream.read(10)
        buffer.close()
        assert buffer.released
        with pytest.raises(Overloaded):
            stream.readall()


class Cut(io.BytesIO):
    """A snapshot whose connection breaks after `size` bytes."""

    def __init__(self, content: bytes, size: int) -> None:
        super().__init__(content)
        self.left = size

    def read(self, size: int | None = -1) -> bytes:
        assert size is not None
        self.left -= size
        if self.left < 0:
            raise ConnectionAbortedError("its connection ended")
        return super().read(size)


@pytest.mark.parametrize("behind", [False, True], ids=["empty", "behind"])
def test_interrupted_snapshot_keeps_the_old_state_and_a_new_one_can_be_installed(
    tmp_path: Path, behind: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "STEP_BYTES", 1)
    content = snapshot_of(later()).read()
    buffer: ReplicationBuffer = LmdbBuffer.open(tmp_path / "b", ME)
    if behind:
        full(buffer)
    before = state_of(buffer)
    for size in (*range(0, 3000, 97), len(content) // 2, len(content) - 1):
        with pytest.raises(ConnectionAbortedError):
            restore_arriving(buffer, Cut(content, size), (19, 4), b"mark", lambda: True)
        assert state_of(buffer) == before
    buffer.close()
    buffer = LmdbBuffer.open(tmp_path / "b", ME)
    assert state_of(buffer) == before, "a crash must not change that"
    assert buffer.mark() is None
    restore_arriving(buffer, io.BytesIO(content), (19, 4), b"mark", lambda: True)
    assert state_of(buffer) == state_of(later())
    assert buffer.mark() == b"mark"
    for topic in ("a", "b/ü", "new"):
        assert all_batches(buffer, topic)[-4:] == all_batches(later(), topic)[-4:]
    if behind:
        assert buffer.read("a", 5, 1, 1), "the handler has not had record 5 yet"
    buffer.close()


def test_partly_installed_snapshot_is_neither_sent_nor_backed_up(open_: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "STEP_BYTES", 1)
    content = snapshot_of(later()).read()
    for size in (300, len(content) // 2, len(content) - 1):
        buffer = full(open_(f"cut{size}"))
        with pytest.raises(ConnectionAbortedError):
            restore_arriving(buffer, Cut(content, size), (19, 4), b"mark", lambda: True)
        with pytest.raises(Overloaded, match="newer records than its log"):
            dump(buffer, io.BytesIO())
        with pytest.raises(Overloaded, match="newer records than its log"):
            Streamed(buffer)
        restore_arriving(buffer, io.BytesIO(content), (19, 4), b"mark", lambda: True)
        assert check(snapshot_of(buffer)).applied == (19, 4)
        buffer.close()


def test_undelivered_records_are_kept_until_the_disk_is_full() -> None:
    for room, first in (([True] * 99, 4), ([False, *[True] * 99], 7)):
        buffer = full(MemoryBuffer())  # its handler is at record 5 of "a", and the snapshot begins at 7
        buffer.write(BufferWrite(cursors={"b/ü": 13}))
        restore_arriving(buffer, snapshot_of(later()), (19, 4), b"mark", partial(room.pop, 0))
        assert buffer.state("a").first_seq == first


def test_full_disk_stops_an_installation_between_two_steps() -> None:
    buffer = full(MemoryBuffer())
    before = state_of(buffer)
    with pytest.raises(OSError, match="no room for the snapshot"):
        restore_arriving(buffer, snapshot_of(later()), (19, 4), b"mark", lambda: False)
    assert state_of(buffer) == before


def test_streamed_snapshot_ends_when_the_disk_fills_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "LOOK_BYTES", 1)
    looks = iter([False, False, True])
    with Streamed(full(MemoryBuffer()), lambda: next(looks)) as stream, pytest.raises(Overloaded, match="the disk was filling up"):
        stream.readall()
    with Streamed(full(MemoryBuffer()), lambda: True) as stream:
        assert stream.readall() == snapshot_of(full(MemoryBuffer())).read(), "the disk was full before the snapshot began"


def good() -> bytes:
    return snapshot_of(full(MemoryBuffer())).read()


@given(st.data())
@settings(max_examples=share(60), suppress_health_check=[HealthCheck.too_slow], deadline=None)
def test_flipped_bit_or_truncation_anywhere_is_found(data: st.DataObject) -> None:
    whole = bytearray(good())
    if data.draw(st.booleans()):
        at = data.draw(st.integers(0, len(whole) - 1))
        whole[at] ^= 1 << data.draw(st.integers(0, 7))
    else:
        del whole[data.draw(st.integers(0, len(whole) - 1)) :]
    with pytest.raises(WireError):
        check(io.BytesIO(bytes(whole)))


def frames(*parts: bytes) -> io.BytesIO:
    return io.BytesIO(MAGIC + b"".join(parts))


def test_contradictory_frames_are_refused() -> None:
    one = encode_batch("a", 7, [b"x", b"y"]).data
    head, topic = encode_frame(HEAD, 9, 3), encode_frame(TOPIC, "a", 3, 1)
    assert check(frames(head, topic, encode_frame(BATCH, "a", 1, 2, 5, one), encode_frame(END, 3))).topics == {"a": (3, 1)}
    for parts in (
        [topic, encode_frame(END, 1)],  # no head
        [head, head, encode_frame(END, 2)],
        [head, encode_frame([1], 2), encode_frame(END, 2)],  # a kind that is no number
        [head, topic, encode_frame(END, 2)],  # the batches are missing
        [head, topic, topic, encode_frame(BATCH, "a", 1, 2, 5, one), encode_frame(END, 4)],
        [head, encode_frame(BATCH, "a", 1, 2, 5, one), encode_frame(END, 2)],  # a batch of an unknown topic
        [head, topic, encode_frame(BATCH, "a", 2, 2, 5, one), encode_frame(END, 3)],  # a gap
        [head, topic, encode_frame(BATCH, "a", 1, 2, 10, one), encode_frame(END, 3)],  # an entry after the snapshot's end
        [head, topic, encode_frame(BATCH, "a", 1, 1, 5, one), encode_frame(END, 3)],  # a wrong count
        [head, encode_frame(TOPIC, "a", 1, 3), encode_frame(END, 2)],
        [head, encode_frame(END, 7)],
        [head, encode_frame(END, 1), b"x"],
        [head, encode_frame(99, 1), encode_frame(END, 2)],
        [head, encode_frame(HEAD), encode_frame(END, 2)],
    ):
        with pytest.raises(WireError):
            check(frames(*parts))
    with pytest.raises(WireError, match="not a snapshot of coterie"):
        check(io.BytesIO(b'{"version":1,"members":[]}'))


@pytest.mark.parametrize("arriving", [False, True])
@pytest.mark.parametrize(
    ("own", "where"),
    [
        pytest.param([batch("a", 1, 3, 2), batch("a", 4, 3, 5)], "'a' at seq 6", id="another entry"),
        pytest.param([batch("a", 1, 3, 2), batch("a", 4, 2, 4)], "'a' at seq 5", id="other boundaries"),
        pytest.param([StoredBatch("a", 1, 3, 2, encode_batch("a", 7, [b"x", b"y", b"z"]).data)], "'a' at seq 3", id="other data"),
        pytest.param([batch("a", 10, 3, 4), batch("a", 13, 1, 5)], "'a' at seq 13", id="more records"),
        pytest.param([batch("c", 1, 1, 3)], "'c' at seq 1", id="another topic"),
    ],
)
def test_snapshot_that_contradicts_stored_records_is_refused(open_: Open, arriving: bool, own: list[StoredBatch], where: str) -> None:
    target = open_("target")
    target.write(BufferWrite(own, applied=(5, 2)))
    with pytest.raises(StorageError, match=f"contradicts this node's records of {where}"):
        install(target, full(MemoryBuffer()), arriving)
    assert (target.applied, all_batches(target, own[0].topic)) == ((5, 2), own)
    target.close()


@pytest.mark.parametrize("arriving", [False, True])
def test_records_of_later_entries_do_not_contradict_a_snapshot(open_: Open, arriving: bool) -> None:
    """A member outside the quorum may have got them from the leader's stream."""
    target = open_("target")
    target.write(BufferWrite([batch("a", 10, 3, 8), batch("a", 13, 1, 10), batch("c", 1, 1, 11)]))
    install(target, full(MemoryBuffer()), arriving)
    assert (target.applied, target.state("a").next_seq, target.state("c").next_seq) == ((9, 3), 14, 2)
    target.close()

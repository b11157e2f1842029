"""Snapshots of many small batches, which are written, read and checked in runs."""

from __future__ import annotations

import contextlib
import io
import random
from pathlib import Path

import msgpack
import pytest

from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.snapshots import check, dump, restore, restore_arriving
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import StorageError
from coterie.proto.errors import WireError
from coterie.proto.frames import encode_frame
from coterie.proto.record_batch import encode_batch
from coterie.proto.snapshot import BATCH, END, HEAD, MAGIC, TOPIC

APPLIED = (5000, 1)


def batches_of(topic: str, count: int) -> list[StoredBatch]:
    """Most have one small record. Some have several, a message id, or more bytes than a run."""
    rng, seq, batches = random.Random(topic), 1, []
    for index in range(1, count + 1):
        records = rng.choices([[rng.randbytes(90)], [b"a", b"b"], [[b"c", f"id{seq}", {"k": "v"}]], [bytes(70_000)]], [400, 50, 50, 1])[0]
        batches.append(StoredBatch(topic, seq, len(records), index, encode_batch(topic, index, records).data))
        seq += len(records)
    return batches


def frame_by_frame(*topics: list[StoredBatch], frames: dict[int, bytes] | None = None) -> bytes:
    """Encode a snapshot as docs/internals/formats.md describes it. `frames` replace those of the batches at these positions."""
    heads = [encode_frame(TOPIC, batches[0].topic, batches[-1].first_seq + batches[-1].count, 1) for batches in topics]
    rest = [(frames or {}).get(at) or encode_frame(BATCH, *batch) for batches in topics for at, batch in enumerate(batches)]
    return b"".join([MAGIC, encode_frame(HEAD, *APPLIED), *heads, *rest, encode_frame(END, 1 + len(heads) + len(rest))])


@pytest.mark.parametrize("arriving", [False, True])
@pytest.mark.parametrize("known", [0, 1, 777, 3000])
def test_a_node_that_has_some_batches_installs_the_others(tmp_path: Path, known: int, arriving: bool) -> None:
    topics = batches_of("a", 3000), batches_of("ab", 1), batches_of("b", 1000)
    content = frame_by_frame(*topics)
    with contextlib.closing(LmdbBuffer.open(tmp_path / "b", Identity("n1", "a" * 32))) as buffer:
        buffer.write(BufferWrite(topics[0][:known], applied=(known, 1)))
        stream = io.BytesIO(content)
        if arriving:
            restore_arriving(buffer, stream, APPLIED, b"mark", lambda: True)
        else:
            restore(buffer, stream, check(stream, buffer), b"mark")
        for batches in topics:
            assert buffer.read(batches[0].topic, 1, 1 << 30, 10_000) == batches
            assert buffer.state(batches[0].topic)[3:] == (len(batches), sum(len(batch.data) for batch in batches))
        again = io.BytesIO()
        dump(buffer, again)
    assert again.getvalue() == content


SMALL = [StoredBatch("a", seq, 1, seq, encode_batch("a", 7, [b"x"]).data) for seq in range(1, 101)]
FIFTIETH = encode_frame(BATCH, *SMALL[49])


def with_data(value: object) -> bytes:
    return encode_frame(BATCH, *SMALL[49]._replace(data=msgpack.packb(value)))


FAULTS = {
    "frame 51 is damaged: its checksum": FIFTIETH[:-1] + b"y",
    "frame 51 is malformed": encode_frame(BATCH, "a", 50, True, 50, SMALL[49].data),
    "frame 51 is malformed: it does not have": encode_frame(BATCH, "a", 50, 1, 50, "text"),
    "frame 51 contains a number out of range": encode_frame(BATCH, *SMALL[49]._replace(index=-1)),
    "unexpected batch of 1 records of 'a' at seq 51": encode_frame(BATCH, *SMALL[49]._replace(first_seq=51)),
    "unexpected batch of 0 records": encode_frame(BATCH, *SMALL[49]._replace(count=0)),
    "at seq 50, entry 5001": encode_frame(BATCH, *SMALL[49]._replace(index=5001)),
    "at seq 50 contradicts its header": with_data(["b", 7, [b"x"]]),
    "seq 50 contradicts": with_data(["a", 7, [b"x", b"y"]]),
    "time -1": with_data(["a", -1, [b"x"]]),
    "time True": with_data(["a", True, [b"x"]]),
    "no records": with_data(["a", 7, {b"x": 1}]),
    "must be data or": with_data(["a", 7, ["text"]]),
    "message id": with_data(["a", 7, [[b"x", "", None]]]),
    "a batch must be": with_data(["a", 7, [b"x"], 0]),
    "a topic must have": with_data([["a"], 7, [b"x"]]),
    "extra data": encode_frame(BATCH, *SMALL[49]._replace(data=SMALL[49].data + b"\0")),
}


@pytest.mark.parametrize("reason", FAULTS)
def test_a_bad_batch_in_the_middle_of_a_run_is_refused_with_the_reason(reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        check(io.BytesIO(frame_by_frame(SMALL, frames={49: FAULTS[reason]})))


def test_a_batch_in_the_middle_of_a_run_that_differs_from_the_stored_one_is_noticed() -> None:
    buffer = MemoryBuffer()
    buffer.write(BufferWrite(SMALL[:50], applied=(50, 1)))
    with pytest.raises(StorageError, match="contradicts this node's records of 'a' at seq 50"):
        check(io.BytesIO(frame_by_frame(SMALL, frames={49: with_data(["a", 7, [b"y"]])})), buffer)

"""An erasure record blanks the earlier letters of one key, however it reaches a buffer."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coterie.actors.buffer import snapshots
from coterie.actors.buffer.contract import BufferWrite, ReplicationBuffer, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import StorageError
from coterie.proto.dead_letter import LETTER_ID, LOST_RECORD, letter_headers
from coterie.proto.erasure import erasure_headers
from coterie.proto.record_batch import KEY_HEADER, Record, decode_batch, encode_batch
from coterie.state.durable.messages import MAILBOX

TOPIC = "letters"
ERASURE = [b"", None, erasure_headers("patient", "ada")]


def letter(key: str, actor: str = "patient", sender: str = "") -> Record:
    """Without a sender, this is a letter from before format 11."""
    headers = letter_headers(MAILBOX + actor, 1, 1, 1.0, "n1", 1, f"{key} is ill") | {KEY_HEADER: key}
    return [key.encode(), None, headers | ({LETTER_ID: f"7 {sender}"} if sender else {})]


@pytest.fixture(params=["memory", "disk"])
def buffer(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ReplicationBuffer]:
    with closing(MemoryBuffer() if request.param == "memory" else LmdbBuffer.open(tmp_path / "buffer", Identity("n1", "first"))) as opened:
        yield opened


def append(buffer: ReplicationBuffer, *batches: list[Record]) -> None:
    seq = buffer.state(TOPIC).next_seq or 1
    stored = []
    for each in batches:
        stored.append(StoredBatch(TOPIC, seq, len(each), seq, encode_batch(TOPIC, 1000 + seq, each).data))
        seq += len(each)
    buffer.write(BufferWrite(batches=stored, applied=(seq - 1, 1)))


def records(buffer: ReplicationBuffer) -> list[Record]:
    """Return all records, and check the times and the counted bytes."""
    state = buffer.state(TOPIC)
    batches = buffer.read(TOPIC, state.first_seq, 1 << 30, 1000)
    assert buffer.size == state.size == sum(len(batch.data) for batch in batches)
    assert all(decode_batch(batch.data).time == 1000 + batch.first_seq for batch in batches)
    return [record for batch in batches for record in decode_batch(batch.data).records]


def install(buffer: ReplicationBuffer, source: ReplicationBuffer, arriving: bool) -> None:
    stream = io.BytesIO()
    applied = snapshots.dump(source, stream)
    stream.seek(0)
    if arriving:
        snapshots.restore_arriving(buffer, stream, applied, b"mark", lambda: True)
    else:
        snapshots.restore(buffer, stream, snapshots.check(stream, buffer), b"mark")


def test_only_the_earlier_letters_of_that_key_go(buffer: ReplicationBuffer) -> None:
    others = [letter("adam"), letter("ada", "cart", "cart"), b"ada"]
    append(buffer, [letter("ada"), *others], [letter("ada", sender="patient")])
    append(buffer, [letter("ada", sender="clinic")], [letter("ada", "cart", "patient"), ERASURE, letter("ada")])
    assert records(buffer) == [LOST_RECORD, *others, LOST_RECORD, LOST_RECORD, letter("ada", "cart", "patient"), ERASURE, letter("ada")]
    buffer.write(BufferWrite(trim=[(TOPIC, 7)]))
    assert records(buffer) == [letter("ada", "cart", "patient"), ERASURE, letter("ada")]


def test_data_that_quotes_an_erasure_record_erases_nothing(buffer: ReplicationBuffer) -> None:
    quote = encode_batch(TOPIC, 1, [ERASURE]).data
    append(buffer, [letter("ada")], [quote])
    assert records(buffer) == [letter("ada"), quote]


@pytest.mark.parametrize("arriving", [False, True])
@pytest.mark.parametrize("retained_from", [1, 3])
def test_a_snapshot_erases_the_letters_that_its_receiver_keeps(buffer: ReplicationBuffer, arriving: bool, retained_from: int) -> None:
    leader = MemoryBuffer()
    for each in (buffer, leader):
        append(each, [letter("ada"), letter("bob")])
    buffer.write(BufferWrite(cursors={TOPIC: 1}))
    append(leader, [ERASURE])
    leader.write(BufferWrite(trim=[(TOPIC, retained_from)]))
    install(buffer, leader, arriving)
    assert records(buffer) == [LOST_RECORD, letter("bob"), ERASURE]


def test_a_snapshot_with_another_letter_is_still_a_contradiction(buffer: ReplicationBuffer) -> None:
    leader = MemoryBuffer()
    append(buffer, [letter("ada"), letter("bob")])
    append(leader, [letter("ada"), letter("eve")], [ERASURE])
    with pytest.raises(StorageError, match="contradicts"):
        install(buffer, leader, arriving=False)

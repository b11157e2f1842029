"""A damaged row of a history fails no read or write, and hides no other table's row."""

import os
from contextlib import closing

import pytest

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.storage import DISPENSABLE, rows_between
from coterie.actors.disk.lmdb_env import DATA_FILE, Damaged, Identity
from coterie.proto.command import STATE_TOPIC
from coterie.state.durable.history_tables import DRAFTS, INDEX, RECORDS, SUSPECTS
from coterie.state.table_kinds import kind_at

pytestmark = pytest.mark.ci
VITAL = [(b"xr-before", b"vital"), (b"zz-behind", b"vital")]


def history(letters):
    return [(letters + b"-actor-" + number.to_bytes(16), b"value") for number in range(1, 10)]


def keep(buffer, index, storage, changes):
    buffer.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(index, index, 1, 1), [b"b"], storage, changes)}))
    storage.release()


def flip(path, at, bit):
    with (path / DATA_FILE).open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1 << bit]), at)


def damaged(path, rows, key, offset, bit):
    """Return a buffer with these rows, and flip a bit so far behind a key's start."""
    buffer = LmdbBuffer.open(path, Identity("n1", "one"))
    keep(buffer, 1, buffer.new_storage(), sorted(rows))
    flip(path, (path / DATA_FILE).read_bytes().index(key) + offset, bit)
    return closing(buffer)


def test_exactly_the_tables_of_the_history_are_dispensable():
    assert set(map(kind_at, DISPENSABLE)) == {DRAFTS, INDEX, RECORDS, SUSPECTS}


@pytest.mark.parametrize("letters", DISPENSABLE)
@pytest.mark.parametrize("place", [0, 4, 8])
@pytest.mark.parametrize(("offset", "bit"), [(1, 2), (4, 0), (4, 4), (10, 7), (24, 5), (26, 0), (30, 0)])
def test_reads_writes_and_snapshots_pass_a_damaged_row(tmp_path, letters, place, offset, bit):
    rows = history(letters)
    intact = rows[:place] + rows[place + 1 :]
    with damaged(tmp_path, VITAL + rows, rows[place][0], offset, bit) as buffer:
        reports = []
        buffer.report_damage(reports.append)
        storage = buffer.open_storage(1)
        assert (storage.get(b"xs"), storage.get(b"z"), storage.get(rows[place][0])) == (None, None, None)
        for reverse in (False, True):
            assert [*rows_between(storage, b"x", b"xz", reverse), *rows_between(storage, b"z", b"zzz", reverse)] == VITAL
            found = list(rows_between(storage, letters, letters + b"\xff", reverse))
            assert found == sorted(set(found) & set(intact), reverse=reverse)
            assert len(found) == len(intact) or offset < len(rows[0][0]), "only a damaged key hides its neighbours"
        assert reports
        with buffer.frozen() as frozen:
            copied = dict(frozen.rows.rows)
        assert list(copied) == sorted(dict(VITAL + rows))
        if offset >= len(rows[0][0]):
            kind_at(letters).decode(copied[rows[place][0]])
        keep(buffer, 2, storage, [(key, None) for key, _ in [*intact, (b"xs", None)]])
        assert storage.range(letters, letters + b"\xff", 10) == []
        assert [storage.get(key) for key, _ in VITAL] == [b"vital", b"vital"]


def test_a_vital_row_whose_key_now_looks_dispensable_is_not_absent(tmp_path):
    with damaged(tmp_path, VITAL + history(b"ys"), b"xr-before", 0, 0) as buffer, pytest.raises(Damaged):
        buffer.open_storage(1).get(b"xr-before")

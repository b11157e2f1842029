"""A damaged row of a history fails no read or write, and hides no other table's row."""

import os
from contextlib import closing

import pytest

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.dispensable import DISPENSABLE, stand_in
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.storage import rows_between
from coterie.actors.disk.lmdb_format import DATA_FILE, Damaged, Identity, seal
from coterie.proto.command import STATE_TOPIC
from coterie.state.durable.history_tables import DRAFTS, INDEX, RECORDS, SUSPECTS
from coterie.state.table_kinds import KINDS, kind_at

pytestmark = pytest.mark.ci
MARKS = [(b"A%d" % form, b"") for form in range(10, 15)]
VITAL = [(b"xr-before", b"vital"), (b"zz-behind", b"vital")]
HISTORY = (DRAFTS, INDEX, RECORDS, SUSPECTS)


def history(letters):
    return [(letters + b"-actor-" + number.to_bytes(16), b"value") for number in range(1, 10)]


def keep(buffer, index, storage, changes):
    buffer.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(index, index, 1, 1), [b"b"], storage, changes)}))
    storage.release()


def damaged(path, rows, row, offset, bit, in_copy=False):
    """Return a buffer with these rows, and flip a bit so far behind a key's start."""
    buffer = LmdbBuffer.open(path, Identity("n1", "one"))
    keep(buffer, 1, buffer.new_storage(), sorted(MARKS + rows))
    key = row[0]
    sealed = seal(*row)
    at = (path / DATA_FILE).read_bytes().index(key + (seal(key, sealed[:4]) if in_copy else sealed)) + offset
    with (path / DATA_FILE).open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1 << bit]), at)
    return closing(buffer)


def test_exactly_the_tables_of_the_history_are_dispensable():
    assert {kind for letter, kind in KINDS.items() if letter.startswith(DISPENSABLE)} == set(HISTORY)


@pytest.mark.parametrize("letters", [kind.letter for kind in HISTORY])
@pytest.mark.parametrize("place", [0, 4, 8])
@pytest.mark.parametrize("in_copy", [False, True])
@pytest.mark.parametrize(("offset", "bit"), [(1, 2), (4, 0), (4, 4), (10, 7), (24, 5), (30, 0)])
def test_reads_writes_and_snapshots_pass_a_damaged_row(tmp_path, letters, place, in_copy, offset, bit):
    rows = history(letters)
    intact = rows[:place] + rows[place + 1 :]
    is_in_value = offset >= len(rows[0][0])
    with damaged(tmp_path, VITAL + rows, rows[place], offset, bit, in_copy) as buffer:
        reports = []
        buffer.report_damage(reports.append)
        storage = buffer.open_storage(1)
        empty = stand_in(rows[place][0]) if letters == DRAFTS.letter and not in_copy else None
        assert (storage.get(b"xs"), storage.get(b"z"), storage.get(rows[place][0])) == (None, None, empty)
        for reverse in (False, True):
            assert [*rows_between(storage, b"x", b"xz", reverse), *rows_between(storage, b"z", b"zzz", reverse)] == VITAL
            found = list(rows_between(storage, letters, letters + b"\xff", reverse))
            assert found == sorted(set(found) & set(intact), reverse=reverse)
            assert len(found) == len(intact) or not is_in_value, "only a damaged key hides its neighbours"
        assert reports
        with buffer.frozen() as frozen:
            if in_copy:
                with pytest.raises(Damaged):
                    list(frozen.rows.rows)
            else:
                copied = dict(frozen.rows.rows)
                assert list(copied) == sorted(dict(MARKS + VITAL + rows))
                kind_at(letters).decode(copied[rows[place][0]])
        keep(buffer, 2, storage, [(key, None) for key, _ in [(b"xs", None), *rows]])
        if not in_copy:
            with buffer.frozen() as frozen:
                assert (frozen.rows.number, list(frozen.rows.rows)) == (len(MARKS + VITAL), MARKS + VITAL)
        assert storage.range(letters, letters + b"\xff", 10) == []
        assert [storage.get(key) for key, _ in VITAL] == [b"vital", b"vital"]


def test_a_vital_row_whose_key_now_looks_dispensable_is_not_absent(tmp_path):
    with damaged(tmp_path, VITAL + history(b"ys"), VITAL[0], 0, 0) as buffer:
        storage = buffer.open_storage(1)
        for read in (lambda: storage.get(b"xr-before"), lambda: storage.range(b"x", b"xz", 5)):
            with pytest.raises(Damaged):
                read()

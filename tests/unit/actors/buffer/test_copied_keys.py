"""A row that a damaged page hides is never absent, and a deleted one always is."""

import random
from contextlib import closing
from functools import partial

import pytest

import coterie.state.state  # noqa: F401  # It declares all tables.
from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.copied_keys import COPIED_IN_13
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.storage import rows_between
from coterie.actors.disk.lmdb_format import Damaged, Identity
from coterie.proto.command import STATE_TOPIC
from coterie.state.durable.key_tables import HEADS
from coterie.state.durable.user_rows import OWNERS, RETIRED, ROWS, STAGED
from coterie.state.table_kinds import KINDS
from tests.support.cores.hiding import hide, revive

MARKS = [(b"A%d" % form, b"") for form in range(10, 14)]
MARK_14 = (b"A14", b"")
STORED = [(b"ur%03d" % number, b"value") for number in range(500)]


def opened(path):
    return closing(LmdbBuffer.open(path, Identity("n1", "one")))


def keep(buffer, index, storage, changes=()):
    buffer.write(BufferWrite(states={STATE_TOPIC: NewState(StateHead(index, index, 1, 1), [b"b"], storage, changes)}))
    storage.release()


def test_heads_and_all_tables_for_rows_have_copies_in_format_13():
    assert all(kind.letter.startswith(COPIED_IN_13) for kind in (HEADS, ROWS, OWNERS, RETIRED, STAGED))


@pytest.mark.parametrize("from_snapshot", [False, True])
@pytest.mark.parametrize("key", [b"ur000", b"ur002", b"ur250", b"ur499"])
def test_each_read_that_passes_a_hidden_row_fails(tmp_path, key, from_snapshot):
    with opened(tmp_path) as buffer:
        storage = buffer.new_storage()
        if from_snapshot:
            storage.fill(MARKS + STORED)
        keep(buffer, 1, storage, [] if from_snapshot else MARKS + STORED)
    hide(tmp_path, key)
    with opened(tmp_path) as buffer:
        storage = buffer.open_storage(1)
        keep(buffer, 2, storage, [(key + b"0", b"a write beside it")])
        with pytest.raises(Damaged, match="lacks a row"):
            storage.get(key)
        for reverse in (False, True):
            with pytest.raises(Damaged, match="lacks a row"):
                list(rows_between(storage, b"ur", b"us", reverse))
            assert sorted(rows_between(storage, b"ur", key, reverse)) == [row for row in STORED if row[0] < key]


def test_deleted_and_replaced_rows_raise_no_alarm(tmp_path):
    rng = random.Random(1)
    with opened(tmp_path) as buffer:
        storage = None
        for index in range(40):
            old = storage
            if index % 5 == 0:
                model = dict(rng.sample(STORED, 200))
                storage = buffer.new_storage()
                storage.fill([*MARKS, MARK_14][: rng.choice([3, 4, 5])] + sorted(model.items()))
            changes = {key: rng.choice([None, value]) for key, value in rng.sample(STORED, 100)}
            keep(buffer, index + 1, storage, {2: MARKS, 3: [MARK_14]}.get(index % 5, []) + sorted(changes.items()))
            buffer.row_tables.copy_earlier()
            if old not in (None, storage):
                old.close()
            model |= changes
            assert [storage.get(key) for key, _ in STORED] == [model.get(key) for key, _ in STORED]
            assert dict(rows_between(storage, b"ur", b"us", index % 2 == 0)) == {key: value for key, value in model.items() if value}


@pytest.mark.parametrize(("key", "value"), [(b"Hada", b"later"), (b"ur250", b"later"), (b"ur250", None)])
def test_no_read_returns_a_row_of_an_outdated_page(tmp_path, key, value):
    def write():
        with opened(tmp_path) as buffer:
            keep(buffer, 2, buffer.open_storage(1), [(key, value)])

    with opened(tmp_path) as buffer:
        keep(buffer, 1, buffer.new_storage(), [*MARKS, (b"Hada", b"value"), *STORED])
    revive(tmp_path, "rows 0", write)
    with opened(tmp_path) as buffer:
        storage = buffer.open_storage(2)
        assert storage.get(b"ur249") == b"value"
        with pytest.raises(Damaged, match="outdated row"):
            storage.get(key)
        for reverse in (False, True):
            with pytest.raises(Damaged, match="outdated row"):
                storage.range(key, key + b"0", 1, reverse)
        with buffer.frozen() as frozen, pytest.raises(Damaged, match="outdated row"):
            list(frozen.rows.rows)


VITAL_LETTERS = [letter for letter in sorted(KINDS) if letter[:1] not in b"Ay"]
EVERY_TABLE = [(letter + b"%03d" % number, b"value") for letter in VITAL_LETTERS for number in range(100)]


def protect(buffer):
    while buffer.row_tables.uncopied() is not None:
        buffer.row_tables.copy_earlier()


def store_every_table(path, origin):
    with opened(path) as buffer:
        storage = buffer.new_storage()
        if origin == "snapshot":
            storage.fill([*MARKS, MARK_14, *EVERY_TABLE])
        keep(buffer, 1, storage, {"commit": [*MARKS, MARK_14, *EVERY_TABLE], "upgrade": MARKS + EVERY_TABLE}.get(origin, []))
        assert buffer.row_tables.uncopied() is None
        keep(buffer, 2, storage, [MARK_14])
        assert (buffer.row_tables.uncopied() is not None) == (origin == "upgrade")
        protect(buffer)


@pytest.mark.parametrize("origin", ["commit", "snapshot", "upgrade"])
def test_format_14_finds_a_hidden_row_in_every_table(tmp_path, origin):
    store_every_table(tmp_path, origin)
    for letter in VITAL_LETTERS:
        hide(tmp_path, letter + b"050")
    with opened(tmp_path) as buffer:
        storage = buffer.open_storage(2)
        for letter in VITAL_LETTERS:
            with pytest.raises(Damaged, match="lacks a row"):
                storage.get(letter + b"050")
            for reverse in (False, True):
                with pytest.raises(Damaged, match="lacks a row"):
                    list(rows_between(storage, letter, letter + b"1", reverse))
            assert len(list(rows_between(storage, letter, letter + b"050"))) == 50


@pytest.mark.parametrize("value", [b"later", None])
@pytest.mark.parametrize("origin", ["commit", "snapshot", "upgrade"])
def test_format_14_returns_no_outdated_row_of_any_table(tmp_path, origin, value):
    keys = [letter + b"050" for letter in VITAL_LETTERS]

    def write():
        with opened(tmp_path) as buffer:
            keep(buffer, 3, buffer.open_storage(2), [(key, value) for key in keys])

    store_every_table(tmp_path, origin)
    revive(tmp_path, "rows 0", write)
    with opened(tmp_path) as buffer:
        storage = buffer.open_storage(3)
        for key in keys:
            for read in (
                partial(storage.get, key),
                partial(storage.range, key, key + b"0", 1),
                partial(storage.range, key, key + b"0", 1, True),
            ):
                with pytest.raises(Damaged, match="outdated row"):
                    read()


def test_earlier_rows_with_a_hidden_one_never_count_as_protected(tmp_path):
    with opened(tmp_path) as buffer:
        keep(buffer, 1, buffer.new_storage(), MARKS + EVERY_TABLE)
    hide(tmp_path, VITAL_LETTERS[0] + b"050")
    with opened(tmp_path) as buffer:
        keep(buffer, 2, buffer.open_storage(1), [MARK_14])
        with pytest.raises(Damaged, match="lacks a row"):
            protect(buffer)


def test_the_check_before_the_protection_finds_an_outdated_page(tmp_path):
    def write():
        with opened(tmp_path) as buffer:
            keep(buffer, 2, buffer.open_storage(1), [EVERY_TABLE[0]])
            buffer.row_tables.check_pages()

    with opened(tmp_path) as buffer:
        keep(buffer, 1, buffer.new_storage(), MARKS + EVERY_TABLE)
    revive(tmp_path, "rows 0", write)
    with opened(tmp_path) as buffer, pytest.raises(Damaged, match="listed twice"):
        buffer.row_tables.check_pages()

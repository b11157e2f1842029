"""No answer of a table or of the state depends on which rows are committed."""

from __future__ import annotations

from random import Random

import pytest

from coterie.actors.buffer.storage import MAX_ROW_KEY, MemoryStorage
from coterie.actors.errors import StorageError
from coterie.state.commands import BeginTerm, Delete, PutKey
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from coterie.state.stores import entries
from coterie.state.tables import Tables, number_key
from coterie.state.tasks.reports import report
from tests.support.cores.task_state import listing
from tools.make_format_7_digests import StreamWithStores, effects

ORDERED = entries.EXPIRING  # both take any value, and this one has names of two bytes
UNORDERED = entries.PLACES


def write(storage, changes):
    changes = list(changes)
    keys = [key for key, _ in changes]
    assert keys == sorted(set(keys)) and all(len(key) <= MAX_ROW_KEY for key in keys)
    storage.change(changes)


def commits_of_tables(rng, tables, storage):
    """Make one step of a commit for each item, which is the tables to use from then on."""
    while True:
        counts, changes = tables.begin_commit()
        yield tables
        if rng.random() < 0.3:
            tables.abort_commit()
        else:
            write(storage, changes)
            yield tables
            tables.end_commit(storage)
        yield tables
        if rng.random() < 0.2:
            counts, changes = tables.begin_commit()
            write(storage, changes)
            assert len(storage.copy()) == sum(count for _, count in counts)
            tables = Tables()
            tables.attach(storage, counts)
            yield tables


@pytest.mark.parametrize("seed", range(30))
def test_a_table_is_like_a_dict_at_every_step_of_a_commit(seed):
    rng = Random(seed)
    tables = Tables()
    commits = commits_of_tables(rng, tables, MemoryStorage())
    models = {(ORDERED, b"xx"): {}, (ORDERED, b"yy"): {}, (UNORDERED, b""): {}}
    keys = [number_key(number) for number in range(rng.choice((3, 12, 60)))]
    often = rng.choice((0.02, 0.2))
    for value in range(1500):
        if rng.random() < often:
            tables = next(commits)
        (kind, name), model = rng.choice(list(models.items()))
        table = tables.open(kind, name)
        if name == b"xx":
            _kept = table  # the others lose their windows while nobody refers to them
        key = rng.choice((min(model), max(model))) if model and rng.random() < 0.3 else rng.choice(keys)
        match rng.choice(("set", "set", "remove", "get", "first", "last", "range")):
            case "set":
                (table.replace if key in model else table.add)(key, value)
                model[key] = value
            case "remove" if key in model:
                table.remove(key)
                del model[key]
            case "first" if kind.ordered:
                assert table.first() == model.get(min(model, default=None))
            case "last" if kind.ordered:
                assert table.last_key() == max(model, default=b"")
            case "range" if kind.ordered:
                high = rng.choice(keys)
                reverse = rng.random() < 0.5
                assert list(table.items(key, high, reverse)) == sorted(
                    (row for row in model.items() if key <= row[0] < high), reverse=reverse
                )
        assert (table.get(key), len(table)) == (model.get(key), len(model))
        assert tables.weight >= 0


def test_a_row_that_comes_and_goes_between_two_commits_costs_nothing():
    tables = Tables()
    table = tables.open(ORDERED, b"xx")
    table.add(b"key", 1)
    table.replace(b"key", "longer")
    table.remove(b"key")
    assert tables.weight == 0
    assert list(tables.begin_commit()[1]) == []


def test_a_missing_row_is_an_error_of_the_storage():
    tables = Tables()
    tables.attach(MemoryStorage(), [(ORDERED.letter + b"xx", 1)])
    with pytest.raises(StorageError, match="coterie check"):
        tables.open(ORDERED, b"xx").first()


def commits_of_state(rng, state, log):
    """Like `commits_of_tables`. After a crash, it replays `log` from the stored index."""
    storage = MemoryStorage()
    stored = []
    while True:
        chunks, changes = state.begin_commit()
        yield state
        if rng.random() < 0.3:
            state.end_commit(None)
        else:
            write(storage, changes)
            stored = list(chunks)
            yield state
            state.end_commit(storage)
        yield state
        if rng.random() < 0.3:
            state = SharedState.restored(stored, storage)
            for command in log[state.index :]:
                effects(state, command)
            yield state


@pytest.mark.parametrize("seed", range(1, 16))
@pytest.mark.ci
def test_a_state_that_commits_and_crashes_is_like_one_that_does_neither(seed):
    rng = Random(seed)
    stream = StreamWithStores(seed)
    plain = stream.state
    state = SharedState()
    log = []
    commits = commits_of_state(rng, state, log)
    limits = rng.choice((SetLimits(step_bytes=5), SetLimits(backlog_bytes=15_000, ended_bytes=3000, task_names=3)))
    planned = {0: BeginTerm(1), rng.choice((1, 60, 150)): limits}
    for number in range(500):
        key = "k" * rng.choice((1, 600)) + rng.choice("abc")
        of_map = rng.choice((PutKey(rng.choice("mn"), key, b"%d" % number, ttl=rng.choice((None, 5.0))), Delete(rng.choice("mn"), key)))
        command = planned.get(number) or (of_map if rng.random() < 0.1 else stream.draw())
        log.append(command)
        assert effects(state, command) == effects(plain, command)
        if state.format == 8 and rng.random() < 0.2:
            state = next(commits)
        if number % 20 == 19:
            question = rng.choice(("", "a", "label")), rng.choice(("", "waiting", "delayed", "cancelled")), 0, 20, "", rng.random() < 0.5
            assert listing(state.tasks, *question) == listing(plain.tasks, *question)
            assert report(state, stream.time) == report(plain, stream.time)
            assert state.digest() == plain.digest()
    assert state.tables.storage is not None

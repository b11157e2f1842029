"""Reads, `check` and `recover` never take a key's lost row for an absent one."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import read_node
from coterie.actors.disk.lmdb_format import Damaged, seal, unseal
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.node.maintenance import live_check
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.state.durable import repairs
from coterie.state.durable.commands import ChangeKey, ReviewActors
from coterie.state.durable.row_queries import RowQuery, RowRange, answer
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.user_rows import number_id, spaces_of
from coterie.state.state import SharedState
from coterie.state.tables import text_key
from tests.support.cores.hiding import revive
from tests.support.cores.keys import Carts
from tests.support.cores.ledgers import LONG, Ledgers, entries
from tests.support.cores.salvaging import damage, salvaged, state_in
from tests.support.cores.stored import change, rows
from tools.earlier_formats import encode_in_earliest_format

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]

KEYS = ("ada", "bob", LONG)
BOB = text_key("cart") + spaces_of("bob")


def page_of(state, key, name="entries", token=0, **bounds):
    return answer(state.actors, RowQuery("cart", key, RowRange(name, **bounds), token))


def values_of(state, key):
    return {data for name in page_of(state, key).shelves for _, data in page_of(state, key, name).rows}


def marked(state):
    return {key for key in KEYS if any(shelf.is_damaged for shelf in page_of(state, key).shelves.values())}


def outcome(ledgers, path):
    """Return the keys that a salvage stops, and the values that it loses or revives."""
    new, losses = salvaged(path)
    with state_in(new) as state:
        keys = state.actors.keyed["cart"].rows
        assert {loss.id for loss in losses if loss.table == "rows"} == marked(state) <= set(keys.stuck)
        while state.actors.needs_review:
            state.apply(state.index + 1, *encode_in_earliest_format(ReviewActors()))
        assert len(keys.user.rows) == keys.counters.row_count == sum(len(values_of(state, key)) for key in KEYS)
        differing = {key: values_of(state, key) ^ values_of(ledgers.state, key) for key in KEYS}
        assert {key for key in KEYS if differing[key]} <= marked(state)
        return marked(state), {data.decode().strip('"') for each in differing.values() for data in each}


def damaged(ledgers, tmp_path, *harms):
    path = ledgers.store(tmp_path / "n1")
    for harm in harms:
        damage(path, *harm)
    return path


def with_outdated_page(tmp_path, table):
    path = Ledgers().store(tmp_path / "n1")
    key, value = next(row for row in rows(path, "buffer", "rows 0") if row[0].startswith(b"ur") and b"bob-2" in row[1])
    later = seal(key, unseal(key, value).replace(b"bob-2", b"bob-9"))
    values = {"rows 0": later, "copied keys 0": seal(key, later[:4])}
    [other] = set(values) - {table}
    change(path, "buffer", other, key, values[other])
    revive(path / "buffer", table, lambda: change(path, "buffer", table, key, values[table]))
    assert inspect(path).damage
    return path


def test_a_salvage_refuses_an_outdated_row(tmp_path):
    with pytest.raises(Unsalvageable, match="outdated row"):
        salvaged(with_outdated_page(tmp_path, "rows 0"))


def test_outdated_copies_lose_nothing(tmp_path):
    new, losses = salvaged(with_outdated_page(tmp_path, "copied keys 0"))
    with state_in(new) as state:
        assert b'"bob-9"' in values_of(state, "bob") and not losses


@pytest.mark.parametrize("harm", ["flipped", "missing", "stray"])
def test_a_check_finds_a_wrong_copy_and_a_salvage_loses_nothing(tmp_path, harm):
    ledgers = Ledgers()
    path = ledgers.store(tmp_path / "n1")
    key, value = rows(path, "buffer", "copied keys 0")[-1]
    harms = {"flipped": (key, value[::-1]), "missing": (key, None), "stray": (key + b"0", seal(key + b"0", bytes(4)))}
    change(path, "buffer", "copied keys 0", *harms[harm])
    assert inspect(path).damage
    assert outcome(ledgers, path) == (set(), set())


def test_intact_rows_outlast_a_snapshot_and_a_salvage(tmp_path):
    ledgers = Ledgers()
    ledgers.write("bob", entries("bob", 4))
    new, losses = salvaged(ledgers.store(tmp_path / "n1"))
    with state_in(new) as state:
        assert (state.digest(), losses) == (ledgers.state.digest(), [])
        copy = SharedState.restored(state.snapshot())
    assert copy.digest() == ledgers.state.digest()
    assert copy.actors.unreviewed == {"cart"}  # so its sweep continues


@pytest.mark.parametrize(
    ("harms", "stopped", "lost"),
    [
        ([(b"ur", b"bob-2")], {"bob"}, {"bob-2"}),
        ([(b"ur", b"booking")], {"ada"}, {"booking"}),
        ([(b"ur", b"cleared"), (b"uo", b"bob"), (b"ux",)], set(), set()),
        ([(b"H", b"ada"), (b"ux",)], {"ada"}, set()),
        ([(b"H", b"long"), (b"I", b"long")], {LONG}, set()),
        ([(b"H", b"ada"), (b"uo", b"booked"), (b"ux",)], {"ada"}, set()),
        ([(b"H", b"long"), (b"uo", b"long"), (b"ur", b"long")], {LONG}, {"long-1"}),
    ],
)
def test_a_salvage_keeps_intact_rows_and_stops_keys_that_may_lack_one(tmp_path, harms, stopped, lost):
    ledgers = Ledgers()
    assert outcome(ledgers, damaged(ledgers, tmp_path, *harms)) == (stopped, lost)


@pytest.mark.parametrize("harm", [(b"ur", b"bob-2"), (b"H", b"bob")])
@pytest.mark.parametrize(
    ("later", "stopped"),
    [
        (lambda ledgers: ledgers.write("bob", entries("new", 2, 3, 4)), {"bob"}),
        (lambda ledgers: ledgers.write("bob", RowChanges("entries", False, {number_id(2): None}, 3)), {"bob"}),
        (lambda ledgers: ledgers.write("bob", entries("new", 1, clears=True)), set()),
        (lambda ledgers: ledgers.do(ChangeKey("cart", "bob", None)), set()),
    ],
)
def test_only_a_later_command_that_replaces_all_rows_ends_the_damage(tmp_path, harm, later, stopped):
    ledgers = Ledgers()
    later(ledgers)
    assert outcome(ledgers, damaged(ledgers, tmp_path, harm)) == (stopped, set())


def test_a_later_append_under_a_lost_name_does_not_look_complete(tmp_path):
    ledgers = Ledgers()
    ledgers.write("bob", entries("bob", 4))
    with state_in(salvaged(damaged(ledgers, tmp_path, (b"H", b"bob"), (b"uo", b"bob")))[0]) as state:
        assert page_of(state, "bob").shelves["entries"].is_damaged
        assert len(values_of(state, "bob")) == 4


def test_a_key_with_rows_never_begins_again_for_lack_of_its_name(tmp_path):
    path = Ledgers().store(tmp_path / "n1")
    for key, value in rows(path, "buffer", "rows 0"):
        if LONG.encode() in value:
            change(path, "buffer", "rows 0", key, None)
    with pytest.raises(Unsalvageable, match="all copies of its name"):
        salvaged(path)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
def test_random_damage_changes_only_keys_that_the_report_names(tmp_path, seed):
    rng = random.Random(seed)
    ledgers = Ledgers()
    for number in range(3):
        ledgers.write(rng.choice(KEYS), entries(f"later{number}", rng.randint(1, 5), clears=rng.random() < 0.2))
    path = ledgers.store(tmp_path / "n1")
    keys = [key for key, _ in rows(path, "buffer", "rows 0") if key[0] in b"HIu"]
    for key in rng.sample(keys, rng.randint(2, 12)):
        damage(path, key)
    assert inspect(path).damage
    outcome(ledgers, path)


def test_a_lost_row_makes_no_room_for_a_tell_that_the_budget_has_refused(tmp_path):
    ledgers = Ledgers()
    ledgers.carts.work("p", row_budget=ledgers.carts.keys.rows.counters.row_bytes)
    ledgers.carts.send("ada")
    assert ledgers.carts.waiting("ada") == []
    assert outcome(ledgers, damaged(ledgers, tmp_path / "other", (b"uo",))) == (set(), set())
    with pytest.raises(Unsalvageable, match="near its budget"):
        salvaged(damaged(ledgers, tmp_path, (b"ur", b"bob-2")))


def test_a_worker_from_before_the_salvage_cannot_continue(tmp_path):
    ledgers = Ledgers()
    ledgers.carts.send("bob")
    granted = ledgers.carts.held("p")["bob"]
    with state_in(salvaged(damaged(ledgers, tmp_path, (b"ur", b"bob-2")))[0]) as state:
        assert "damage on a disk" in page_of(state, "bob", token=granted.token).refusal
        assert state.actors.keyed["cart"].rows.head("bob").version not in (granted.version, granted.token)


class Importing(Ledgers):
    def before_commit(self):
        super().before_commit()
        self.do(repairs.StageRows("cart", "stamp", [("bob", entries("staged", 1, 2)), ("eve", entries("new", 1))], overwrites=True))


@pytest.mark.parametrize(("harms", "finishes"), [([(b"H", b"bob")], True), ([(b"ur", b"staged-1")], False), ([(b"us" + BOB,)], False)])
def test_an_unfinished_import_stays_invisible_and_finishes_only_with_all_rows(tmp_path, harms, finishes):
    assert not inspect(Importing().store(tmp_path / "intact")).damage
    with state_in(salvaged(damaged(Importing(), tmp_path, *harms))[0]) as state:
        assert (len(values_of(state, "bob")), values_of(state, "eve")) == (3, set())
        shelves = {"bob": {"entries": repairs.ImportedShelf(False, 2, 2)}}
        state.apply(
            state.index + 1,
            *encode_in_earliest_format(repairs.ImportKeys("cart", [repairs.ImportedKey("bob", b"1")], True, shelves, "stamp")),
        )
        assert (len(values_of(state, "bob")), marked(state)) == (2 if finishes else 3, set())


# -- the check ----------------------------------------------------------------------------------------------------------------------


def after_bug(bug, tmp_path):
    """Store a state whose checksums and whose tables' counts are all right."""

    class Wrong(Ledgers):
        def before_commit(self):
            super().before_commit()
            keys = self.carts.keys.rows
            bug(keys, keys.head("bob").shelves["entries"].space)

    return Wrong().store(tmp_path / "n1")


def lose_a_row(keys, space):
    keys.user.rows.remove(space + number_id(2))


@pytest.mark.parametrize(
    ("bug", "text"),
    [
        (lose_a_row, "'entries' has 2 rows of 160 bytes, but has counted 3 of 240"),
        (lambda keys, space: keys.user.rows.replace(space + number_id(2), b"1"), "has 3 rows of 234 bytes"),
        (lambda keys, space: keys.user.rows.add(space + number_id(4), b"1"), "above its last number"),
        (lambda keys, space: keys.user.owners.remove(space), "have no owner"),
        (lambda keys, space: keys.heads.remove(b"bob"), "a key that doesn't have them"),
        (lambda keys, space: keys.user.retired.add(space, b""), "both in use and deleted"),
        (lambda keys, space: keys.user.retired.remove_first(), "no sweep would remove them"),
        (lambda keys, space: keys.user.retired.replace(keys.user.retired.last_key(), number_id(8)), "no sweep would remove them"),
        (lambda keys, space: setattr(keys.counters, "row_count", 8), "a class has 7 rows"),
    ],
)
def test_the_check_finds_each_contradiction_and_a_salvage_ends_it(tmp_path, bug, text):
    path = after_bug(bug, tmp_path)
    assert any(text in finding.what and finding.may_be_bug for finding in inspect(path).findings)
    with state_in(salvaged(path)[0]) as state:
        assert "bob" in marked(state) or len(values_of(state, "bob")) == 3


def test_a_running_node_counts_rows_although_its_steps_end_among_them(tmp_path, monkeypatch):
    monkeypatch.setattr(live_check, "STEP_SECONDS", 0)
    path = after_bug(lose_a_row, tmp_path)
    identity, _ = read_node(path)
    with closing(LmdbLog.open(path / "raft", identity)), closing(LmdbBuffer.open(path / "buffer", identity)):
        [finding] = live_check.check_running(path, None)
    assert "'entries' has 2 rows" in finding.what


# -- reads of a damaged file --------------------------------------------------------------------------------------------------------


def misplace(path, prefix, text, last_byte):
    """Change a stored key where it lies, so that it misleads LMDB's search."""
    key = next(key for key, value in rows(path, "buffer", "rows 0") if key.startswith(prefix) and text in value)
    file = path / "buffer" / "data.mdb"
    file.write_bytes(file.read_bytes().replace(key, key[:-1] + last_byte))


@pytest.mark.parametrize("last_byte", [b"\0", b"\xfe"])
@pytest.mark.parametrize(("prefix", "text", "number"), [(b"H", b"bob", 1), (b"ur", b"bob-1", 1), (b"ur", b"bob-3", 3)])
def test_a_read_raises_if_a_damaged_key_hides_its_row(tmp_path, prefix, text, number, last_byte):
    path = Ledgers().store(tmp_path / "n1")
    misplace(path, prefix, text, last_byte)
    row = number_id(number)
    with state_in(path) as state:
        for bounds in ({"low": row, "high": row + b"\0"}, {"low": row, "most": 1}, {"high": row + b"\0", "most": 1, "reverse": True}, {}):
            with pytest.raises(Damaged):
                page_of(state, "bob", **bounds)


def test_an_append_does_not_bury_a_damaged_key(tmp_path):
    """Row 4 would land between row 2 and the damaged one, and so prove 3 absent."""

    class Swept(Ledgers):  # a sweep could come across the damage
        def before_commit(self):
            super().before_commit()
            self.do(ReviewActors())

    path = Swept().store(tmp_path / "n1")
    misplace(path, b"ur", b"bob-3", b"\xfe")
    with state_in(path) as state:
        carts = Carts(lambda: state, lambda command: state.apply(state.index + 1, *encode_in_earliest_format(command)))
        carts.send("bob")
        with pytest.raises(Damaged):
            carts.handle("bob", rows=(entries("bob", 4),))

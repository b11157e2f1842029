"""Maintenance knows each table from its declaration, and reports all others."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from coterie import state as state_package
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.proto.dead_letter import LETTER_ID
from coterie.proto.formats import NEWEST_FORMAT
from coterie.state.codec import decode_result
from coterie.state.commands import Counted, Done
from coterie.state.durable import repairs
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT, DeleteActor, FireTimers, RegisterActor
from coterie.state.durable.function_letters import FUNCTION_LETTERS
from coterie.state.durable.journal_entries import ORPHANS
from coterie.state.durable.journal_values import EventKind, NodeWait, Notes, Run
from coterie.state.durable.keys import DELETE_STEP
from coterie.state.durable.messages import Ask, Output, TimerChange
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.shown import Shown
from coterie.state.state import SharedState
from coterie.state.table_kinds import KINDS, REBUILT, Copied, Kind, Scope, kind_at
from coterie.state.tables import Tables, number_key, pack, text_key
from tests.support.cores.journals import ADA, BOB, TILL, Calls, function_letter, mail_for
from tests.support.cores.keys import Carts
from tests.support.cores.salvaging import LATER, History, damage, remove, salvaged, state_in
from tests.support.cores.stored import rows
from tools.earlier_formats import encode_in_earliest_format

pytestmark = pytest.mark.usefixtures("forked_readers")


@pytest.fixture
def notes():
    """A table for each actor, which no code knows except by this declaration."""
    with patch.dict(KINDS):
        yield Kind(b"qq", pack, msgspec.msgpack.Decoder(str).decode, scope=Scope.ACTOR, salvage=Copied("notes"))


class Noted(History):
    def __init__(self, kind, **values_by_actor):
        self._kind = kind
        self._values = values_by_actor
        super().__init__()

    def before_commit(self):
        self.do(BEGIN_FORMAT[NEWEST_FORMAT](), RegisterActor("idle"))
        for actor, values in self._values.items():
            for number, value in enumerate(values):
                self.state.tables.open(self._kind, text_key(actor)).add(number_key(number), value)


def damage_in(path):
    return [finding for finding in inspect(path).findings if finding.damage]


def test_the_check_reports_an_unknown_table_once(tmp_path, notes):
    path = Noted(notes, billing=["first", "second"]).store(tmp_path / "n1")
    assert damage_in(path) == []
    del KINDS[notes.letter]
    [finding] = damage_in(path)
    assert finding.what == "the shared state has an unknown table that begins with 'q'"
    assert finding.may_be_bug  # so no node replaces its files for it


@pytest.mark.parametrize("removed", [b"", b"q"])
def test_a_salvage_refuses_an_unknown_table(tmp_path, notes, removed):
    path = Noted(notes, billing=["first"]).store(tmp_path / "n1")
    remove(path, removed)
    del KINDS[notes.letter]
    with pytest.raises(Unsalvageable, match="an unknown table that begins with 'q', which a repair would drop"):
        salvaged(path)


def test_the_check_decodes_a_declared_table_and_looks_for_its_actor(tmp_path, notes):
    path = Noted(notes, billing=[7], nobody=["first"]).store(tmp_path / "n1")
    assert {finding.what for finding in damage_in(path)} == {
        "a row of the table 'qq' can't be decoded",
        "a row of the table 'qq' refers to a missing row of the table 'S'",
    }


def test_a_salvage_copies_a_declared_table_and_reports_its_losses(tmp_path, notes):
    path = Noted(notes, billing=["first", "second", "third"], idle=["other"]).store(tmp_path / "n1")
    damage(path, notes.letter, b"second")
    new, losses = salvaged(path)
    assert losses == [Loss("notes", "billing", "", "rows are lost: 1")]
    with state_in(new) as state:
        assert list(state.tables.open(notes, text_key("billing"))) == ["first", "third"]
        assert list(state.tables.open(notes, text_key("idle"))) == ["other"]


class EveryTable(History):
    """It has a row in each table that is `REBUILT`.

    Only orphaned journals are missing, because a salvage frees those.
    """

    def before_commit(self):
        self.send_outbox()
        carts = Carts(lambda: self.state, self.do)
        calls = Calls(carts)
        self.do(BEGIN_FORMAT[NEWEST_FORMAT]())
        self._make_letters(calls)
        self.do(function_letter(3))
        # An ask from outside any message has no journal.
        calls.commit(TILL, asks=(Ask(text_key("price"), "", 0, b"", "cart", mail_for(BOB)),))
        calls.reply(BOB)
        for changes in (RowChanges("items", True, {b"s%d" % id_: b"1" for id_ in range(9)}), RowChanges("items", True, {}, clears=True)):
            carts.send("shelved")
            carts.handle("shelved", state=b"1", rows=(changes,))
        self.do(repairs.StageRows("cart", "stamp", [("imported", RowChanges("items", True, {b"s1": b"1"}))]))
        carts.send("suspect")
        seq = self.state.actors.numbered
        carts.handle("suspect", runs=(Run("succeeded", "", seq, seq, findings=("it has paid twice",)),))
        carts.send("showing")
        carts.handle("showing", notes=Notes(shown=Shown(b"1", labels={"status": "paid"})))
        carts.send("parked")
        carts.handle("parked", handled=0, ending="park", error="boom")
        calls.send(sleeper := Party("cart", "sleeper"))
        calls.commit(sleeper, notes=Notes(waits=[NodeWait(text_key("nap"), *calls.place(sleeper), EventKind.SLEEP, "nap", 1000)]))
        self.checkpoint(b"111", 3)
        calls.commit(TILL, outputs=[Output("publish", "totals", b"1")])
        self.do(repairs.PauseActor("cart", True))
        carts.send("lined")

    def _make_letters(self, calls):
        """Dismiss a letter with a journal, and leave the letter of a timer open."""
        calls.send(ADA)
        calls.step(ADA, "charge", b"paid")
        calls.give_up(ADA)
        self.do(repairs.ChangeLetters("cart", "dismiss", 100))
        timers = (TimerChange("now", b"1", at=1), TimerChange("later", b"1", at=LATER))
        self.do(repairs.ImportKeys("cart", [repairs.ImportedKey("eve", b"1", timers)]), FireTimers())
        calls.give_up(Party("cart", "eve"))
        [letter] = self.state.actors.open_letters["cart"]
        self.do(repairs.NumberLetters({2: letter.headers[LETTER_ID]}))


def test_a_salvage_forgets_no_table_that_it_must_rebuild(tmp_path):
    path = EveryTable().store(tmp_path / "n1")
    new, losses = salvaged(path)
    assert losses == []
    assert rows(new, "buffer", "rows 0") == rows(path, "buffer", "rows 0")
    kept = {kind_at(key) for key, _ in rows(new, "buffer", "rows 0")}
    assert [kind.letter for kind in KINDS.values() if kind.salvage is REBUILT and kind not in kept] == [ORPHANS.letter]


class TwoLetters(History):
    def before_commit(self):
        self.do(BEGIN_FORMAT[NEWEST_FORMAT](), function_letter(1)._replace(data=b"damaged"), function_letter(2))


def test_a_salvage_counts_only_the_intact_letters_of_a_function(tmp_path):
    path = TwoLetters().store(tmp_path / "n1")
    assert damage_in(path) == []
    damage(path, FUNCTION_LETTERS.letter, b"damaged")
    new, losses = salvaged(path)
    assert losses == [Loss("letters of topic functions", "", "", "rows are lost: 1")]
    with state_in(new) as state:
        letters = state.actors.function_letters
        assert (letters.totals_of("book").open, [each.number for each in letters.latest("letters", 9)]) == (1, [2])


def test_a_snapshot_has_a_declared_table_wherever_its_rows_are(tmp_path, notes):
    history = Noted(notes, billing=["first"])
    with state_in(history.store(tmp_path / "n1")) as stored:
        for state in (history.state, stored):
            assert list(SharedState.restored(state.snapshot()).tables.open(notes, text_key("billing"))) == ["first"]


@pytest.mark.parametrize(("count", "size"), [(DELETE_STEP + 1, 1), (3, 600_000)])
def test_deleting_an_actor_empties_its_declared_table_in_steps(tmp_path, notes, count, size):
    with state_in(Noted(notes, billing=["first"], idle=["x" * size] * count).store(tmp_path / "n1")) as state:
        first, second = (decode_result(state.apply(state.index + 1, *encode_in_earliest_format(DeleteActor("idle")))) for _ in range(2))
        assert isinstance(first, Counted) and first == Counted(1)
        assert isinstance(second, Done)
        assert list(state.tables.open(notes, text_key("idle"))) == []
        assert list(state.tables.open(notes, text_key("billing"))) == ["first"]


@pytest.mark.parametrize("letter", [b"S", b"Sa", b"Aa", b"za", b"q", b"qq", b"", b"1", b"~", b"qab"])
def test_a_declaration_refuses_a_letter_that_clashes_or_sorts_wrongly(notes, letter):
    with pytest.raises(ValueError, match=r"clashes with the table|one or two ASCII letters"):
        Kind(letter, scope=Scope.OTHER, salvage=REBUILT)


def test_no_rule_can_open_a_table_that_is_not_declared(notes):
    with pytest.raises(ValueError, match="with a name of 7 bytes"):
        Tables().open(notes, b"billing")
    del KINDS[notes.letter]
    with pytest.raises(ValueError, match="no table b'qq'"):
        Tables().open(notes, text_key("billing"))


@pytest.mark.ci
def test_the_process_of_a_check_knows_every_declaration():
    sources = "".join(file.read_text() for file in Path(state_package.__file__).parent.rglob("*.py"))
    program = "from coterie.node.maintenance.references import KINDS; print(len(KINDS))"
    assert int(subprocess.check_output([sys.executable, "-c", program])) == len(re.findall(r"= Kind[\[(]", sources)) == len(KINDS)

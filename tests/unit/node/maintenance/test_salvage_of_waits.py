"""`check`, `restore` and `recover` cover open waits and signals."""

import json
import random
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from coterie.cli import maintenance
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.waits import NO_OUTCOME
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state import codec
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT, FireTimers
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import DROPPED, SIGNALLED, EventKind, Notes, PathEvent, PathNote, Step, TaskTry
from coterie.state.durable.repairs import SkipMessage
from coterie.state.durable.timers import Due
from coterie.state.state import SharedState
from coterie.state.tables import text_key
from coterie.state.tasks.commands import Enqueue, Work
from tests.support.cores.journals import ADA, BOB, TILL
from tests.support.cores.keys import Carts
from tests.support.cores.salvaging import NOW, History, damage, remove, salvaged, state_in
from tests.support.cores.stored import change, rows
from tests.support.cores.waits import HOUR, WaitingCalls

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]
EVE = Party("cart", "eve")
JOE = Party("cart", "joe")
KIM = Party("cart", "kim")
LEA = Party("cart", "lea")
ENDED = ("nap", "late", "amount", "size")


class Shop(History):
    """All keys have left their process, and none has a state.

    "ada" waits for an hour, and has four outcomes. "bob" waits for ever, "eve" has asked "bob", and "joe" has a pause too. "till" sleeps.
    """

    def __init__(self, then=lambda shop: None):
        self._then = then
        super().__init__()

    def before_commit(self):
        self.send_outbox()
        self.do(BEGIN_FORMAT[FORMAT_14]())
        calls = self.calls = WaitingCalls(Carts(lambda: self.state, self.do))
        for party in (ADA, BOB, EVE, JOE, TILL):
            calls.send(party)
        calls.sleep(ADA, "nap", 0)
        calls.wait_for(ADA, "late", 0)
        calls.signal(ADA, "amount", b'"five"')
        calls.wait_for(ADA, "amount")
        calls.signal(ADA, "amount", b'"nine"')
        calls.signal(ADA, "size", b'"huge"')
        calls.wait_for(ADA, "size")
        calls.wait_for(ADA, "size", alias="approval", dropped=text_key("size"))
        calls.leave(ADA, "approval")
        calls.wait_for(BOB, "click", None)
        calls.leave(BOB, "click")
        calls.ask(EVE, BOB)
        calls.leave(EVE, BOB)
        calls.wait_for(JOE, "reply", None)
        calls.leave(JOE, "reply", pause=5 * HOUR)
        calls.sleep(TILL, "rest", 2 * HOUR)
        calls.signal(TILL, "note")
        assert all(map(calls.is_away, (ADA, BOB, EVE, JOE)))
        self._then(self)

    def recover(self, path):
        new, losses = salvaged(path)
        with state_in(new) as state:
            self.state = SharedState.restored(state.snapshot())
        assert "commands" not in [loss.table for loss in losses]
        return losses

    @property
    def waits(self):
        return [self.calls.open_waits(party) for party in (ADA, BOB, JOE, TILL)]

    def outcome(self, name):
        return self.state.actors.asks.outcome(ADA, text_key(name), b"")

    def end_all(self):
        """Let each wait end. No key may stay asleep, and no row may remain."""
        calls = self.calls
        calls.carts.work("w", **calls.options)
        calls.signal(BOB, "click")
        calls.signal(JOE, "reply")
        self.now += 2 * HOUR
        self.do(FireTimers())
        for party in (ADA, JOE, BOB, BOB, EVE):
            if (head := calls.carts.head(party.key)) is not None and head.waiting:
                assert not head.is_away, party
                calls.reply(party)
        calls.reply(TILL)
        assert calls.left_over() == []


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
def path(shop, tmp_path):
    return shop.store(tmp_path / "n1")


def damage_in(path):
    return {finding.what for finding in inspect(path).findings if finding.damage}


def test_intact_waits_are_sound_and_outlast_a_salvage(shop, path):
    digest = shop.state.digest()
    assert damage_in(path) == set()
    assert (shop.recover(path), shop.state.digest()) == ([], digest)
    shop.end_all()


def test_backup_check_and_restore_count_the_waiting_calls(shop, tmp_path):
    path = shop.store(tmp_path / "n1")
    with patch("time.time", lambda: (NOW + HOUR) / 1000 + 1):
        done = CliRunner().invoke(maintenance.backup, [str(path), str(tmp_path / "backup"), "--output", "json"])
        assert json.loads(done.stdout)["actors"].items() >= {"waiting_calls": 4, "due_calls": 1, "timers": 0}.items()
        done = CliRunner().invoke(maintenance.check, [str(path), "--output", "table"], env={"COLUMNS": "200"})
        assert "4 calls sleep or wait for a signal, of which 1 are overdue" in " ".join(done.stdout.split())
        done = CliRunner().invoke(maintenance.restore, [str(tmp_path / "backup"), str(tmp_path / "new"), "--output", "table"])
        assert "calls that sleep or wait for a signal: 4, of which 1 are overdue" in done.stdout


# -- check ------------------------------------------------------------------------------------------------------------------------------


def wait_of(shop, party):
    return next(shop.state.actors.waits.of(party))


def row_of(shop, party):
    return journal_key(party.key, *shop.calls.place(party))


def change_row(table, key, **fields):
    row = table[key]
    for name, value in fields.items():
        setattr(row, name, value)
    table.replace(key, row)


def remove_wait(shop, party):
    shop.state.actors.waits["cart"].remove(wait_of(shop, party).row)


def add_signal(shop, **fields):
    table = shop.state.actors.signals["cart"]
    signal = table.first()._replace(**fields)
    table.add(signal.row, signal)


@pytest.mark.parametrize(
    ("fault", "finding"),
    [
        (lambda shop: remove_wait(shop, ADA), "the table 'D' refers to a missing row of the table 'wO'"),
        (lambda shop: remove_wait(shop, BOB), "has no open wait or ask that would wake it"),
        (lambda shop: shop.calls.carts.keys.timers.unfile(wait_of(shop, ADA).filed), "'wO' refers to a missing row of the table 'D'"),
        (lambda shop: shop.calls.carts.keys.timers.file(Due(1, "ada", "", wait=wait_of(shop, ADA).row)), "at which it is not due"),
        (lambda shop: shop.state.actors.journals["cart"].entries.remove(row_of(shop, BOB) + text_key("click")), "'wO' refers to a missing"),
        (lambda shop: change_row(shop.state.actors.journals["cart"].entries, row_of(shop, BOB) + text_key("click"), size=1), "contradicts"),
        (lambda shop: change_row(shop.state.actors.journals["cart"].journals, row_of(shop, BOB), waits=False), "no longer waits"),
        (lambda shop: change_row(shop.calls.carts.keys.rows.heads, b"bob", place=7), "is in a line"),
        (lambda shop: shop.state.actors.waits["cart"].add(b"other", wait_of(shop, BOB)), "under the key of another one"),
        (lambda shop: add_signal(shop, seq=999), "belongs to no waiting message"),
        (lambda shop: add_signal(shop, key="nobody"), "belongs to no waiting message"),
    ],
)
def test_the_check_finds_a_broken_reference_whose_counts_agree(tmp_path, fault, finding):
    found = damage_in(Shop(fault).store(tmp_path / "n1"))
    assert any(finding in each for each in found), found


# -- recover ----------------------------------------------------------------------------------------------------------------------------


def remove_table(path, prefix):
    for key, _ in list(rows(path, "buffer", "rows 0")):
        if key.startswith(prefix):
            change(path, "buffer", "rows 0", key, None)


@pytest.mark.parametrize("prefix", [b"wO", b"D", b"U", b"H", b"Z"])
def test_a_lost_table_is_built_again_from_the_others(shop, path, prefix):
    before = shop.waits, [shop.outcome(name) for name in ENDED]
    remove_table(path, prefix)
    assert damage_in(path)
    assert shop.recover(path) == []
    assert (shop.waits, [shop.outcome(name) for name in ENDED]) == before
    assert [each.target for each in before[1]] == ["", "", SIGNALLED, DROPPED]
    shop.end_all()


def test_the_lost_entry_of_an_open_wait_is_built_again(shop, path):
    before = shop.waits
    remove(path, b"V", b"wait_for\xc0\xa5click")
    assert damage_in(path)
    assert (shop.recover(path), shop.waits) == ([], before)
    shop.end_all()


def test_a_lost_outcome_never_becomes_the_next_value(shop, path):
    damage(path, b"Z", b'"five"')
    damage(path, b"wS", b'"five"')
    assert shop.recover(path) == [
        Loss("signals", "cart", "", "rows are lost: 1"),
        Loss("outcomes", *ADA, "the outcome of the wait_for 'amount' is lost, so its message is stuck until you skip it"),
    ]
    assert shop.outcome("amount") == NO_OUTCOME
    shop.end_all()


def take_and_skip(shop):
    """Let "bob" take one of two values, and leave a letter with a signal and no journal."""
    shop.do(BEGIN_FORMAT[FORMAT_15]())
    calls = shop.calls
    calls.signal(BOB, "click", b'"left"', id="a")
    calls.signal(BOB, "click", b'"down"', id="b")
    calls.use(BOB, "click")
    for party in (KIM, TILL):
        calls.send(party, 1)
        calls.signal(party, "note", number=1)
        shop.do(SkipMessage(*party))
    shop.send_outbox()


def test_taken_signals_and_those_of_letters_are_sound_and_outlast_a_salvage(tmp_path):
    shop = Shop(take_and_skip)
    path = shop.store(tmp_path / "n1")
    digest = shop.state.digest()
    assert {each.key for each in shop.state.actors.signals["cart"]} == {"ada", "bob", "kim"}
    assert damage_in(path) == set()
    assert (shop.recover(path), shop.state.digest()) == ([], digest)


def test_the_lost_outcome_of_a_taken_value_is_not_the_next_one(tmp_path):
    shop = Shop(take_and_skip)
    path = shop.store(tmp_path / "n1")
    damage(path, b"Z", b'"left"')
    shop.recover(path)
    assert shop.state.actors.asks.outcome(BOB, text_key("click"), b"") == NO_OUTCOME


def begin_tasks(shop):
    """Let the task of "kim" run beyond a skip, and that of "lea" wait for its slot."""
    shop.do(BEGIN_FORMAT[FORMAT_15]())
    shop.do(Work("pay", "n1", "worker", 1, 10.0))
    calls = shop.calls
    command = codec.encode(Enqueue("unused", "pay", b"\x80", time=NOW))[1]
    for party in (KIM, LEA):
        calls.send(party)
        step = Step(text_key("deposit"), *calls.place(party), "deposit")
        note = PathNote(*calls.place(party), [PathEvent(EventKind.STEP, step.id, label="deposit")])
        calls.commit(party, notes=Notes(paths=[note], tasks=[TaskTry(step, 0, command)]))
        calls.leave(party, "deposit")
    shop.do(SkipMessage(*KIM))
    shop.send_outbox()


def test_the_steps_of_tasks_are_sound_and_outlast_a_salvage(tmp_path):
    shop = Shop(begin_tasks)
    path = shop.store(tmp_path / "n1")
    digest = shop.state.digest()
    assert {each.key for each in shop.state.actors.waits["cart"] if each.kind is EventKind.STEP} == {"kim", "lea"}
    assert damage_in(path) == set()
    assert (shop.recover(path), shop.state.digest()) == ([], digest)


def test_a_call_runs_again_if_the_wait_for_its_task_is_lost(tmp_path):
    shop = Shop(begin_tasks)
    path = shop.store(tmp_path / "n1")
    damage(path, b"wO", b"\xa3lea")
    assert [loss.table for loss in shop.recover(path)] == ["waits"]
    assert not shop.calls.carts.head("lea").is_away
    assert shop.state.tasks.queues["pay"].counts["waiting"] == 1


def test_a_call_whose_wait_is_lost_with_its_entry_runs_again(shop, path):
    remove(path, b"V", b"wait_for\xc0\xa5click")
    damage(path, b"wO", b"click")
    assert ("waits", "cart") in [loss[:2] for loss in shop.recover(path)]
    assert not shop.calls.is_away(BOB)
    shop.end_all()


def test_a_lost_message_takes_its_waits_and_signals_along(shop, path):
    damage(path, b"K", b"for ada")
    assert {loss[:3] for loss in shop.recover(path)} == {(table, *ADA) for table in ("mailboxes", "outcomes", "signals")}
    assert (shop.calls.is_away(ADA), shop.calls.open_waits(ADA), len(shop.state.actors.signals["cart"])) == (False, {}, 0)
    shop.end_all()


@pytest.mark.parametrize("seed", range(40))
def test_no_key_stays_asleep_and_no_outcome_changes_silently(shop, path, seed):
    before = [shop.outcome(name) for name in ENDED]
    keys = [key for key, _ in rows(path, "buffer", "rows 0") if key[0] in b"DHUVZw"]
    for key in random.Random(seed).sample(keys, 1 + seed // 2):
        change(path, "buffer", "rows 0", key, None)
    assert damage_in(path)
    losses = shop.recover(path)
    for name, outcome in zip(ENDED, before, strict=True):
        assert shop.outcome(name) == outcome or (shop.outcome(name) in (None, NO_OUTCOME) and losses)
    shop.end_all()


@pytest.mark.parametrize("later", [lambda calls: calls.signal(ADA, "amount", b'"five"'), lambda calls: calls.wait_for(TILL, "note")])
def test_a_later_command_that_depends_on_a_lost_signal_refuses_the_salvage(shop, tmp_path, later):
    later(shop.calls)
    remove_table(path := shop.store(tmp_path / "n1"), b"wS")
    with pytest.raises(Unsalvageable, match=r"a signal of .* is damaged"):
        salvaged(path)


def test_later_commands_end_a_wait_that_was_built_again(shop, tmp_path):
    shop.end_all()
    digest = shop.state.digest()
    remove_table(path := shop.store(tmp_path / "n1"), b"wO")
    assert (shop.recover(path), shop.state.digest()) == ([], digest)

"""`check` and `recover` cover the outcomes that messages keep."""

import random

import pytest

from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.proto.formats import FORMAT_13, FORMAT_14
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.durable.journal_values import Mark, MarkKind, Notes, mark_of
from coterie.state.durable.messages import Output
from coterie.state.durable.repairs import AcceptPath
from coterie.state.state import SharedState
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, BOB, TILL, Calls, left_in
from tests.support.cores.keys import Carts
from tests.support.cores.paths import StrictCalls, step
from tests.support.cores.salvaging import History, damage, remove, salvaged, state_in
from tests.support.cores.stored import change, rows

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]
EVE = Party("cart", "eve")
JOE = Party("cart", "joe")
OUTCOMES = {(ADA, "charge"): b"paid", (BOB, "audit"): b"noted", (TILL, "print"): b"printed", (JOE, "pack"): b"packed", (TILL, *EVE): b"yes"}


class Shop(History):
    """The letter of "ada" holds the failed call of "bob", and "till" waits for "joe"."""

    def before_commit(self):
        calls = self.calls = Calls(Carts(lambda: self.state, self.do))
        calls.send(ADA)
        calls.step(ADA, "charge", b"paid")
        calls.ask(ADA, BOB)
        calls.step(BOB, "audit", b"noted")
        calls.reply(BOB, "error")
        self.requeue = calls.give_up(ADA)
        calls.send(TILL)
        calls.step(TILL, "print", b"printed")
        calls.ask(TILL, EVE)
        calls.reply(EVE, data=b"yes")
        calls.ask(TILL, JOE)
        calls.step(JOE, "pack", b"packed")

    def recover(self, path):
        """Continue with the salvaged state. Returns the losses of outcomes."""
        new, losses = salvaged(path)
        with state_in(new) as state:
            self.state = SharedState.restored(state.snapshot())
        assert "commands" not in [loss.table for loss in losses]
        actors = self.state.actors
        assert actors["till"].begun == tuple((each.topic, each.seq) for each in actors.journals["till"].journals)
        return [loss[1:] for loss in losses if loss.table == "outcomes"]

    def changed(self):
        return [name for name, data in OUTCOMES.items() if self.calls.outcome(*name) != data]

    def end_all(self):
        self.calls.send(ADA, **self.requeue)
        for party in (ADA, JOE, TILL):
            self.calls.reply(party)
        assert left_in(self.state.actors) == []


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
def path(shop, tmp_path):
    return shop.store(tmp_path / "n1")


def test_intact_journals_are_sound_and_outlast_a_salvage(shop, path):
    digest = shop.state.digest()
    assert not inspect(path).damage
    assert (shop.recover(path), shop.state.digest()) == ([], digest)


def test_lost_journals_are_built_again(shop, path):
    remove(path, b"U")
    assert inspect(path).damage
    assert (shop.recover(path), shop.changed()) == ([], [])
    shop.calls.send(ADA, **shop.requeue)
    shop.calls.ask(ADA, BOB)
    shop.calls.reply(BOB)
    shop.end_all()


def test_a_lost_result_is_named_and_a_lost_answer_raises(shop, path):
    damage(path, b"Z", b"paid")
    damage(path, b"Z", b"yes")
    step, ask = shop.recover(path)
    assert (step[:2], ask[:2]) == (ADA, TILL)
    assert "'charge' is lost, so that step runs again" in step[2] and "'eve' is lost, so that ask raises" in ask[2]
    shop.calls.ask(TILL, EVE)
    assert b"damage on a disk" in shop.calls.outcome(TILL, *EVE) and shop.calls.carts.waiting("eve") == []
    shop.end_all()


@pytest.mark.parametrize(("letter", "party"), [(b"K", JOE), (b"M", TILL)])
def test_the_outcomes_of_a_lost_message_are_reported_and_freed(shop, path, letter, party):
    damage(path, letter + text_key(party.actor))
    assert [loss[:2] for loss in shop.recover(path)] == [party]
    shop.end_all()


@pytest.mark.parametrize("seed", range(12))
def test_no_outcome_is_lost_silently(shop, path, seed):
    keys = [key for key, _ in rows(path, "buffer", "rows 0") if key[0] in b"UVWZ"]
    for key in random.Random(seed).sample(keys, 1 + seed):
        change(path, "buffer", "rows 0", key, None)
    assert inspect(path).damage
    reported = {loss[0] for loss in shop.recover(path)}
    assert {party.actor for party, *_ in shop.changed()} <= reported
    shop.end_all()


def test_a_loss_does_not_count_once_its_message_has_ended(shop, tmp_path):
    shop.end_all()
    path = shop.store(tmp_path / "n1")
    remove(path, b"Z")
    assert (shop.recover(path), left_in(shop.state.actors)) == ([], [])


@pytest.mark.parametrize("letters", [b"V", b"VZ"])
def test_a_later_ask_that_depends_on_a_lost_entry_refuses_the_salvage(shop, tmp_path, letters):
    shop.calls.send(ADA, **shop.requeue)
    shop.calls.ask(ADA, BOB)
    path = shop.store(tmp_path / "n1")
    remove(path, letters)
    with pytest.raises(Unsalvageable, match="later asks of the actor 'cart'"):
        salvaged(path)


class ShopThatGaveUp(Shop):
    def before_commit(self):
        super().before_commit()
        self.do(BEGIN_FORMAT[FORMAT_13]())
        mark = Mark(text_key("mark"), *self.calls.place(JOE), MarkKind.GAVE_UP, text_key("ship"), "ship", Output("error", "", b"no route"))
        self.calls.commit(JOE, notes=Notes(marks=[mark]))


@pytest.mark.parametrize("letter", [b"V", b"Z"])
def test_a_stored_failure_outlasts_the_loss_of_either_of_its_rows(tmp_path, letter):
    shop = ShopThatGaveUp()
    path = shop.store(tmp_path / "n1")
    assert not inspect(path).damage
    damage(path, letter, b"gave up")
    assert [loss[:2] for loss in shop.recover(path)] == [JOE]
    journal = shop.state.actors.journals.read(JOE, *shop.calls.place(JOE))
    assert [mark_of(each) for each in journal if each.id == text_key("mark") and each.size] == [MarkKind.GAVE_UP]
    assert shop.state.actors.asks.outcome(JOE, text_key("mark"), b"").target == MarkKind.GAVE_UP
    shop.end_all()


class StrictShop(Shop):
    """The path of "ada" has three entries, and that of "bob" has one."""

    def before_commit(self):
        self.do(BEGIN_FORMAT[FORMAT_14]())
        self.calls = StrictCalls(Carts(lambda: self.state, self.do))
        self.calls.begin(ADA, "reserve", "charge", "ship")
        self.calls.begin(BOB, "audit")

    def remove_events(self, path, name):
        """Remove the entry in which a step begins."""
        (key,) = [key for key, value in rows(path, "buffer", "rows 0") if key[:1] == b"V" and b"events" in value and name in value]
        change(path, "buffer", "rows 0", key, None)


def test_intact_paths_are_sound_and_outlast_a_salvage(tmp_path):
    shop = StrictShop()
    shop.calls.depart(ADA, [step("reserve")], [step("hold")])
    shop.do(AcceptPath("cart", shop.calls.groups("cart")[0].id))
    path = shop.store(tmp_path / "n1")
    digest = shop.state.digest()
    assert not inspect(path).damage
    assert (shop.recover(path), shop.state.digest()) == ([], digest)


@pytest.mark.parametrize("name", [b"reserve", b"charge", b"ship"])
def test_a_path_that_has_lost_events_is_reported_and_still_demands_all_its_steps(tmp_path, name):
    shop = StrictShop()
    shop.remove_events(path := shop.store(tmp_path / "n1"), name)
    (loss,) = shop.recover(path)
    assert loss[:2] == ADA and "may stop with PathChanged" in loss[2]
    cursor = shop.calls.cursor(ADA)
    cursor.depart()
    assert sorted(each.label for each in cursor.departure.expected) == ["charge", "reserve", "ship"]


def test_the_loss_of_a_whole_path_is_reported_for_its_actor(tmp_path):
    shop = StrictShop()
    shop.remove_events(path := shop.store(tmp_path / "n1"), b"audit")
    (loss,) = shop.recover(path)
    assert loss[:2] == ("cart", "") and "may take another path unnoticed" in loss[2]


def test_a_later_acceptance_that_depends_on_a_lost_entry_refuses_the_salvage(tmp_path):
    shop = StrictShop()
    shop.do(AcceptPath("cart", "0" * 12))
    shop.remove_events(path := shop.store(tmp_path / "n1"), b"audit")
    with pytest.raises(Unsalvageable, match="later command of an operator"):
        salvaged(path)

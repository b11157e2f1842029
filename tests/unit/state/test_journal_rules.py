"""A message keeps its outcomes for as long as it can run again, and no longer."""

import random

import pytest

from coterie.actors.handler_messages import FOR_HANDLER
from coterie.proto.formats import FORMAT_10, FORMAT_12, NEWEST_FORMAT
from coterie.proto.record_batch import IDENTITY_HEADER
from coterie.state.commands import BreakLock, Counted
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT, ChangeKey, DeleteActor, DismissLetters, ReviewActors, SentOutbox
from coterie.state.durable.journal_values import Got, Mark, MarkKind, Notes, Step, Tries
from coterie.state.durable.journals import DISMISSED_TIME
from coterie.state.durable.messages import Ask, Identity, Output
from coterie.state.durable.repairs import ChangeLetters, EraseTraces, RetryActor, SkipMessage
from coterie.state.state import SharedState
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, BOB, TILL, Calls, left_in, mail_for
from tests.support.cores.keys import OF_0_7, Replica

EVE = Party("cart", "eve")
ROWS = ["overlay", "restart", "snapshot"]
CALLERS = pytest.mark.parametrize("caller", [ADA, TILL], ids=["key", "named"])


@pytest.fixture(params=ROWS)
def carts(request):
    return Replica(request.param)


@pytest.fixture
def calls(carts):
    return Calls(carts)


def delete(carts, name):
    carts.leave("w") if name == "cart" else carts.do(BreakLock(f"coterie.on/{name}"))
    while isinstance(carts.do(DeleteActor(name)), Counted):
        pass
    assert name not in carts.state.actors


@CALLERS
@pytest.mark.parametrize("rows", ROWS)
def test_journals_adopt_the_answers_and_open_asks_of_format_10(rows, caller):
    carts = Replica(rows, FORMAT_10)
    calls = Calls(carts, keeps_outcomes=False)
    calls.send(caller)
    calls.ask(caller, BOB)
    calls.reply(BOB, data=b"before")
    calls.ask(caller, EVE)
    assert calls.actors.format == 10
    carts.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    journal = calls.actors.journals.read(caller, *calls.place(caller))
    assert [(each.id, bool(each.size)) for each in journal] == [(text_key(*BOB), True), (text_key(*EVE), False)]
    calls.ask(caller, BOB)
    calls.ask(caller, EVE)
    calls.reply(EVE, data=b"after")
    assert (calls.outcome(caller, *BOB), calls.outcome(caller, *EVE)) == (b"before", b"after")
    calls.reply(caller)
    assert (left_in(calls.actors), carts.rows) == ([], 0)


@CALLERS
def test_an_adopted_step_keeps_its_last_error(calls, caller):
    calls.send(caller)
    calls.step(caller, "ship")
    ship, place = text_key("ship"), calls.place(caller)
    calls.commit(caller, notes=Notes(marks=[Mark(text_key(ship.hex(), "clock", "0"), *place, MarkKind.CLOCK, ship, "OSError: down")]))
    calls.commit(caller, notes=Notes(adopted=[place]))
    assert calls.actors.journals.page(caller, *place, now=0.0).path.tries == {ship: Tries(ship, 0, "OSError: down")}


@CALLERS
def test_a_requeue_finds_its_outcomes_and_those_of_its_failed_callee(calls, caller):
    calls.send(caller)
    calls.step(caller, "charge", b"paid")
    calls.ask(caller, BOB)
    calls.step(BOB, "audit", b"noted")
    first_run = calls.place(BOB)
    calls.reply(BOB, "error")
    calls.send(caller, **calls.give_up(caller))
    calls.ask(caller, BOB)
    assert (calls.outcome(caller, "charge"), calls.outcome(BOB, "audit"), calls.place(BOB)) == (b"paid", b"noted", first_run)
    calls.reply(BOB)
    calls.reply(caller)
    assert left_in(calls.actors) == []


def test_a_tree_of_failed_callees_is_freed_in_small_parts(calls, monkeypatch):
    def fail_below(caller):
        calls.step(caller, "audit", b"1")
        for callee in [Party("cart", caller.key + side) for side in "lr" if len(caller.key) < 3]:
            calls.ask(caller, callee)
            fail_below(callee)
            calls.reply(callee, "error")

    monkeypatch.setattr("coterie.state.durable.journals.SWEEP_STEP", 1)
    calls.send(TILL)
    fail_below(TILL)
    calls.reply(TILL)
    for left in range(13, 0, -1):
        assert (len(calls.actors.journals["cart"].journals), calls.actors.needs_review) == (left, True)
        calls.carts.do(ReviewActors(1))
    assert (left_in(calls.actors), calls.actors.needs_review) == ([], False)


@CALLERS
def test_a_letter_keeps_its_outcomes_until_long_after_its_dismissal(calls, caller):
    def dismiss():
        calls.carts.do(ChangeLetters(caller.actor, "dismiss", 1))

    def age():
        calls.carts.now += DISMISSED_TIME
        calls.send(caller)
        calls.reply(caller)

    calls.send(caller)
    calls.step(caller, "charge", b"paid")
    calls.give_up(caller)
    age()
    dismiss()
    assert calls.outcome(caller, "charge") == b"paid"
    age()
    assert left_in(calls.actors) == []


@pytest.mark.parametrize(("caller", "callee"), [(ADA, TILL), (TILL, ADA)])
def test_a_deleted_actor_leaves_no_outcomes_in_itself_or_its_callees(calls, caller, callee):
    calls.send(caller)
    calls.ask(caller, callee)
    calls.step(callee, "audit", b"1")
    calls.reply(callee, "error")
    calls.give_up(caller)
    calls.send(caller)
    calls.step(caller, "charge", b"paid")
    calls.ask(caller, BOB)
    delete(calls.carts, caller.actor)
    calls.carts.do(ReviewActors())
    assert left_in(calls.actors) == []


@pytest.mark.parametrize("rows", ROWS)
def test_the_message_of_a_deleted_key_keeps_its_outcomes_in_format_12(rows):
    calls = Calls(Replica(rows, FORMAT_12))
    calls.send(ADA)
    calls.step(ADA, "charge", b"paid")
    calls.carts.do(ChangeKey(*ADA))
    assert calls.outcome(ADA, "charge") == b"paid"
    calls.reply(ADA)
    assert left_in(calls.actors) == []


def test_a_worker_of_0_7_gets_a_key_with_asks_but_none_with_steps(calls, carts):
    calls.send(ADA)
    calls.ask(ADA, BOB)
    calls.step(BOB, "charge", b"paid")
    carts.join("old", **OF_0_7)
    carts.leave("w")
    assert list(carts.held("old")) == ["ada"]
    assert "start a process of a later version" in carts.head("bob").error
    carts.join("new")
    carts.work("new", keeps_outcomes=True)
    assert list(carts.held("new")) == ["bob"]


class OddCalls(Calls):
    """Sends well-formed commands whose ids and places collide or mean nothing."""

    def __init__(self, seed):
        super().__init__(Replica("mixed", FORMAT_10), keeps_outcomes=False)
        self.rng = random.Random(seed)

    def some(self, make):
        return [make() for _ in range(self.rng.choice((0, 0, 1, 2)))]

    def an_id(self):
        return bytes([self.rng.choice((0, 1, 255))]) * 16

    def a_place(self):
        return self.own if self.rng.random() < 0.6 else (self.rng.choice(("", "", "t")), self.rng.randrange(4))

    def an_identity(self):
        return self.rng.choice(({}, {}, {IDENTITY_HEADER: "?"}, {IDENTITY_HEADER: str(Identity(*self.a_place(), 1.0, True))}))

    def a_step(self):
        return Step(self.an_id(), *self.a_place(), "step")

    def an_outcome(self):
        return Output(self.rng.choice(("reply", "error", "error")), self.rng.choice(("", "", "refused")), b"1")

    def an_ask(self):
        callee = self.rng.choice((ADA, BOB, TILL, Party("nobody", ""), Party("till", "key")))
        mail = mail_for(callee, **self.an_identity())._replace(ticket=self.rng.choice((b"", b"", callee.key.encode())), keep=600)
        return Ask(self.an_id(), *self.a_place(), self.rng.choice((b"", b"d")), callee.actor, mail)

    def notes(self):
        return Notes(
            results=self.some(lambda: (self.a_step(), self.an_outcome())),
            got=self.some(lambda: Got(*self.a_place(), self.some(self.an_id), self.rng.random() < 0.3)),
            ended=self.some(self.a_place) if self.rng.random() < 0.2 else [],
            steps=self.some(self.a_step),
            meanings=dict.fromkeys(self.some(self.an_id), b"m"),
            retried=self.some(self.a_place),
        )

    def play(self, is_new):
        rng = self.rng
        party = rng.choice((ADA, BOB, TILL))
        self.own = ("", 1)
        self.options = {"keeps_outcomes": is_new}
        self.carts.work("w", **self.options)
        if not (self.carts.holder(party.key) if party.key else self.actors.oldest_mail("till")):
            self.send(party, **self.an_identity())
        self.own = self.place(party)
        self.commit(
            party,
            int(rng.random() < 0.4),
            replies={self.first(party).seq: self.an_outcome()},
            outputs=self.some(lambda: Output("publish", "letters", b"", {FOR_HANDLER: party.actor} | self.an_identity())),
            withdrawn=tuple(self.some(self.an_id)),
            asks=tuple(self.some(self.an_ask)),
            notes=self.notes() if is_new else None,
        )
        self.carts.now += rng.choice((1, 1, 1, DISMISSED_TIME))
        self.carts.do(rng.choice((SentOutbox(1 << 20, 1, 1), SentOutbox(1 << 20, 1, 1), DismissLetters(party.actor), ChangeKey(*ADA))))
        if is_new:
            letters = ChangeLetters(party.actor, rng.choice(("requeue", "afresh", "dismiss", "erase")), 1 << 20)
            self.carts.do(rng.choice((letters, letters, SkipMessage(*party), RetryActor(*party), EraseTraces(*BOB))))


@pytest.mark.parametrize("seed", [*range(30), 280])
@pytest.mark.ci
def test_no_well_formed_command_makes_the_rules_raise_or_miscount(seed):
    calls = OddCalls(seed)
    for number in range(50):
        if number == 16:
            calls.carts.do(BEGIN_FORMAT[NEWEST_FORMAT]())
        calls.play(is_new=number >= 8)
        left_in(calls.actors)
    state = calls.carts.state
    assert SharedState.restored(state.snapshot()).digest() == state.digest()
    for name in calls.rng.sample(("cart", "till"), 2):
        delete(calls.carts, name)
    calls.carts.do(ReviewActors())
    assert list(calls.actors.journals.orphans) == []

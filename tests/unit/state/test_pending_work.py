"""The helpers of tests read whether actors have work left, and whether that work can go on."""

import pytest

from coterie.state.commands import Acquire, BreakLock
from coterie.state.durable import pending
from coterie.state.durable.commands import RegisterActor
from coterie.state.durable.journal_values import Mark, MarkKind, Notes
from coterie.state.durable.messages import Ask, Output
from coterie.state.durable.paths import failure_id
from coterie.state.durable.pending import ActorWork
from coterie.state.durable.repairs import PauseActor, SkipMessage
from coterie.state.durable.timers import NEVER
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, BOB, TILL, mail_for
from tests.support.cores.keys import START, timer
from tests.support.cores.reads import ReadCalls

EITHER = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
BUSY = ActorWork(1, is_starting=False, is_paused=False, is_held_up=False, has_topics=False)
HELD_UP = BUSY._replace(is_held_up=True)
ONLY_WAITS = HELD_UP._replace(messages=0, only_waits=True)


@pytest.fixture
def calls():
    return ReadCalls()


def work_of(calls, party):
    return calls.of_work("pending_work").actors[party.actor]._replace(staying=())


def open_waits_of(calls, party):
    (call,) = calls.of_work("pending_work").actors[party.actor].staying
    assert (call.key, call.turn) == (party.key, calls.actors.token_of(party))
    return call.waits


@EITHER
def test_each_message_counts_until_it_ends(calls, party):
    calls.send(party, 1)
    calls.send(party, 2)
    assert work_of(calls, party) == BUSY._replace(messages=2)
    calls.commit(party, 1)
    assert work_of(calls, party) == BUSY
    calls.commit(party, 1)
    assert (work_of(calls, party).messages, work_of(calls, party).only_waits) == (0, False)


@EITHER
def test_a_due_timer_counts_unless_its_actor_is_paused(calls, party):
    calls.send(party)
    calls.commit(party, 1, timers=(timer("t", after=1000),))
    calls.pass_time(0.999)
    assert work_of(calls, party).messages == 0
    calls.pass_time(0.001)
    assert work_of(calls, party) == BUSY
    calls.carts.do(PauseActor(party.actor, True))
    assert work_of(calls, party) == HELD_UP._replace(messages=0, is_paused=True)


@EITHER
@pytest.mark.parametrize("cause", ["retry", "ask"])
def test_a_retry_or_an_ask_holds_up_a_call(calls, party, cause):
    calls.send(party)
    calls.fail(party) if cause == "retry" else calls.ask(party, TILL if party.key else ADA)
    assert work_of(calls, party) == HELD_UP


def test_a_key_in_line_can_go_on_but_a_parked_one_cannot(calls):
    calls.send(ADA)
    calls.carts.work("w", calls.carts.step("ada", handled=0, ending="park"), **calls.options)
    assert work_of(calls, ADA) == HELD_UP
    calls.carts.work("w", slots=0, **calls.options)
    calls.send(BOB)
    assert work_of(calls, ADA) == BUSY._replace(messages=2)


def test_a_named_actor_starts_until_its_holder_has_committed(calls):
    calls.carts.do(RegisterActor("new"))
    assert calls.of_work("pending_work").actors["new"].is_starting
    calls.carts.do(BreakLock("coterie.on/till"))
    assert not work_of(calls, TILL).is_starting
    calls.carts.do(Acquire("coterie.on/till", "n1", "p", 10, 10))
    assert work_of(calls, TILL).is_starting
    calls.commit(TILL, condition="failed", topics="orders")
    assert work_of(calls, TILL) == HELD_UP._replace(messages=0, has_topics=True)


@EITHER
def test_a_sleep_is_no_work_but_a_timer_beside_it_is(calls, party):
    calls.send(party)
    calls.commit(party, timers=(timer("t", after=1000),))
    calls.sleep(party, "nap")
    assert work_of(calls, party) == ONLY_WAITS
    calls.pass_time(1)
    assert work_of(calls, party) == BUSY._replace(messages=2)


def test_a_caller_only_waits_if_its_callee_does(calls):
    calls.send(TILL)
    calls.ask(TILL, ADA)
    calls.sleep(ADA, "nap")
    assert work_of(calls, TILL) == ONLY_WAITS


@EITHER
def test_a_call_in_a_process_is_listed_with_the_waits_that_have_no_outcome(calls, party):
    calls.send(party)
    calls.sleep(party, "long")
    long = open_waits_of(calls, party)
    calls.sleep(party, "short", 5000)
    assert open_waits_of(calls, party) > long
    calls.carts.fire(5000)
    assert open_waits_of(calls, party) == long


def test_an_ask_that_a_call_has_given_up_is_no_open_wait(calls):
    calls.send(ADA)
    calls.ask(ADA, TILL)
    calls.sleep(TILL, "nap")
    ask_id = text_key(*TILL)
    assert open_waits_of(calls, ADA) == {ask_id}
    mark = Mark(failure_id(ask_id), *calls.place(ADA), MarkKind.GAVE_UP, ask_id, outcome=Output("error", "", b""))
    calls.commit(ADA, notes=Notes(marks=[mark]), withdrawn=(ask_id,))
    calls.sleep(ADA, "nap")
    assert ask_id not in open_waits_of(calls, ADA)


def test_the_outbox_and_the_latest_letter_are_counted(calls):
    calls.send(ADA)
    calls.give_up(ADA)
    calls.commit(TILL, outputs=[Output("publish", "orders", b"1")] * 2)
    assert calls.of_work("pending_work")[1:] == (2, 1, 1, NEVER)


def test_timers_are_selected_by_actor_key_and_name(calls, monkeypatch):
    calls.carts.store("ada", b"1", timer("a", after=4), timer("b", after=1))
    calls.carts.store("bob", b"1", timer("a", after=3))
    calls.commit(TILL, timers=(timer("a", after=2),))

    def due(*filters):
        return [each.due - START for each in calls.of_work("pending_timers", *filters)]

    assert [due("", "", ""), due("cart", "", ""), due("cart", "ada", ""), due("", "", "a")] == [[1, 2, 3, 4], [1, 3, 4], [1, 4], [2, 3, 4]]
    monkeypatch.setattr(pending, "MAX_TIMERS", 2)
    assert len(due("", "", "")) == 3


def test_a_named_actor_expects_a_new_turn_after_a_skip(calls):
    calls.send(TILL)
    calls.carts.do(SkipMessage("till"))
    calls.carts.do(BreakLock("coterie.on/till"))
    assert work_of(calls, TILL).is_starting


def test_the_ask_of_an_earlier_turns_start_holds_up_no_later_turn(calls):
    calls.commit(TILL, asks=(Ask(bytes(16), "", 0, b"", "cart", mail_for(ADA)),))
    assert work_of(calls, TILL).is_held_up
    calls.carts.do(BreakLock("coterie.on/till"))
    calls.carts.do(Acquire("coterie.on/till", "n1", "p", 10, 10))
    calls.commit(TILL)
    assert not work_of(calls, TILL).is_held_up

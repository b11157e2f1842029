"""Operators and workers read which calls wait, and for what."""

import pytest

from coterie.state.commands import BreakLock
from coterie.state.durable import resting_callees, wait_queries
from coterie.state.durable.ask_queues import Queue, Queues
from coterie.state.durable.asks import Party
from coterie.state.durable.awaited_keys import Demand
from coterie.state.durable.commands import FireWaits
from coterie.state.durable.messages import KEYS, size_of
from coterie.state.durable.repairs import PauseActor, id_of_message
from coterie.state.durable.resting_callees import Rest
from coterie.state.durable.wait_queries import CAUSE, OF_MESSAGE, PAGE, ShownWait
from tests.support.cores.journals import ADA, BOB, TILL
from tests.support.cores.keys import timer
from tests.support.cores.reads import ReadCalls
from tests.support.cores.waits import HOUR, ticket_for

EITHER = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
EVE = Party("cart", "eve")


@pytest.fixture
def calls():
    return ReadCalls()


def names(page):
    return [wait.name for wait in page.waits]


@EITHER
def test_a_wait_shows_its_times_and_its_message(calls, party):
    calls.send(party)
    calls.sleep(party, "nap")
    began = calls.wall
    calls.pass_time(1)
    calls.wait_for(party, "approval", None)
    waits = [ShownWait(*party, "sleep", "nap", began, began + HOUR / 1000), ShownWait(*party, "wait_for", "approval", began + 1, None)]
    for ticket, expected in ((b"", waits), (ticket_for(party), waits), (ticket_for(party, 1), [])):
        assert calls.of_waits(OF_MESSAGE, party.actor, key=party.key, ticket=ticket).waits == expected
    page = calls.of_waits(PAGE, party.actor)
    assert [(wait.message, wait.label) for wait in page.waits] == [(id_of_message(calls.first(party)), "buy()")] * 2


def pages_of(calls, **fields):
    pages = [calls.of_waits(PAGE, **fields)]
    while pages[-1].next:
        pages.append(calls.of_waits(PAGE, after=pages[-1].next, **fields))
    return pages


def test_pages_list_each_wait_once(calls, monkeypatch):
    for party, own in ((ADA, "abc"), (BOB, "de")):
        calls.send(party)
        for name in own:
            calls.sleep(party, name)
    pages = pages_of(calls, most=2)
    assert [(len(page.waits), page.total) for page in pages] == [(2, 5), (2, 5), (1, 5)]
    assert sorted(name for page in pages for name in names(page)) == list("abcde")
    assert [sorted(names(page)) for page in pages_of(calls, key="bob")] == [["d", "e"]]
    monkeypatch.setattr(wait_queries, "MESSAGE_BYTES", 3 * size_of(calls.first(ADA)))
    assert [len(page.waits) for page in pages_of(calls)] == [3, 2]


@pytest.mark.parametrize(("op", "actor", "key"), [(PAGE, "shop", ""), (PAGE, "till", "ada"), (CAUSE, "cart", ""), (OF_MESSAGE, "cart", "")])
def test_a_wrong_address_is_refused(calls, op, actor, key):
    assert calls.of_waits(op, actor, key=key).refusal


def test_the_cause_of_a_wait_is_at_the_end_of_the_chain_of_asks(calls):
    calls.send(TILL)
    calls.ask(TILL, ADA)
    calls.ask(ADA, BOB)
    assert calls.of_waits(CAUSE, "till").waits == []
    calls.sleep(BOB, "nap")
    assert [(wait.actor, wait.key, wait.name) for wait in calls.of_waits(CAUSE, "till").waits] == [("cart", "bob", "nap")]
    calls.step(BOB, "work")
    assert calls.of_waits(CAUSE, "till").waits == []


def postpone(calls, party):
    """Let a call leave with neither a wait nor an ask, as after a step that has raised `Retry`."""
    calls.step(party, "later")
    calls.leave(party, "later", pause=HOUR)


def test_a_postponed_step_is_no_wait_to_show(calls):
    calls.send(TILL)
    calls.ask(TILL, ADA)
    postpone(calls, ADA)
    assert (calls.of_waits(CAUSE, "till").waits, calls.of_keys("resting_callees", *TILL)) == ([], Rest.WAITING)


@pytest.mark.parametrize("last", [EVE, TILL], ids=["key", "named"])
@pytest.mark.parametrize(("state", "rest"), [("works", Rest.WORKING), ("fails", Rest.FAILING), ("sleeps", Rest.WAITING)])
def test_a_callee_that_rests_holds_up_the_whole_chain(calls, last, state, rest):
    calls.send(ADA)
    calls.ask(ADA, BOB)
    calls.ask(BOB, last)
    calls.carts.send("other")
    if state != "works":
        calls.fail(last) if state == "fails" else calls.sleep(last, "nap")
    assert [calls.of_keys("resting_callees", *party) for party in (ADA, BOB, last)] == [rest, rest, Rest.WORKING]
    assert calls.of_keys("stuck_callees", "cart", ["ada", "other", "bob", "eve"]) == ([] if state == "works" else ["ada", "bob"])


def test_the_busiest_callee_decides_whether_a_call_may_leave(calls, monkeypatch):
    calls.send(ADA)
    calls.ask(ADA, BOB)
    calls.ask(ADA, EVE)
    calls.sleep(BOB, "nap")
    assert calls.of_keys("resting_callees", *ADA) == Rest.WORKING
    calls.fail(EVE)
    assert calls.of_keys("resting_callees", *ADA) == Rest.FAILING
    monkeypatch.setattr(resting_callees, "MAX_OPEN_ASKS", 2)
    assert calls.of_keys("resting_callees", *ADA) == Rest.WORKING


def test_a_worker_learns_for_which_keys_callers_wait(calls):
    def demand(name="cart"):
        return calls.of_keys("awaited_keys", name, KEYS + "w")

    calls.send(BOB)
    calls.send(TILL)
    calls.ask(TILL, ADA)
    assert (demand(), demand("till")) == (Demand(["ada"]), Demand([]))
    calls.carts.work("w", slots=2, **calls.options)
    calls.carts.send("web", ticket=b"t")
    assert demand() == Demand(["ada"], has_asked_in_line=True)
    calls.ask(TILL, EVE)
    assert demand() == Demand(["ada"], True, True)


@pytest.mark.parametrize("obstacle", [None, "pause", "retry", "sleep", "absence"])
def test_the_queue_of_a_named_actor_says_whether_it_moves(calls, obstacle):
    calls.send(ADA)
    calls.ask(ADA, TILL)
    match obstacle:
        case "pause":
            calls.carts.do(PauseActor("till", True))
        case "retry":
            calls.fail(TILL)
        case "sleep":
            calls.sleep(TILL, "nap")
        case "absence":
            calls.carts.do(BreakLock("coterie.on/till"))
    assert calls.of_keys("ask_queues", "till", []) == Queues(Queue(1, 0, works=obstacle is None), {})


def test_the_asks_behind_a_sleep_are_no_backlog_of_the_class(calls):
    calls.carts.work("w", slots=2, **calls.options)
    for number, key in enumerate(["ada", "ada", "bob", "eve"]):
        calls.carts.send(key, ticket=bytes([number]))
    calls.sleep(ADA, "nap")
    keys = {"ada": Queue(2, 0, False), "bob": Queue(1, 0, True), "new": Queue(0, 0, True)}
    assert calls.of_keys("ask_queues", "cart", list(keys)) == Queues(Queue(2, 0, True), keys, line=1)
    calls.carts.work("w", slots=3, **calls.options)
    assert calls.of_keys("ask_queues", "cart", []) == Queues(Queue(0, 0, True), {}, line=0)
    assert calls.of_keys("ask_queues", "shop", []) is None


def test_on_a_full_disk_only_due_waits_end_and_no_timer_fires(calls):
    calls.send(ADA)
    calls.commit(ADA, timers=(timer("t", after=500),))
    calls.sleep(ADA, "short", 1000)
    calls.sleep(ADA, "long", 1001)
    calls.pass_time(1)
    rows = [("cart", row) for row, _ in calls.carts.keys.timers.due.items()]
    calls.carts.do(FireWaits([("shop", b""), ("cart", b"gone"), *rows]))
    assert (list(calls.open_waits(ADA)), len(calls.carts.waiting("ada")), len(calls.carts.keys.timers.due)) == (["long"], 1, 2)

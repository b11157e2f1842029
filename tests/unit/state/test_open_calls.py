"""Operators read which calls run or are stuck, and what each one has done."""

import pytest

from coterie.proto.record_batch import CLASS_HEADER, KEY_HEADER, MESSAGE_ID_HEADER
from coterie.state.commands import BreakLock
from coterie.state.durable import call_queries
from coterie.state.durable.asks import Party
from coterie.state.durable.calls import ReportCalls, Tally
from coterie.state.durable.commands import SendMail
from coterie.state.durable.journal_values import Cut
from coterie.state.durable.messages import UNTIL_RETRY, Mail
from coterie.state.durable.repairs import PauseActor, RetryActor, id_of_message
from coterie.state.tables import pack
from tests.support.cores.journals import ADA, BOB, TILL
from tests.support.cores.reads import ReadCalls

EITHER = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])


@pytest.fixture
def calls():
    return ReadCalls()


def only_call(calls, party):
    (call,) = calls.open_calls(party.actor, key=party.key).calls
    return call


def listed(page):
    return "".join(call.key for call in page.calls), page.has_more, page.is_sample


def send_in_turn(calls, keys):
    for key in keys:
        calls.send(Party("cart", key))
        calls.pass_time(1)


@EITHER
def test_a_running_call_shows_its_message_and_since_when_it_is_first(calls, party):
    assert calls.open_calls(party.actor, key=party.key) == call_queries.OpenCalls(can_cancel=True)
    for number in range(3):
        calls.send(party, number)
    calls.pass_time(7)
    calls.commit(party, 1)
    since = calls.wall
    calls.pass_time(7)
    calls.commit(party)
    first = calls.first(party)
    shown = {"message": id_of_message(first), "label": "buy()", "arguments": Cut(first.data, len(first.data)), "steps": []}
    assert only_call(calls, party) == call_queries.OpenCall(party.key, since, 2, "n1", **shown)


def test_an_idle_key_has_no_call(calls):
    calls.carts.store("ada")
    assert calls.open_calls(key="ada").calls == []


@EITHER
@pytest.mark.parametrize(("pause", "needs_retry"), [(5000, False), (UNTIL_RETRY, True)])
def test_a_stuck_call_shows_its_error_and_its_next_attempt(calls, party, pause, needs_retry):
    calls.send(party)
    calls.fail(party, pause)
    call = only_call(calls, party)
    assert (call.node, call.error, call.retry_at, call.needs_retry) == ("", "boom", calls.wall + pause / 1000, needs_retry)
    calls.carts.do(RetryActor(*party))
    call = only_call(calls, party)
    assert (call.node, call.error, call.retry_at, call.needs_retry) == ("n1", "boom", 0, False)


@pytest.mark.parametrize("command", [PauseActor("till", True), BreakLock("coterie.on/till")])
def test_the_call_of_a_paused_or_absent_actor_runs_nowhere(calls, command):
    calls.send(TILL)
    calls.carts.do(command)
    assert only_call(calls, TILL).node == ""


@EITHER
def test_a_long_call_shows_its_unfinished_steps_and_the_latest_others(calls, party, monkeypatch):
    monkeypatch.setattr(call_queries, "MAX_STEPS", 3)
    calls.send(party)
    calls.step(party, "hangs")
    for name in "abc":
        calls.step(party, name, b"done")
    call = only_call(calls, party)
    assert ([step.label for step in call.steps], call.unlisted_steps) == (["hangs", "b", "c"], 1)


def test_a_call_shows_its_waits_and_whether_it_has_left(calls):
    calls.send(ADA)
    calls.sleep(ADA, "nap")
    calls.leave(ADA, "nap")
    call = only_call(calls, ADA)
    assert ([wait.name for wait in call.waits], call.is_away, call.node, call.retry_at) == (["nap"], True, "", 0)


def test_an_actor_with_topics_names_no_message_since_it_may_handle_a_record(calls):
    calls.send(TILL)
    calls.commit(TILL, topics="orders")
    call = only_call(calls, TILL)
    assert (call.waiting, call.message, call.steps) == (1, "", None)


def test_running_and_stuck_calls_each_have_their_own_limit(calls, monkeypatch):
    send_in_turn(calls, "edcba")
    for key in "eca":
        calls.fail(Party("cart", key))
    assert listed(calls.open_calls(most=3)) == ("edcba", False, False)
    assert listed(calls.open_calls(most=2)) == ("edcb", True, False)
    monkeypatch.setattr(call_queries, "STUCK_KEYS", 2)
    assert listed(calls.open_calls()) == ("dcba", False, True)


def test_a_read_ends_once_its_messages_are_large(calls, monkeypatch):
    monkeypatch.setattr(call_queries, "MESSAGE_BYTES", 2 * len("for a"))
    send_in_turn(calls, "abc")
    assert listed(calls.open_calls()) == ("ab", True, False)
    assert listed(calls.open_calls(contains="for")) == ("ab", False, True)


def test_a_read_visits_a_limited_number_of_steps(calls, monkeypatch):
    monkeypatch.setattr(call_queries, "ENTRIES", 2)
    send_in_turn(calls, "abcde")
    for key, names in {"b": "xyz", "c": "x", "d": "x", "e": "x"}.items():
        for name in names:
            calls.step(Party("cart", key), name)
    assert [call.steps and len(call.steps) for call in calls.open_calls().calls] == [[], None, 1, 1, None]


@EITHER
@pytest.mark.parametrize(("text", "is_found"), [("order-7", True), ("Müller", True), ("cents=500", True), ("cents=6", False), ("x", False)])
def test_a_search_finds_a_later_message_by_its_id_or_its_arguments(calls, party, text, is_found):
    calls.send(party)
    calls.send(BOB)
    headers = {CLASS_HEADER: "pay()", MESSAGE_ID_HEADER: "order-7"} | ({KEY_HEADER: party.key} if party.key else {})
    calls.carts.do(SendMail(party.actor, [Mail(pack({"cents": b"500", "name": rb'"M\u00fcller"'}), headers)]))
    page = calls.open_calls(party.actor, contains=text)
    assert [(call.key, call.label) for call in page.calls] == [(party.key, "buy()")] * is_found


def test_a_search_reaches_stuck_running_waiting_and_sleeping_keys(calls, monkeypatch):
    send_in_turn(calls, "abc")
    calls.fail(Party("cart", "c"))
    calls.sleep(Party("cart", "a"), "nap")
    calls.leave(Party("cart", "a"), "nap")
    calls.sleep(Party("cart", "b"), "nap")
    calls.carts.work("w", slots=1, **calls.options)
    send_in_turn(calls, "d")
    assert listed(calls.open_calls(contains="for", most=4)) == ("abcd", False, False)
    assert listed(calls.open_calls(contains="for", most=3)) == ("abc", True, False)
    assert listed(calls.open_calls(contains="for", key="d")) == ("d", False, False)
    monkeypatch.setattr(call_queries, "SEARCHED_MESSAGES", 3)
    assert listed(calls.open_calls(contains="for")) == ("bcd", False, True)


@pytest.mark.parametrize(("actor", "key", "cause"), [("shop", "", "nobody has registered"), ("till", "ada", "has no keys")])
def test_a_wrong_address_is_refused(calls, actor, key, cause):
    assert cause in calls.open_calls(actor, key=key).refusal


def test_only_a_known_actor_has_totals(calls):
    totals = {"buy": Tally([2, 0, 0, 0], [2] + [0] * 9)}
    calls.carts.do(ReportCalls("cart", "lock", 1, totals))
    assert [call_queries.answer(calls.actors, call_queries.METHODS, pack([name]), 0) for name in ("cart", "shop")] == [totals, None]

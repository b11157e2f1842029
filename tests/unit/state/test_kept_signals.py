"""The node keeps the ids of taken signals, and the signals of dead letters."""

import pytest

from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state.durable import signals
from coterie.state.durable.commands import BEGIN_FORMAT, SendMail
from coterie.state.durable.journal_values import SIGNALLED, Got, Notes
from coterie.state.durable.repairs import CancelMessage, ChangeLetters, SkipMessage
from tests.support.cores.journals import ADA, TILL, mail_for
from tests.support.cores.keys import Replica
from tests.support.cores.waits import WaitingCalls, ticket_for


@pytest.fixture
def calls():
    return WaitingCalls(Replica("snapshot"))


def send_with_id(calls, party):
    calls.carts.do(SendMail(party.actor, [mail_for(party)._replace(ticket=ticket_for(party), keep=660)]))


def take(calls, party, alias):
    """Let a further wait for "dates" take a value, and return that."""
    calls.wait_for(party, "dates", alias=alias)
    calls.use(party, "dates", alias)
    return calls.ending(party, alias)[1]


def test_taken_values_count_for_no_limit_and_keep_only_their_ids(calls, monkeypatch):
    monkeypatch.setattr(signals, "MAX_SIGNALS", 2)
    calls.send(ADA)
    for name in "abc":
        assert calls.signal(ADA, "dates", b'"secret"', id=name) == "stored"
        assert take(calls, ADA, name) == b'"secret"'
    assert not any(b"secret" in each.data for each in calls.actors.signals["cart"])
    assert [calls.signal(ADA, "dates", id=name) for name in "ade"] == ["conflict", "stored", "stored"]
    assert "2 signals" in calls.signal(ADA, "dates", id="f")
    calls.finish(ADA)
    assert calls.left_over() == []


@pytest.mark.parametrize("uses_before", [False, True])
def test_the_values_from_before_an_upgrade_count_once(uses_before):
    calls = WaitingCalls(Replica("snapshot", FORMAT_14))
    calls.send(ADA)
    assert [calls.signal(ADA, "dates", data) for data in (b"1", b"2")] == ["stored"] * 2
    calls.wait_for(ADA, "dates")
    if uses_before:
        calls.use(ADA, "dates")
    calls.carts.do(BEGIN_FORMAT[FORMAT_15]())
    if not uses_before:
        calls.use(ADA, "dates")
    assert [calls.signal(ADA, "dates", data) for data in (b"1", b"2", b"3")] == ["stored", "stored", "conflict"]
    calls.signal(ADA, "dates", b"3", id="a")
    assert [calls.ending(ADA, "dates")[1], take(calls, ADA, "second"), take(calls, ADA, "third")] == [b"1", b"2", b"3"]


def test_a_wait_that_ends_twice_takes_one_value(calls):
    calls.send(ADA)
    calls.signal(ADA, "dates", id="a")
    take(calls, ADA, "first")
    calls.signal(ADA, "dates", id="b")
    calls.use(ADA, "dates", "first")
    assert take(calls, ADA, "second") == b"true"


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
@pytest.mark.parametrize("has_begun", [False, True])
def test_a_requeued_message_has_its_signals_and_its_id(calls, party, has_begun):
    send_with_id(calls, party)
    calls.signal(party, "dates", b"1", id="a")
    calls.signal(party, "dates", b"2", id="b")
    values = [take(calls, party, "before")] if has_begun else []
    for _ in range(2):
        calls.carts.do(SkipMessage(*party))
        assert calls.signal(party, "dates", b"3", id="c") == "too_late"
        calls.carts.do(ChangeLetters(party.actor, "requeue", 100))
    assert [calls.signal(party, "dates", data, id=name) for name, data in [("a", b"1"), ("c", b"3")]] == ["stored"] * 2
    values += [take(calls, party, str(number)) for number in range(len(values), 3)]
    assert values == [b"1", b"2", b"3"]
    assert calls.carts.do(CancelMessage(*party, ticket_for(party))).text == "requested"
    calls.finish(party)
    assert (calls.signal(party, "dates"), calls.left_over()) == ("too_late", [])


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
def test_an_id_names_the_later_message_that_has_taken_it_from_a_requeued_one(calls, party):
    send_with_id(calls, party)
    calls.carts.do(SkipMessage(*party))
    calls.actors.receipts.counters.clock += 86_400_000
    calls.send(party, 1)
    calls.finish(party)  # This commit expires the id.
    calls.carts.do(ChangeLetters(party.actor, "requeue", 100))
    send_with_id(calls, party)
    assert calls.signal(party, "dates", b"1") == "stored"
    calls.finish(party)
    assert take(calls, party, "later") == b"1"


@pytest.mark.parametrize("action", ["dismiss", "erase", "afresh"])
@pytest.mark.parametrize("has_begun", [False, True])
def test_the_signals_of_a_closed_letter_last_only_as_long_as_its_outcomes(calls, action, has_begun):
    send_with_id(calls, ADA)
    calls.signal(ADA, "dates")
    if has_begun:
        calls.wait_for(ADA, "dates")
        assert calls.ending(ADA, "dates") == (SIGNALLED, b"true")
    calls.carts.do(SkipMessage(*ADA))
    calls.carts.do(ChangeLetters("cart", action, 100))
    assert len(calls.actors.signals["cart"]) == (has_begun and action == "dismiss")
    calls.carts.now += 31 * 86_400_000
    calls.carts.do(ChangeLetters("cart", "dismiss", 100))
    assert calls.left_over() == []


@pytest.mark.parametrize("note", ["", "newer", "lifted"])
def test_an_earlier_worker_gets_no_call_that_has_used_a_queue_or_allowed_a_cancel(calls, note):
    calls.send(ADA)
    calls.wait_for(ADA, "dates")
    place = calls.place(ADA)
    calls.commit(ADA, notes=Notes(newer=[place] * (note == "newer"), lifted=[Got(*place, [], False)] * (note == "lifted")))
    calls.leave(ADA, "dates")
    calls.carts.leave("w")
    calls.carts.join("earlier", 10, **calls.options, reads=FORMAT_14)
    calls.signal(ADA, "dates")
    assert calls.carts.holder("ada") == (None if note else "earlier")

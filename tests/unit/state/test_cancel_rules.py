"""A cancel is exact, whichever commit of the message's process follows it."""

import pytest

from coterie.proto.formats import FORMAT_13
from coterie.state.commands import Acquire, BreakLock, Done
from coterie.state.durable.cancels import cancels_for
from coterie.state.durable.commands import SendMail
from coterie.state.durable.messages import KEYS, Output, StoredRetry
from coterie.state.durable.repairs import CancelMessage, id_of_message
from coterie.state.durable.tombstones import PASSED
from tests.support.cores.journals import ADA, BOB, TILL, Calls, left_in, mail_for
from tests.support.cores.keys import Replica, timer

pytestmark = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
OF_0_9 = {"keeps_outcomes": True, "reads": 0}


@pytest.fixture(params=["restart", "snapshot"])
def calls(request):
    return Calls(Replica(request.param), reads=FORMAT_13, finish=True)


def send(calls, party, *tickets):
    calls.carts.do(SendMail(party.actor, [mail_for(party)._replace(ticket=each, keep=660, asks=True) for each in tickets]))


def cancel(calls, party, ticket=b"a"):
    return calls.carts.do(CancelMessage(*party, ticket)).text


def pass_tombstone(calls, party):
    return calls.commit(party, 1, replies={calls.first(party).seq: PASSED})


def fail(calls, party, failures=1):
    if party.key:
        commit = calls.carts.step(party.key, handled=0, ending="retry", failures=failures, pause=60_000)
        calls.carts.work("w", commit, **calls.options)
    else:
        calls.commit(party, retry=StoredRetry("", calls.first(party).seq, failures, 60_000))


def pauses(calls, party):
    return bool((calls.carts.head(party.key) if party.key else calls.actors[party.actor]).retry_at)


def test_a_removed_message_frees_what_it_counted(calls, party):
    send(calls, party, b"a")
    assert (cancel(calls, party), calls.actors[party.actor].asks_waiting) == ("removed", 0)
    assert isinstance(pass_tombstone(calls, party), Done)
    send(calls, party, b"a")
    assert (calls.actors.first_mail(party), cancel(calls, party), cancel(calls, party, b"b")) == (None, "removed", "unknown")
    assert (calls.actors["till"].mail_bytes, calls.carts.keys.rows.counters.mail_bytes, calls.carts.letters()) == (0, 0, [])


@pytest.mark.parametrize("work", ["end", "step", "ask"])
def test_no_work_of_a_removed_message_is_stored(calls, party, work):
    send(calls, party, b"a")
    cancel(calls, party)
    if work == "end":
        calls.commit(party, 1, state=b"1")
    elif work == "step":
        calls.step(party, "charge")
    else:
        calls.ask(party, BOB)
    assert (calls.carts.state_of("ada"), calls.actors.state_of("till"), left_in(calls.actors)) == (None, None, [])
    assert calls.carts.head("bob") is None


def test_a_removal_leaves_the_turn_of_an_earlier_message_alone(calls, party):
    send(calls, party, b"first", b"a")
    token = calls.actors.token_of(party)
    cancel(calls, party)
    calls.step(party, "charge", b"paid")
    assert (calls.outcome(party, "charge"), calls.actors.token_of(party)) == (b"paid", token)
    assert [each.removed for each in cancels_for(calls.actors, party.actor, KEYS + "w", 0)] == [[calls.first(party).seq + 1]]


def test_a_process_of_0_9_passes_a_tombstone_in_its_next_turn(calls, party):
    send(calls, party, b"a")
    cancel(calls, party)
    calls.options = OF_0_9
    assert not isinstance(calls.commit(party, 1), Done)
    calls.carts.do(BreakLock("coterie.on/till"))
    calls.carts.do(Acquire("coterie.on/till", "n1", "p", 10, 10))
    assert isinstance(calls.commit(party, 1), Done)
    assert "upgrade its processes" in cancel(calls, party)


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("acts", [(cancel, fail), (fail, cancel)])
def test_a_cancel_ends_a_pause_whichever_is_stored_first(calls, party, has_begun, acts):
    send(calls, party, b"a")
    if has_begun:
        calls.step(party, "charge")
    for act in acts:
        act(calls, party)
    assert not pauses(calls, party)


def test_a_method_that_fails_before_the_cancel_lands_pauses_again(calls, party):
    send(calls, party, b"a")
    calls.step(party, "charge")
    assert cancel(calls, party) == "requested"
    fail(calls, party)
    fail(calls, party, 2)
    assert pauses(calls, party)


def test_the_cancel_of_a_later_message_ends_no_pause(calls, party):
    send(calls, party, b"first", b"a")
    fail(calls, party)
    assert (cancel(calls, party), pauses(calls, party)) == ("removed", True)


def test_a_long_mailbox_takes_several_commands(calls, party):
    send(calls, party, b"1", b"2", b"3", b"a")
    command = CancelMessage(*party, b"a", most=2)
    step = calls.carts.do(command)
    calls.reply(party)
    assert (step.text, calls.carts.do(command._replace(after=step.next)).text) == ("", "removed")


def test_it_is_too_late_while_the_reply_is_in_the_outbox(calls, party):
    send(calls, party, b"a")
    calls.commit(party, 1, outputs=[Output("publish", "sales", b"1")], replies={calls.first(party).seq: Output("reply", "", b"1")})
    assert cancel(calls, party) == "too_late"


def test_a_periodic_timer_goes_on_after_its_removed_tick(calls, party):
    calls.send(party)
    calls.commit(party, 1, timers=(timer("bill", every=1000),))
    calls.carts.fire(1000)
    assert calls.carts.do(CancelMessage(*party, message=id_of_message(calls.first(party)))).text == "removed"
    pass_tombstone(calls, party)
    calls.carts.fire(1000)
    assert calls.actors.first_mail(party).data == b"ring"

"""The rules for open letters, and for the commands of operators."""

import msgspec
import pytest

from coterie.actors.handler_messages import FOR_HANDLER
from coterie.proto.dead_letter import LETTER_ID, letter_headers
from coterie.proto.erasure import erasure_headers, owners_of
from coterie.proto.formats import FORMAT_11
from coterie.proto.record_batch import ERASES_HEADER, KEY_HEADER
from coterie.state.codec import encode_result
from coterie.state.commands import Conflict, Counted, Declined, Progress, Refused
from coterie.state.durable.commands import ChangeKey, DeleteActor, RegisterActor, SentOutbox
from coterie.state.durable.journals import DISMISSED_TIME
from coterie.state.durable.messages import MAILBOX, Identity, Output, TimerChange, ticket_of
from coterie.state.durable.repairs import (
    ChangeLetters,
    CorrectState,
    EraseTraces,
    ImportedKey,
    ImportKeys,
    NumberLetters,
    PauseActor,
    RequeueLetter,
    RetryActor,
    SkipMessage,
    id_of_message,
    revision_of_state,
)
from tests.support.cores.journals import ADA, BOB, TILL, Calls, left_in
from tests.support.cores.keys import OF_0_7, Replica, timer
from tools.earlier_formats import encode_in_earliest_format

PARTIES = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
ALL = 1 << 62


@pytest.fixture(params=["restart", "snapshot"])
def calls(request):
    return Calls(Replica(request.param))


def set_aside(calls, party):
    """Skip the first message. Returns the command that requeues its copy."""
    assert calls.carts.do(SkipMessage(*party)).counts == {"letter": 1}
    copy = calls.carts.letters()[-1]
    return RequeueLetter(len(calls.carts.letters()), copy.data, copy.headers)


def change(calls, party, action="requeue", **options):
    return calls.carts.do(ChangeLetters(party.actor, action, ALL, **options)).counts


def set_timer(calls, party, timer_change):
    calls.send(party)
    end(calls, party, timer_change)


def end(calls, party, *timers):
    if party.key:
        calls.carts.work("w", calls.carts.step(party.key, *timers), **calls.options)
    else:
        calls.commit(party, 1, timers=timers)


@PARTIES
@pytest.mark.parametrize("kind", ["open", "dismissed", "past the limit"])
def test_a_letter_is_requeued_once_however_late_the_repeat(calls, party, kind, monkeypatch):
    if kind == "past the limit":
        monkeypatch.setattr("coterie.state.durable.letters.MAX_OPEN", 0)
    calls.send(party)
    requeue = set_aside(calls, party)
    if kind == "dismissed":
        assert change(calls, party, "dismiss") == {"dismissed": 1}
    assert (len(calls.actors.open_letters[party.actor]), party.actor in calls.actors.unkept) == (kind == "open", kind == "past the limit")
    assert calls.carts.do(requeue).counts == {"requeued": 1}
    assert calls.first(party).data == requeue.data
    end(calls, party)
    calls.carts.now += 10 * DISMISSED_TIME
    assert (calls.carts.do(requeue).counts, change(calls, party)) == ({"repeated": 1}, {})
    assert (calls.actors.first_mail(party), calls.actors.unkept, calls.actors[party.actor].letter_bytes) == (None, {}, 0)


def test_a_letter_of_format_10_is_requeued_once_too(calls):
    headers = letter_headers(MAILBOX + "cart", 1, 1, 1.0, "n1", 1, "failed") | {FOR_HANDLER: "cart", KEY_HEADER: "ada"}
    assert [calls.carts.do(RequeueLetter(7, b"old", headers)).counts for _ in range(2)] == [{"requeued": 1}, {"repeated": 1}]
    assert calls.carts.waiting("ada") == [b"old"]


def test_a_letter_that_a_node_of_0_7_has_requeued_counts_as_a_repeat(calls):
    headers = letter_headers(MAILBOX + "cart", 1, 1, 1.0, "n1", 1, "failed") | {FOR_HANDLER: "cart", KEY_HEADER: "ada"}
    calls.carts.send("ada", data=b"old", ticket=ticket_of("cart", "dead-letter-requeued-7", "ada"))
    assert (calls.carts.do(RequeueLetter(7, b"old", headers)).counts, calls.carts.waiting("ada")) == ({"repeated": 1}, [b"old"])


def test_an_open_letter_is_found_by_its_number_without_its_copy(calls):
    calls.send(ADA)
    calls.carts.do(NumberLetters({9: set_aside(calls, ADA).headers[LETTER_ID]}))
    assert calls.carts.do(RequeueLetter(9)).counts == {"requeued": 1}
    assert isinstance(calls.carts.do(RequeueLetter(9)), Refused)
    assert calls.carts.waiting("ada") == [b"for ada"]


def test_a_letter_with_outcomes_is_open_past_the_limit(calls, monkeypatch):
    monkeypatch.setattr("coterie.state.durable.letters.MAX_OPEN", 0)
    calls.send(ADA)
    calls.step(ADA, "charge", b"paid")
    set_aside(calls, ADA)
    assert (change(calls, ADA), calls.outcome(ADA, "charge")) == ({"requeued": 1}, b"paid")


@PARTIES
def test_afresh_forgets_the_outcomes_and_keeps_the_identity(calls, party):
    calls.send(party)
    identity = Identity.of(calls.first(party))
    calls.step(party, "charge", b"paid")
    set_aside(calls, party)
    assert change(calls, party, "afresh") == {"requeued": 1}
    assert (left_in(calls.actors), Identity.of(calls.first(party))) == ([], identity)


def test_a_dismissed_letter_without_its_outcomes_is_refused(calls):
    calls.send(ADA)
    calls.step(ADA, "charge", b"paid")
    requeue = set_aside(calls, ADA)
    change(calls, ADA, "dismiss")
    calls.carts.now += DISMISSED_TIME
    change(calls, ADA, "dismiss")
    assert "its outcomes are gone" in calls.carts.do(requeue).text


def test_steps_take_the_oldest_letters_that_match_and_no_new_one(calls):
    for data, party in zip((b"1", b"2", b"3", b"4"), (ADA, BOB, ADA, ADA), strict=True):
        calls.carts.send(party.key, data=data)
        set_aside(calls, party)
    assert change(calls, ADA, method="buy") == {}
    after = 0
    while after is not None:
        after = calls.carts.do(ChangeLetters("cart", "requeue", 3, after, "ada", most=2)).next
    assert (calls.carts.waiting("ada"), [each.data for each in calls.actors.open_letters["cart"]]) == ([b"1", b"3"], [b"2", b"4"])


def test_a_letter_stays_open_until_its_receiver_exists(calls):
    calls.send(ADA)
    calls.commit(ADA, 1, outputs=[Output("tell", "audit", b"note")])
    assert change(calls, ADA) == {"refused": 1}
    calls.carts.do(RegisterActor("audit"))
    assert (change(calls, ADA), [each.data for each in calls.actors.waiting_mail("audit")]) == ({"requeued": 1}, [b"note"])


@PARTIES
@pytest.mark.parametrize("is_requeued_first", [False, True])
@pytest.mark.parametrize(
    ("first", "later", "arrives"),
    [
        (timer("t", after=10), timer("other", after=99), True),
        (timer("t", after=10), timer("t", after=99), False),
        (timer("t", after=10), TimerChange("t"), False),
        (timer("t", every=10), timer("t", every=10), True),
        (timer("t", every=10), timer("t", every=99), False),
        (timer("t", every=10), TimerChange("t"), False),
    ],
)
def test_the_letter_of_a_replaced_timer_never_arrives(calls, party, is_requeued_first, first, later, arrives):
    set_timer(calls, party, first)
    calls.carts.fire(10)
    set_aside(calls, party)
    calls.send(party)
    if is_requeued_first:
        assert change(calls, party) == {"requeued": 1}
    end(calls, party, later)
    if not is_requeued_first:
        assert change(calls, party) == {"requeued" if arrives else "outdated": 1}
    message = calls.actors.first_mail(party)
    assert (message and message.data) == (b"ring" if arrives else None)


@PARTIES
def test_the_letter_of_a_replaced_timer_arrives_if_it_has_begun(calls, party):
    set_timer(calls, party, timer("t", after=10))
    calls.carts.fire(10)
    calls.step(party, "charge", b"paid")
    set_aside(calls, party)
    set_timer(calls, party, TimerChange("t"))
    assert (change(calls, party), calls.actors.first_mail(party).data) == ({"requeued": 1}, b"ring")


def test_only_the_letter_of_the_latest_timer_counts(calls):
    for data in (b"old", b"new"):
        set_timer(calls, ADA, timer("t", data, after=10))
        calls.carts.fire(10)
        set_aside(calls, ADA)
    assert (change(calls, ADA), calls.carts.waiting("ada")) == ({"outdated": 1, "requeued": 1}, [b"new"])
    end(calls, ADA)
    assert (calls.carts.rows, len(calls.carts.keys.timers.failed)) == (0, 0)


def test_deleting_a_key_outdates_the_letters_of_its_timers(calls):
    set_timer(calls, ADA, timer("t", after=10))
    calls.carts.fire(10)
    set_aside(calls, ADA)
    calls.carts.do(ChangeKey(*ADA))
    assert change(calls, ADA) == {"outdated": 1}


def test_importing_a_key_outdates_the_letters_that_have_outlasted_it(calls):
    calls.carts.do(ImportKeys("cart", [ImportedKey("ada", None, (timer("t", after=10),))]))
    calls.carts.fire(10)
    set_aside(calls, ADA)
    assert calls.carts.head("ada") is None
    calls.carts.do(ImportKeys("cart", [ImportedKey("ada", b"1")]))
    assert change(calls, ADA) == {"outdated": 1}


def test_deleting_an_actor_leaves_no_row_of_its_letters(calls):
    set_timer(calls, ADA, timer("t", after=10))
    calls.carts.fire(10)
    calls.carts.do(NumberLetters({1: set_aside(calls, ADA).headers[LETTER_ID]}))
    calls.carts.leave("w")
    while isinstance(calls.carts.do(DeleteActor("cart")), Counted):
        pass
    calls.carts.do(RegisterActor("cart", keyed=True))
    letters = calls.actors.open_letters
    assert [*letters["cart"], *letters.numbers, *calls.carts.keys.timers.failed] == []


def test_a_skipped_call_stores_nothing_and_fails_its_caller(calls):
    calls.send(TILL)
    calls.ask(TILL, ADA)
    late = calls.carts.step("ada", state=b"late")
    assert calls.carts.do(SkipMessage(*ADA)).counts == {"ask": 1}
    assert (calls.carts.work("w", late), calls.carts.state_of("ada")) == (Declined([0]), None)
    assert (calls.outcome(TILL, *ADA), calls.carts.letters()) == (b"an operator has skipped the message", [])


@PARTIES
def test_a_skip_names_the_steps_and_asks_that_may_have_had_an_effect(calls, party):
    calls.send(party)
    calls.step(party, "charge", b"receipt")
    for key, kind, has_step in (("paid", "reply", False), ("refused", "error", False), ("half", "error", True)):
        callee = BOB._replace(key=key)
        calls.ask(party, callee)
        if has_step:
            calls.step(callee, "reserve", b"done")
        calls.reply(callee, kind)
    calls.step(party, "mail")
    skip = SkipMessage(*party, id_of_message(calls.first(party)))
    assert calls.carts.do(skip).progress == Progress(("charge", "cart.buy()"), ("cart.buy()", "mail"))
    assert "no message waits" in calls.carts.do(skip).text
    change(calls, party)
    assert "the first message is" in calls.carts.do(skip).text


def test_a_skip_in_format_11_keeps_the_bytes_of_its_command_and_its_result():
    calls = Calls(Replica("snapshot", FORMAT_11))
    calls.send(ADA)
    calls.step(ADA, "charge", b"receipt")
    assert msgspec.msgpack.decode(encode_in_earliest_format(SkipMessage(*ADA))[1]) == [7, msgspec.msgpack.encode(ADA)]
    assert msgspec.msgpack.decode(encode_in_earliest_format(SkipMessage(*ADA, "1-1"))[1])[0] == 8
    assert msgspec.msgpack.decode(encode_result(calls.carts.do(SkipMessage(*ADA)))) == [9, {"letter": 1}, None, "buy()"]


def test_a_paused_class_gets_no_grant(calls):
    set_timer(calls, ADA, timer("t", after=10))
    calls.carts.do(PauseActor("cart", True))
    calls.send(BOB)
    calls.carts.fire(10)
    assert calls.carts.held("w") == {}
    calls.carts.do(PauseActor("cart", False))
    assert list(calls.carts.held("w")) == ["bob", "ada"]


def test_retry_ends_the_pauses_in_steps_and_keeps_the_failures(calls):
    for key in "abc":
        calls.carts.send(key)
        calls.carts.handle(key, handled=0, ending="retry", error="down", failures=4, pause=600_000)
    after = calls.carts.do(RetryActor("cart", most=2)).next
    assert list(calls.carts.held("w")) == ["a", "b"]
    assert calls.carts.do(RetryActor("cart", after=after, most=2)).next is None
    assert ([each.failures for each in calls.carts.held("w").values()], len(calls.carts.keys.timers.due)) == ([4, 4, 4], 0)


@PARTIES
def test_a_correction_notices_a_second_commit_of_one_turn(calls, party):
    calls.send(party)
    calls.commit(party, state=b"1")
    calls.commit(party, state=b"2")
    assert calls.carts.do(CorrectState(*party, b"10", revision_of_state(b"1"))) == Conflict(revision_of_state(b"2"))
    calls.carts.do(CorrectState(*party, b"20", revision_of_state(b"2")))
    assert (calls.carts.state_of("ada") or calls.actors.state_of("till"), calls.first(party).seq) == (b"20", 1)


def test_erasing_a_key_leaves_the_replies_of_others_and_its_tickets(calls):
    for party in (ADA, BOB):
        calls.carts.send(party.key, ticket=party.key.encode())
        calls.reply(party, data=b"for " + party.key.encode())
    calls.send(ADA)
    calls.commit(ADA, 1, error="no insulin")
    calls.carts.do(EraseTraces(*ADA))
    receipts = calls.actors.receipts
    assert ([reply.data for _, reply in (*receipts.replies, *receipts.plain)], receipts.knows(b"ada")) == ([b"for bob"], True)
    assert "insulin" not in calls.actors["cart"].error


def test_the_letter_of_a_tell_keeps_its_message_id(calls):
    calls.send(ADA)
    calls.commit(ADA, 1, outputs=[Output("tell", "audit", b"pay", ticket=b"once", keep=600)] * 2)
    calls.carts.do(SentOutbox(ALL, 1, 1))
    calls.carts.do(RegisterActor("audit"))
    assert (change(calls, ADA), [each.data for each in calls.actors.waiting_mail("audit")]) == ({"requeued": 2}, [b"pay"])


def test_the_key_of_another_class_selects_no_letter(calls):
    calls.send(ADA)
    calls.commit(ADA, 1, outputs=[Output("tell", "ledger", b"pay", {KEY_HEADER: "bob"})])
    assert change(calls, BOB, "erase", key="bob") == {}
    assert owners_of(calls.carts.letters()[0].headers) == [erasure_headers("ledger", "bob")[ERASES_HEADER]]


@pytest.mark.parametrize(("key", "stays"), [("54", True), ("5432", False)])
def test_an_error_quotes_a_key_only_as_a_whole_word(calls, key, stays):
    calls.commit(TILL, error="bad port 5432")
    calls.carts.do(EraseTraces("cart", key))
    assert ("5432" in calls.actors["till"].error) == stays


@PARTIES
def test_a_correction_waits_for_a_call_that_has_begun_a_step(calls, party):
    calls.send(party)
    calls.commit(party, state=b"1")
    calls.step(party, "charge")
    assert isinstance(calls.carts.do(CorrectState(*party, b"10", revision_of_state(b"1"))), Conflict)


@pytest.mark.parametrize("command", [PauseActor("till", True), SkipMessage("till")])
def test_a_named_actor_in_a_process_of_0_7_is_refused_what_it_would_ignore(calls, command):
    calls.options = OF_0_7
    calls.commit(TILL)
    assert "0.8.0" in calls.carts.do(command).text


def test_after_a_rollback_to_0_7_a_letter_without_outcomes_runs(calls):
    calls.send(ADA)
    set_aside(calls, ADA)
    calls.carts.leave("w")
    calls.carts.join("old", **OF_0_7)
    change(calls, ADA)
    assert [each.data for each in calls.carts.held("old")["ada"].messages] == [b"for ada"]


def test_a_letter_stays_open_while_its_actor_lacks_the_topic(calls):
    headers = letter_headers("orders.new", 1, 1, 1.0, "n1", 1, "failed") | {FOR_HANDLER: "till"}
    calls.commit(TILL, topics="refunds", outputs=[Output("publish", "letters", b"1", headers)])
    assert change(calls, TILL) == {"refused": 1}
    calls.commit(TILL, topics="orders.*")
    assert change(calls, TILL) == {"requeued": 1}

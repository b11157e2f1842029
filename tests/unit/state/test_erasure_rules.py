"""An erasure removes a key from the data of other actors, and counts the rows that must stay."""

from collections import Counter

import pytest

from coterie.proto.record_batch import CALLER_HEADER
from coterie.state.commands import Refused
from coterie.state.durable import history_queries
from coterie.state.durable.asks import Party
from coterie.state.durable.erased_references import ERASED
from coterie.state.durable.history import caller_in
from coterie.state.durable.messages import ERROR_DETAILS, Output
from coterie.state.durable.operations import AWAITS_OUTBOX
from coterie.state.durable.receipts import owner_of
from coterie.state.durable.repairs import ChangeLetters, EraseMentions, EraseTraces
from tests.support.cores.journals import ADA, BOB, TILL, mail_for
from tests.support.cores.reads import ReadCalls

EITHER = pytest.mark.parametrize("party", [BOB, TILL], ids=["key", "named"])
EVE = Party("cart", "eve")
RECORD = Output("publish", "orders", b"1")


@pytest.fixture
def calls():
    return ReadCalls(history=86_400_000)


def erase(calls, most=1):
    """Erase the key "ada" in small steps. Returns the counts of what must stay."""
    counts = Counter()
    after = ""
    while after is not None:
        step = calls.carts.do(EraseMentions(*ADA, after, most))
        counts += step.counts
        after = step.next
    return counts


def tell(calls, sender, receiver, *earlier):
    if sender.key:
        calls.carts.send(sender.key)
    mail = mail_for(receiver)
    calls.commit(sender, int(bool(sender.key)), outputs=[*earlier, Output("tell", receiver.actor, mail.data, mail.headers)])


def records_of(calls, party):
    query = history_queries.HistoryQuery(party.actor, key=party.key, oldest_first=True)
    return history_queries.answer(calls.actors, query, calls.wall).records


@EITHER
def test_a_waiting_message_loses_only_the_erased_sender_and_keeps_its_size(calls, party):
    tell(calls, ADA, party)
    tell(calls, EVE, party)
    size = len(calls.first(party).headers[CALLER_HEADER])
    assert erase(calls) == erase(calls, 100) == {"messages": 1}
    assert len(calls.first(party).headers[CALLER_HEADER]) == size
    for _ in range(2):
        calls.commit(party, 1)
    assert [(each.sender.key, each.has_values) for each in records_of(calls, party)] == [(None, False), ("eve", True)]


def test_the_outbox_counts_messages_from_and_for_the_key(calls):
    tell(calls, ADA, BOB, RECORD)
    tell(calls, TILL, ADA, RECORD)
    tell(calls, TILL, BOB)
    assert erase(calls) == {"messages": 2}
    assert [caller_in(each.output.headers).key for each in calls.actors.outbox if each.output.kind == "tell"] == [None, "", ""]


@pytest.mark.parametrize("outputs", [[], [RECORD]], ids=["stored", "in the outbox"])
@pytest.mark.parametrize(
    ("reply", "count"),
    [
        (Output("error", "", b"no credit for ada"), 1),
        (Output("error", "", b"no credit", {ERROR_DETAILS: r'"for\nada"'}), 1),
        (Output("error", "", b"no credit for adam"), 0),
        (Output("reply", "", b"ada"), 0),
    ],
)
def test_only_an_error_that_quotes_the_key_counts_as_a_reply(calls, outputs, reply, count):
    calls.carts.send("bob", ticket=b"t")
    calls.commit(BOB, 1, replies={calls.first(BOB).seq: reply}, outputs=outputs)
    assert erase(calls) == Counter(replies=count)


def test_a_half_done_message_keeps_its_asks_and_their_errors(calls):
    calls.send(TILL)
    for callee, error in ((ADA, b"closed"), (BOB, b"ada is closed"), (EVE, b"closed")):
        calls.ask(TILL, callee)
        calls.reply(callee, "error", error)
    assert erase(calls) == {"asks": 1, "outcomes": 1}


@pytest.mark.parametrize(("sender", "receiver", "count"), [(ADA, BOB, 1), (TILL, ADA, 1), (EVE, BOB, 0), (TILL, BOB, 0)])
def test_the_letters_from_and_for_the_key_stay_open_without_naming_it_as_sender(calls, sender, receiver, count):
    tell(calls, sender, receiver)
    calls.give_up(receiver)
    assert erase(calls) == Counter(letters=count)
    (letter,) = calls.actors.open_letters["cart"]
    assert caller_in(letter.headers).key == (None if sender == ADA else sender.key)


@pytest.mark.parametrize(("is_erased", "key"), [(False, "ada"), (True, None)])
def test_the_record_of_a_requeue_names_its_first_sender_until_the_erasure(calls, is_erased, key):
    tell(calls, ADA, BOB)
    calls.give_up(BOB)
    if is_erased:
        erase(calls)
    calls.carts.do(ChangeLetters("cart", "requeue", 1))
    calls.commit(BOB, 1)
    seen = [(each.outcome, each.sender.kind, each.sender.key, each.has_values) for each in records_of(calls, BOB)]
    assert seen == [("letter", "actor", key, not is_erased), ("succeeded", "requeue", key, not is_erased)]


def test_the_history_knows_which_key_has_sent_the_message_of_a_letter(calls):
    tell(calls, ADA, BOB)
    calls.give_up(BOB)
    assert calls.actors.histories["cart"].first_sender("bob", records_of(calls, BOB)[0].call).key == "ada"


def test_the_errors_of_stuck_keys_and_their_attempts_lose_the_key(calls):
    for party, error in ((BOB, "KeyError: ada"), (EVE, "KeyError: adam")):
        calls.send(party)
        calls.commit(party, runs=calls.run(party, "retried", error=error))
        calls.fail(party, error=error)
    assert erase(calls) == {}
    seen = [(call.error, call.draft.attempts[0].error) for call in calls.open_calls().calls]
    assert seen == [(ERASED, "KeyError"), ("KeyError: adam", "KeyError: adam")]


@pytest.mark.parametrize("by_index", [False, True])
def test_a_record_loses_the_steps_and_findings_that_name_the_key(calls, by_index):
    calls.send(TILL)
    for callee in (ADA, BOB):
        calls.ask(TILL, callee)
        calls.reply(callee)
    for name in ("mail ada", "mail bob"):
        calls.step(TILL, name, b"sent")
    calls.commit(TILL, 1, runs=calls.run(TILL, "succeeded", findings=("about ada", "about bob")))
    if by_index:
        for _ in range(3):  # One step takes the key's own record, one the record of the caller, and one its suspect copy.
            calls.carts.do(EraseTraces(*ADA, AWAITS_OUTBOX + 1, most=1))
    else:
        erase(calls)
    (record,) = records_of(calls, TILL)
    assert [(each.name, each.key) for each in record.steps] == [("buy()", None), ("buy()", "bob"), ("(erased)", ""), ("mail bob", "")]
    assert (record.findings, record.has_values, records_of(calls, ADA)) == (("(erased)", "about bob"), False, [])
    assert records_of(calls, BOB)[0].has_values


def test_the_earlier_attempts_of_a_key_go_with_its_traces(calls):
    for party in (ADA, BOB):
        calls.send(party)
        calls.commit(party, runs=calls.run(party, "retried", error="boom"))
    calls.carts.do(EraseTraces(*ADA, AWAITS_OUTBOX + 1))
    assert [len(call.draft.attempts) for call in calls.open_calls().calls] == [0, 1]


def test_the_digest_by_which_stored_replies_name_their_key_never_changes():
    assert owner_of(*ADA) == "b0db641fdfd56963"


def test_a_wrong_address_is_refused(calls):
    assert isinstance(calls.carts.do(EraseMentions("till", "ada")), Refused)

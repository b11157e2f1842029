"""A record shows each wait, and leaving a process is no trouble."""

import pytest

from coterie.cli.actor_tables import record_view
from coterie.node.operations.actors_api import outcome_document
from coterie.node.operations.shown_history import history_document
from coterie.state.durable import history_queries, key_queries
from coterie.state.durable.commands import ChangeKey
from coterie.state.durable.history_queries import HistoryQuery
from coterie.state.durable.history_tables import DRAFTS, Draft
from coterie.state.durable.journal_values import KEPT_STEPS, EventKind, MarkKind, Target
from coterie.state.durable.repairs import ChangeLetters, EraseTraces, SkipMessage
from coterie.state.tables import pack, text_key, unpack
from tests.support.cores.journals import ADA, BOB, TILL
from tests.support.cores.keys import START, Replica
from tests.support.cores.waits import HOUR, WaitingCalls, ticket_for

DAYS = 100 * HOUR


@pytest.fixture(params=["snapshot", pytest.param("restart", marks=pytest.mark.ci)])
def calls(request):
    return WaitingCalls(Replica(request.param), history=DAYS)


def page(calls, actor="cart", **filters):
    return history_queries.answer(calls.actors, HistoryQuery(actor, **filters), calls.carts.now / 1000)


def nap(calls, name):
    calls.sleep(ADA, name)
    calls.leave(ADA, name)
    calls.carts.fire(HOUR)
    calls.resume(ADA)


def test_a_record_has_each_wait_with_its_times_in_one_attempt(calls):
    calls.send(BOB)
    calls.send(ADA)
    calls.step(ADA, "hold", b"held")
    nap(calls, "nap")
    for name in ("amount", "late", "race", "undone", "rest"):
        calls.wait_for(ADA, name)
    calls.carts.now += 2000
    calls.signal(ADA, "amount", b'"much"')
    calls.wait_for(ADA, "amount", alias="second", dropped=text_key("amount"))
    calls.stop(ADA, "race")
    calls.carts.now += 1000
    calls.signal(ADA, "amount", b"5")
    calls.stop(ADA, "undone", MarkKind.CANCELLED)
    calls.stop(ADA, "rest")
    calls.carts.fire(HOUR - 3000)
    calls.signal_from(ADA, BOB, "go")
    calls.wait(ADA, EventKind.CANCEL, "", target=Target(*BOB, ticket_for(BOB)))
    calls.finish(ADA)

    document = history_document(page(calls, key="ada"))
    (record,) = document["records"]
    assert [(each["kind"], each["name"], each["outcome"], each["seconds"]) for each in record["steps"]] == [
        ("step", "hold", "succeeded", 0),
        ("sleep", "nap", "succeeded", 3600),
        ("wait_for", "amount", "dropped", 2),
        ("wait_for", "late", "timed out", 3600),
        ("wait_for", "race", "stopped", 2),
        ("wait_for", "undone", "cancelled", 3),
        ("wait_for", "rest", "stopped", 3),
        ("wait_for", "amount", "signalled", 3),
        ("signal", "go", "succeeded", 0),
        ("cancel", None, "succeeded", 0),
    ]
    assert [each["began"] for each in record["steps"][1:3]] == [START / 1000, START / 1000 + 3600]
    assert [(each["actor"], each["result"]["text"], each["link"]) for each in record["steps"][-3:]] == [
        (None, "5", None),
        ("cart", "stored", None),
        ("cart", "removed", None),
    ]
    assert ([each["outcome"] for each in record["attempts"]], record["findings"]) == (["succeeded"], [])
    assert {(each["starts"], each["earlier"]) for each in record["steps"]} == {(1, False)}
    assert "timed out (from " in "".join(map(str, record_view(document).renderables[1].columns[2].cells))


def test_a_timeout_is_no_error(calls):
    calls.send(ADA)
    calls.wait_for(ADA, "approval")
    calls.carts.fire(HOUR)
    calls.finish(ADA)
    assert (len(page(calls).records), page(calls, only_errors=True).records) == (1, [])


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
@pytest.mark.parametrize("is_skipped", [False, True])
def test_without_a_history_a_wait_leaves_no_record_even_if_its_process_is_lost(party, is_skipped):
    calls = WaitingCalls(Replica())
    calls.send(party)
    calls.sleep(party, "first")
    calls.carts.fire(HOUR)
    calls.sleep(party, "second")
    calls.resume(party)
    if is_skipped:
        calls.carts.do(SkipMessage(*party))
    else:
        calls.step(party, "ship", b"shipped")
        calls.finish(party)
    assert page(calls, party.actor).records == []


@pytest.mark.ci
def test_a_loop_of_sleeps_keeps_its_draft_small_and_never_scans_its_journal(monkeypatch):
    calls = WaitingCalls(Replica(), history=100 * DAYS)
    calls.send(ADA)
    nap(calls, "first")
    drafts = calls.actors.histories["cart"].drafts
    before = list(drafts)
    with monkeypatch.context() as patch:
        patch.setattr(calls.actors.journals, "entries", None)
        for number in range(KEPT_STEPS + 9):
            nap(calls, str(number))
    assert (list(drafts), page(calls).records) == (before, [])
    calls.finish(ADA)
    (record,) = page(calls).records
    assert (len(record.steps), record.unlisted_steps, len(record.attempts), record.unlisted_attempts) == (KEPT_STEPS, 10, 1, 0)


def test_a_draft_of_format_13_keeps_its_bytes():
    assert unpack(DRAFTS.encode(Draft())) == unpack(pack(("", 0, (), 0, (), (), (), 0, True, False, "", False)))


def test_a_message_that_still_waits_shows_its_waits(calls):
    calls.send(ADA)
    calls.wait_for(ADA, "early", 0)
    calls.sleep(ADA, "race")
    calls.stop(ADA, "race")
    calls.sleep(ADA, "nap")
    calls.leave(ADA, "nap", findings=("it has dropped a signal",), message=calls.first(ADA))
    (record,) = page(calls).records
    assert (record.outcome, [each.outcome for each in record.steps], record.attempts) == (
        "unfinished",
        ["timed out", "stopped", "waiting"],
        (),
    )
    details = key_queries.answer(calls.actors, "key_details", pack((*ADA, False)))
    shown = [(each["kind"], each["condition"], each["outcome"]) for each in map(outcome_document, details.outcomes)]
    assert shown == [("wait_for", "stored", "timed out"), ("sleep", "unfinished", "stopped"), ("sleep", "waiting", "waiting")]


def test_an_erasure_leaves_no_name_or_value_of_a_signal(calls):
    for number in range(2):
        calls.send(ADA, number)
        calls.wait_for(ADA, "private name")
        calls.signal(ADA, "private name", b'"private value"', number)
        calls.signal(ADA, "private extra", b'"private value"', number)
        calls.commit(ADA, error="it has dropped the signal 'private name'")
        if not number:
            calls.finish(ADA)
    assert b"private" in b"".join(calls.carts.state.snapshot())
    calls.carts.do(ChangeKey(*ADA, None))
    calls.carts.do(ChangeLetters("cart", "erase", 100))
    after = 0
    for _ in range(2):
        after = calls.carts.do(EraseTraces(*ADA, after)).next
    assert b"private" not in b"".join(calls.carts.state.snapshot())


@pytest.mark.parametrize(("kind", "outcome"), [(MarkKind.RAISED, "failed"), (MarkKind.GAVE_UP, "gave up")])
def test_a_step_shows_the_kind_of_its_stored_failure(calls, kind, outcome):
    calls.send(ADA)
    calls.step(ADA, "pay")
    calls.stop(ADA, "pay", kind)
    calls.finish(ADA)
    assert [each.outcome for each in page(calls).records[0].steps] == [outcome]

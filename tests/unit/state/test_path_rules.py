"""The cluster stores strict paths, and an operator sees and accepts departures."""

import logging
from types import SimpleNamespace

import msgspec
import pytest

from coterie.actors.commands.progress import CommandProgress
from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.node.operations import actor_calls, shown_paths
from coterie.node.operations.audit import log_act
from coterie.proto.formats import FORMAT_11, FORMAT_13, FORMAT_14, VERSIONS
from coterie.state.codec import decode
from coterie.state.commands import Acquire, BreakLock, Declined, Done, Progress, Refused, Taken
from coterie.state.durable import history_queries, key_queries, path_queries
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import ChangeKey, Checkpoint, KeyCommit, KeyCommits
from coterie.state.durable.history_queries import HistoryQuery
from coterie.state.durable.journal_values import (
    MAX_SHOWN_EVENTS,
    Departure,
    EventKind,
    Mark,
    MarkKind,
    Notes,
    PathEvent,
    PathNote,
    Run,
    Tries,
)
from coterie.state.durable.messages import NEEDS_STRICT, Output, StoredRetry
from coterie.state.durable.node import ActorReads
from coterie.state.durable.paths import failure_id
from coterie.state.durable.repairs import AcceptPath, ChangeLetters, SkipMessage
from coterie.state.durable.replies import decode_journal_page
from coterie.state.messages import request
from coterie.state.state import SharedState
from coterie.state.tables import pack, text_key
from tests.support.cores.journals import ADA, BOB, TILL, left_in
from tests.support.cores.keys import Replica
from tests.support.cores.paths import StrictCalls, step
from tools.earlier_formats import encode_in_earliest_format

EVE = Party("cart", "eve")
LOCK = "coterie.on/till"
EITHER = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])


@pytest.fixture(params=["restart", "snapshot"])
def calls(request):
    return StrictCalls(Replica(request.param))


def rename(calls, party, new="pay"):
    """Let a message meet code in which its step "charge" has a new name."""
    calls.begin(party, "reserve", "charge")
    calls.depart(party, [step("charge")], [step(new)])


def only_id(calls, party):
    (group,) = calls.groups(*party)
    return group.id


def fates(group):
    return [(event.label, fate) for event, fate in group.earlier]


def details(calls, party):
    return key_queries.answer(calls.actors, "key_details", pack((*party, False)))


def run_calls(calls, steps, most):
    """Run an operator's loop on pages of this size. Returns its answer and its requests."""
    requests = []

    def send(call):
        requests.append(call)
        fields = {"after": call.fields.get("after", ""), "most": most}
        if call.route == "accept-path":
            done = calls.carts.do(AcceptPath("cart", call.fields["path"], **fields))
            return done.counts | {"next": done.next}
        if call.route == "actor-paths":
            return shown_paths.paths_document(calls.read(path_queries.PATHS, "cart", **fields))
        return shown_paths.patches_document(calls.read(path_queries.PATCHES, "cart", patch=call.fields["patch"], **fields))

    return actor_calls.run(steps, send), len(requests)


# -- paths ------------------------------------------------------------------------------------------------------------------------------


def test_equal_departures_form_a_group_that_has_both_paths(calls):
    rename(calls, ADA)
    rename(calls, BOB)
    rename(calls, EVE, "bill")
    calls.begin(Party("cart", "joe"), "reserve")
    other, group = sorted(calls.groups("cart"), key=lambda each: each.count)
    assert (group.count, sorted(group.keys), other.keys) == (2, ["ada", "bob"], ["eve"])
    assert fates(group) == [("reserve", "reached"), ("charge", "missed")]
    assert [each.label for each in group.instead] == ["pay"]
    assert only_id(calls, ADA) == group.id != other.id


def test_the_id_of_a_departure_never_changes(calls):
    rename(calls, TILL)
    assert only_id(calls, TILL) == "42ffee86b8d1"  # Stored commands name this id.


def test_a_message_that_has_found_its_path_again_is_not_listed_or_accepted(calls):
    rename(calls, ADA)
    path = only_id(calls, ADA)
    calls.note(ADA, departure=Departure(1))
    assert (calls.groups("cart"), calls.accept(path)) == ([], 0)
    assert calls.cursor(ADA).owes_waits


def test_waits_beyond_a_full_departure_are_neither_shown_as_reached_nor_waived(calls):
    events = [step(f"mail {number}") for number in range(MAX_SHOWN_EVENTS + 3)]
    calls.send(ADA)
    calls.note(ADA, *events)
    calls.depart(ADA, events[1 : MAX_SHOWN_EVENTS + 1])
    (group,) = calls.groups("cart")
    assert ([fate for _, fate in group.earlier], group.unlisted) == (["reached"] + ["missed"] * MAX_SHOWN_EVENTS, 2)
    calls.accept(group.id)
    (cursor := calls.cursor(ADA)).depart()
    assert cursor.departure.expected == [events[0], *events[-2:]]


def test_many_keys_are_listed_and_accepted_in_bounded_steps():
    calls = StrictCalls(Replica())
    for number in range(30):
        rename(calls, Party("cart", str(number)), "pay" if number % 6 else "bill")
    listing, requests = run_calls(calls, actor_calls.paths(None, 1), most=50)
    (group,) = listing["paths"]
    assert (group["count"], len(group["keys"]), listing["total"], listing["more"]) == (25, 10, 30, True)
    assert requests >= 10
    assert run_calls(calls, actor_calls.accept(group["id"], None), most=1) == ({"accepted": 25}, 30)
    assert [each.count for each in calls.groups("cart")] == [5]
    listing, requests = run_calls(calls, actor_calls.patches("check", False, None, 4), most=1)
    assert (len(listing["messages"]), listing["total"], requests) == (4, 30, 30)


@pytest.mark.parametrize(("party", "text"), [(("nobody", ""), "nobody has registered"), (("till", "ada"), "has no keys")])
def test_a_wrong_address_is_refused(calls, party, text):
    assert text in calls.read(path_queries.PATHS, *party).refusal
    assert text in calls.carts.do(AcceptPath(party[0], "0" * 12, party[1])).text


def test_a_command_with_an_invalid_place_is_not_decoded():
    with pytest.raises(InvalidRequest):
        decode(*encode_in_earliest_format(AcceptPath("cart", "0" * 12, after="zz")))


# -- accept -----------------------------------------------------------------------------------------------------------------------------


@EITHER
def test_an_acceptance_waives_only_the_missed_waits_and_keeps_their_outcomes(calls, party):
    calls.begin(party, "reserve", "charge", "ship")
    calls.depart(party, [step("charge"), step("ship")], [step("pay")])
    path = only_id(calls, party)
    assert [calls.accept(path, party.actor), calls.accept(path, party.actor)] == [1, 0]
    cursor = calls.cursor(party)
    assert cursor.path.departure == Departure(1) and cursor.owes_waits
    cursor.note_asked(text_key("reserve"))
    cursor.note_ended(text_key("reserve"))
    assert cursor.is_done and not cursor.is_at_end
    assert calls.outcome(party, "charge") == b"done"
    calls.reply(party)
    assert left_in(calls.actors) == []


def test_an_acceptance_leaves_other_keys_and_other_departures_alone(calls):
    rename(calls, ADA)
    rename(calls, BOB)
    rename(calls, EVE, "bill")
    path = only_id(calls, ADA)
    before = calls.cursor(EVE).path, calls.carts.keys.grants["eve"]
    assert [calls.accept(path, key=key) for key in ("eve", "ada", "")] == [0, 1, 1]
    assert (calls.cursor(EVE).path, calls.carts.keys.grants["eve"]) == before


def test_a_later_departure_shows_what_was_waived_and_the_method_still_has_no_branches(calls):
    rename(calls, ADA)
    calls.accept(only_id(calls, ADA))
    calls.note(ADA, step("pay"))
    calls.depart(ADA, [step("pay")])
    assert fates(*calls.groups("cart")) == [("reserve", "reached"), ("charge", "waived"), ("pay", "missed")]
    assert not calls.cursor(ADA).has_branches


@pytest.mark.parametrize(("kind", "shown", "left"), [(MarkKind.INTERRUPTED, "stopped", None), (MarkKind.RAISED, "ended", MarkKind.RAISED)])
def test_a_missed_end_is_forgotten_and_only_a_stop_loses_its_mark(calls, kind, shown, left):
    wait = text_key("quote")
    calls.begin(ADA, "quote")
    calls.commit(ADA, notes=Notes(marks=[Mark(failure_id(wait), *calls.place(ADA), kind, wait, "quote", Output("error", "", b""))]))
    calls.note(ADA, PathEvent(EventKind.ENDED, wait), step("refund"))
    calls.depart(ADA, [step("quote", EventKind.ENDED), step("refund")], [step("quote")])
    (group,) = calls.groups("cart")
    assert [(event.kind, fate) for event, fate in group.earlier] == [("step", "reached"), (shown, "missed"), ("step", "missed")]
    calls.accept(group.id)
    cursor = calls.cursor(ADA)
    assert (cursor.has_end(wait), cursor.failure_of(wait)) == (False, left)
    calls.reply(ADA)
    assert left_in(calls.actors) == []


def test_nobody_waits_for_a_waived_ask_but_its_answer_is_stored(calls):
    calls.send(ADA)
    ask = PathEvent(EventKind.ASK, text_key(*BOB), label="buy()", callee="cart")
    calls.note(ADA, ask)
    calls.ask(ADA, BOB)
    calls.depart(ADA, [ask])
    assert details(calls, ADA).report.callees
    calls.accept(only_id(calls, ADA))
    assert not details(calls, ADA).report.callees
    calls.reply(BOB)
    assert calls.outcome(ADA, *BOB) == b"answer"


def test_an_acceptance_ends_the_pause(calls):
    rename(calls, ADA)
    calls.carts.handle("ada", handled=0, ending="retry", error="PathChanged", failures=9, pause=3_600_000)
    rename(calls, TILL)
    calls.commit(TILL, retry=StoredRetry(*calls.place(TILL), 9, 3_600_000))
    assert calls.carts.holder("ada") is None and calls.actors["till"].retry_at
    path = only_id(calls, ADA)
    assert [calls.accept(path, actor) for actor in ("cart", "till")] == [1, 1]
    assert (calls.carts.holder("ada"), calls.carts.head("ada").error, calls.actors["till"].retry_at) == ("w", "", 0)


def test_an_attempt_that_has_read_the_old_journal_stores_nothing(calls):
    rename(calls, ADA)
    rename(calls, TILL)
    of_key = calls.carts.steps("w", calls.carts.step("ada"))
    till = calls.actors["till"]
    of_named = Checkpoint("till", till.token, till.revision, None, 1, {}, {}, [], "letters")
    path = only_id(calls, ADA)
    for actor in ("cart", "till"):
        before = calls.actors[actor].ordered
        calls.accept(path, actor)
        assert calls.actors[actor].fenced == calls.actors[actor].ordered > before
    assert (calls.carts.do(of_key), calls.carts.do(of_named)) == (Declined([0]), Taken())
    assert calls.carts.holder("ada") == "w"


@EITHER
def test_a_letter_is_accepted_only_once_it_is_the_first_message_again(calls, party):
    rename(calls, party)
    path = only_id(calls, party)
    requeue = calls.give_up(party)
    assert calls.accept(path, party.actor) == 0
    calls.begin(party, "other")
    calls.send(party, **requeue)
    assert (calls.groups(party.actor), calls.accept(path, party.actor)) == ([], 0)
    calls.reply(party)
    assert calls.accept(path, party.actor) == 1


def test_the_record_of_a_topic_is_accepted_too(calls):
    calls.options["topics"] = "orders"
    calls.commit(TILL, notes=Notes(paths=[PathNote("orders", 7, [step("charge")], departure=Departure(1, [step("charge")]))]))
    assert calls.accept(only_id(calls, TILL), "till") == 1


@EITHER
def test_the_history_of_a_class_without_one_records_the_acceptance_and_no_lost_attempt(calls, party):
    rename(calls, party)
    place = calls.place(party)
    calls.commit(party, runs=(Run("retried", *place, attempt=1, seconds=0.1), Run("resumed", *place, attempt=2)))
    calls.accept(path := only_id(calls, party), party.actor)
    calls.commit(party, runs=(Run("resumed", *place, attempt=1),))
    calls.reply(party)
    (record,) = history_queries.answer(calls.actors, HistoryQuery(party.actor), calls.carts.now / 1000).records
    assert record.findings == (f"an operator has accepted the path {path}, which leaves out the step 'charge'",)
    assert [each.name for each in record.steps] == ["reserve", "charge"]


def test_the_audit_line_has_no_key(caplog):
    row = "ab" * 40
    with caplog.at_level(logging.WARNING):
        log_act("n1", "accept-path", request(AcceptPath("cart", "0" * 12, "secret", row)), "eve", {"accepted": 2, "next": row})
    assert "accept-path actor='cart' path='000000000000'" in caplog.text and "accepted=2" in caplog.text
    assert "secret" not in caplog.text and row not in caplog.text


# -- patches ----------------------------------------------------------------------------------------------------------------------------


def test_patches_lists_the_begun_messages_without_the_mark_or_with_it(calls):
    letter = Party("cart", "letter")
    for party, patch in (ADA, "check"), (BOB, "other"), (letter, "other"):
        calls.begin(party, "check")
        calls.note(party, PathEvent(EventKind.PATCH, text_key("patch", patch), label=patch))
    calls.give_up(letter)
    calls.send(EVE)
    calls.step(EVE, "reserve")
    calls.send(Party("cart", "not begun"))

    def listed(**options):
        messages = calls.read(path_queries.PATCHES, "cart", patch="check", **options).messages
        return sorted((each.key, each.owner, each.is_strict, each.label) for each in messages)

    assert listed() == [("bob", "message", True, "buy()"), ("eve", "message", False, "buy()"), ("letter", "letter", True, "")]
    assert listed(is_marked=True) == [("ada", "message", True, "buy()")]
    assert listed(key="ada") == []


# -- the other commands of operators ----------------------------------------------------------------------------------------------------


@EITHER
def test_show_lists_no_part_of_the_path_but_has_the_error_of_a_step_that_retries(calls, party):
    calls.begin(party, "reserve", "charge")
    calls.note(party, tries=Tries(text_key("charge"), 1, "OSError: down"))
    assert [(each.label, each.error) for each in details(calls, party).outcomes] == [("reserve", ""), ("charge", "OSError: down")]
    calls.carts.now += 1000
    calls.step(party, "charge")
    assert not details(calls, party).outcomes[-1].has_ended


@EITHER
@pytest.mark.parametrize("action", ["requeue", "afresh"])
def test_a_skip_names_only_steps_and_a_requeue_keeps_the_path_unless_it_is_afresh(calls, party, action):
    rename(calls, party)
    assert calls.carts.do(SkipMessage(*party)).progress == Progress(("reserve",), ("charge",))
    assert calls.carts.do(ChangeLetters(party.actor, action, 9)).counts == {"requeued": 1}
    assert calls.actors.journals.is_strict(party, *calls.place(party)) == (action == "requeue")


def test_erasing_a_key_frees_its_path(calls):
    rename(calls, ADA)
    calls.carts.do(ChangeKey(*ADA))
    calls.carts.do(ChangeLetters("cart", "erase", 9, key="ada"))
    assert left_in(calls.actors) == []


# -- versions side by side --------------------------------------------------------------------------------------------------------------


def test_a_worker_of_format_13_never_gets_a_strict_message(calls):
    carts = calls.carts
    calls.begin(ADA, "charge")
    calls.send(BOB)
    calls.step(BOB, "charge")
    carts.join("old", reads=FORMAT_13)
    carts.leave("w")
    assert list(carts.held("old")) == ["bob"]
    assert "strict=True, and has a path that version 0.10.0 can't read" in carts.head("ada").error
    carts.join("new")
    assert list(carts.held("new")) == ["ada"]


@pytest.mark.parametrize(("is_strict", "reads", "first"), [(True, FORMAT_13, Refused), (False, FORMAT_13, Done), (True, FORMAT_14, Done)])
def test_a_standby_of_format_13_passes_on_a_strict_message(calls, is_strict, reads, first):
    calls.carts.do(Acquire(LOCK, "n2", "standby", 1, 10))
    if is_strict:
        calls.begin(TILL, "charge")
    else:
        calls.send(TILL)
        calls.step(TILL, "charge")
    calls.carts.do(BreakLock(LOCK))
    calls.options["reads"] = reads
    assert isinstance(calls.commit(TILL), first)


@EITHER
def test_only_the_query_of_format_14_reads_a_strict_journal(calls, party):
    calls.begin(party, "charge")
    ports = SimpleNamespace(now=lambda: 0.0, wall=lambda: 0.0, log=logging.getLogger(__name__))
    reads = ActorReads("n1", calls.carts.state, ports, CommandProgress(0.0), lambda *_: LightFuture())
    replies = {op: LightFuture() for op in ("journal", "journal_page", "journal_path")}
    for op, reply in replies.items():
        reads.read(op, pack((*party, *calls.place(party))), reply)
    assert [str(replies[op].error) for op in ("journal", "journal_page")] == [NEEDS_STRICT] * 2
    assert decode_journal_page(replies["journal_path"].get()).path.events == [step("charge")]


@pytest.mark.parametrize(("notes", "form"), [(Notes(), FORMAT_11), (Notes(paths=[PathNote("", 1, [step("charge")])]), FORMAT_14)])
def test_only_a_commit_with_a_path_needs_format_14(notes, form):
    plain = KeyCommit("bob", 1, 1, 0, None, {}, [])
    for command in (
        Checkpoint("till", 1, 1, None, 0, {}, {}, [], "letters", notes=notes),
        KeyCommits("cart", "lock", 1, 1, [plain, plain._replace(notes=notes)], "letters"),
    ):
        op, data = encode_in_earliest_format(command)
        assert (msgspec.msgpack.decode(data)[0], decode(op, data)) == (VERSIONS[form], command)
    assert msgspec.msgpack.decode(encode_in_earliest_format(AcceptPath("cart", "0" * 12))[1])[0] == VERSIONS[FORMAT_14]


def test_a_snapshot_keeps_all_parts_of_a_path():
    calls = StrictCalls(Replica())
    rename(calls, ADA)
    calls.note(ADA, tries=Tries(text_key("charge"), 2, "down"))
    rename(calls, TILL)
    calls.accept(only_id(calls, TILL), "till")
    before = calls.carts.state.digest(), calls.cursor(ADA).path, calls.cursor(TILL).path, calls.groups("cart")
    calls.carts.state = SharedState.restored(calls.carts.state.snapshot())
    assert (calls.carts.state.digest(), calls.cursor(ADA).path, calls.cursor(TILL).path, calls.groups("cart")) == before

"""The node ends sleeps and waits for signals, whatever operators do meanwhile."""

import pytest

from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state.commands import BreakLock, Counted, Done, Progress
from coterie.state.durable import signals
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT, ChangeKey, DeleteActor, FireWaits, SendMail
from coterie.state.durable.full_disks import WaitSearch
from coterie.state.durable.journal_values import DROPPED, SIGNALLED, EventKind, Notes, SignalFit, Target
from coterie.state.durable.messages import MAX_SIGNAL, REFUSED, Ask, Output
from coterie.state.durable.node_waits import SEARCH_STEP
from coterie.state.durable.repairs import CancelMessage, ChangeLetters, ImportedKey, ImportKeys, SignalMessage, SkipMessage
from coterie.state.durable.schedule import SIGNAL_GRACE
from coterie.state.table_kinds import Scope
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, BOB, TILL, mail_for
from tests.support.cores.keys import START, Replica
from tests.support.cores.paths import step
from tests.support.cores.upkeep import Leader
from tests.support.cores.waits import HOUR, WaitingCalls, ticket_for

EITHER = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
EXPIRED = ("", b"")


@pytest.fixture(params=["snapshot", pytest.param("restart", marks=pytest.mark.ci)])
def calls(request):
    """The state goes through a snapshot or a restart after each command."""
    return WaitingCalls(Replica(request.param))


@pytest.fixture
def away(calls):
    """The call of "ada" has left its process, and has a signal that it doesn't wait for."""
    calls.carts.store("ada")
    calls.send(ADA)
    calls.wait_for(ADA, "approval")
    calls.signal(ADA, "comment")
    calls.leave(ADA, "approval")
    assert calls.is_away(ADA)
    return calls


# -- waits ------------------------------------------------------------------------------------------------------------------------------


@EITHER
def test_a_wait_that_begins_again_keeps_its_time_and_its_outcome(calls, party):
    calls.send(party)
    calls.sleep(party, "nap")
    calls.carts.fire(HOUR - 1)
    calls.sleep(party, "nap", 5 * HOUR)
    assert (calls.open_waits(party), calls.ending(party, "nap")) == ({"nap": START + HOUR}, None)
    calls.carts.fire(1)
    calls.sleep(party, "nap")
    assert (calls.open_waits(party), calls.ending(party, "nap")) == ({}, EXPIRED)
    calls.finish(party)
    assert calls.left_over() == []


def test_only_an_outcome_wakes_a_call_that_has_left(away):
    away.send(ADA, 1)
    away.signal(ADA, "approval", number=1)
    away.carts.fire(HOUR - 1)
    assert away.is_away(ADA)
    assert away.signal(ADA, "approval", b"1") == "stored"
    assert (away.carts.holder("ada"), away.ending(ADA, "approval")) == ("w", (SIGNALLED, b"1"))
    away.finish(ADA)
    away.finish(ADA)
    assert away.left_over() == []


def test_calls_that_wait_for_one_message_wake_in_the_same_order_after_a_restart():
    def woken(rows):
        calls = WaitingCalls(Replica(rows))
        calls.send(ADA)
        calls.send(BOB)
        calls.ask(ADA, Party("cart", "eve"))
        for caller in (BOB, ADA):
            ask = Ask(
                text_key(*caller, "shared"), *calls.place(caller), b"", TILL.actor, mail_for(TILL)._replace(ticket=b"t" * 16, keep=600)
            )
            calls.commit(caller, asks=(ask,), notes=Notes(meanings={ask.id: b"meaning"}))
        for caller in (BOB, ADA):
            calls.leave(caller, (*caller, "shared"))
        calls.reply(TILL)
        return list(calls.carts.held("w"))

    assert woken("overlay") == woken("snapshot") == ["eve", "ada", "bob"]


def test_a_signal_that_arrives_while_the_call_leaves_wakes_it(calls):
    calls.send(ADA)
    calls.wait_for(ADA, "approval", None)
    calls.signal(ADA, "approval")
    calls.leave(ADA, "approval")
    assert calls.carts.holder("ada") == "w"


def test_a_signal_after_the_due_time_loses_even_before_the_timer_fires_and_serves_the_next_wait(away):
    away.carts.now += HOUR
    assert away.signal(ADA, "approval") == "stored"
    away.wait_for(ADA, "approval", alias="again")
    assert (away.ending(ADA, "approval"), away.ending(ADA, "again")) == (EXPIRED, (SIGNALLED, b"true"))


def test_a_stopped_wait_gets_no_outcome(calls):
    calls.send(ADA)
    calls.sleep(ADA, "nap")
    calls.stop(ADA, "nap")
    calls.carts.fire(HOUR)
    assert (calls.open_waits(ADA), calls.ending(ADA, "nap")) == ({}, None)


# -- signals ----------------------------------------------------------------------------------------------------------------------------


@EITHER
def test_the_first_value_counts_and_a_repeat_stores_nothing(calls, party):
    assert calls.signal(party, "amount") == "unknown"
    calls.send(party)
    assert [calls.signal(party, "amount", data) for data in (b"1", b"2", b"1")] == ["stored", "conflict", "stored"]
    assert len(calls.actors.signals[party.actor]) == 1
    calls.wait_for(party, "amount")
    calls.use(party, "amount")
    assert calls.ending(party, "amount") == (SIGNALLED, b"1")
    assert [calls.signal(party, "amount", data) for data in (b"1", b"3")] == ["stored", "conflict"]
    calls.finish(party)
    assert (calls.signal(party, "amount", b"1"), calls.left_over()) == ("too_late", [])


def test_an_earlier_sender_gets_an_answer_that_it_knows(away):
    assert away.carts.do(SignalMessage(*ADA, "comment", b"2", ticket=ticket_for(ADA))).text == "too_late"


@EITHER
def test_only_a_value_that_is_reported_as_unfit_can_be_replaced(calls, party):
    calls.send(party)
    calls.wait_for(party, "amount")
    calls.signal(party, "amount", b"0.5")
    calls.judge(party, "amount", b"0.5")
    calls.judge(party, "amount", b"0.5", is_unfit=False)
    assert calls.signal(party, "amount", b"1") == "conflict"
    calls.judge(party, "amount", b"0.5")
    calls.carts.fire(2 * HOUR)
    assert calls.signal(party, "amount", b"1") == "stored"
    calls.judge(party, "amount", b"0.5")  # This attempt has begun before the second value came.
    assert (calls.signal(party, "amount", b"2"), calls.ending(party, "amount")) == ("conflict", (SIGNALLED, b"1"))
    calls.finish(party)
    assert calls.left_over() == []


def test_an_attempt_that_fails_on_a_replaced_value_has_no_pause(calls):
    calls.send(ADA)
    calls.wait_for(ADA, "amount")
    calls.signal(ADA, "amount", b"0.5")
    calls.judge(ADA, "amount", b"0.5")
    calls.signal(ADA, "amount", b"1")
    fit = SignalFit(*calls.place(ADA), text_key("amount"), signals.value_key(Output("reply", "", b"0.5")), is_unfit=True)
    failure = calls.carts.step("ada", handled=0, ending="retry", failures=2, pause=HOUR, notes=Notes(fits=[fit]))
    calls.carts.work(calls.carts.holder("ada"), failure, **calls.options)
    assert calls.carts.head("ada").retry_at == 0


@pytest.mark.parametrize("comes_first", [False, True])
def test_an_unfit_value_is_replaced_after_a_requeue(calls, comes_first):
    calls.send(ADA)
    calls.wait_for(ADA, "amount")
    calls.signal(ADA, "amount", b"0.5")
    calls.judge(ADA, "amount", b"0.5")
    calls.send(ADA, 1, **calls.give_up(ADA))
    if not comes_first:
        calls.judge(ADA, "amount", b"0.5")
    assert calls.signal(ADA, "amount", b"1", number=1) == "stored"
    calls.judge(ADA, "amount", b"0.5")
    assert calls.ending(ADA, "amount") == (SIGNALLED, b"1")


def test_a_dropped_value_gives_way_to_the_next_one_and_the_time_stays(away):
    away.signal(ADA, "approval", b'"maybe"')
    away.carts.now += 1000
    away.wait_for(ADA, "approval", alias="second", dropped=text_key("approval"))
    assert (away.ending(ADA, "approval"), away.open_waits(ADA)) == ((DROPPED, b""), {"approval": START + HOUR})
    away.signal(ADA, "approval")
    assert away.ending(ADA, "second") == (SIGNALLED, b"true")


def test_dropping_a_value_from_before_a_requeue_spares_a_new_one_with_its_number():
    calls = WaitingCalls(Replica("snapshot", FORMAT_14))  # In this format, a letter loses its signals.
    calls.send(ADA)
    calls.wait_for(ADA, "approval")
    calls.signal(ADA, "approval", b'"maybe"')
    calls.send(ADA, 1, **calls.give_up(ADA))
    calls.carts.do(BEGIN_FORMAT[FORMAT_15]())
    calls.signal(ADA, "approval", number=1)
    calls.wait_for(ADA, "approval", alias="second", dropped=text_key("approval"))
    assert calls.ending(ADA, "second") == (SIGNALLED, b"true")


def test_signals_beyond_a_limit_are_refused_but_repeats_are_not(monkeypatch):
    monkeypatch.setattr(signals, "MAX_SIGNALS", 20)
    calls = WaitingCalls(Replica())
    calls.send(ADA)
    assert {calls.signal(ADA, f"large {number}", b"1" * MAX_SIGNAL) for number in range(16)} == {"stored"}
    assert "the limit is 1,048,576" in calls.signal(ADA, "further")
    calls.send(BOB)
    assert {calls.signal(BOB, str(number)) for number in range(20)} == {"stored"}
    assert "20 signals, which is the limit" in calls.signal(BOB, "further")
    assert "needs a name and a value" in calls.signal(BOB, "0", b"null")
    assert calls.signal(BOB, "0") == "stored"


def test_a_signal_leaves_a_message_removable(calls):
    calls.send(ADA)
    calls.send(ADA, 1)
    calls.signal(ADA, "approval", number=1)
    assert calls.carts.do(CancelMessage(*ADA, ticket_for(ADA, 1))).text == "removed"
    assert calls.signal(ADA, "approval", number=1) == "too_late"


@pytest.mark.parametrize(("kind", "answer"), [(EventKind.SIGNAL, b"stored"), (EventKind.CANCEL, b"removed")])
def test_an_actor_searches_a_long_mailbox_in_several_commands(calls, kind, answer):
    calls.carts.do(SendMail("cart", [mail_for(BOB)] * 2 * SEARCH_STEP))
    calls.send(BOB)
    calls.send(ADA)
    calls.wait(ADA, kind, "go", target=Target(*BOB, ticket_for(BOB), b"true"))
    calls.leave(ADA, "go")
    calls.carts.fire(1)
    assert calls.is_away(ADA)
    calls.carts.fire(1)
    assert (calls.is_away(ADA), calls.ending(ADA, "go")) == (False, ("", answer))


def test_an_actor_may_repeat_a_refused_signal(calls):
    calls.send(ADA)
    calls.wait(ADA, EventKind.SIGNAL, "go", target=Target("nobody", "", ticket_for(TILL), b"true"))
    assert calls.ending(ADA, "go")[0] == REFUSED
    calls.send(TILL)
    calls.signal_from(ADA, TILL, "go")
    assert calls.ending(ADA, "go") == ("", b"stored")


# -- full disks -------------------------------------------------------------------------------------------------------------------------


def refuse_signals(calls, milliseconds):
    """Let time pass, and do what the leader does when the disks refuse its timers."""
    calls.carts.now += milliseconds
    command = WaitSearch().step(calls.actors, calls.carts.now)
    calls.carts.do(command)
    return command


def test_a_signal_that_the_disks_have_refused_counts_when_it_is_repeated(away):
    assert refuse_signals(away, 2 * HOUR) == FireWaits([])
    away.carts.fire(1)
    away.carts.fire(SIGNAL_GRACE - 1)
    away.signal(ADA, "approval")
    assert away.ending(ADA, "approval") == (SIGNALLED, b"true")


def test_a_signal_counts_before_the_leader_knows_that_the_disks_have_room(away):
    refuse_signals(away, 2 * HOUR)
    away.signal(ADA, "approval")
    assert away.ending(ADA, "approval") == (SIGNALLED, b"true")


def test_a_sender_has_time_to_repeat_a_signal_if_the_disks_get_room_just_before_the_timeout(calls):
    calls.send(ADA)
    calls.wait_for(ADA, "approval", 8000)
    leader = Leader(calls.carts)
    leader.is_full = True
    leader.run(7)
    leader.is_full = False
    leader.run(9)
    assert list(calls.open_waits(ADA)) == ["approval"]
    leader.run(3)
    assert calls.ending(ADA, "approval") == EXPIRED


def test_held_waits_end_in_their_order_once_the_senders_have_had_time(calls):
    calls.send(ADA)
    calls.send(BOB)
    calls.sleep(BOB, "nap", 1)
    calls.sleep(ADA, "deadline", 1)
    calls.wait_for(ADA, "approval", 2)
    refuse_signals(calls, HOUR)
    calls.wait_for(ADA, "comment", 0)
    assert (calls.ending(BOB, "nap"), len(calls.open_waits(ADA))) == (EXPIRED, 3)
    calls.carts.fire(1)
    end = calls.carts.now + SIGNAL_GRACE
    assert calls.open_waits(ADA) == {"deadline": end, "approval": end + 1, "comment": end + 2}
    calls.carts.fire(SIGNAL_GRACE + 2)
    assert [calls.ending(ADA, name) for name in ("deadline", "approval", "comment")] == [EXPIRED] * 3


# -- operators --------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [SkipMessage(*ADA), ChangeKey(*ADA, None)], ids=["skip", "delete"])
def test_an_operator_ends_a_waiting_message_and_the_next_one_runs(away, command):
    away.send(ADA, 1)
    assert away.carts.do(command).progress == Progress()
    assert away.carts.holder("ada") == "w"
    away.finish(ADA)
    away.carts.do(ChangeLetters("cart", "erase", 100))
    assert away.left_over() == []


def test_a_skip_names_no_signal_for_the_audit_log(calls):
    calls.send(BOB)
    calls.send(ADA)
    calls.signal_from(ADA, BOB, "secret")
    assert calls.carts.do(SkipMessage(*ADA)).progress == Progress(("a signal",))


@pytest.mark.parametrize(("passed", "expected"), [(HOUR - 1, {"approval": START + HOUR}), (HOUR, {})])
def test_a_requeued_wait_keeps_its_due_time(away, passed, expected):
    away.carts.do(SkipMessage(*ADA))
    away.carts.fire(passed)
    assert (away.open_waits(ADA), away.ending(ADA, "approval")) == ({}, None)
    away.carts.do(ChangeLetters("cart", "requeue", 100))
    away.wait_for(ADA, "approval")
    assert (away.open_waits(ADA), away.ending(ADA, "approval")) == (expected, None if expected else EXPIRED)


@pytest.mark.parametrize(
    "command", [ChangeKey(*ADA, b"2"), ImportKeys("cart", [ImportedKey("ada", b"2", ())], True)], ids=["replace", "import"]
)
def test_a_call_runs_again_on_a_new_state_and_keeps_its_wait_and_signals(away, command):
    assert isinstance(away.carts.do(command), Done)
    assert (away.carts.holder("ada"), away.open_waits(ADA), len(away.actors.signals["cart"])) == ("w", {"approval": START + HOUR}, 1)
    away.leave(ADA, "approval")
    away.carts.fire(HOUR)
    away.finish(ADA)
    assert away.left_over() == []


def test_accepting_a_path_closes_the_wait_that_it_leaves_out(calls):
    calls.send(ADA)
    calls.sleep(ADA, "nap")
    calls.depart(ADA, [step("nap", EventKind.SLEEP)])
    calls.leave(ADA, "nap")
    assert calls.accept(calls.groups("cart")[0].id) == 1
    assert (calls.carts.holder("ada"), calls.open_waits(ADA), len(calls.actors.timers["cart"].due)) == ("w", {}, 0)


@EITHER
def test_deleting_an_actor_leaves_no_row_and_never_a_signal_without_its_message(away, party):
    away.send(TILL)
    away.sleep(TILL, "nap")
    for name in "abc":
        away.signal(party, name, b"1" * 1000)
    away.carts.leave("w")
    away.carts.do(BreakLock("coterie.on/till"))
    assert isinstance(away.carts.do(DeleteActor(party.actor, step_bytes=1024)), Counted)
    assert away.first(party) and away.actors.signals[party.actor]
    away.carts.fire(HOUR // 2)
    while isinstance(away.carts.do(DeleteActor(party.actor)), Counted):
        pass
    away.carts.fire(HOUR)
    owners = {table.kind.actor_in(table.prefix) for table in away.carts.state.tables.with_rows(Scope.ACTOR)}
    assert text_key(party.actor) not in owners

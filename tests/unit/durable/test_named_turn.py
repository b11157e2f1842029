"""The turn of a named actor, while the answers of its node arrive in any order."""

from functools import partial

import pytest

from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import RUN, Asked, StepStart
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.named_turn import NamedTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.suspects import Admission, at_once
from coterie.proto.record_batch import TIMER_HEADER
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from coterie.state.durable.journal_values import Departure, EventKind, JournalPage, PathEvent, Recorded, StoredPath
from coterie.state.durable.messages import SUSPICIOUS, Ask, Identity, Mail, Message, Output, Page, Tick, TimerChange
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.timers import Timer
from coterie.state.messages import DeliveryRules, StateRead
from coterie.state.tables import pack


@pytest.mark.parametrize(("generation", "arrives"), [(7, False), (8, True)], ids=["replaced", "new"])
def test_a_timer_may_arrive_before_the_answer_to_the_checkpoint_that_has_set_it(generation, arrives):
    answers = {}
    ports = HolderPorts(
        lambda: 0.0,
        lambda request: answers.setdefault("mail" if isinstance(request, StateRead) else "checkpoint", LightFuture()),
        lambda future, then: future.on_done(lambda: then(future)),
    )
    turn = NamedTurn(Surroundings("a", "n1", DeliveryRules(), ports), ActorRecord("a", 5), 6)
    turn.begin()
    turn.succeeded(Effects())
    turn.flush()
    answers.pop("checkpoint").set(Applied(7, encode_result(Done(7))))
    turn.begin()
    turn.succeeded(Effects(timers=[TimerChange("soon", b"1")]))
    turn.flush()

    tick = Message(9, 0, "", 1, 0.0, b"1", {TIMER_HEADER: str(Tick(generation, "", "soon"))})
    answers["mail"].set(pack(Page([tick])))
    assert not answers["checkpoint"].done
    assert turn.has_message == arrives


@pytest.mark.parametrize("has_journal", [False, True])
def test_a_tick_with_a_seed_waits_for_a_journal_only_if_it_has_one(has_journal):
    mail = Timer("", "bill", b"1", None, 1000, 0, "", 1, seed=b"seed").mail(1.0)
    tick = Message(9, 0, "", 1, 1.0, mail.data, mail.headers)
    reads = []

    def answer(message):
        future = LightFuture()
        if not isinstance(message, StateRead):
            future.set(Applied(7, encode_result(Done(7))))
        elif message.op == "mail":
            future.set(pack(Page([tick])))
        else:
            reads.append(message.op)
        return future

    ports = HolderPorts(lambda: 0.0, answer, lambda future, then: future.on_done(lambda: then(future)))
    record = ActorRecord("a", 5, begun=(Identity.of(tick)[:2],) if has_journal else ())
    turn = NamedTurn(Surroundings("a", "n1", DeliveryRules(), ports), record, 6)
    turn.begin()
    turn.succeeded(Effects())
    for _ in range(5):
        turn.flush()
    assert (reads, turn.has_message) == ((["adopted_journal"], False) if has_journal else ([], True))


def test_no_message_is_a_suspect_while_on_start_goes_on_after_an_ask():
    def answer(message):
        future = LightFuture()
        if not isinstance(message, StateRead):
            future.set(Applied(7, encode_result(Done(7))))
        elif message.op == "mail":
            future.set(pack(Page([Message(9, 0, "", 1, 0.0, b"1", None)])))
        else:
            future.set(pack({asked.ask.id: Output("reply", "", b"1")}))
        return future

    def flush():
        for _ in range(5):
            turn.flush()

    suspects = []
    ports = HolderPorts(lambda: 0.0, answer, lambda future, then: then(future))
    record = ActorRecord("a", 5, fruitless=SUSPICIOUS)
    turn = NamedTurn(Surroundings("a", "n1", DeliveryRules(), ports, lambda deaths: suspects.append(deaths) or at_once(deaths)), record, 6)
    asked = Asked(Ask(b"", "", 0, b"", "b", Mail(b"1")))
    turn.begin()
    turn.ask(asked, has_message=False)
    flush()
    assert (asked.reply.get(timeout=0).data, suspects) == (b"1", [])  # the process may die now
    turn.succeeded(Effects())
    flush()
    assert (suspects, turn.has_message) == ([0], True)


@pytest.mark.parametrize("others_wait", [True, False])
@pytest.mark.parametrize("both_answer", [True, False])
def test_a_suspect_gets_no_answer_while_its_attempt_is_withdrawn(both_answer, others_wait):
    def answer(message):
        future = LightFuture()
        if not isinstance(message, StateRead):
            future.set(Applied(7, encode_result(Done(7))))
        elif message.op == "mail":
            future.set(pack(Page([Message(9, 0, "", 1, 0.0, b"1", None)])))
        else:
            reads.append(future)
        return future

    def flush():
        for _ in range(5):
            turn.flush()

    def reply_to(asked):
        reads.pop().set(pack({asked.ask.id: Output("reply", "", b"1")}))
        flush()

    def admit(deaths):
        suspects.append(deaths)
        admission = Admission(deaths) if admissions else at_once(deaths)
        admissions.append(admission)
        admission.leave = partial(left.append, len(suspects))
        admission.others_wait = lambda: others_wait
        return admission

    left = []
    admissions = []
    reads, suspects, times = [], [], [0.0]
    ports = HolderPorts(lambda: times[-1], answer, lambda future, then: future.on_done(lambda: then(future)))
    record = ActorRecord("a", 5, fruitless=SUSPICIOUS)
    turn = NamedTurn(Surroundings("a", "n1", DeliveryRules(), ports, admit), record, 6)
    turn.begin()
    turn.succeeded(Effects())
    flush()
    turn.take()
    both = [Asked(Ask(b"", "", 0, b"", callee, Mail(b"1"))) for callee in "bc"]
    for asked in both:
        turn.ask(asked, has_message=True)
    flush()
    reply_to(both[0])
    assert ([asked.reply.done for asked in both], suspects) == ([False, False], [0, 0])  # it could kill the process unblamed
    if both_answer:
        reply_to(both[1])
    admissions[-1].granted.set(None)
    flush()
    assert ([asked.reply.done for asked in both], suspects) == ([True, both_answer], [0, 0])
    assert turn.wake_at > times[-1]
    while turn.wake_at < 10:
        times.append(turn.wake_at)
        flush()
    assert left == ([1, 2] if others_wait and not both_answer else [1])  # the other callee may be among them


def ask_to_ship():
    return Asked(Ask(b"", "", 1, b"", "courier", Mail(b"1", ticket=b"ship")))


def run_suspect(waits, admit, journal=()):
    """Begin the waits of a suspect's coroutine. No time passes, and no callee runs."""

    def answer(message):
        future = LightFuture()
        if not isinstance(message, StateRead):
            future.set(Applied(7, encode_result(Done(7))))
        elif message.op in pages:
            future.set(pack(pages.pop(message.op)))
        return future

    def flush():
        for _ in range(10):
            turn.flush()

    events = [PathEvent(kind, each.id) for each in journal for kind in (EventKind.ASK, EventKind.ENDED)]
    pages = {
        "mail": Page([Message(9, 0, "", 1, 0.0, b"1", None)]),
        "adopted_journal": JournalPage(list(journal), path=StoredPath(events, {}, {}, Departure(0), False, False)),
        "answers": {each.id: Output("reply", "", b"1") for each in journal},
    }
    ports = HolderPorts(lambda: 0.0, answer, lambda future, then: future.on_done(lambda: then(future)))
    around = Surroundings("a", "n1", DeliveryRules(), ports, admit)
    turn = NamedTurn(around, ActorRecord("a", 5, fruitless=SUSPICIOUS, begun=(("", 1),)), 6)
    turn.begin()
    turn.succeeded(Effects())
    flush()
    turn.take()
    for wait in waits:
        wait.blocks = False
        turn.ask(wait, has_message=True)
    flush()
    return flush


def test_the_step_of_a_suspect_does_not_wait_for_an_ask_beside_it():
    step = StepStart("label")
    flush = run_suspect([ask_to_ship(), step], at_once)
    step.answer(RUN)
    flush()
    assert step.reply.done


def test_a_suspect_replays_an_answer_without_waiting_behind_other_suspects():
    first = ask_to_ship()
    run_suspect([first], at_once)
    again = ask_to_ship()
    admissions = iter([at_once(0), Admission(0)])
    run_suspect([again], lambda deaths: next(admissions), [Recorded(first.id, b"", b"", b"", "courier", "", size=1, order=1)])
    assert again.reply.get(timeout=0).data == b"1"

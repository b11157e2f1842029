"""Which commits the steps of a call need, and what each commit contains."""

import pytest

from coterie import HandlerFailed, RejectRecord, VersionMismatch
from coterie.actors.runtime import LightFuture
from coterie.durable.encoding.failures import reply_for
from coterie.durable.turns.asks import RUN, Answers, Asked, StepResult, StepStart
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.messages import Ask, Mail, Message, Output
from coterie.state.durable.replies import GrantedKey
from coterie.state.durable.shown import Shown
from coterie.state.messages import DeliveryRules


class Order:
    """A message of a key, and a worker that commits when the call waits or the turn's time has come.

    The test helpers store each result at once, so they can't count commits.
    """

    def __init__(self, **options):
        self.now = 0.0
        self.commits = []
        ports = HolderPorts(lambda: self.now, lambda request: LightFuture(), lambda future, then: None)
        around = Surroundings("order", "n1", DeliveryRules(), ports, **options)
        messages = [Message(1, 0, "", 1, 0.0, b"1", None)]
        granted = GrantedKey(key="k", grant=1, token=1, version=0, state=None, state_bytes=0, messages=messages, failures=0)
        self.turn = KeyTurn(around, Answers("order", ports), granted, self)
        self.turn.take()

    def collect(self, turn):
        pass

    def follow(self, turn):
        if turn.may_resume:
            turn.resume()

    def spend(self, seconds):
        self.now += seconds
        while self.turn.store_at <= self.now:
            commit, self.batch = self.turn.next_commit()
            self.commits.append(commit)
            self.turn.stored(commit)

    def step(self, name):
        start = StepStart(name)
        self.turn.ask(start, True)
        self.spend(0)
        assert start.reply.get(timeout=0) is RUN
        self.spend(0.001)
        result = StepResult(start)
        self.turn.end_step(result, Output("reply", "", b"1"))
        self.spend(0)
        assert result.reply.done

    def place(self):
        for name in ("reserve", "card", "ship"):
            self.step(name)
        self.turn.succeeded(Effects(b"1"))
        self.spend(0)
        assert self.commits[-1].handled == 1
        return len(self.commits)


def test_three_steps_take_four_commits():
    assert Order().place() == 4


def test_a_step_begins_only_once_the_result_before_it_is_stored():
    order = Order()
    order.step("card")
    second = StepStart("ship")
    order.turn.ask(second, True)
    assert not second.reply.done
    order.spend(0)
    notes = order.commits[-1].notes
    assert ([step.name for step, _ in notes.results], notes.steps, second.reply.get(timeout=0)) == (["card"], [second.step], RUN)


def test_a_step_waits_for_generated_defaults():
    order = Order()
    start = StepStart("card")
    order.turn.ask(start, True, state=b'{"id":7}')
    assert not start.reply.done
    order.spend(0)
    assert ([commit.state for commit in order.commits], start.reply.get(timeout=0)) == ([b'{"id":7}'], RUN)


def test_a_step_waits_until_an_earlier_refusal_is_final():
    order = Order()
    asked = Asked(Ask(id=b"", topic="", seq=0, actor="bank", mail=Mail(b"1"), digest=b"d"))
    order.turn.ask(asked, True)
    order.spend(0)
    (sent,) = order.batch.begun
    sent.answer(reply_for(RejectRecord("no")))
    assert isinstance(asked.reply.error, HandlerFailed)
    refund = StepStart("refund")
    order.turn.ask(refund, True)
    assert not refund.reply.done
    order.spend(0)
    assert [got.ids for got in order.commits[-1].notes.got if got.is_final] == [[asked.id]]


def test_a_result_that_nothing_follows_commits_within_milliseconds():
    order = Order()
    order.step("card")
    assert len(order.commits) == 1
    order.spend(0.006)
    assert [step.name for step, _ in order.commits[1].notes.results] == ["card"]


def shown_by(order):
    return [commit.notes and commit.notes.shown and commit.notes.shown.data for commit in order.commits]


def test_a_show_commits_with_the_next_beginning_or_the_end_and_needs_no_commit_of_its_own():
    order = Order()
    for name in ("reserve", "card", "ship"):
        order.turn.show(Shown(b"replaced"), True)
        order.turn.show(Shown(name.encode()), True)
        order.spend(0.001)
        order.step(name)
    order.turn.show(Shown(b"done"), True)
    order.turn.succeeded(Effects(b"1"))
    order.spend(0)
    assert shown_by(order) == [b"reserve", b"card", b"ship", b"done"]


def test_a_show_beside_an_open_wait_commits_within_a_tenth_of_a_second():
    order = Order()
    order.turn.ask(StepStart("slow"), True)
    order.spend(0)
    order.turn.show(Shown(b"half"), True)
    assert order.turn.wake_at < 0.1
    order.spend(order.turn.wake_at)
    order.turn.flush()
    order.spend(0)
    assert shown_by(order) == [None, b"half"]
    assert order.turn.wake_at > 1


def test_a_show_commits_although_its_attempt_fails():
    order = Order()
    order.turn.show(Shown(b"trying"), True)
    order.turn.failed(ConnectionError("down"))
    order.spend(0)
    assert (shown_by(order), order.commits[0].ending) == ([b"trying"], "retry")


def test_a_show_is_refused_while_an_older_node_would_drop_it():
    with pytest.raises(VersionMismatch, match=r"needs version 0\.12\.0 on all nodes"):
        Order(has_format_15=lambda: False).turn.show(Shown(b"1"), True)

"""When a step that follows another one waits for a commit, and when it begins at once."""

import pytest

from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import RUN, Answers, Asked, StepResult, StepStart
from coterie.durable.turns.commits import BATCH_TIME
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.commands import Ask, GrantedKey, Mail, Message, Output
from coterie.state.messages import DeliveryRules


class Call:
    """A call of a key, and the worker that stores its commits."""

    def __init__(self, has_format_12=True):
        self.now = 0.0
        ports = HolderPorts(lambda: self.now, lambda request: LightFuture(), lambda future, then: None)
        around = Surroundings("a", "n1", DeliveryRules(), ports, has_format_12=lambda: has_format_12)
        messages = [Message(1, 0, "", 1, 0.0, b"1", None)]
        granted = GrantedKey(key="k", grant=1, token=1, version=0, state=None, state_bytes=0, messages=messages, failures=0)
        self.turn = KeyTurn(around, Answers("a", ports), granted, self)
        self.turn.take()

    def collect(self, turn):
        pass

    def follow(self, turn):
        pass

    def commit(self, seconds=0.0):
        commit, _ = self.turn.next_commit()
        self.now += seconds
        self.turn.stored(commit)
        return commit

    def begin(self, name, state=None):
        start = StepStart(name)
        self.turn.ask(start, True, state)
        return start

    def end(self, start):
        self.turn.end_step(StepResult(start), Output("reply", "", b"1"))

    def run_step(self, seconds=0.0):
        start = self.begin("first")
        assert not start.reply.done
        self.commit(seconds)
        self.end(start)
        self.commit(seconds)


@pytest.mark.parametrize(
    ("commit", "pause", "at_once"),
    [(0.001, 0, True), (0.5, 0.01, True), (0.001, 0.1, False), (2, 0, False)],
    ids=["fast disk", "slow disk", "slow call", "late confirmation"],
)
def test_a_step_relies_only_on_a_fresh_commit(commit, pause, at_once):
    call = Call()
    call.run_step(commit)
    call.now += pause
    assert call.begin("second").reply.done == at_once


def test_a_quick_step_begins_and_ends_in_one_commit():
    call = Call()
    call.run_step()
    second = call.begin("second")
    assert (second.reply.get(), call.turn.store_at) == (RUN, BATCH_TIME)  # by then, even a step that hangs is in the journal
    call.end(second)
    assert call.turn.store_at <= call.now
    notes = call.commit().notes
    assert (notes.started, notes.steps, [step for step, _ in notes.results]) == ([second.step], [], [second.step])
    assert call.begin("third").reply.done


def test_a_step_waits_while_older_nodes_remain():
    call = Call(has_format_12=False)
    call.run_step()
    assert not call.begin("second").reply.done


def test_a_step_waits_for_generated_defaults():
    call = Call()
    call.run_step()
    assert not call.begin("second", state=b"{}").reply.done


def test_a_step_waits_until_an_earlier_error_is_final():
    call = Call()
    asked = Asked(Ask(id=b"", topic="", seq=0, actor="b", mail=Mail(b"1"), digest=b"d"))
    call.turn.ask(asked, True)
    first = call.begin("first")
    call.commit()
    asked.answer(Output("error", "", b"failed"))
    call.end(first)
    call.commit()
    assert not call.begin("refund").reply.done
    assert [got.ids for got in call.commit().notes.got if got.is_final] == [[asked.id]]


def test_a_step_waits_if_a_replay_could_take_another_order():
    call = Call()
    call.begin("loses the race")
    call.run_step()
    assert not call.begin("pays the winner").reply.done

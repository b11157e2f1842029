"""The strict rules cost an order of three steps no further commit."""

from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import RUN, Answers, StepResult, StepStart
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.turn import Effects
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.commands import GrantedKey, Message, Output
from coterie.state.messages import DeliveryRules


class Order:
    """A message of a key, and a worker that commits when the call waits or the turn's time has come.

    The test helpers store each result at once, so they can't count commits.
    """

    def __init__(self, strict):
        self.now = 0.0
        self.commits = []
        ports = HolderPorts(lambda: self.now, lambda request: LightFuture(), lambda future, then: None)
        formats = {f"has_format_{number}": lambda: True for number in (12, 13, 14)}
        around = Surroundings("order", "n1", DeliveryRules(), ports, finish=True, strict=strict, **formats)
        messages = [Message(1, 0, "", 1, 0.0, b"1", None)]
        granted = GrantedKey(key="k", grant=1, token=1, version=0, state=None, state_bytes=0, messages=messages, failures=0)
        self.turn = KeyTurn(around, Answers("order", ports), granted, self)
        self.turn.take()

    def collect(self, turn):
        pass

    def follow(self, turn):
        pass

    def spend(self, seconds):
        self.now += seconds
        while self.turn.store_at <= self.now:
            commit, _ = self.turn.next_commit()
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


def test_three_steps_take_no_more_commits_than_with_finish():
    assert Order(strict=True).place() == 4 <= Order(strict=False).place()


def test_a_result_that_nothing_follows_commits_within_milliseconds():
    order = Order(strict=True)
    order.step("card")
    assert len(order.commits) == 1
    order.spend(0.006)
    assert [step.name for step, _ in order.commits[1].notes.results] == ["card"]

"""A call can have more deferred errors than the stack has room for frames."""

import math

import pytest

from coterie.durable.encoding.failures import reply_for
from coterie.durable.turns.asks import Asked, AttemptEnded
from coterie.durable.turns.commits import Batch
from coterie.durable.turns.finishing_waits import FinishingWaits
from coterie.durable.turns.replay import Replay
from coterie.state.durable.commands import Ask, Identity, Mail, MarkKind

COUNT = 400


class SlowTurn:
    """Flushes after each change, as a worker for keys does. That takes a second."""

    def __init__(self):
        self.now = 0.0
        self._batch = Batch(0)
        self.waits = FinishingWaits(self, lambda: self.now, Identity("", 1, 0), Replay(("k",)), False, 0.0, lambda: True)

    def batch(self):
        return self._batch

    def follow_waits(self):
        self.now += 1
        if self.waits.wake_at <= self.now:
            self.waits.flush()

    def ask(self, give_up_after):
        asked = Asked(Ask(b"", "", 0, b"digest", "bank", Mail(b"", None)))
        asked.give_up_after = give_up_after
        self.waits.add(asked, is_closing=False, is_limited=True)
        return asked


@pytest.fixture
def turn():
    turn = SlowTurn()
    for number in range(COUNT):
        asked = turn.ask(give_up_after=1 + number)
        asked.request_calm = lambda: None  # so its error stays deferred
        asked.answer(reply_for(ConnectionError()))
    return turn


def test_each_ask_gives_up_although_the_next_deadline_passes_meanwhile(turn):
    while turn.waits.wake_at < math.inf:
        turn.follow_waits()
    assert [mark.kind for mark in turn.batch().notes().marks].count(MarkKind.GAVE_UP) == COUNT


def test_an_attempt_that_fails_after_a_deadline_ends_each_ask(turn):
    last = turn.ask(give_up_after=None)
    turn.now = 1.5
    turn.waits.failure = ConnectionError()
    last.answer(reply_for(ConnectionError()))
    assert [type(wait.outcome) for wait in turn.waits.held] == [AttemptEnded] * (COUNT + 1)

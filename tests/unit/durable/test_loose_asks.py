"""The asks of a key's `on_start`, at their limits and when the turn ends."""

import pytest

from coterie import InvalidRequest, PayloadTooLarge
from coterie.actors.runtime import LightFuture
from coterie.durable.turns import loose_asks
from coterie.durable.turns.asks import Abandoned, Answers, Asked
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.turn import LEAVING_WAIT
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.messages import SUSPICIOUS, Ask, Mail, Message, Output
from coterie.state.durable.replies import GrantedKey
from coterie.state.messages import DeliveryRules

REPLY = Output("reply", "", b"1")


class Start:
    """A key in its `on_start`, and a worker that has a slot for it until `has_slot` is false."""

    def __init__(self, **stored):
        self.now = 0.0
        self.has_slot = True
        ports = HolderPorts(lambda: self.now, lambda request: LightFuture(), lambda future, then: future.on_done(lambda: then(future)))
        messages = [Message(1, 0, "", 1, 0.0, b"1", None)]
        granted = GrantedKey(key="k", grant=1, token=1, version=0, state=None, state_bytes=0, messages=messages, failures=0, **stored)
        self.turn = KeyTurn(Surroundings("cart", "n1", DeliveryRules(), ports), Answers("cart", ports), granted, self)
        self.commit()
        assert self.turn.has_message
        self.turn.take()

    def collect(self, turn):
        pass

    def follow(self, turn):
        if self.has_slot and turn.may_resume:
            turn.resume()

    def commit(self):
        self.turn.flush()
        commit, _ = self.turn.next_commit()
        self.turn.stored(commit)
        return commit

    def ask(self, size=1):
        asked = Asked(Ask(b"", "", 0, b"", "stock", Mail(bytes(size))))
        self.turn.ask(asked, has_message=False)
        return asked


def test_an_answered_ask_leaves_nothing_in_the_cluster():
    start = Start()
    asked = start.ask(size=1000)
    assert start.commit().asks == (asked.ask,)
    asked.answer(REPLY)
    start.turn.started(Effects())
    assert (asked.reply.get(timeout=0), start.turn.batch().growth) == (REPLY, -asked.size)
    assert start.commit().withdrawn == (asked.id,)


def test_the_open_asks_must_fit_into_one_request():
    start = Start()
    first = start.ask(size=7 << 20)
    with pytest.raises(PayloadTooLarge, match="make fewer at once"):
        start.ask(size=7 << 20)
    first.answer(REPLY)
    assert start.ask(size=7 << 20).is_open


def test_the_number_of_asks_is_limited(monkeypatch):
    monkeypatch.setattr(loose_asks, "MAX_ASKS", 2)
    start = Start()
    for _ in range(2):
        start.ask().answer(REPLY)
    with pytest.raises(InvalidRequest, match="has 2 asks, which is the limit"):
        start.ask()


def test_a_stop_abandons_the_call_after_a_short_wait():
    start = Start()
    asked = start.ask()
    start.turn.close()
    assert start.turn.wake_at == LEAVING_WAIT
    start.now = LEAVING_WAIT
    assert start.commit().withdrawn == (asked.id,)
    assert isinstance(asked.reply.error, Abandoned)


def test_a_lost_turn_withholds_an_answer_that_has_arrived():
    start = Start()
    asked = start.ask()
    start.has_slot = False
    asked.answer(REPLY)
    start.turn.lose("its lease has ended")
    assert isinstance(asked.reply.error, Abandoned)


def test_a_suspect_continues_only_once_its_attempt_is_stored_again():
    start = Start(fruitless=SUSPICIOUS)
    asked = start.ask()
    assert start.commit().attempt is None
    asked.answer(REPLY)
    assert not asked.reply.done
    assert start.commit().attempt.number == 1
    assert asked.reply.get(timeout=0) == REPLY


@pytest.mark.parametrize("is_answered", [False, True])
def test_a_timeout_ends_an_ask_unless_its_answer_has_arrived(is_answered):
    start = Start()
    asked = start.ask()
    start.commit()
    start.has_slot = False
    if is_answered:
        asked.answer(REPLY)
    start.turn.stop_waiting(asked, timeout := TimeoutError())
    start.turn.resume()
    assert (asked.outcome, start.commit().withdrawn) == (REPLY if is_answered else timeout, (asked.id,))


def test_the_open_asks_may_fill_their_limit_exactly(monkeypatch):
    monkeypatch.setattr(loose_asks, "MAX_WAITING_BYTES", Start().ask().size)
    assert Start().ask().is_open
    with pytest.raises(PayloadTooLarge):
        Start().ask(size=2)

"""The rules for asks between actors, with their rows in the overlay and in a storage."""

import pytest

from coterie.proto.record_batch import KEY_HEADER
from coterie.state.commands import Done
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import DeleteActor, RegisterActor
from coterie.state.durable.messages import DEADLOCK, Ask, Mail, Output
from coterie.state.tables import text_key
from tests.support.cores.keys import Replica


class Askers(Replica):
    """Each key asks another one at most once."""

    @property
    def asks(self):
        return self.state.actors.asks

    def ask(self, caller, callee, actor="cart", **options):
        seq = self.held("w")[caller].messages[0].seq
        mail = Mail(b"question", {KEY_HEADER: callee} if actor == "cart" else None)
        ask = Ask(text_key(caller, callee), "", seq, b"arguments", actor, mail)
        self.work("w", self.step(caller, handled=0, ending="", asks=(ask,)), **options)

    def reply(self, key, data=b"", **options):
        seq = self.held("w")[key].messages[0].seq
        self.work("w", self.step(key, replies={seq: Output("reply", "", data)}), **options)

    def outcome(self, caller, callee):
        return self.asks.outcome(Party("cart", caller), text_key(caller, callee), b"arguments")

    def left(self):
        """Return all that the asks keep, in tables and in memory."""
        asks = self.asks
        return [*asks.open, *asks._by_ticket, *asks._awaited, *(row for table in asks.answers.values() for row in table)]


def started(rows):
    carts = Askers(rows)
    carts.join("w")
    carts.send("ada")
    return carts


@pytest.fixture(params=["overlay", "restart", "snapshot"])
def carts(request):
    return started(request.param)


def test_open_asks_and_answers_outlast_a_takeover(carts):
    carts.ask("ada", "bob")
    carts.ask("bob", "eve")
    carts.leave("w")
    carts.join("w")
    carts.ask("eve", "ada")
    assert carts.outcome("eve", "ada").target == DEADLOCK
    carts.ask("bob", "eve")
    assert [len(carts.waiting(key)) for key in ("ada", "bob", "eve")] == [1, 1, 1]
    carts.reply("eve", b"7")
    carts.ask("bob", "eve")
    assert (carts.outcome("bob", "eve").data, carts.outcome("ada", "bob"), carts.waiting("eve")) == (b"7", None, [])


def test_nothing_is_left_once_the_callers_message_has_ended(carts):
    for callee in ("bob", "eve", "ada"):
        carts.ask("ada", callee)
    carts.reply("bob")
    assert carts.left()
    carts.handle("ada")
    assert carts.left() == []
    carts.reply("eve")
    assert (carts.left(), carts.rows) == ([], 0)


def test_nothing_is_left_of_a_deleted_caller(carts):
    carts.do(RegisterActor("stock"))
    carts.ask("ada", "", "stock")
    carts.ask("ada", "bob")
    carts.reply("bob")
    carts.leave("w")
    assert carts.left()
    assert isinstance(carts.do(DeleteActor("cart")), Done)
    assert carts.left() == []


def test_the_caller_of_a_deleted_actor_gets_an_error(carts):
    carts.do(RegisterActor("stock"))
    carts.ask("ada", "", "stock")
    carts.do(DeleteActor("stock"))
    assert b"an operator has deleted the actor" in carts.outcome("ada", "").data
    carts.handle("ada")
    assert carts.left() == []


def test_the_budget_for_replies_drops_no_answer(carts):
    for callee in ("bob", "eve", "joe"):
        carts.ask("ada", callee)
        carts.reply(callee, callee.encode(), reply_bytes=0)
    assert len(carts.state.actors.receipts.replies) + len(carts.state.actors.receipts.plain) <= 1
    assert [carts.outcome("ada", callee).data for callee in ("bob", "eve", "joe")] == [b"bob", b"eve", b"joe"]


def test_a_worker_with_too_many_waits_gets_an_awaited_key_from_deep_in_the_line():
    carts = started("overlay")
    carts.work("w", only_awaited=True)
    carts.send(*map(str, range(200)))
    carts.send(*map(str, range(200, 400)))
    assert list(carts.held("w")) == ["ada"]
    carts.ask("ada", "390", only_awaited=True)
    assert list(carts.held("w")) == ["ada", "390"]
    carts.work("w", slots=4)
    assert list(carts.held("w")) == ["ada", "390", "0", "1"]

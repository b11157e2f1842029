"""Snapshots, `check`, `recover` and the offline deletion cover asks between actors."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.delete_actor import delete_actor
from coterie.node.maintenance.pending import replayed
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.node.maintenance.stopped import stopped_node
from coterie.node.maintenance.stores import read_entries
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.commands import Acquire
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import Checkpoint, RegisterActor
from coterie.state.durable.key_tables import AWAITED
from coterie.state.durable.messages import Ask, Mail, Output
from coterie.state.state import SharedState
from coterie.state.tables import text_key
from tests.support.cores.keys import Carts
from tests.support.cores.salvaging import History, damage, remove, salvaged, state_in

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]


def ask(label: str, seq: int, actor: str, key: str = "") -> Ask:
    return Ask(text_key(label), "", seq, b"digest", actor, Mail(label.encode(), {KEY_HEADER: key} if key else None, asks=True))


def outcome(state: SharedState, label: str, caller: Party = Party("cart", "ada")) -> Output | None:  # noqa: B008
    return state.actors.asks.outcome(caller, text_key(label), b"digest")


class Shop(History):
    """The key "ada" has an ask at each stage, and "billing" has one in the outbox."""

    def before_commit(self) -> None:
        carts = self.carts = Carts(lambda: self.state, self.do)
        self.do(RegisterActor("stock"), Acquire("coterie.on/stock", "n1", "p", 3, 10))
        carts.join("w", 1)
        carts.store("bob")
        carts.send("ada", "unrelated")
        self.ask_as_ada("answered", "replied", "mailed")
        self.ask_as_ada("lined", actor="cart", key="bob")
        self.work("stock", 1, replies={1: Output("reply", "", b"first-reply")})
        self.work("stock", 2, Output("publish", "sold", b"1"), replies={2: Output("reply", "", b"second-reply")})
        self.work("billing", 2, asks=(ask("queued", 3, "stock"),))

    def ask_as_ada(self, *labels: str, actor: str = "stock", key: str = "") -> None:
        seq = self.carts.held("w")["ada"].messages[0].seq
        self.carts.handle("ada", handled=0, ending="", asks=tuple(ask(label, seq, actor, key) for label in labels))

    def work(self, name: str, handled: int, *outputs: Output, **fields: object) -> None:
        actors = self.state.actors
        command = Checkpoint(name, actors.holder(name).token, actors[name].revision, None, handled, {}, {}, list(outputs), "letters")
        self.do(command._replace(**fields))


def test_a_snapshot_has_the_answers_and_the_edges() -> None:
    state = Shop().state
    copy = SharedState.restored(state.snapshot())
    assert copy.digest() == state.digest()
    assert outcome(copy, "answered").data == b"first-reply"
    assert [each.callee for each in copy.actors.asks.edges(Party("cart", "ada"))] == [("stock", ""), ("cart", "bob")]
    assert copy.actors.asks.waiters["cart"].keys == {"ada": 2}
    assert copy.actors.keyed["cart"].rows.head("bob").line == AWAITED


def test_intact_asks_are_sound_and_outlast_a_salvage(tmp_path: Path) -> None:
    shop = Shop()
    shop.ask_as_ada("answered", "later")
    path = shop.store(tmp_path / "n1")
    assert not inspect(path).damage
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert (state.digest(), losses) == (shop.state.digest(), [])


def test_a_lost_answer_is_found_and_reported(tmp_path: Path) -> None:
    path = Shop().store(tmp_path / "n1")
    remove(path, b"Q")
    assert inspect(path).damage
    (loss,) = salvaged(path)[1]
    assert loss[:2] == ("asks", "cart") and "may repeat" in loss.what


def test_a_later_ask_that_may_have_had_the_lost_answer_refuses_the_salvage(tmp_path: Path) -> None:
    shop = Shop()
    shop.ask_as_ada("answered")
    path = shop.store(tmp_path / "n1")
    damage(path, b"Q")
    with pytest.raises(Unsalvageable, match="later asks of the actor 'cart'"):
        salvaged(path)


@pytest.mark.parametrize("then", ["nothing", "the outbox is sent", "the tickets are lost too"])
@pytest.mark.parametrize(
    ("letter", "text", "label"),
    [(b"M", b"mailed", "mailed"), (b"K", b"lined", "lined"), (b"O", b"second-reply", "replied"), (b"O", b"queued", "queued")],
)
def test_an_ask_whose_message_or_reply_is_lost_gets_an_error(tmp_path: Path, letter: bytes, text: bytes, label: str, then: str) -> None:
    shop = Shop()
    if then == "the outbox is sent":
        shop.send_outbox()
    path = shop.store(tmp_path / "n1")
    damage(path, letter, text)
    if then == "the tickets are lost too":
        remove(path, b"T")
    new, losses = salvaged(path)
    caller = Party("billing", "") if label == "queued" else Party("cart", "ada")
    assert [loss[1:3] for loss in losses if loss.table == "asks"] == [caller]
    with state_in(new) as state:
        answer = outcome(state, label, caller)
        assert answer.kind == "error" and b"damage on a disk" in answer.data
        assert outcome(state, "answered").data == b"first-reply"


def test_a_circle_through_a_lost_message_refuses_the_salvage(tmp_path: Path) -> None:
    shop = Shop()
    shop.work("stock", 3, replies={3: Output("reply", "", b"1")}, asks=(ask("back", 4, "cart", "ada"),))
    assert outcome(shop.state, "back", Party("stock", "")) is None
    path = shop.store(tmp_path / "n1")
    damage(path, b"M", b"mailed")
    with pytest.raises(Unsalvageable, match="later asks of the actor 'stock'"):
        salvaged(path)


def test_an_awaited_key_without_its_head_and_its_place_stays_awaited(tmp_path: Path) -> None:
    path = Shop().store(tmp_path / "n1")
    damage(path, b"H", b"bob")
    remove(path, b"L", b"bob")
    with state_in(salvaged(path)[0]) as state:
        assert state.actors.keyed["cart"].rows.head("bob").line == AWAITED


@pytest.mark.parametrize("name", ["stock", "cart"])
def test_a_stopped_host_deletes_a_callee_or_a_caller(tmp_path: Path, name: str) -> None:
    path = Shop().store(tmp_path / "n1")
    delete_actor(path, None, name)
    with stopped_node(path, None) as node:
        state = replayed(node.buffer, read_entries(node.log, node.applied[0] + 1, node.last[0]))
        with closing(state.tables):
            assert name not in state.actors
            if name == "stock":
                assert b"deleted the actor" in outcome(state, "mailed").data
            else:
                assert list(state.actors.asks.open) == [("billing", "")]

"""A call raises where it would lose data, or where a wait would overtake its tells."""

import contextlib
from dataclasses import dataclass, field
from typing import ClassVar, Final

import pytest

from coterie import AsyncClusterActor, Cluster, ClusterActor, InvalidRequest, Publish
from coterie.durable.call import call
from coterie.testing import LocalActor
from tests.unit.durable.stories import TOGETHER, Courier, result_of, stories

story = stories(*TOGETHER, pytest.mark.ci)


def tell(order):
    order.node.actor_named("courier", Courier).tell(Courier.ship, "told")


WAITS = {
    "wait_for": lambda order: order.wait_for("approval"),
    "ask": lambda order: order.ask("asked"),
    "signal": lambda order: result_of(order.node.actor_named("courier").signal("go", True, message_id="told")),
}


@pytest.mark.parametrize("kind", WAITS)
def test_a_wait_that_would_overtake_a_tell_keeps_its_message_until_a_deploy(story, kind):
    async def careless(order):
        await order.step("hold")
        tell(order)
        try:
            await WAITS[kind](order)
        except InvalidRequest:
            await order.step("release")

    async def careful(order):
        await order.step("hold")
        await order.ask("asked")
        tell(order)

    story.start(careless)
    with pytest.raises(InvalidRequest, match="after a tell"):
        story.place()
    story.deploy(careful)
    story.resume()
    assert (story.done, story.ended) == (["hold", "asked", "told"], 1)


def test_a_wait_for_does_not_overtake_a_record():
    class Order(ClusterActor[None]):
        def place(self) -> None:
            self.node.tell(Publish("approvals", b"ada"))
            self.node.wait_for("approval", bool, timeout=None)

    with LocalActor(Order) as order, pytest.raises(InvalidRequest, match="after a tell"):
        order.tell(Order.place)


def test_steps_and_sleeps_may_follow_a_tell(story):
    async def version(order):
        tell(order)
        await order.step("poll")
        await order.sleep("pause", "1h")

    helper = story.start(version)
    story.place()
    helper.advance("1h")
    assert story.done == ["poll", "told"]


def test_a_call_that_already_waits_after_a_tell_continues(story, monkeypatch):
    async def version(order):
        tell(order)
        await order.wait_for("approval")
        await order.step("capture")

    story.start(version)
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(call, "find_mistake", lambda *_: "")
        story.place()
    story.signal("approval", True)
    assert story.done == ["capture", "told"]


@dataclass
class Line:
    count: int = 0


@dataclass
class Basket:
    lines: list[Line] = field(default_factory=lambda: [Line()])
    owner: str = "ada"


@pytest.mark.parametrize("base", [ClusterActor[int], AsyncClusterActor[int]])
def test_a_message_reassigns_only_the_state_private_names_and_properties(base):
    class Counter(base):
        of_class = 0

        def on_start(self):
            self.of_hook = self._private = 0

        @property
        def total(self):
            return self.state

        @total.setter
        def total(self, value):
            self.state = value

        def add(self, name: str) -> int:
            setattr(self, name, getattr(self, name) + 1)
            return getattr(self, name)

    with LocalActor(Counter, key="ada") as counter:
        assert [counter.ask(Counter.add, name) for name in ("_private", "_private", "total", "state")] == [1, 2, 1, 2]
        for name in "of_class", "of_hook":
            with pytest.raises(InvalidRequest, match=f"assigns self.{name}, but only the state is stored"):
                counter.ask(Counter.add, name)


@pytest.mark.parametrize("mistake", ["enqueue", "assign"])
@pytest.mark.parametrize("has_undo", [False, True])
def test_a_method_that_swallows_a_refusal_neither_commits_nor_undoes(mistake, has_undo):
    undone = []
    payout = Cluster.from_env().task(name="payout")(lambda: None)

    class Shop(ClusterActor[int]):
        count = 0

        def sell(self) -> None:
            self.state += 500
            with contextlib.suppress(Exception):
                payout.enqueue() if mistake == "enqueue" else setattr(self, "count", 1)
            if has_undo:
                self.node.step("refund", undone.append, 500)

    with LocalActor(Shop) as shop:
        with pytest.raises(InvalidRequest, match=r"own enqueue|assigns self\.count"):
            shop.ask(Shop.sell)
        assert (shop.state, undone) == (0, [])


def test_a_step_that_assigns_an_attribute_runs_once_and_waits_for_the_operator():
    charges = []

    class Order(ClusterActor[int]):
        receipt = ""

        def _charge(self) -> None:
            charges.append(500)
            self.receipt = "r-1"

        def pay(self) -> None:
            self.node.step("charge", self._charge)

    with LocalActor(Order) as order, pytest.raises(InvalidRequest, match=r"'charge' has run, but .* assigns self\.receipt"):
        order.tell(Order.pay)
    assert charges == [500]


def test_an_attribute_of_a_message_lasts_for_its_attempt():
    class Chat(ClusterActor[None]):
        def say(self, text: str) -> str:
            self.last = ""
            self.last += text
            return self.last

        def has(self, name: str) -> bool:
            return hasattr(self, name)

    with LocalActor(Chat) as chat:
        assert not chat.ask(Chat.has, "last")
        assert [chat.ask(Chat.say, text) for text in "ab"] == ["a", "b"]
        with pytest.raises(InvalidRequest, match=r"reads self\.last, which a message has created"):
            chat.ask(Chat.has, "last")


@pytest.mark.parametrize("hook", ["__init__", "on_start"])
@pytest.mark.parametrize("part", [lambda state: state, lambda state: state.lines, lambda state: {"first": state.lines[0]}])
def test_a_hook_keeps_no_mutable_part_of_the_state(hook, part):
    class Cart(ClusterActor[Basket]):
        def __init__(self):
            super().__init__()
            self.state = Basket()
            self.owner = self.state.owner
            self.kept = part(self.state) if hook == "__init__" else [Line()]

        def on_start(self):
            self.kept = part(self.state)

    with pytest.raises(InvalidRequest, match=r"keeps a part of its state in self\.kept"):
        LocalActor(Cart)


def test_a_constructor_may_keep_the_first_state_that_it_gets():
    class Cart(ClusterActor[Basket]):
        def __init__(self, first):
            super().__init__()
            self.state = self.first = first

    assert LocalActor(Cart, args=[Basket()]).state == Basket()


@pytest.mark.parametrize("shared", [[], {}, set()])
def test_keys_share_no_class_attribute(shared):
    @dataclass
    class Chat:
        messages = shared

    class InState(ClusterActor[list[Chat]]): ...

    class OnActor(ClusterActor[None]):
        messages = shared

    for cls in InState, OnActor:
        with pytest.raises(InvalidRequest, match=r"\.messages is a class attribute, so all keys"):
            LocalActor(cls, key="ada")


def test_constants_and_a_first_state_may_be_class_attributes():
    class Prices(ClusterActor[list[int]]):
        state = [1]  # noqa: RUF012
        RATES = {"EUR": 1}  # noqa: RUF012
        steps: ClassVar[list[int]] = [1, 5]
        names: Final = {"ada"}

    assert LocalActor(Prices, key="ada").state == [1]

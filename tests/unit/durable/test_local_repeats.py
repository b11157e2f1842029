"""Steps in the test helpers, and messages that they run again."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest

from coterie import (
    AsyncClusterActor,
    ClusterActor,
    DeadlineExceeded,
    GaveUp,
    InvalidRequest,
    PathChanged,
    Publish,
    RejectRecord,
)
from coterie.testing import LocalActor, LocalActors

calls: list[str] = []
attempts: list[Any] = []


def outside(name: str) -> str:
    calls.append(name)
    return name


@dataclass
class Order:
    id: UUID = field(default_factory=uuid4)
    placed: int = 0


class Bank(ClusterActor[int]):
    def add(self, cents: int) -> int:
        self.state += self.node.step_as(int, "book", lambda: outside("book") and cents)
        return self.state

    def refuse(self) -> None:
        raise RejectRecord(outside("refused"))


class Plain(ClusterActor[Order]):
    def place(self) -> str:
        attempts.append((self, self.state.id, self.node.uuid("payment")))
        self.state.placed += 1
        self.node.tell(Publish("placed", self.state.placed))
        return self.node.step("a", outside, "a") + self.node.step("b", outside, "b") + self.node.step_as(str, "c", lambda: outside("c"))

    def on_receive(self, message: str) -> None:
        self.place()

    def later(self) -> None:
        self.timers.set("place", Plain.place, after=5)

    def careless(self) -> None:
        self.node.step("a", outside, "a")
        outside("mail")

    def rename(self) -> None:
        self.node.step(str(uuid4()), outside, "a")

    def misuse(self) -> None:
        with pytest.raises(GaveUp, match="a repeat would skip it"):
            self.node.using(attempts=1).step("a", lambda: self.state)
        self.node.step("a", outside, "a")
        with pytest.raises(InvalidRequest, match="already has a step"):
            self.node.step("a", outside, "a")

    def pay(self, changes: bool) -> None:
        attempts.append(self)
        with contextlib.suppress(InvalidRequest):
            self.node.actor_named("bank", Bank).ask(Bank.add, len(attempts) if changes else 1)
            self.node.actor_named("bank", Bank).ask(Bank.add, 10)


class Async(AsyncClusterActor[Order]):
    async def place(self) -> str:
        attempts.append((self, self.state.id, self.node.uuid("payment")))
        self.state.placed += 1
        self.node.tell(Publish("placed", self.state.placed))
        both = await asyncio.gather(self.node.step("a", outside, "a"), self.node.step("b", outside, "b"))
        return "".join(both) + await self.node.step_as(str, "c", lambda: outside("c"))

    async def rename(self) -> None:
        await self.node.step(str(uuid4()), outside, "a")

    async def misuse(self) -> None:
        with pytest.raises(GaveUp, match="a repeat would skip it"):
            await self.node.using(attempts=1).step("a", lambda: self.state)
        await self.node.step("a", outside, "a")
        with pytest.raises(InvalidRequest, match="already has a step"):
            await self.node.step("a", outside, "a")

    async def pay(self, changes: bool) -> None:
        attempts.append(self)
        with contextlib.suppress(InvalidRequest):
            await self.node.actor_named("bank", Bank).ask(Bank.add, len(attempts) if changes else 1)
            await self.node.actor_named("bank", Bank).ask(Bank.add, 10)

    async def mix(self) -> list[str]:
        bank = self.node.actor_named("bank", Bank)
        answered = asyncio.Event()
        step = asyncio.create_task(self.node.step_as(bool, "wait", answered.wait))
        asks = bank.ask(Bank.refuse), self.node.actor_named("nobody").using(give_up_after=0.05).ask(1), bank.ask(Bank.add, 1)
        outcomes = await asyncio.gather(*asks, return_exceptions=True)
        answered.set()
        return [type(each).__name__ for each in (*outcomes, await step)]

    async def overtake(self) -> None:
        attempts.append(self)
        bank = self.node.actor_named("bank", Bank)
        await asyncio.gather(*(bank.ask(Bank.add, cents) for cents in [10, 1][-len(attempts) :]))

    async def wait_for_child(self) -> None:
        done = asyncio.Event()

        async def child() -> None:
            await self.node.step("a", outside, "a")
            await self.node.step("b", outside, "b")
            done.set()

        await asyncio.gather(child(), done.wait(), return_exceptions=True)


@pytest.fixture(params=[None, "ada"])
def key(request: pytest.FixtureRequest) -> str | None:
    calls.clear()
    attempts.clear()
    return request.param


@contextlib.contextmanager
def alone(cls: Any, key: str | None) -> Iterator[tuple[Any, Any]]:
    with LocalActor(cls, key=key) as actor:
        yield actor, actor


@contextlib.contextmanager
def together(cls: Any, key: str | None) -> Iterator[tuple[Any, Any]]:
    with LocalActors() as actors:
        actors.register(Bank, name="bank")
        actors.register(cls, name="order", each="key" if key else None)
        yield actors, actors.actor_named("order", cls, key=key)


both_helpers = pytest.mark.parametrize("start", [alone, together])
both_classes = pytest.mark.parametrize("cls", [Plain, Async])


@both_helpers
@both_classes
@pytest.mark.parametrize("point", ["a", 3])
def test_a_new_instance_finds_the_steps_and_ids_of_the_first_attempt(start: Any, cls: Any, key: str | None, point: Any) -> None:
    with start(cls, key) as (helper, order):
        with helper.repeat_after(point):
            assert order.ask(cls.place) == "abc"
        assert sorted(calls) == ["a", "b", "c"]
        order.tell(cls.place)
        assert len(calls) == 6
        assert helper.published == [("placed", 1), ("placed", 2)]
    first, repeat, later, later_replay = attempts
    assert first[0] is not repeat[0]
    assert first[1:] == repeat[1:]
    assert later_replay[2] == later[2] != first[2]


@both_helpers
@both_classes
def test_steps_have_the_guards_of_a_cluster(start: Any, cls: Any, key: str | None) -> None:
    with start(cls, key) as (_, order):
        order.tell(cls.misuse)
    assert calls == ["a"]


@both_helpers
@both_classes
def test_a_changed_path_or_a_missed_point_fails_the_test(start: Any, cls: Any, key: str | None) -> None:
    with start(cls, key) as (helper, order):
        with pytest.raises(AssertionError, match=r"no message has completed the step 'd'.*the step 'c'"), helper.repeat_after("d"):
            order.tell(cls.place)
        with pytest.raises(InvalidRequest, match="a number from 1"), helper.repeat_after(0):
            pass
        with pytest.raises(PathChanged, match="but they had the step"), helper.repeat_after(1):
            order.tell(cls.rename)


@both_helpers
def test_an_outside_call_after_the_last_step_happens_twice(start: Any, key: str | None) -> None:
    with start(Plain, key) as (helper, order), helper.repeat_after("a"):
        order.tell(Plain.careless)
    assert calls == ["a", "mail", "mail"]


@both_helpers
def test_the_message_of_a_timer_runs_again(start: Any, key: str | None) -> None:
    with start(Plain, key) as (helper, order), helper.repeat_after("b"):
        order.tell(Plain.later)
        helper.advance(5)
    assert (calls, len(attempts)) == (["a", "b", "c"], 2)


def test_the_given_state_outlasts_a_takeover(key: str | None) -> None:
    with LocalActor(Plain, Order(placed=7), key=key) as order, order.repeat_after("b"):
        order.tell("go", topic=None if key else "orders")
    assert (calls, order.state.placed) == (["a", "b", "c"], 8)


@both_helpers
def test_a_coroutine_is_cancelled_when_it_loses_its_turn(start: Any, key: str | None) -> None:
    with start(Async, key) as (helper, order), helper.repeat_after("a"):
        order.tell(Async.wait_for_child)
    assert calls == ["a", "b"]


@both_classes
@pytest.mark.parametrize(("point", "instances"), [(Bank.add, 2), ("book", 1), (3, 1), (4, 2)])
def test_each_ask_counts_once_whether_caller_or_callee_runs_again(cls: Any, key: str | None, point: Any, instances: int) -> None:
    with together(cls, key) as (actors, order), actors.repeat_after(point):
        order.ask(cls.pay, False)
        assert actors.actor_named("bank", Bank).state() == 11
    assert (calls, len(attempts), len(set(map(id, attempts)))) == (["book", "book"], 2, instances)


@both_classes
def test_changed_arguments_fail_the_test_although_the_actor_catches_the_error(cls: Any, key: str | None) -> None:
    with together(cls, key) as (actors, order):
        with pytest.raises(PathChanged, match=r"the ask of add\(\) to the actor 'bank'"), actors.repeat_after(Bank.add):
            order.tell(cls.pay, True)
        assert actors.actor_named("bank", Bank).state() == 1


def test_a_changed_repeat_ends_under_frozen_time(key: str | None) -> None:
    with pytest.importorskip("freezegun").freeze_time("2020-01-01"), together(Async, key) as (actors, order):
        with pytest.raises(DeadlineExceeded, match="PathChanged"), actors.repeat_after(Bank.add):
            order.ask(Async.pay, True)
        assert calls == ["book"]


def test_errors_and_replies_arrive_while_a_step_runs(key: str | None) -> None:
    with together(Async, key) as (actors, order), actors.repeat_after("wait"):
        assert order.ask(Async.mix) == ["HandlerFailed", "GaveUp", "int", "bool"]
    assert calls == ["refused", "book"]


def test_a_new_ask_may_precede_a_stored_one(key: str | None) -> None:
    with together(Async, key) as (actors, order), actors.repeat_after(Bank.add):
        order.ask(Async.overtake)
        assert actors.actor_named("bank", Bank).state() == 11


@pytest.mark.parametrize(("function", "returned"), [(Mock(), "Mock"), (Mock(return_value=Order()), "Order"), (lambda: (1, 2), "tuple")])
def test_a_step_without_an_annotation_names_the_cause_and_the_remedies(function: Any, returned: str) -> None:
    class Shop(ClusterActor[int]):
        def buy(self) -> None:
            self.node.step("charge", function)

    text = f"returned a {returned}, but declares no type for its result; add a return annotation.*autospec=True.*step_as"
    with LocalActor(Shop) as shop, pytest.raises(InvalidRequest, match=text):
        shop.ask(Shop.buy)

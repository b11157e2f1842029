"""The inputs of a step are the same in each attempt, and its function leaves them alone."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any
from uuid import uuid4

import pydantic
import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed, InvalidRequest, PathChanged
from coterie.testing import LocalActor, LocalActors
from tests.support.waiting import TIMEOUT

paid: list[Any] = []
down: list[Any] = []  # The bank takes the money of each of these once, and then loses its answer.
world: dict[str, Any] = {}


@pytest.fixture(autouse=True)
def _reset() -> None:
    paid.clear()
    down.clear()
    world.clear()


def pay(who: Any, token: str = "") -> None:
    paid.append(who)
    if who in down or "anybody" in down:
        down.pop()
        raise ConnectionError("the answer is lost")


def run(version: Any, key: str | None = "ada") -> LocalActor[int]:
    """Return an actor whose method `run` calls a function with its node."""

    class Order(ClusterActor[int]):
        def on_receive(self, message: str) -> None:
            version(self.node)
            self.state += 1

    return LocalActor(Order, key=key)


@dataclass
class Request:
    id: str
    notes: list[str] = field(default_factory=list)
    created: datetime = field(default_factory=partial(datetime.now, UTC))


class Model(pydantic.BaseModel):
    id: str


class Careless(ClusterActor[int]):
    def by_place(self) -> None:
        self.node.step("charge", pay, str(uuid4()))

    def by_name(self) -> None:
        self.node.step("charge", pay, who=uuid4().int)

    def by_partial(self) -> None:
        self.node.step("charge", partial(pay, datetime.now(UTC)))

    def by_variable(self) -> None:
        who = uuid4()
        self.node.step("charge", lambda: pay(who))

    def by_default(self) -> None:
        key = str(uuid4())
        self.node.step("charge", lambda who=key: pay(who))

    def by_field(self) -> None:
        self.node.step("charge", pay, {"requests": [Request(str(uuid4()))]})

    def by_model(self) -> None:
        self.node.step("charge", pay, Model(id=str(uuid4())))


CARELESS = [each for name, each in vars(Careless).items() if name.startswith("by_")]


@pytest.mark.parametrize("method", CARELESS)
@pytest.mark.parametrize("key", ["ada", None])
def test_an_input_that_keeps_changing_never_reaches_the_service_twice(method, key):
    down.append("anybody")
    with LocalActor(Careless, key=key) as order, pytest.raises(PathChanged, match=r"input 'who' of the step 'charge'.*self\.node\.uuid"):
        order.tell(method)
    assert len(paid) == 1


@pytest.mark.parametrize("key", ["ada", None])
def test_the_first_test_shows_an_input_that_keeps_changing(key):
    with LocalActor(Careless, key=key) as order, pytest.raises(PathChanged, match="keeps changing"):
        order.tell(Careless.by_place)
    assert len(paid) == 1


def test_the_first_test_shows_it_in_parallel_steps_after_a_sleep():
    class Order(AsyncClusterActor[int]):
        async def place(self) -> None:
            await self.node.sleep("cooling off", "1h")
            await asyncio.gather(self.node.step("mail", pay, "ada"), self.node.step("charge", pay, str(uuid4())))

    with LocalActors() as actors:
        actors.register(Order, name="order", each="key")
        actors.actor_named("order", Order, key="ada").tell(Order.place)
        with pytest.raises(PathChanged, match="'charge' keeps changing"):
            actors.advance("1h")
    assert len(paid) == 2


def test_the_helpers_replay_each_message_with_steps_once():
    def version(node):
        paid.append("outside")
        node.step("charge", pay, "ada")
        node.step("mail", pay, "bob")

    with run(version) as order:
        order.tell("go")
        order.tell("go")
        assert order.state == 2
    assert paid == ["outside", "ada", "bob", "outside"] * 2


def test_a_call_does_not_commit_another_value_than_its_step_has_got():
    def version(node):
        node.step("mail", pay, str(uuid4()))
        node.sleep("cooling off", "1h")

    with run(version) as order:
        order.tell("go")
        with pytest.raises(PathChanged, match="keeps changing"):
            order.advance("1h")
        assert order.state == 0


@pytest.mark.parametrize("key", ["ada", None])
def test_each_deploy_may_rotate_a_token(key):
    def version(node):
        for number in range(4):
            node.step(f"pay {number}", pay, number, token=world["token"])
            node.sleep("pause", "1h")

    world["token"] = "first"
    with run(version, key) as order:
        order.tell("go")
        for token in "second", "third", "first", "fourth":
            world["token"] = token
            order.advance("1h")
        assert (order.state, paid) == (1, [0, 1, 2, 3])


def test_a_deploy_may_change_a_value_that_other_steps_keep():
    def version(node):
        node.step("a", pay, "a", token="shared")
        node.step("b", pay, "b", token=world.get("token", "shared"))
        node.sleep("pause", "1h")
        node.step("c", pay, "c", token="shared")

    with run(version) as order:
        order.tell("go")
        world["token"] = "own"
        order.advance("1h")
    assert paid == ["a", "b", "c"]


def payroll(node: Any) -> None:
    for number, who in enumerate(world["staff"]):
        node.step(f"pay {number}", pay, who)
        if number == 1:
            node.sleep("pause", "1h")


@pytest.mark.parametrize(("staff", "further"), [("bacde", []), ("cdeab", ["e"])])
def test_a_value_that_moves_to_another_step_stops_the_call(staff, further):
    world["staff"] = "abcde"
    with run(payroll) as order:
        order.tell("go")
        world["staff"] = staff
        for seconds in 3600, 0, 0:
            with pytest.raises(PathChanged, match=r"input 'who' of the step 'pay \d' has the value that the step 'pay \d' had.*sorted"):
                order.advance(seconds)
        assert (order.state, paid) == (0, ["a", "b", *further])


@pytest.mark.parametrize("wrap", [lambda number, who: {"line": number, "who": who}, lambda n, who: Request(who, [str(n)])])
def test_a_value_that_moves_inside_a_batch_or_a_line_stops_the_call(wrap):
    def version(node):
        for number, who in enumerate(world["staff"]):
            node.step(f"pay {number}", pay, wrap(number, who))
            node.sleep("pause", "1h")

    world["staff"] = "ab"
    with run(version) as order:
        order.tell("go")
        world["staff"] = "ba"
        with pytest.raises(PathChanged, match="has the value that the step 'pay 0' had"):
            order.advance("1h")
    assert len(paid) == 1


def test_a_batch_that_is_cut_in_another_place_stops_the_call():
    def version(node):
        node.step("pay 0", pay, list(world["staff"][:2]))
        node.sleep("pause", "1h")
        node.step("pay 1", pay, list(world["staff"][2:]))

    world["staff"] = "abcd"
    with run(version) as order:
        order.tell("go")
        world["staff"] = "acdb"
        with pytest.raises(PathChanged, match="has the value that the step 'pay 0' had"):
            order.advance("1h")
    assert paid == [["a", "b"]]


def test_a_deploy_may_put_a_prompt_before_the_messages_of_numbered_steps():
    def version(node):
        for number in range(1, 4):
            node.step(f"ask {number}", pay, [*world["prompt"], *"abc"[:number]])
            node.sleep("pause", "1h")

    world["prompt"] = ""
    with run(version) as order:
        order.tell("go")
        order.advance("1h")
        world["prompt"] = "p"
        order.advance("2h")
    assert (order.state, paid) == (1, [["a"], ["a", "b"], ["p", "a", "b", "c"]])


def test_a_deploy_may_change_a_constant_that_a_later_step_keeps():
    def version(node):
        node.step("charge", pay, "a", token=world["token"])
        node.sleep("pause", "1h")
        node.step("mail", pay, "b", token="shared")

    world["token"] = "shared"
    with run(version) as order:
        order.tell("go")
        world["token"] = "own"
        order.advance("1h")
    assert paid == ["a", "b"]


@pytest.mark.parametrize("is_answer_lost", [True, False])
def test_a_mended_key_needs_the_operator_only_if_its_step_would_run_again(is_answer_lost):
    def version(node):
        node.step("charge", pay, world.get("key") or str(uuid4()))

    down.extend(["anybody"] * is_answer_lost)
    with run(version) as order:
        with pytest.raises(PathChanged, match="keeps changing"):
            order.tell("go")
        world["key"] = "order-7"
        for _ in range(3):
            with pytest.raises(PathChanged, match="may have had its effect") if is_answer_lost else contextlib.nullcontext():
                order.advance(0)
        assert (order.state, len(paid)) == (int(not is_answer_lost), 1)


def test_a_step_may_read_a_missing_key_of_a_defaultdict():
    with run(lambda node: node.step("price", lambda prices: prices["ink"], defaultdict(int, pen=5))) as order:
        order.tell("go")
        assert order.state == 1


def test_a_step_that_outlasts_its_timeout_is_not_blamed_for_the_change_of_the_method():
    is_late = threading.Event()
    threads = []

    def charge(order: dict[str, str]) -> None:
        threads.append(threading.current_thread())
        is_late.wait(TIMEOUT)

    class Order(AsyncClusterActor[int]):
        async def place(self) -> None:
            order = {"status": "new"}
            try:
                async with asyncio.timeout(None if threads else 0.01):
                    await self.node.step("charge", charge, order)
            except TimeoutError:
                order["status"] = "late"
                is_late.set()
                raise
            self.state = 1

    with LocalActor(Order) as order:
        order.tell(Order.place)
        assert (order.state, len(threads)) == (1, 1)


def test_a_step_remembers_each_value_with_which_it_has_run():
    def version(node):
        for number, who in enumerate(world["staff"]):
            node.step(f"pay {number}", pay, who)

    world["staff"] = "ab"
    down.extend("a" * 10)
    with run(version) as order:
        with pytest.raises(ConnectionError):
            order.tell("go")
        for staff in "ba", "ba", "ab", "ab":
            world["staff"] = staff
            with pytest.raises(PathChanged, match="has the value that"):
                order.advance(0)
    assert paid == [*"a" * 10, "b"]


def test_clients_counters_and_times_of_creation_are_no_inputs():
    calls = []

    @dataclass(eq=False)
    class Session:
        requests: int = 0

    def fake(client: object, session: Session, request: Request, tags: set[str]) -> None:
        session.requests += 1
        calls.append(request.id)

    class Order(ClusterActor[int]):
        def place(self) -> None:
            for name in "abc":
                self.node.step(name, fake, threading.Lock(), Session(), Request(name), {"x", "y"})
                self.node.step(f"note {name}", lambda name=name: calls.append(name.upper()))
                self.node.sleep("pause", 1)
            self.state = 1

    with LocalActor(Order) as order:
        order.tell(Order.place)
        order.advance(3)
        assert (order.state, "".join(calls)) == (1, "aAbBcC")


class Declined(HandlerFailed):
    pass


def insert(document: dict[str, Any], declines: bool = False) -> None:
    paid.append("insert")
    document["_id"] = object()
    if declines:
        raise Declined


class Changing(ClusterActor[dict[str, Any]]):
    def argument(self) -> None:
        self.node.step("a", insert, self.state)

    def refused(self) -> None:
        try:
            self.node.step("a", insert, {}, declines=True)
        except Declined:
            self.state["declined"] = True

    def variable(self) -> None:
        document: dict[str, Any] = {}
        self.node.step("a", lambda: insert(document))

    def assignment(self) -> None:
        document = 0

        def add() -> None:
            nonlocal document
            paid.append("insert")
            document += 1

        self.node.step("a", add)


@pytest.mark.parametrize("method", [Changing.argument, Changing.refused, Changing.variable, Changing.assignment])
def test_a_step_that_changes_an_input_waits_for_the_operator(method):
    with LocalActor(Changing) as order:
        with pytest.raises(InvalidRequest, match=r"(?s)changed its input 'document'.*a copy, and return it.*coterie actors retry"):
            order.tell(method)
        assert (order.state, paid) == ({}, ["insert"])


class Branches(AsyncClusterActor[list[str]]):
    async def careful(self) -> None:
        booked: list[str] = []
        has_booked = asyncio.Event()

        async def report(names: list[str]) -> None:
            await has_booked.wait()

        async def slow() -> None:
            await has_booked.wait()
            paid.append(len(booked))

        async def book() -> None:
            booked.append(await self.node.step("book", str, "hotel"))
            has_booked.set()

        await asyncio.gather(self.node.step("argument", report, booked), self.node.step("variable", slow), book())
        self.state = booked

    async def careless(self) -> None:
        await asyncio.gather(*[self._book(name, self.state) for name in "ab"])

    async def _book(self, name: str, booked: list[str]) -> None:
        await self.node.step(name, lambda: booked.append(name))


def test_a_step_is_not_blamed_for_the_change_of_another_branch():
    with LocalActor(Branches) as trip:
        trip.tell(Branches.careful)
        assert (trip.state, paid) == (["hotel"], [0])


def test_a_step_in_a_branch_may_not_change_an_input_either():
    with LocalActor(Branches) as trip, pytest.raises(InvalidRequest, match="changed its input 'booked'"):
        trip.tell(Branches.careless)

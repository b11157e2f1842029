"""In the helpers, the replays of a call grow only in proportion to its waits."""

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from coterie import AsyncClusterActor, CallCancelled, ClusterActor, DeadlineExceeded, PathChanged
from coterie.durable.turns.idling import MANY_WAITS
from coterie.testing import LocalActor, LocalActors

ROUNDS = 60
SEEN: Counter[str] = Counter()


@pytest.fixture(autouse=True)
def nothing_seen():
    SEEN.clear()


def check(number: int) -> int:
    SEEN["checks"] += 1
    return number


class Export(ClusterActor[list[object]]):
    def follow(self, rounds: int) -> None:
        began = self.node.now()
        try:
            for number in range(rounds):
                SEEN["rounds"] += 1
                assert self.node.step(f"check {number}", check, number) == number
                self.node.sleep("pause", "10m")
        except CallCancelled:
            self.state.append("cancelled")
        self.state.append((self.node.now() - began) // timedelta(minutes=1))

    def remind(self) -> None:
        self.timers.set("reminder", Export.note, after="5h")

    def note(self) -> None:
        self.state.append("reminded")


class AsyncExport(AsyncClusterActor[list[object]]):
    async def follow(self, rounds: int) -> None:
        began = self.node.now()
        try:
            for number in range(rounds):
                SEEN["rounds"] += 1
                assert await self.node.step(f"check {number}", check, number) == number
                await self.node.sleep("pause", "10m")
        except CallCancelled:
            self.state.append("cancelled")
        self.state.append((self.node.now() - began) // timedelta(minutes=1))


class Renamed(ClusterActor[list[object]]):
    def follow(self, rounds: int) -> None:
        self.node.step("another check", check, 0)


class Child(AsyncClusterActor[None]):
    async def approve(self) -> int:
        return await self.node.wait_for("approval", int, timeout="3d") or 0


class Parent(AsyncClusterActor[None]):
    async def collect(self, count: int, timeout: str | None) -> list[int | None]:
        async def ask(number: int) -> int | None:
            SEEN["asks"] += 1
            try:
                return (
                    await self.node.actor_named("child", Child, key=number).using(timeout=timeout, message_id="approve").ask(Child.approve)
                )
            except DeadlineExceeded:
                return None

        return await asyncio.gather(*map(ask, range(count)))


def assert_linear():
    assert SEEN["checks"] == ROUNDS
    assert SEEN["rounds"] < 6 * ROUNDS


@pytest.mark.parametrize("key", ["7", None])
@pytest.mark.parametrize("cls", [Export, AsyncExport])
def test_one_advance_through_a_polling_loop_replays_little(cls, key):
    with LocalActor(cls, key=key) as export:
        export.tell(cls.follow, ROUNDS)
        export.advance(timedelta(minutes=10 * ROUNDS - 1))
        assert (export.state, len(export.waiting_for())) == ([], 1)
        export.advance("1m")
        assert export.state == [10 * ROUNDS]
    assert_linear()


def test_a_timer_that_fires_during_the_loop_waits_behind_it():
    with LocalActor(Export, key="7") as export:
        export.tell(Export.remind)
        export.tell(Export.follow, 40)
        export.advance("1d")
        assert export.state == [400, "reminded"]


@pytest.fixture(params=[(Export, "7"), (Export, None), (AsyncExport, "7"), (AsyncExport, None)])
def polling(request):
    """Yield the helper and the address of a loop that has polled 35 times."""
    cls, key = request.param
    with LocalActors() as actors:
        actors.register(cls, name="export", each="key" if key else "cluster")
        export = actors.actor_named("export", cls, key=key).using(message_id="follow")
        export.tell(cls.follow, ROUNDS)
        actors.advance("345m")
        yield actors, export


def test_a_loop_lingers_between_the_calls_of_a_test(polling):
    actors, export = polling
    for _ in range(ROUNDS - 34):
        assert export.state() in (None, [])
        actors.advance("10m")
    assert export.state() == [10 * ROUNDS]
    assert_linear()


def test_a_cancel_reaches_a_call_that_lingers(polling):
    _, export = polling
    assert export.cancel() == "requested"
    assert export.state() == ["cancelled", 345]


def test_a_call_that_lingers_meets_the_code_of_a_deploy(polling):
    actors, _ = polling
    actors.deploy(Renamed, name="export")
    with pytest.raises(PathChanged):
        actors.advance(0)


@pytest.mark.parametrize(("timeout", "last"), [(None, 0), ("1d", None)])
def test_the_answers_of_a_fan_out_replay_it_only_a_few_times(timeout, last):
    with LocalActors() as actors:
        actors.register(Child, name="child", each="key")
        actors.register(Parent, name="parent", each="key")
        reply = actors.actor_named("parent", Parent, key="p").submit(Parent.collect, 40, timeout)
        for number in range(39):
            assert actors.actor_named("child", Child, key=number).signal("approval", number + 1, message_id="approve") == "stored"
        actors.advance("3d")
        assert reply.get() == [*range(1, 40), last]
    assert SEEN["asks"] <= 4 * 40


class Inbox(AsyncClusterActor[int]):
    async def take(self) -> None:
        SEEN["runs"] += 1
        try:
            while value := await self.node.wait_for("value", int, timeout="1d"):
                self.state += value
        except CallCancelled:
            self.state = -self.state


@pytest.mark.parametrize("key", ["7", None])
@pytest.mark.parametrize(("ending", "state"), [("timeout", 35), ("cancel", -35), ("stop", 0)])
def test_a_coroutine_lingers_between_the_signals_of_a_test(key, ending, state):
    with LocalActor(Inbox, key=key) as inbox:
        inbox.tell(Inbox.take)
        for number in range(35):
            assert inbox.signal("value", 1, id=str(number)) == "stored"
            assert number != 30 or inbox.state == 0
        assert SEEN["runs"] == MANY_WAITS + 2
        {"timeout": lambda: inbox.advance("1d"), "cancel": inbox.cancel, "stop": inbox.stop}[ending]()
        assert inbox.state == state

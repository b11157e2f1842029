"""The test helpers run the cluster's rules in an exact order, and with an exact clock."""

import asyncio
from contextvars import ContextVar

import pytest

from coterie import AlreadyApplied, AsyncClusterActor, ClusterActor, Deadlock, HandlerFailed, InvalidRequest, Publish
from coterie.testing import LocalActor, LocalActors


class Bell(ClusterActor[int]):
    def plan(self, name: str, text: str, when: dict[str, float], anew: bool = False) -> None:
        if anew:
            self.timers.cancel(name)
        self.timers.set(name, text, **when)

    def on_receive(self, message: str) -> None:
        self.node.tell(Publish("rung", message))
        if message.startswith("postpone "):
            self.timers.set(message.split()[1], "postponed", after=1)

    def flood(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.timers.set(number, "", after=1)

    def count(self, padding: str = "") -> int:
        self.state += 1
        return self.state


@pytest.fixture
def actors():
    with LocalActors() as actors:
        yield actors


@pytest.fixture(params=[(alone, key) for alone in (True, False) for key in (None, "ada")], ids=str)
def pair(request, actors):
    """A helper, and the address of its bell."""
    alone, key = request.param
    if alone:
        return (LocalActor(Bell, key=key),) * 2
    actors.register(Bell, name="bell", each="key" if key else "cluster")
    return actors, actors.actor_named("bell", Bell, key=key)


def rung(helper, seconds=0):
    helper.advance(seconds)
    return [text for topic, text in helper.published if topic == "rung"]


def test_timers_that_are_due_together_fire_in_the_order_of_their_setting(pair):
    helper, bell = pair
    for name, text in zip("zaqbm", ["1", "postpone b", "3", "never", "5"], strict=True):
        bell.tell(Bell.plan, name, text, {"after": 1.0})
    for _ in range(9):
        assert rung(helper, 0.1) == []
    assert rung(helper, 0.1) == ["1", "postpone b", "3", "5"]
    assert rung(helper, 1)[4:] == ["postponed"]


@pytest.mark.parametrize(("anew", "left"), [(False, 4), (True, 10)])
def test_only_a_cancellation_restarts_a_period(pair, anew, left):
    helper, bell = pair
    bell.tell(Bell.plan, "tick", "old", {"every": 10.0})
    helper.advance(6)
    bell.tell(Bell.plan, "tick", "new", {"every": 10.0}, anew)
    assert (rung(helper, left - 0.001), rung(helper, 0.001), rung(helper, 20)) == ([], ["new"], ["new"] * 3)


@pytest.mark.ci
def test_a_timer_beyond_the_limit_is_refused():
    bell = LocalActor(Bell, key="ada")
    bell.tell(Bell.flood, 0, 50_000)
    with pytest.raises(InvalidRequest, match="as many as the limit allows"):
        bell.tell(Bell.flood, 50_000, 50_001)


def test_the_reply_of_a_message_id_stays_for_exactly_ten_minutes(actors):
    actors.register(Bell, name="bell")
    counts = []
    for seconds in (3600, 600):
        actors.advance(seconds)
        counts.append(actors.actor_named("bell", Bell).using(message_id="one").ask(Bell.count))
    assert counts == [1, 1]
    actors.advance(1)
    with pytest.raises(AlreadyApplied):
        actors.actor_named("bell", Bell).using(message_id="one").ask(Bell.count)


@pytest.mark.ci
def test_tells_and_records_run_in_the_order_of_their_commits(actors):
    class Sender(ClusterActor[None]):
        def on_start(self):
            for number in range(0, 4400, 4):  # more than one page of each mailbox
                self.node.actor_named("named").tell(str(number))
                self.node.actor_named("keys", key="a").tell(str(number + 1))
                self.node.tell(Publish("news", str(number + 2)))
                self.node.actor_named("keys", key=number % 7).tell(str(number + 3))

    actors.register(Bell, name="named", topics="news")
    actors.register(Bell, name="keys", each="key")
    actors.register(Sender, name="sender")
    assert rung(actors) == [str(number) for number in range(4400)]


def test_the_limits_of_asks_do_not_apply(actors):
    class Greedy(AsyncClusterActor[None]):
        async def on_start(self):
            await asyncio.gather(*(self.node.actor_named("bell", Bell).ask(Bell.count, "x" * 1_000_000) for _ in range(14)))

    actors.register(Bell, name="bell")
    actors.register(Greedy, name="greedy")
    assert actors.actor_named("bell", Bell).state() == 14


def test_an_actor_that_has_stopped_starts_again_for_its_next_message(actors):
    starts = iter([True, False, False, False, True])

    class Moody(Bell):
        def on_start(self):
            assert next(starts), "not now"

        def leave(self) -> None:
            self.count()
            self.stop()

    actors.register(Moody, name="moody")
    moody = actors.actor_named("moody", Moody)
    moody.tell(Moody.leave)
    for _ in range(3):
        with pytest.raises(HandlerFailed, match="not now"):
            moody.ask(Moody.count)
    assert moody.ask(Moody.count) == 2


def test_a_circle_through_on_start_fails_the_other_ask(actors):
    class Starter(Bell):
        def on_start(self):
            self.state = self.node.actor_named("other", Other).ask(Other.count)

        def leave(self) -> None:
            self.stop()

    class Other(Bell):
        def wake(self) -> None:
            self.node.actor_named("starter", Starter).ask(Starter.count)

    actors.register(Other, name="other")
    actors.register(Starter, name="starter")
    actors.actor_named("starter", Starter).tell(Starter.leave)
    with pytest.raises(Deadlock):
        actors.actor_named("other", Other).ask(Other.wake)
    assert actors.actor_named("starter", Starter).state() == 3


@pytest.mark.parametrize("key", [None, "ada"])
def test_a_local_actor_sees_the_context_variables_of_its_test(key):
    tenant = ContextVar("tenant", default="none")

    class Reader(ClusterActor[None]):
        def read(self) -> str:
            return tenant.get()

    reader = LocalActor(Reader, key=key)
    token = tenant.set("acme")
    assert reader.ask(Reader.read) == "acme"
    tenant.reset(token)
    assert reader.ask(Reader.read) == "none"


def test_a_key_gets_no_records():
    with pytest.raises(InvalidRequest, match="no records of topics"):
        LocalActor(Bell, key="ada").tell("text", topic="news")

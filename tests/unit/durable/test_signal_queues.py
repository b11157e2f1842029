"""Each name of signals is a queue, in which an id stands for one value."""

import asyncio

import pytest

from coterie import ClusterActor, InvalidRequest, UndecodablePayload
from coterie.testing import LocalActors
from tests.unit.durable.stories import ASYNC, MIXED, stories

story = stories(*MIXED, pytest.mark.ci)
async_story = stories(*ASYNC, pytest.mark.ci)


async def follow_dates(order):
    await order.sleep("busy", "1m")
    days = []
    while (value := await order.wait_for("dates", int, timeout="1h")) is not None:
        days.append(value)
    await order.step(f"book {days}")


def test_each_wait_takes_the_next_value_and_an_id_counts_once(story):
    helper = story.start(follow_dates)
    story.place()
    sent = [("a", 4), ("b", 4), ("a", 4), ("a", 9), ("", 5), ("", 6)]
    answers = ["stored", "stored", "stored", "conflict", "stored", "conflict"]
    assert [story.signal("dates", days, id=name) for name, days in sent] == answers
    helper.advance("2m")
    assert [story.signal("dates", days, id=name) for name, days in sent] == answers
    assert story.signal("dates", 7, id="c") == "stored"
    helper.advance("1h")
    assert story.done == ["book [4, 4, 5, 7]"]


def test_only_its_own_id_replaces_an_unfit_value_which_keeps_its_place(story):
    helper = story.start(follow_dates)
    story.place()
    for name, days in [("a", 1), ("b", "two"), ("c", 3)]:
        story.signal("dates", days, id=name)
    with pytest.raises(UndecodablePayload, match="send a value that fits with id='b'"):
        helper.advance("1m")
    assert story.signal("dates", 2, id="b") == "stored"
    helper.advance("1h")
    assert story.done == ["book [1, 2, 3]"]


def test_a_wait_that_loses_a_race_takes_nothing(async_story):
    async def version(order):
        await order.sleep("busy", "1m")
        tasks = [asyncio.create_task(order.wait_for(name, int)) for name in ("stop", "dates")]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        won = [task.result() for task in tasks if not task.cancel()]
        await order.sleep("pause", "1m")
        await order.step(f"book {won} {[await order.wait_for('dates', int, timeout=0) for _ in range(3)]}")

    helper = async_story.start(version)
    async_story.place()
    async_story.signal("stop", 0)
    async_story.signal("dates", 1, id="a")
    async_story.signal("dates", 2, id="b")
    helper.advance("1h")
    assert async_story.done == ["book [0] [1, 2, None]"]


def test_an_id_must_be_a_short_text(story):
    story.start(follow_dates)
    story.place()
    with pytest.raises(InvalidRequest, match="the id of a signal"):
        story.signal("dates", 1, id="x" * 256)


class Booking(ClusterActor[list[int]]):
    def run(self) -> None:
        self.state = [self.node.wait_for("dates", int, timeout=None) for _ in range(2)]


class Agent(ClusterActor[None]):
    def move(self) -> list[str]:
        booking = self.node.actor_named("booking", Booking, key="1").using(message_id="run")
        return [booking.signal("dates", days, id=name) for name, days in [("a", 4), ("a", 9), ("b", 5)]]


def test_the_signals_of_an_actor_have_ids_too():
    with LocalActors() as actors:
        actors.register(Booking, name="booking", each="key")
        actors.register(Agent, name="agent")
        booking = actors.actor_named("booking", Booking, key="1")
        booking.using(message_id="run").tell(Booking.run)
        assert actors.actor_named("agent", Agent).ask(Agent.move) == ["stored", "conflict", "stored"]
        assert booking.state() == [4, 5]


def test_each_wait_whose_unfit_value_a_cancel_drops_is_cancelled(async_story):
    async def decide(order):
        await order.sleep("busy", "1m")
        waits = [order.wait_for(name, int, timeout="1h") for name in ("price", "days")]
        results = await asyncio.gather(*waits, return_exceptions=True)
        await order.step(" ".join(type(each).__name__ for each in results))

    helper = async_story.start(decide)
    async_story.place()
    for name in ("price", "days"):
        async_story.signal(name, "text")
    with pytest.raises(UndecodablePayload):
        helper.advance("2m")
    with pytest.raises(UndecodablePayload, match="has dropped a value"):
        async_story.cancel()
    assert async_story.done == ["CallCancelled CallCancelled"]


@pytest.mark.parametrize("unfit", ["price", "days"])
def test_a_cancel_that_lands_on_another_wait_drops_an_unfit_value_in_each_replay(async_story, unfit):
    async def decide(order):
        await order.sleep("busy", "1m")
        waits = [order.wait_for(name, int, timeout="1h") for name in ("price", "days")]
        results = await asyncio.gather(*waits, return_exceptions=True)
        await order.step(" ".join(type(each).__name__ for each in results))
        await order.step(f"refund {await order.wait_for('refund', int, timeout='1h')}")

    helper = async_story.start(decide)
    async_story.place()
    async_story.signal(unfit, "text")
    with pytest.raises(UndecodablePayload):
        helper.advance("2m")
    with pytest.raises(UndecodablePayload, match="has dropped a value"):
        async_story.cancel()
    assert async_story.done == ["CallCancelled CallCancelled"]
    # The cancel is used up, so a later wait keeps an unfit value.
    with pytest.raises(UndecodablePayload, match="send a value that fits"):
        async_story.signal("refund", "text")
    async_story.signal("refund", 5)
    assert async_story.done == ["CallCancelled CallCancelled", "refund 5"]

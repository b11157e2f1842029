"""A call shows a value and labels while it continues. The test helpers follow it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed, InvalidRequest, PayloadTooLarge, UndecodablePayload
from coterie.testing import LocalActor, LocalActors


@dataclass
class View:
    status: str
    price: int = 0


@dataclass
class Other:
    status: str


class Refusal(HandlerFailed):
    pass


def quote() -> int:
    return 120


class Booking(ClusterActor[None]):
    def _show(self, status: str, price: int = 0) -> None:
        self.node.show(View(status, price), labels={"status": status, "customer": "ada"})

    def run(self) -> None:
        try:
            self._show("new")
            price = self.node.step("quote", quote)
            self._show("waiting", price)
            self.node.wait_for("approval", bool, timeout=None)
            self._show("approved", price)
            self.node.sleep("stay", "2d")
        finally:
            self._show("over")

    def mark(self, value: Any, labels: Any = None) -> None:
        self.node.show(value, labels=labels)

    def refuse(self) -> None:
        self._show("refused")
        raise Refusal("no room")

    def forget(self) -> None:
        self._show("forgotten")
        self.delete_key()

    def close(self) -> None:
        self.delete_key()
        self._show("closing")
        self.node.sleep("notice", "1d")
        self._show("closed")

    def show_in_step(self) -> None:
        self.node.step("inner", self._show, "inner")


class AsyncBooking(AsyncClusterActor[None]):
    def _show(self, status: str, price: int = 0) -> None:
        self.node.show(View(status, price), labels={"status": status})

    async def run(self) -> None:
        try:
            self._show("new")
            price = await self.node.step("quote", quote)
            self._show("waiting", price)
            await self.node.wait_for("approval", bool, timeout=None)
            self._show("approved", price)
            await self.node.sleep("stay", "2d")
        finally:
            self._show("over")

    async def collect(self) -> None:
        """It begins no further wait with which a value could commit."""
        self._show("collecting")
        votes = [asyncio.create_task(self.node.wait_for(name, bool, timeout=None)) for name in "abc"]
        for count, vote in enumerate(asyncio.as_completed(votes), 1):
            await vote
            self._show("collecting", count)


@pytest.mark.parametrize("key", ["b1", None])
@pytest.mark.parametrize("cls", [Booking, AsyncBooking])
def test_readers_see_each_stage_and_neither_a_replay_nor_a_finally_that_leaves(cls, key):
    with LocalActors() as actors:
        actors.register(cls, name="booking", each="key" if key else "cluster")
        booking = actors.actor_named("booking", cls, key=key)
        watch = booking.watch_shown(View)
        assert (booking.shown(View), list(watch)) == (None, [None])
        booking.using(message_id="run").tell(cls.run)
        assert list(watch) == [View("waiting", 120)]
        booking.signal("approval", True, message_id="run")
        assert list(watch) == [View("approved", 120)]
        assert list(watch) == []
        actors.advance("2d")
        assert (booking.shown(View), list(watch)) == (View("over"), [View("over")])


def test_a_replay_shows_nothing_although_a_deploy_has_added_a_show():
    class Deployed(Booking):
        def run(self) -> None:
            self._show("replayed")
            self.node.step("quote", quote)
            self.node.wait_for("approval", bool, timeout=None)

    with LocalActor(Booking, key="b1") as booking:
        booking.tell(Booking.run)
        booking.deploy(Deployed)
        booking.advance(0)
        assert (booking.shown(View), booking.labels) == (View("waiting", 120), {"status": "waiting", "customer": "ada"})
        booking.signal("approval", True)
        assert (booking.shown(View), booking.waiting_for()) == (View("waiting", 120), [])


@pytest.mark.parametrize("key", ["b1", None])
def test_a_fan_out_shows_its_progress(key):
    with LocalActor(AsyncBooking, key=key) as booking:
        booking.tell(AsyncBooking.collect)
        for count, name in enumerate("cab", 1):
            booking.signal(name, True)
            assert booking.shown(View) == View("collecting", count)


@pytest.fixture
def actors():
    with LocalActors() as local:
        local.register(Booking, name="booking", each="key")
        yield local


def at(actors, key):
    return actors.actor_named("booking", Booking, key=key)


def test_no_error_undoes_a_show(actors):
    with pytest.raises(Refusal):
        at(actors, "b1").ask(Booking.refuse)
    assert at(actors, "b1").shown(View) == View("refused")
    assert list(actors.actor_keys("booking", labels={"status": "refused"})) == ["b1"]


def test_labels_find_keys_in_their_order_until_the_next_show_or_the_deletion(actors):
    for key, status, customer in [("c", "paid", "ada"), ("a", "paid", "ada"), ("b", "paid", "bob"), ("ab", "open", "ada")]:
        at(actors, key).tell(Booking.mark, 1, {"status": status, "customer": customer})
    both = {"status": "paid", "customer": "ada"}
    assert list(actors.actor_keys("booking")) == ["a", "ab", "b", "c"]
    assert list(actors.actor_keys("booking", after="ab")) == ["b", "c"]
    assert list(actors.actor_keys("booking", labels=both)) == ["a", "c"]
    assert list(actors.actor_keys("booking", labels=both, after="a")) == ["c"]
    assert list(actors.actor_keys("booking", "a", labels={"customer": "ada"})) == ["a", "ab"]
    assert list(actors.actor_keys("booking", labels={"customer": "Ada"})) == []
    assert (actors.count_actor_keys("booking", labels={"status": "paid"}), actors.count_actor_keys("booking")) == (3, 4)

    at(actors, "a").tell(Booking.mark, 2, {"status": "paid"})
    at(actors, "c").tell(Booking.forget)
    assert list(actors.actor_keys("booking", labels=both)) == []
    assert (at(actors, "a").shown(int), at(actors, "c").shown(View)) == (2, None)
    assert list(actors.actor_keys("booking")) == ["a", "ab", "b"]


def test_a_call_that_has_deleted_its_key_shows_its_progress_until_it_commits(actors):
    booking = at(actors, "b1")
    booking.tell(Booking.close)
    assert (booking.shown(View), list(actors.actor_keys("booking", labels={"status": "closing"}))) == (View("closing"), ["b1"])
    watch = booking.watch_shown(View)
    assert list(watch) == [View("closing")]
    actors.advance("1d")
    assert (list(watch), list(actors.actor_keys("booking"))) == ([None], [])


def test_none_shows_no_value_and_without_labels_leaves_nothing_stored(actors):
    booking = at(actors, "b1")
    booking.tell(Booking.mark, None, {"status": "open"})
    assert (booking.shown(View), list(actors.actor_keys("booking", labels={"status": "open"}))) == (None, ["b1"])
    booking.tell(Booking.mark, None)
    assert list(actors.actor_keys("booking")) == []


def test_a_reader_gets_an_error_for_another_class_and_plain_json_for_any(actors):
    booking = at(actors, "b1")
    booking.tell(Booking.run)
    assert booking.shown(Any) == {"status": "waiting", "price": 120}
    assert booking.shown(View | Other) == View("waiting", 120)
    with pytest.raises(UndecodablePayload, match="View"):
        booking.shown(Other)


BAD_LABELS = [
    (dict.fromkeys("abcdefghi", "x"), "9 labels, and the limit is 8"),
    ({"status": "ü" * 101}, "up to 200 bytes"),
    ({"s" * 201: "x"}, "1 to 200 bytes"),
    ({"": "x"}, "1 to 200 bytes"),
    ({"a=b": "x"}, "without '='"),
    ({"count": 3}, "give text"),
    (["status"], "give a dict"),
]


@pytest.mark.parametrize(("labels", "problem"), BAD_LABELS)
def test_bad_labels_are_refused_in_a_call_and_in_a_search(actors, labels, problem):
    with pytest.raises(InvalidRequest, match=problem):
        actors.actor_keys("booking", labels=labels)
    with LocalActor(Booking, key="b1") as booking, pytest.raises(InvalidRequest, match=problem):
        booking.tell(Booking.mark, 1, labels)


def test_a_large_value_is_refused():
    class Large(ClusterActor[None]):
        def run(self) -> None:
            self.node.show("x" * (1 << 20))

    with LocalActor(Large, key="b1") as actor, pytest.raises(PayloadTooLarge, match="the shown value has 1,048,578 bytes"):
        actor.tell(Large.run)


def test_a_step_cannot_show():
    with LocalActor(Booking, key="b1") as booking:
        with pytest.raises(InvalidRequest, match="step"):
            booking.tell(Booking.show_in_step)
        assert booking.shown(View) is None

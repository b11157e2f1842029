"""A step that raises `Retry` waits like a sleep."""

from __future__ import annotations

import asyncio

import pytest

from coterie import CallCancelled, GaveUp, Retry
from tests.unit.durable.stories import MIXED, result_of, stories

story = stories(*MIXED, pytest.mark.ci)
coroutine = stories(("async keyed together",), ("async named alone",), pytest.mark.ci)


def limited(story, times, after="1h", **limits):
    """Return an order whose service asks for so many pauses."""

    def call() -> None:
        story.tries["call"] += 1
        if story.tries["call"] <= times:
            raise Retry(after=after)
        story.done.append("call")

    async def version(order):
        try:
            await result_of(order.node.using(**limits).step("call", call))
        except (GaveUp, CallCancelled) as error:
            await order.step(type(error).__name__)

    return version


def test_a_step_waits_for_its_time_and_uses_no_attempt(story):
    helper = story.start(limited(story, 2, attempts=1))
    story.place()
    helper.advance("59m")
    assert story.tries["call"] == 1
    helper.advance("1m")
    assert story.tries["call"] == 2
    helper.advance("1h")
    assert (story.done, story.ended) == (["call"], 1)


def test_a_new_process_keeps_the_time(story):
    helper = story.start(version := limited(story, 1))
    story.place()
    helper.advance("30m")
    story.deploy(version)
    helper.advance("29m")
    assert story.tries["call"] == 1
    helper.advance("1m")
    assert story.done == ["call"]


def test_give_up_after_ends_the_wait(story):
    helper = story.start(limited(story, 1, give_up_after="10m"))
    story.place()
    helper.advance("10m")
    assert (story.tries["call"], story.done) == (1, ["GaveUp"])


def test_a_cancel_ends_the_wait(story):
    story.start(limited(story, 1))
    story.place()
    assert story.cancel() == "requested"
    assert (story.tries["call"], story.done) == (1, ["CallCancelled"])


def test_an_invalid_time_is_an_unexpected_error(story):
    story.start(limited(story, 1, after="soon", attempts=1))
    story.place()
    assert story.done == ["GaveUp"]


def test_another_branch_does_not_shorten_the_wait(coroutine):
    async def version(order):
        async def remind():
            await order.sleep("nap", "10m")
            await order.step("remind")

        await asyncio.gather(limited(coroutine, 1)(order), remind())

    helper = coroutine.start(version)
    coroutine.place()
    helper.advance("59m")
    assert (coroutine.tries["call"], coroutine.done) == (1, ["remind"])
    helper.advance("1m")
    assert coroutine.done == ["remind", "call"]

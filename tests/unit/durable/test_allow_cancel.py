"""`allow_cancel` lifts the refusals of a cancel that the method has met so far."""

import asyncio
import contextlib

import pytest

from coterie import CallCancelled, GaveUp, HandlerFailed
from tests.unit.durable.stories import ASYNC, MIXED, TOGETHER, result_of, stories

story = stories(*MIXED, pytest.mark.ci)
joint_story = stories(*TOGETHER, pytest.mark.ci)
async_story = stories(*ASYNC, pytest.mark.ci)


def version_with(*acts):
    async def version(order):
        try:
            for act in acts:
                with contextlib.suppress(GaveUp, HandlerFailed):
                    await perform(order, act)
            await order.wait_for("approval")
        except CallCancelled:
            order.node.allow_cancel()
            await order.sleep("undo", "1h")
            await order.step("cancelled")

    return version


async def perform(order, act):
    match act:
        case "allow":
            order.node.allow_cancel()
        case "refuse":
            await result_of(order.node.refuse_cancel())
        case "sleep":
            await order.sleep("pause", "1m")
        case "ask":
            await order.ask("declined", message_id="parcel")
        case _:
            await order.step(act, attempts=1)


def check_cancel(story, acts, answer):
    story.services.declines.add("declined")
    story.services.go_down("down")
    helper = story.start(version_with(*acts.split()), courier_has_step=False)
    story.place()
    helper.advance("1d")
    assert story.cancel() == answer
    helper.advance("1d")
    assert story.done.count("cancelled") == (answer == "requested")


@pytest.mark.parametrize(
    ("acts", "answer"),
    [
        ("allow", "requested"),
        ("declined notice", "too_late"),
        ("declined allow", "requested"),
        ("down notice refuse sleep allow", "requested"),
        ("declined allow refuse", "too_late"),
        ("refuse allow declined", "too_late"),
        ("refuse allow sleep down sleep", "too_late"),
        ("refuse allow declined sleep allow sleep", "requested"),
    ],
)
def test_only_the_refusals_before_it_are_lifted(story, acts, answer):
    check_cancel(story, acts, answer)


@pytest.mark.parametrize(
    ("acts", "answer"), [("ask allow", "requested"), ("ask allow sleep ask", "too_late"), ("ask allow sleep ask sleep allow", "requested")]
)
def test_the_error_of_an_ask_refuses_again_when_the_method_meets_it_again(joint_story, acts, answer):
    check_cancel(joint_story, acts, answer)


def test_a_deploy_may_add_it_without_a_patch(story):
    helper = story.start(version_with("refuse", "sleep"))
    story.place()
    story.deploy(version_with("refuse", "allow", "sleep"))
    helper.advance("1m")
    assert story.cancel() == "requested"
    helper.advance("1d")
    assert story.done == ["cancelled"]


def test_it_counts_while_another_branch_waits(async_story):
    async def version(order):
        approval = asyncio.create_task(order.wait_for("approval"))
        await order.node.refuse_cancel()
        await order.sleep("pause", "1m")
        order.node.allow_cancel()
        with contextlib.suppress(CallCancelled):
            await approval

    helper = async_story.start(version)
    async_story.place()
    assert async_story.cancel() == "too_late"
    helper.advance("1m")
    assert (async_story.cancel(), async_story.ended) == ("requested", 1)


@pytest.mark.parametrize(("acts", "answer"), [("cancel allow", "requested"), ("allow cancel", "too_late")])
def test_it_lifts_a_cancellation_that_has_not_yet_reached_its_task(async_story, acts, answer):
    async def hang() -> None:
        await asyncio.Event().wait()

    async def version(order):
        slower = asyncio.create_task(order.node.step("slower", hang))
        await order.step("quicker")
        for act in acts.split():
            slower.cancel() if act == "cancel" else order.node.allow_cancel()
        with contextlib.suppress(CallCancelled):
            await order.wait_for("approval")

    async_story.start(version)
    async_story.place()
    assert async_story.cancel() == answer


@pytest.mark.parametrize("acts", ["allow", "notice allow"])
@pytest.mark.parametrize("async_story", ["async keyed together"], indirect=True)
def test_it_lifts_the_stop_of_a_step_that_a_cancel_was_interrupting(async_story, acts):
    async def version(order):
        is_stopped = asyncio.Event()

        async def hang() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                await is_stopped.wait()  # The method stops the step before it can raise `CallCancelled`.

        slower = asyncio.create_task(order.node.step("slower", hang))
        await order.step("quicker")
        await order.node.actor_named("order", key="ada").cancel(message_id="1")
        slower.cancel()
        is_stopped.set()
        for act in acts.split():
            await perform(order, act)
        try:
            await order.wait_for("approval")
        except CallCancelled:
            await order.step("cancelled")

    async_story.start(version)
    async_story.place()
    assert async_story.done == ["quicker", *acts.split()[:-1], "cancelled"]

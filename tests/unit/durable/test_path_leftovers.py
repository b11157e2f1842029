"""What a stopped step or a failed attempt leaves behind must not disturb a coroutine."""

import asyncio
import functools
import threading

import pytest

from coterie import GaveUp
from tests.support.waiting import TIMEOUT
from tests.unit.durable.stories import ASYNC, Declined, stories

story = stories(*ASYNC, mark=pytest.mark.ci)
together = stories((), ("async keyed together",), mark=pytest.mark.ci)


@pytest.mark.parametrize("error", [ConnectionError, Declined])
def test_the_late_error_of_a_thread_that_has_lost_a_race_fails_nothing(story, error):
    began, lost = threading.Event(), threading.Event()

    def slow_quote() -> None:
        began.set()
        lost.wait(TIMEOUT)
        raise error("dhl")

    async def version(order):
        loser = asyncio.create_task(order.node.step("dhl", slow_quote))
        await order.node.step("ups", began.wait, TIMEOUT)
        loser.cancel()
        await order.step("pay")
        lost.set()
        await asyncio.wait([loser])
        await order.step("mail")

    story.start(version)
    story.place()
    assert (story.done, story.runs, story.ended) == (["pay", "mail"], 2, 1)


def test_a_cancelled_step_whose_clean_up_fails_does_not_run_after_the_refund(story):
    began = asyncio.Event()

    async def version(order):
        async def ship() -> None:
            if began.is_set():
                story.services.call("ship")
                return
            began.set()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                raise ConnectionResetError("closing the connection has failed") from None

        shipping = asyncio.create_task(order.node.step("ship", ship))
        await asyncio.create_task(began.wait())  # A replay finds the event set, but must let the task ask for its step too.
        shipping.cancel()
        await order.step("refund")
        await asyncio.wait([shipping])
        assert shipping.cancelled()

    story.start(version)
    story.place()
    assert (story.done, story.ended) == (["refund"], 1)


def test_a_step_that_raises_cancelled_error_by_itself_counts_as_a_try(story):
    async def card() -> None:
        story.tries["card"] += 1
        raise asyncio.CancelledError

    async def version(order):
        try:
            await order.node.using(attempts=2).step("card", card)
        except GaveUp:
            await order.step("invoice")

    story.start(version)
    story.place()
    assert (story.tries["card"], story.done, story.ended) == (2, ["invoice"], 1)


@pytest.mark.ci
def test_a_method_that_waits_for_the_queue_of_its_failed_tasks_ends(story):
    async def version(order):
        queue = asyncio.Queue()
        for name in ("card", "ship"):
            queue.put_nowait(name)

        async def work():
            while not queue.empty():
                await order.step(queue.get_nowait())
                queue.task_done()

        worker = asyncio.create_task(work())
        try:
            await queue.join()
        finally:
            await queue.join()
        await worker

    story.start(version)
    story.place_until("ship")
    story.resume()
    assert (story.done, story.ended) == (["card", "ship"], 1)


def in_a_group(story, name):
    """Return a step whose work runs in a `TaskGroup`."""

    async def step() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(story.services.acall(name))

    return step


def test_a_step_whose_task_group_fails_is_tried_again(story):
    async def version(order):
        await asyncio.gather(order.node.step("ship", in_a_group(story, "ship")), order.step("label"), return_exceptions=True)
        await order.step("mail")

    story.start(version)
    story.services.failures["ship"] = 1
    story.place()
    assert (story.done, story.ended) == (["label", "ship", "mail"], 1)


def test_a_step_whose_task_group_keeps_failing_gives_up(story):
    async def version(order):
        try:
            await order.node.using(attempts=2).step("ship", in_a_group(story, "ship"))
        except GaveUp:
            await order.step("refund")

    story.start(version)
    story.services.go_down("ship")
    story.place()
    assert (story.tries["ship"], story.done, story.runs) == (2, ["refund"], 2)


def test_the_timeout_of_a_socket_outside_steps_is_no_changed_path(story):
    async def version(order):
        if story.runs == 2:
            raise TimeoutError("timed out")
        await order.step("card")
        await order.step("mail")

    story.start(version)
    story.place_until("mail")
    story.resume()  # The helper retries after a timeout, but it would raise `PathChanged`.
    assert (story.done, story.runs, story.ended) == (["card", "mail"], 3, 1)


def test_the_timeout_of_a_class_stores_no_cancel_of_a_step_that_cleans_up(together):
    async def version(order):
        refused = asyncio.Event()

        async def ship() -> None:
            if together.runs == 1:
                try:
                    await asyncio.Event().wait()
                finally:
                    await refused.wait()
            together.services.call("ship")

        async def log():
            try:
                await (asyncio.Event().wait() if together.runs == 1 else asyncio.sleep(0))
            finally:
                try:
                    await order.step("log")
                finally:
                    refused.set()

        await asyncio.gather(order.node.step("ship", ship), log(), return_exceptions=True)

    together.start(version, timeout=0.5)
    together.place()
    assert (together.done, together.ended) == (["ship", "log"], 1)


def test_a_step_that_has_finished_just_before_its_cancel_keeps_its_result(story):
    async def version(order):
        charged = asyncio.Event()

        async def card() -> None:
            story.services.call("card")
            charged.set()

        paying = asyncio.create_task(order.node.step("card", card))
        if story.runs == 1:
            await charged.wait()
            paying.cancel()
            await asyncio.wait([paying])
            raise ConnectionError("the method fails")
        await paying

    story.start(version)
    story.place()
    assert (story.done, story.runs, story.ended) == (["card"], 2, 1)


def test_a_cancel_reaches_a_task_that_the_function_of_a_step_has_just_returned(story):
    began, tasks = asyncio.Event(), []

    async def version(order):
        @functools.wraps(in_a_group(story, "ship"))
        def ship():
            began.set()
            tasks.append(asyncio.create_task(asyncio.Event().wait()))
            return tasks[0]

        shipping = asyncio.create_task(order.node.step("ship", ship))
        await asyncio.create_task(began.wait())  # A replay finds the event set, but must let the task ask for its step too.
        shipping.cancel()
        await order.step("refund")
        assert tasks[0].cancelled()

    story.start(version)
    story.place()
    assert (story.done, story.ended) == (["refund"], 1)

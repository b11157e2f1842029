"""What a stopped step or a failed attempt leaves behind must not disturb a strict coroutine."""

import asyncio
import threading

import pytest

from coterie import GaveUp
from tests.support.waiting import TIMEOUT
from tests.unit.durable.strict_stories import ASYNC, Declined, stories

story = stories(*ASYNC)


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
    assert (story.done, story.runs, story.ended) == (["pay", "mail"], 1, 1)


def test_a_cancelled_step_whose_clean_up_fails_does_not_run_after_the_refund(story):
    async def version(order):
        began = asyncio.Event()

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
        await began.wait()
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
        await queue.join()
        await worker

    story.start(version)
    story.place_until("ship")
    story.resume()
    assert (story.done, story.ended) == (["card", "ship"], 1)

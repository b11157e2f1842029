"""Each attempt of a coroutine meets the races, cancels and timeouts of the earlier ones."""

import asyncio
import contextlib

import pytest

from coterie import PathChanged
from tests.unit.durable.stories import ASYNC, stories

story = stories(*ASYNC, mark=pytest.mark.ci)
# Only `LocalActors` has callees and a class's `timeout`.
together = stories(("async keyed together",), ("async named together",), mark=pytest.mark.ci)


def tasks_of(story, order, *names):
    """Start a task for each step. Every other attempt starts them in reverse."""
    return [asyncio.create_task(order.step(name)) for name in (names if story.runs % 2 else reversed(names))]


def test_the_winner_of_a_race_wins_again(story):
    async def version(order):
        quotes = tasks_of(story, order, "dhl", "ups")
        first, _ = await asyncio.wait(quotes, return_when=asyncio.FIRST_COMPLETED)
        for quote in first:
            await order.step(f"pay {quote.result()}")
        await asyncio.gather(*quotes)
        await order.step("mail")

    story.start(version)
    story.place_until("mail")
    story.resume()
    assert (story.done, story.runs) == (["dhl", "ups", "pay dhl", "mail"], 2)


def test_a_failing_step_loses_a_race_for_good(story):
    async def version(order):
        first, others = await asyncio.wait(tasks_of(story, order, "dhl", "ups"), return_when=asyncio.FIRST_COMPLETED)
        for other in others:
            other.cancel()
        await order.step(f"pay {first.pop().result()}")
        await order.step("mail")

    story.start(version)
    story.services.go_down("dhl")
    story.place_until("mail")
    story.resume()
    assert story.done == ["ups", "pay ups", "mail"]


@pytest.mark.parametrize("awaits", [True, False])
def test_a_step_that_was_cancelled_before_a_refund_never_runs(story, awaits):
    async def version(order):
        shipping = asyncio.create_task(order.step("ship"))
        await asyncio.sleep(0)
        await order.step("check")
        shipping.cancel()
        if awaits:
            with contextlib.suppress(asyncio.CancelledError):
                await shipping
        await order.step("refund")
        await order.step("mail")

    story.start(version)
    story.services.hangs.add("ship")
    story.place_until("mail")
    assert story.cancel() == "too_late"
    story.resume()
    assert (story.done, story.tries["ship"]) == (["check", "refund", "mail"], 1)


def test_as_completed_yields_its_tasks_in_the_first_order(story):
    async def version(order):
        for place, quote in enumerate(asyncio.as_completed(tasks_of(story, order, "a", "b", "c"))):
            await order.step(f"rank {await quote} {place}")
        await order.step("mail")

    story.start(version)
    story.place_until("mail")
    story.resume()
    assert story.done == ["a", "b", "c", "rank a 0", "rank b 1", "rank c 2", "mail"]


def test_branches_that_pass_a_semaphore_in_another_order_stop(story):
    async def version(order):
        one_at_a_time = asyncio.Semaphore()

        async def send(name):
            async with one_at_a_time:
                await order.step(name)

        # This stands for `as_completed`, which starts coroutines in the order of a set.
        await asyncio.gather(*map(send, "abc" if story.runs == 1 else "cba"))

    story.start(version)
    story.place_until("b")
    with pytest.raises(PathChanged, match=r"create the tasks for asyncio\.as_completed first"):
        story.resume()
    assert story.done == ["a"]


def test_other_branches_continue_while_a_callee_is_stuck(together):
    async def version(order):
        async def pack():
            await order.step("pick")
            await order.step("pack")

        await asyncio.gather(order.ask("parcel"), pack())

    together.start(version)
    together.place_until("parcel")
    assert together.done == ["pick", "pack"]
    together.resume()
    assert (together.done, together.ended) == (["pick", "pack", "parcel"], 1)


def test_the_helper_ends_the_tasks_that_a_call_has_left_behind(story):
    tasks = []

    async def version(order):
        tasks.append(asyncio.create_task(asyncio.Event().wait()))

    helper = story.start(version)
    story.place()
    helper.stop()
    assert tasks[0].cancelled()


def test_a_branch_that_sleeps_outside_a_step_is_awaited(story):
    async def version(order):
        async def pack():
            await asyncio.sleep(0.15)
            await order.step("pack")

        packing = asyncio.create_task(pack())
        await asyncio.wait([packing, asyncio.create_task(order.step("check"))])
        await order.step("card")
        await order.step("mail")

    with story.start(version).repeat_after("card"):
        story.place()
    assert story.done == ["check", "pack", "card", "mail"]


async def ship_in_time(order):
    await asyncio.wait_for(order.step("ship"), 0.02)


@pytest.mark.parametrize("trouble", ["hangs", "fails"])
def test_a_timeout_that_work_has_followed_comes_again(story, trouble):
    async def version(order):
        try:
            await ship_in_time(order)
        except TimeoutError:
            await order.step("refund")
        await order.step("mail")

    story.start(version)
    story.services.hangs.add("ship") if trouble == "hangs" else story.services.go_down("ship")
    story.place_until("mail")
    story.resume()
    assert story.done == ["refund", "mail"]


def test_an_uncaught_timeout_is_retried(story):
    async def version(order):
        await order.step("card")
        async with asyncio.timeout(0.02 if story.runs == 1 else None):
            if story.runs > 1:
                story.services.repair()
            await order.step("ship")

    story.start(version)
    story.services.hangs.add("ship")
    story.place()
    assert (story.done, story.runs) == (["card", "ship"], 2)


def test_an_uncaught_timeout_that_work_has_followed_stays_stuck(story):
    async def version(order):
        try:
            await ship_in_time(order)
        finally:
            story.services.repair()
            await order.step("release")

    story.start(version)
    story.services.hangs.add("ship")
    with pytest.raises(TimeoutError) as raised:
        story.place()
    assert "further work has followed a timeout" in raised.value.__notes__[0]
    assert (story.done, story.ended) == (["release"], 0)


def test_a_timeout_hides_no_changed_path(story):
    def version(stops_quote):
        async def run(order):
            quote = asyncio.create_task(order.step("quote"))
            if stops_quote:
                await asyncio.sleep(0)
                quote.cancel()
            await asyncio.wait([quote])
            async with asyncio.timeout(0.01 if stops_quote else None):
                await order.step("ship")

        return run

    story.start(version(False))
    story.place_until("ship")
    story.deploy(version(True))
    with pytest.raises(PathChanged, match="'quote'"):
        story.resume()
    assert story.done == ["quote"]


def test_the_timeout_of_the_class_stores_nothing(together):
    async def version(order):
        await order.step("card")
        try:
            await order.step("ship")
        except asyncio.CancelledError:
            together.services.repair()
            await order.step("refund")

    together.start(version, timeout=0.1)
    together.services.hangs.add("ship")
    together.place()
    assert (together.done, together.ended) == (["card", "ship"], 1)


def test_a_lost_turn_stores_no_cancel(story):
    async def version(order):
        async def ship():
            try:
                await order.step("ship")
            except BaseException:
                story.services.repair()
                await order.step("refund")
                raise

        async def pay():
            await order.step("card")
            await order.step("mail")

        await asyncio.gather(ship(), pay())

    helper = story.start(version)
    story.services.hangs.add("ship")
    with helper.repeat_after("card"):
        story.place()
    assert sorted(story.done) == ["card", "mail", "ship"]


def test_a_patch_follows_the_waits_that_the_method_has_just_begun(story):
    async def version(order):
        card = asyncio.create_task(order.step("card"))
        await asyncio.sleep(0)
        if order.patched("check"):
            await order.step("check")
        await card
        await order.step("mail")

    async def old(order):
        await order.step("card")

    story.start(old)
    story.place_until("card")
    story.deploy(version)
    story.resume()
    assert story.done == ["card", "check", "mail"]

"""Forgotten awaits, leftover tasks, a failed `gather` and asyncio's timeouts change no outcome."""

import asyncio
import contextlib
import threading

import pytest

from coterie import GaveUp, InvalidRequest, Retry
from coterie.durable.call.branches import CallBranches
from coterie.durable.call.loop_timeouts import LoopTimeouts
from tests.unit.durable.stories import ASYNC, Courier, Declined, Story, stories

story = stories(*ASYNC, pytest.mark.ci)

FORGOTTEN = {
    "step": lambda order: order.node.step("charge", int),
    "sleep": lambda order: order.node.sleep("nap", 1),
    "wait_for": lambda order: order.node.wait_for("approval", bool, timeout=None),
    "ask": lambda order: order.node.actor_named("courier", Courier).ask(Courier.ship, "book"),
    "refuse_cancel": lambda order: order.node.refuse_cancel(),
}


@pytest.mark.parametrize("kind", FORGOTTEN)
def test_a_forgotten_await_commits_nothing(story, kind):
    async def version(order):
        FORGOTTEN[kind](order)
        await order.step("mail")

    story.start(version)
    with pytest.raises(InvalidRequest, match=f"has not awaited its {kind}"):
        story.place()
    assert story.ended == 0


def test_a_deliberate_error_skips_no_forgotten_undo(story):
    async def version(order):
        await order.step("charge")
        order.node.step("refund", int)
        raise Declined

    story.start(version)
    with pytest.raises(InvalidRequest, match=r"has not awaited its step\('refund'"):
        story.place()


def test_further_work_excuses_no_forgotten_undo(story):
    async def version(order):
        try:
            await order.step("ship")
        except Declined:
            order.node.step("refund", int)
            await order.step("mail")
            raise

    story.services.declines.add("ship")
    story.start(version)
    with pytest.raises(InvalidRequest, match=r"has not awaited its step\('refund'"):
        story.place()


def test_the_loser_of_a_race_excuses_no_forgotten_await(story):
    async def version(order):
        order.node.step("charge", int)
        tasks = [asyncio.create_task(order.step(name)) for name in ("quick", "slow")]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        tasks[1].cancel()

    story.services.hangs.add("slow")
    story.start(version)
    with pytest.raises(InvalidRequest, match=r"has not awaited its step\('charge'"):
        story.place()


def test_an_error_may_skip_a_step_that_the_method_has_prepared(story):
    async def version(order):
        async def deliver():
            mail = order.node.step("mail", int)
            await order.step("ship")
            await mail

        with contextlib.suppress(Declined):
            await deliver()
        await order.step("refund")
        raise Declined("sorry")

    story.services.declines.add("ship")
    story.start(version)
    with pytest.raises(Declined, match="sorry"):
        story.place()


@pytest.mark.parametrize("forgets_undo", [False, True])
def test_a_failed_step_excuses_only_the_steps_that_were_created_before_it_began(story, forgets_undo):
    async def version(order):
        charge, mail = (order.node.step(name, story.services.acall, name) for name in ("charge", "mail"))
        created.callback(mail.close)
        try:
            await charge
        except Declined:
            if forgets_undo:
                order.node.step("refund", int)
            raise
        await mail

    story.services.declines.add("charge")
    story.start(version)
    expected = pytest.raises(InvalidRequest, match=r"its step\('refund'") if forgets_undo else pytest.raises(Declined)
    with contextlib.ExitStack() as created, expected:
        story.place()
    assert story.tries["mail"] == 0


def test_a_cancelled_task_need_not_await_the_step_that_it_has_got(story):
    async def version(order):
        async def limited(step):
            async with semaphore:
                await step
                await asyncio.Event().wait()

        semaphore = asyncio.Semaphore(1)
        with contextlib.suppress(Declined):
            await asyncio.gather(order.step("charge"), *(limited(order.node.step(name, int)) for name in "ab"))
        await order.step("undo")

    story.services.declines.add("charge")
    story.start(version)
    story.place()
    assert (story.done, story.ended) == (["undo"], 1)


async def leave_a_task(order):
    async def work():
        await order.step("charge")
        await order.step("mail")

    order.tasks = asyncio.create_task(work()), asyncio.create_task(order.sleep("nap", "1h"))


def test_a_call_waits_for_the_steps_that_its_method_has_left(story):
    story.start(leave_a_task)
    story.place()
    assert (story.done, story.ended) == (["charge", "mail"], 1)


def test_a_step_that_refuses_after_the_method_has_returned_fails_the_call(story):
    story.services.declines.add("charge")
    story.start(leave_a_task)
    with pytest.raises(InvalidRequest, match=r"'charge' has failed after the method had returned.*loser of a race"):
        story.place()
    assert story.ended == 0


@pytest.mark.parametrize("depth", [1, 3])
def test_a_call_waits_for_each_step_that_a_left_task_begins_after_a_gather(story, depth):
    names = [f"mail {number}" for number in range(30)]

    async def version(order):
        async def nested(name, depth):
            await (asyncio.gather(nested(name, depth - 1)) if depth else order.step(name))

        async def work():
            for name in names:
                await nested(name, depth)

        order.task = asyncio.create_task(work())

    story.start(version)
    story.place()
    assert (story.done, story.ended) == (names, 1)


@pytest.mark.parametrize("sleeps", [False, True])
def test_a_left_task_that_has_caught_its_error_does_not_hold_the_call(story, sleeps):
    async def version(order):
        async def work():
            with contextlib.suppress(Declined):
                await order.step("charge")
            await (order.sleep("nap", "1h") if sleeps else asyncio.Event().wait())

        order.task = asyncio.create_task(work())

    story.services.declines.add("charge")
    story.start(version)
    story.place()
    assert story.ended == 1


def test_a_loser_that_keeps_failing_names_the_remedy_and_a_cancelled_one_delays_nothing(story):
    def race(cancels):
        async def version(order):
            tasks = [asyncio.create_task(order.step(name)) for name in ("quick", "down")]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if cancels:
                tasks[1].cancel()

        return version

    story.services.go_down("down")
    story.start(race(cancels=False))
    with pytest.raises(ConnectionError, match="loser of a race"):
        story.place()
    story.deploy(race(cancels=True))
    story.resume()
    assert (story.done, story.ended) == (["quick"], 1)


def booking(story):
    async def version(order):
        async def book() -> None:
            await has_failed.wait()
            story.done.append("hotel")

        async def hotel():
            await order.node.step("hotel", book)
            booked.append("hotel")
            await order.step("breakfast")

        has_failed = asyncio.Event()
        booked = []
        try:
            await asyncio.gather(hotel(), order.step("charge"), order.sleep("nap", "1m"), order.step("ship", attempts=1))
        except GaveUp:
            has_failed.set()
            await order.step("refund")
            await order.sleep("pause", "1h")
            await order.step(f"cancel {booked}")

    return version


def test_a_failed_gather_ends_its_running_steps_before_the_undo_and_tries_nothing_again(story):
    story.services.go_down("charge", "ship")
    helper = story.start(booking(story))
    story.place()
    assert story.done == ["hotel", "refund"]
    story.services.repair()
    helper.advance("1h")
    assert (story.done, story.ended) == (["hotel", "refund", "cancel ['hotel']"], 1)


def test_a_failed_gather_tries_nothing_after_the_method_has_returned(story):
    async def version(order):
        with contextlib.suppress(GaveUp):
            await asyncio.gather(order.step("charge"), order.step("ship", attempts=1))

    story.services.go_down("charge", "ship")
    story.start(version)
    story.place()
    assert (story.done, story.ended) == ([], 1)


def test_the_clean_up_of_an_orphan_outside_any_wait_is_replayed(story):
    async def version(order):
        async def hold():
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                await order.step("release")
                raise

        task = asyncio.create_task(hold())
        with contextlib.suppress(GaveUp):
            await asyncio.gather(task, order.step("ship", attempts=1))
        await order.step("refund")
        await asyncio.wait([task])
        await order.sleep("pause", "1h")

    story.services.go_down("ship")
    helper = story.start(version)
    story.place()
    helper.advance("1h")
    assert (sorted(story.done), story.ended) == (["refund", "release"], 1)


def test_a_method_may_await_the_tasks_of_its_failed_gather_again(story):
    async def version(order):
        async def hotel():
            await has_failed.wait()
            await order.step("hotel")

        has_failed = asyncio.Event()
        tasks = asyncio.create_task(hotel()), asyncio.create_task(order.step("ship", attempts=1))
        with contextlib.suppress(GaveUp):
            await asyncio.gather(*tasks)
        has_failed.set()
        await asyncio.gather(*tasks, return_exceptions=True)
        await order.step("undo")

    story.services.go_down("ship")
    story.start(version)
    story.place()
    assert story.done == ["hotel", "undo"]


def test_a_call_whose_orphans_have_outlasted_its_undo_continues(story, monkeypatch):
    story.services.go_down("ship")
    helper = story.start(booking(story))
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(CallBranches, "stop_orphans", lambda _: None)
        story.place()
    helper.advance("1h")
    assert (sorted(story.done), story.ended) == (["breakfast", "cancel ['hotel']", "charge", "hotel", "refund"], 1)


async def beside_a_task(charge, ship):
    payment = asyncio.create_task(charge)
    await ship
    await payment


async def until_first_exception(charge, ship):
    done, _ = await asyncio.wait([asyncio.create_task(charge), asyncio.create_task(ship)], return_when=asyncio.FIRST_EXCEPTION)
    await done.pop()


SHAPES = {
    "task": beside_a_task,
    "wait": until_first_exception,
    "nested gather": lambda charge, ship: asyncio.gather(asyncio.gather(charge), ship),
}


@pytest.mark.parametrize(("shape", "is_refund_stuck"), [*((each, False) for each in SHAPES), ("nested gather", True)])
def test_no_retry_of_a_charge_follows_its_refund(story, shape, is_refund_stuck):
    async def version(order):
        try:
            await SHAPES[shape](order.step("charge"), order.step("ship", attempts=1))
        except GaveUp:
            await order.step("refund")
            await order.step("mail")

    story.services.go_down("charge", "ship")
    story.start(version)
    if is_refund_stuck:
        story.place_until("refund")
        story.resume()
    else:
        story.place()
    assert (story.done, story.ended) == (["refund", "mail"], 1)


@pytest.mark.parametrize("how", ["await", "race", "event"])
def test_a_step_is_tried_again_if_the_method_needs_it_after_an_error(story, how):
    async def version(order):
        payment = asyncio.create_task(order.step("charge"))
        with contextlib.suppress(GaveUp):
            await order.step("gift", attempts=1)
        await order.step("mail")
        if how == "race":
            rival = asyncio.create_task(order.step("rival"))
            await asyncio.wait([payment, rival], return_when=asyncio.FIRST_COMPLETED)
            rival.cancel()
        elif how == "event":
            is_paid = asyncio.Event()
            payment.add_done_callback(lambda _: is_paid.set())
            await is_paid.wait()
        else:
            await payment

    story.services.go_down("charge", "gift")
    story.services.hangs.add("rival")
    story.start(version)
    story.place_until("mail")
    story.services.hangs.add("rival")
    story.resume()
    assert (story.done, story.ended) == (["charge", "mail"], 1)


def test_a_step_may_poll_for_the_work_of_a_task_after_an_unrelated_error(story):
    def poll() -> None:
        if "charge" not in story.done:
            raise Retry(after=1)

    async def version(order):
        payment = asyncio.create_task(order.step("charge"))
        with contextlib.suppress(GaveUp):
            await order.step("gift", attempts=1)
        await order.node.step("poll", poll)
        await payment

    story.services.go_down("charge", "gift")
    helper = story.start(version)
    with contextlib.suppress(ConnectionError):
        story.place()
    story.services.repair()
    helper.advance("1m")
    assert (story.done, story.ended) == (["charge"], 1)


def test_awaiting_a_cancelled_task_of_a_failed_gather_names_the_remedy(story):
    async def version(order):
        payment = asyncio.create_task(order.step("charge"))
        with contextlib.suppress(GaveUp):
            await asyncio.gather(payment, order.step("gift", attempts=1))
        await order.step("mail")
        await payment

    story.services.go_down("charge", "gift")
    story.start(version)
    with pytest.raises(InvalidRequest, match=r"asyncio\.gather.*return_exceptions=True"):
        story.place()


@pytest.mark.parametrize("follows_failed_group", [False, True])
@pytest.mark.parametrize("cause", ["error", "error after a step", "error of the block", "error and cancel", "race", "timeout"])
def test_only_an_error_lets_the_next_step_wait_for_the_thread_of_a_cancelled_one(story, cause, follows_failed_group):
    is_running = threading.Event()
    may_end = threading.Event()
    has_ended = threading.Event()

    def charge() -> None:
        is_running.set()
        may_end.wait(30)
        story.done.append("charge")
        has_ended.set()

    async def version(order):
        async def ship():
            try:
                await order.step("ship")
            finally:
                if cause == "error after a step":
                    await order.node.step("log", int)

        if follows_failed_group:
            with contextlib.suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(order.step("gift"))
        with contextlib.suppress(ExceptionGroup, TimeoutError):
            async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as group:
                payment = group.create_task(order.node.step("charge", charge))
                await order.node.step("start", lambda: is_running.wait(30) and None)
                if cause == "race":
                    payment.cancel()
                elif cause == "timeout":
                    limit.reschedule(0)
                elif cause == "error of the block":
                    raise Declined
                elif cause == "error and cancel":
                    with contextlib.suppress(Declined):
                        await ship()
                    payment.cancel()
                else:
                    group.create_task(ship())
        if cause.startswith("error"):
            asyncio.get_running_loop().call_later(0.1, may_end.set)  # A refund that isn't held back runs within this time.
        await order.step("refund")
        may_end.set()
        await asyncio.to_thread(has_ended.wait, 30)

    story.services.declines.update(["gift", "ship"])
    story.start(version)
    story.place()
    assert story.done == (["charge", "refund"] if cause.startswith("error") else ["refund", "charge"])


async def within_timeout(wait):
    async with asyncio.timeout(3600):
        await wait


LIMITS = {
    "timeout": within_timeout,
    "wait_for": lambda wait: asyncio.wait_for(wait, 3600),
    "wait": lambda wait: asyncio.wait([asyncio.create_task(wait)], timeout=3600),
    "gather": lambda wait: within_timeout(asyncio.gather(wait)),
}


@pytest.mark.parametrize("limit", LIMITS)
def test_a_wait_under_a_timeout_of_asyncio_is_refused(story, limit):
    story.start(lambda order: LIMITS[limit](order.wait_for("approval")))
    with pytest.raises(InvalidRequest, match="the wait_for 'approval' under one of asyncio's timeouts"):
        story.place()


def test_a_timeout_expires_around_a_step_that_has_raised_retry(story):
    async def limited() -> None:
        raise Retry(after="1h")

    async def version(order):
        try:
            await asyncio.wait_for(order.node.step("charge", limited), 0.2)
        except TimeoutError:
            await order.step("late")

    story.start(version)
    story.place()
    assert (story.done, story.ended) == (["late"], 1)


def test_a_timeout_beside_a_sleep_is_no_mistake(story):
    async def version(order):
        nap = asyncio.create_task(order.sleep("nap", "1h"))
        await within_timeout(order.step("charge"))
        await nap
        await order.sleep("pause", "1h")

    helper = story.start(version)
    story.place()
    helper.advance("2h")
    assert story.ended == 1


def test_a_call_that_already_waits_under_a_timeout_continues(story, monkeypatch):
    story.start(lambda order: within_timeout(order.wait_for("approval")))
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(LoopTimeouts, "limits", lambda *_: False)
        story.place()
    story.signal("approval", True)
    assert story.ended == 1


def test_a_timeout_that_has_fired_before_an_outcome_does_so_in_each_replay(story):
    decisions = []

    async def version(order):
        async def quote() -> None:
            await has_decided.wait()

        has_decided = asyncio.Event()
        quoting = asyncio.create_task(order.node.step("quote", quote))
        _, late = await asyncio.wait([quoting], timeout=0.05)
        decisions.append(bool(late))
        has_decided.set()
        await quoting
        await order.sleep("packing", "1h")

    helper = story.start(version)
    story.place()
    helper.advance("1h")
    assert (set(decisions), story.ended) == ({True}, 1)
    assert len(decisions) > 1


def test_the_timeout_of_a_class_is_no_mistake():
    with contextlib.ExitStack() as stack:
        story = Story(stack, is_async=True, is_alone=False, key="ada")
        helper = story.start(lambda order: order.sleep("nap", "1h"), timeout=600)
        story.place()
        helper.advance("1h")
        assert story.ended == 1

"""Calls sleep and wait for signals on a real node, outside their process."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from datetime import UTC, datetime, timedelta

import pytest

from coterie import CallCancelled, DeadlineExceeded, GaveUp, InvalidRequest, PayloadTooLarge, TooManyWaits
from coterie.durable.turns import wait_limits
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually
from tests.support.waiting_calls import World, order, result_of


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("waits"), request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


@pytest.fixture(params=["plain", "async"])
def world(request, node):
    return World(node, request.param == "async")


@pytest.fixture
def aworld(node):
    return World(node, is_async=True)


@pytest.mark.smoke
def test_a_waiting_call_leaves_its_process_and_continues_after_a_signal(world):
    world.start(order)
    reply = world.submit()
    world.wait_until_left()
    assert world.address().signal("approval", True) == "stored"
    assert reply.get() == "True"
    assert (world.done, world.runs["ada"]) == (["hold", "capture"], 2)
    assert world.address().signal("approval", True) == "too_late"
    assert world.address().signal("approval", True, message_id="other") == "unknown"


def test_a_cancel_lands_on_a_wait_even_after_other_signals(world):
    world.start(order)
    reply = world.submit()
    world.wait_until_left()
    assert world.address().signal("comment", "soon") == "stored"
    assert world.address().cancel() == "requested"
    assert reply.get() == "False"
    assert world.done == ["hold", "release"]


def test_a_signal_waits_for_a_message_behind_the_mailbox_and_does_not_begin_it(world):
    world.start(order)
    world.send()
    world.wait_until_left()
    second, third = (world.address().using(message_id=each) for each in ("second", "third"))
    second.tell(world.cls.run, "second")
    third.tell(world.cls.run, "third")
    assert [each.signal("approval", True) for each in (second, third, third)] == ["stored"] * 3
    assert second.cancel() == "removed"
    assert second.signal("approval", True) == "too_late"
    world.address().signal("approval", False)
    eventually(lambda: len(world.done) == 4)
    assert world.done == ["hold", "release", "hold", "capture"]


@pytest.mark.parametrize("each", ["key", None])
def test_an_unfit_value_leaves_its_message_stuck_until_another_one_replaces_it(world, each):
    async def story(call):
        await call.wait_for("go")
        return await call.wait_for("amount", int, timeout=0)

    world.start(story, each, backoff=60, max_backoff=60)
    address = world.address()
    reply = world.submit()
    eventually(address.waiting_for)
    assert [address.signal("amount", value) for value in ("much", 7)] == ["stored", "conflict"]
    address.signal("go", True)
    eventually(lambda: [wait.name for wait in address.waiting_for()] == ["amount"])
    assert "the value of the signal 'amount' doesn't fit" in world.status.last_error
    assert address.signal("amount", 7) == "stored"
    assert reply.get() == "7"


def test_an_actor_learns_whether_its_signal_is_a_repeat_or_a_conflict(world):
    async def story(call):
        if call.key == "ada":
            return await call.wait_for("end")
        return [str(await result_of(call.address("ada").signal("sizes", value))) for value in ({8, 0}, {1})]

    world.start(story)
    assert world.send().signal("sizes", {0, 8}) == "stored"
    assert world.submit("bob").get() == "['stored', 'conflict']"


def test_with_letters_the_first_value_that_fits_counts_and_the_others_are_reported(world, caplog):
    async def story(call):
        amount = await call.wait_for("amount", int)
        await call.step(f"pay {amount}")
        return await call.wait_for("end")

    world.start(story, unfit="letter")
    address = world.address()
    reply = world.submit()
    world.wait_until_left()
    assert address.signal("amount", "much") == "stored"
    eventually(lambda: "has dropped a value of the signal 'amount'" in caplog.text)
    world.wait_until_left(times=2)
    assert [address.signal("amount", value) for value in (7, 8)] == ["stored", "conflict"]
    eventually(lambda: world.done == ["pay 7"])
    assert [address.signal("amount", value) for value in (7, 9)] == ["stored", "conflict"]
    address.signal("end", True)
    assert reply.get() == "True"
    assert world.done == ["pay 7"]


def test_a_call_waits_again_after_a_timeout_and_its_time_moves(world):
    async def story(call):
        began = call.node.now()
        await call.sleep("pause", 0.05)
        assert await call.wait_for("approval", timeout=0.05) is None
        assert await call.wait_for("approval", timeout=timedelta(days=-1)) is None
        waited = call.node.now() - began
        await call.step("remind")
        assert call.node.now() - began == waited
        assert await call.wait_for("approval")
        assert await call.wait_for("approval", timeout=0) is None
        return waited >= timedelta(seconds=0.1)

    world.start(story)
    reply = world.submit()
    eventually(lambda: world.done == ["remind"])
    world.address().signal("approval", True)
    assert reply.get() == "True"


def test_the_node_decides_between_a_signal_and_a_timeout_without_a_worker(world):
    async def story(call):
        return await call.wait_for("approval", timeout=3 if call.key == "late" else "1h")

    world.start(story)
    operator = world.node.actor_operator(world.name)
    replies = {key: world.submit(key) for key in ("early", "late")}
    for key in replies:
        world.wait_until_left(key)
    operator.pause()
    assert world.address("early").signal("approval", True) == "stored"
    threading.Event().wait(3)  # The timeout runs on the node's clock.
    assert world.address("late").signal("approval", True) == "stored"
    operator.resume()
    assert {key: reply.get() for key, reply in replies.items()} == {"early": "True", "late": "None"}


def test_a_caller_leaves_with_its_callee_and_its_timeout_still_expires(world):
    async def story(call):
        if call.key == "callee":
            return await call.wait_for("go")
        try:
            return await call.ask("callee", **({"timeout": 4} if call.key == "hasty" else {}))
        except DeadlineExceeded as error:
            await call.step("give up")
            return error

    world.start(story)
    patient, hasty = world.submit("patient"), world.submit("hasty")
    world.wait_until_left("patient")
    world.wait_until_left("hasty")
    assert hasty.get().endswith(f"may still handle the message: a call of {world.name!r} waits for the signal 'go'")
    world.address("callee").signal("go", True)
    assert patient.get() == "True"
    assert world.runs["patient"] == 2


def test_a_cancelled_campaign_stops_its_batches(world):
    async def story(call):
        if call.key == "batch":
            try:
                await call.sleep("later", "1d")
            except CallCancelled:
                await call.step(f"stop after {await call.wait_for('reason', str)}")
            return None
        try:
            await call.ask("batch")
        except CallCancelled:
            batch = call.address("batch")
            answers = [await result_of(batch.cancel()), await result_of(batch.signal("reason", "a cancel"))]
            await call.wait_for("end")
            return " ".join(answers)

    world.start(story)
    reply = world.submit("campaign")
    world.wait_until_left("campaign")
    world.address("campaign").cancel()
    eventually(lambda: world.done == ["stop after a cancel"])
    world.address("campaign").signal("end", True)
    assert reply.get() == "requested stored"


def test_an_actor_signals_a_message_deep_in_a_mailbox(world):
    async def story(call):
        if call.key == "sender":
            return await result_of(call.address("ada").signal("go", True, message_id="299"))
        return await call.wait_for("go")

    world.start(story)
    for number in range(300):
        world.address().using(message_id=str(number)).tell(world.cls.run, "ada")
    assert world.submit("sender").get() == "stored"


def test_a_named_actor_stays_and_its_timeout_does_not_count_the_wait(aworld):
    async def story(call):
        await call.sleep("longer than the timeout", 1.5)
        return await call.wait_for("go")

    aworld.start(story, each=None, timeout=1)
    reply = aworld.submit()
    eventually(lambda: aworld.address().signal("go", True) == "stored")
    assert reply.get() == "True"
    assert aworld.runs["ada"] == 1


def test_a_call_that_waits_after_a_failure_is_not_stuck(world):
    failures = [ConnectionError("the bank is down")]

    def charge() -> None:
        if failures:
            raise failures.pop()

    async def story(call):
        await result_of(call.node.step("charge", charge))
        await call.step("charged")
        return await call.wait_for("go")

    world.start(story, backoff=0.01)
    world.send()
    eventually(lambda: world.done == ["charged"])
    eventually(lambda: world.status.stuck_keys == 0)
    assert "the bank is down" in world.status.last_error


def test_leaving_completes_no_wait_and_stopping_a_sleep_is_no_failure(aworld):
    seen = []

    async def story(call):
        approval = asyncio.create_task(call.wait_for("approval"))
        deadline = asyncio.create_task(call.sleep("deadline", "1d"))
        done, _ = await asyncio.wait([approval, deadline], return_when=asyncio.FIRST_COMPLETED)
        seen.append(approval in done and approval.result())
        deadline.cancel()
        await call.step("approved")
        await call.sleep("cooling off", "1d")

    aworld.start(story)
    reply = aworld.submit()
    aworld.wait_until_left()
    assert seen == []
    aworld.address().signal("approval", True)
    eventually(lambda: aworld.done == ["approved"])
    assert aworld.address().cancel() == "requested"
    with pytest.raises(CallCancelled):
        reply.get()
    assert set(seen) == {True}


def test_a_race_between_two_attempts_goes_to_the_earlier_outcome(aworld):
    async def story(call):
        tasks = [asyncio.create_task(call.wait_for(name, str)) for name in ("left", "right")]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return [each.result() for each in done]

    aworld.start(story)
    reply = aworld.submit()
    aworld.wait_until_left()
    operator = aworld.node.actor_operator(aworld.name)
    operator.pause()
    for name in ("right", "left"):
        aworld.address().signal(name, name)
    operator.resume()
    assert reply.get() == "['right']"


@pytest.mark.parametrize("worker", ["a task", "the method", "after a failed wait", "beside a callback", "before a gather", "in a group"])
def test_a_coroutine_stays_while_a_branch_works_outside_its_waits(aworld, worker):
    async def work(call):
        await asyncio.sleep(0.5)
        working_runs.append(aworld.runs["ada"])
        await call.step("request")

    async def fail():
        raise LookupError

    async def story(call):
        if worker == "a task":
            task = asyncio.create_task(work(call))
            return await call.wait_for("go") and not await task
        if worker == "in a group":
            async with asyncio.TaskGroup() as group:
                waiting = group.create_task(call.wait_for("go"))
                await work(call)
            return waiting.result()
        waiting = asyncio.create_task(call.wait_for("go"))
        if worker == "beside a callback":
            waiting.add_done_callback(set().discard)
            waiting.add_done_callback(asyncio.current_task().cancel)
        if worker == "after a failed wait":  # Unlike a failed gather, this leaves the other task alive.
            done, _ = await asyncio.wait([waiting, asyncio.create_task(fail())], return_when=asyncio.FIRST_EXCEPTION)
            assert isinstance(done.pop().exception(), LookupError)
        later = asyncio.gather(waiting) if worker == "before a gather" else waiting
        await work(call)
        waiting.remove_done_callback(asyncio.current_task().cancel)
        await later
        return waiting.result()

    working_runs = []
    aworld.start(story)
    reply = aworld.submit()
    eventually(lambda: aworld.done == ["request"])
    assert working_runs[0] == 1
    aworld.wait_until_left()
    aworld.address().signal("go", True)
    assert reply.get() == "True"


def test_a_call_waits_again_for_a_name_whose_task_it_has_just_cancelled(aworld):
    async def story(call):
        approval = asyncio.create_task(call.wait_for("approval"))
        await asyncio.wait([approval, asyncio.create_task(call.sleep("patience", 0))], return_when=asyncio.FIRST_COMPLETED)
        approval.cancel()
        return await call.wait_for("approval")

    aworld.start(story)
    reply = aworld.submit()
    aworld.wait_until_left()
    aworld.address().signal("approval", True)
    assert reply.get() == "True"


def test_a_wait_ends_at_a_given_moment_however_late_it_begins(world):
    async def story(call):
        await call.wait_for("start")
        await call.sleep("past", moment - timedelta(days=2))
        await call.wait_for("go", timeout=moment)

    moment = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    world.start(story)
    address = world.send()
    world.wait_until_left()
    address.signal("start", True)
    (wait,) = eventually(lambda: [each for each in address.waiting_for() if each.name == "go"])
    assert wait.until == moment


def test_give_up_after_limits_a_wait_for(world):
    async def story(call):
        await result_of(call.node.using(give_up_after=1.5).wait_for("go", bool, timeout=None))

    world.start(story)
    with pytest.raises(GaveUp, match="the wait_for 'go' has not succeeded within its give_up_after"):
        world.submit().get()


def test_the_limit_of_waits_is_a_deliberate_error_that_leaves_room_for_the_undo(world, monkeypatch):
    monkeypatch.setattr(wait_limits, "MAX_ASKS", 10)

    async def story(call):
        polls = undone = 0
        with contextlib.suppress(TooManyWaits):
            while True:
                await call.sleep("poll", 0)
                polls += 1
        await call.wait_for("go")
        with contextlib.suppress(TooManyWaits):
            while True:
                await call.sleep("undo", 0)
                undone += 1
        return polls, undone

    world.start(story)
    reply = world.submit()
    world.wait_until_left()
    world.address().signal("go", True)
    assert reply.get() == "(10, 99)"


@pytest.mark.parametrize("way", ["gather", "group"])
def test_branches_beyond_the_limit_leave_room_for_an_undo_that_no_cancel_stops(aworld, monkeypatch, way):
    monkeypatch.setattr(wait_limits, "MAX_ASKS", 200)

    async def story(call):
        sleeps = [call.sleep(str(number), "1d") for number in range(350)]
        try:
            if way == "gather":
                await asyncio.gather(*sleeps)
            async with asyncio.TaskGroup() as group:
                for each in sleeps:
                    group.create_task(each)
        except* TooManyWaits:
            call.node.allow_cancel()
            await call.step("refund")
            await call.wait_for("go")
            await call.step("apologize")

    aworld.start(story)
    reply = aworld.submit()
    eventually(lambda: aworld.done == ["refund"])
    aworld.wait_until_left()
    assert aworld.address().cancel() == "too_late"
    aworld.address().signal("go", True)
    assert (reply.get(), aworld.done) == ("None", ["refund", "apologize"])


def test_signals_beyond_their_limits_are_refused(aworld):
    aworld.start(order)
    address = aworld.send()
    with pytest.raises(InvalidRequest, match="send a value such as True"):
        address.signal("approval", None)
    with pytest.raises(PayloadTooLarge, match="the limit is 65,536"):
        address.signal("approval", "x" * 70_000)
    with pytest.raises(InvalidRequest, match="signal has no message_id"):
        aworld.node.actor_named(aworld.name, key="ada").signal("approval", True)
    assert {address.signal(f"note {number}", "x" * 65_000) for number in range(16)} == {"stored"}
    with pytest.raises(InvalidRequest, match="the limit is 1,048,576"):
        address.signal("note", "x" * 65_000)


def test_a_class_without_strict_waits_like_any_other(world):
    world.start(order, strict=False)
    reply = world.submit()
    world.wait_until_left()
    world.address().signal("approval", True)
    assert (reply.get(), world.done) == ("True", ["hold", "capture"])

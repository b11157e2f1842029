"""Each attempt meets the failures on which an earlier one has acted."""

import asyncio
import threading
import traceback

import pytest

from coterie import DeadlineExceeded, GaveUp, HandlerFailed
from tests.support.scenes import KEYS, Account, failing
from tests.support.waiting import TIMEOUT


class NoCourier(HandlerFailed):
    pass


@pytest.mark.smoke
@KEYS
def test_a_step_gives_up_before_its_pause_ends_and_stays_failed_in_a_requeue(scene, key):
    def script(actor):
        try:
            return actor.node.using(give_up_after="2s").step("ship", ship)
        except Exception as error:
            seen.append(error)
            if len(seen) == 1:
                raise
            return "refunded"

    ship = failing(*[ConnectionError("no route")] * 100)
    seen = []
    scene.start(script, key, backoff="1h")
    scene.tell()
    scene.requeue()
    assert (scene.results(), list(map(type, seen))) == (["refunded"], [GaveUp, GaveUp])
    assert str(seen[0]) == str(seen[1]) and str(seen[0]).endswith("ConnectionError: no route")


def test_a_step_is_retried_before_it_gives_up_although_the_pause_is_longer(scene):
    ship = failing(ConnectionError())
    scene.start(lambda actor: actor.node.using(give_up_after="15s").step("ship", ship), backoff="1h")
    assert (scene.ask(), ship.calls) == ("done", 2)


def test_giving_up_interrupts_a_coroutine_for_good(scene):
    async def ship():
        parcels.append("begun")
        await asyncio.sleep(3600)

    async def script(actor):
        try:
            await actor.node.using(give_up_after=1).step("ship", ship)
        except GaveUp:
            await actor.node.step("refund", refund)
        return bug()

    parcels = []
    refund = failing(ConnectionError())
    bug = failing(KeyError())
    scene.start(script)
    assert (scene.ask(), parcels, refund.calls, bug.calls) == ("done", ["begun"], 2, 2)


@pytest.mark.parametrize("option", ["timeout", "give_up_after"])
@KEYS
def test_a_late_answer_does_not_undo_a_refund(scene, key, option):
    def refund():
        if not refunded.is_set():
            refunded.set()
            scene.cluster.actor_named(f"bank of {scene.name}", Account, key="a").ask(Account.add, 0)
            raise ConnectionError("the answer was lost")

    def script(actor):
        try:
            return scene.account(actor, "a").using(**{option: 0.2}).ask(Account.add, 5)
        except (DeadlineExceeded, GaveUp) as error:
            actor.node.step("refund", refund)
            return type(error).__name__

    refunded = threading.Event()
    scene.open_bank(lambda account: refunded.wait(TIMEOUT))
    scene.start(script, key)
    assert scene.ask() == ("DeadlineExceeded" if option == "timeout" else "GaveUp")


def test_each_deliberate_error_of_a_loop_replays_with_its_traceback(scene):
    def script(actor):
        texts = []
        for _ in range(2):
            try:
                actor.node.step("ship", ship)
            except NoCourier as error:
                texts.append(str(error))
                traces.append(traceback.format_exc())
        return [*texts, actor.node.step("refund", refund)]

    ship = failing(NoCourier("first"), NoCourier("second"))
    refund = failing(ConnectionError())
    traces = []
    scene.start(script)
    assert (scene.ask(), ship.calls) == ("['first', 'second', 'done']", 2)
    assert ["in service" in each for each in traces] == [True] * 4


def test_a_failure_stays_although_the_method_raises_its_own_error_for_it(scene):
    def script(actor):
        try:
            return actor.node.step("ship", ship)
        except NoCourier:
            actor.node.step("alert", alert)
        return f"{bug()} without a courier"

    ship = failing(NoCourier())
    alert = failing()
    bug = failing(RuntimeError())
    scene.start(script)
    assert (scene.ask(), ship.calls, alert.calls) == ("done without a courier", 1, 1)


def test_a_step_that_a_callees_refusal_has_cancelled_stays_so_despite_a_bug_after_the_refund(scene):
    async def charge():
        books.append("charge")
        is_charging.set()
        await asyncio.sleep(3600)

    def refuse(account):
        is_charging.wait(TIMEOUT)
        raise NoCourier

    async def script(actor):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(actor.node.step("charge", charge))
                await asyncio.sleep(0.2)  # gives a wrongly repeated charge a lead over the stored refusal
                await scene.account(actor, "a").ask(Account.add, 5)
        except* NoCourier:
            await actor.node.step("refund", lambda: books.append("refund"))
        return bug()

    books = []
    is_charging = threading.Event()
    bug = failing(KeyError(), KeyError())
    scene.open_bank(refuse)
    scene.start(script)
    assert (scene.ask(), books) == ("done", ["charge", "refund"])


def test_a_replayed_cancellation_leaves_time_for_the_refund(scene):
    async def script(actor):
        try:
            async with asyncio.timeout(1):
                await actor.node.step("ship", asyncio.sleep, 3600)
        except TimeoutError:
            return await actor.node.step("refund", asyncio.sleep, 1, "refunded")

    scene.start(script, timeout=1.9)
    assert scene.ask() == "refunded"


def test_a_replayed_timer_around_two_steps_leaves_time_for_the_refund(scene):
    async def script(actor):
        try:
            async with asyncio.timeout(2):
                await actor.node.step("reserve", asyncio.sleep, 1.5)
                await actor.node.step("ship", asyncio.sleep, 3600)
        except TimeoutError:
            return await actor.node.step("refund", asyncio.sleep, 2, "refunded")

    scene.start(script, timeout=3)
    assert scene.ask() == "refunded"


@pytest.mark.parametrize(("value", "remedy"), [(0, "above zero"), ("soon", "'soon'")])
def test_a_wrong_use_of_give_up_after_runs_nothing(scene, value, remedy):
    ship = failing()
    scene.start(lambda actor: actor.node.using(give_up_after=value).step("ship", ship))
    with pytest.raises(HandlerFailed, match=remedy):
        scene.ask()
    assert ship.calls == 0

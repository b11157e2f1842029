"""A class without `strict` reports its guesses, and gives true answers and advice."""

import asyncio
import contextlib
import threading
from dataclasses import dataclass

import pytest

from coterie import CallCancelled, DeadlineExceeded, UndecodablePayload
from tests.support.scenes import KEYS, Account, Scene
from tests.support.waiting import TIMEOUT, eventually

FINISH = {"finish": True, "backoff": 0.01}


@pytest.fixture
def scene(cluster, run, request):
    return Scene(cluster, run, request.node.name.replace("[", "-").rstrip("]"))


def warnings_of(scene):
    return [each for each in scene.cluster.status().warnings if repr(scene.name) in each]


def test_a_cancel_is_too_late_once_work_has_followed_a_lost_race(scene):
    async def cool_off():
        is_waiting.set()
        await asyncio.to_thread(may_end.wait, TIMEOUT)

    async def script(actor):
        quotes = [asyncio.create_task(actor.node.step(f"quote {took}", asyncio.sleep, took)) for took in (0, 3600)]
        _, (loser,) = await asyncio.wait(quotes, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await actor.node.step("cool off", cool_off)
        return "paid"

    is_waiting = threading.Event()
    may_end = threading.Event()
    scene.start(script, **FINISH)
    scene.address.using(message_id="order").tell(scene.cls.play)
    assert is_waiting.wait(TIMEOUT)
    answer = scene.address.cancel(message_id="order")
    may_end.set()
    assert (answer, scene.results()) == ("too_late", ["paid"])


@pytest.mark.parametrize("failure", ["cancelled", "timed out"])
def test_a_cancel_lands_beside_a_failure_that_no_work_has_followed(scene, failure):
    async def script(actor):
        async def cool_off():
            is_running.set()
            await asyncio.Event().wait()

        is_running = asyncio.Event()
        cooling = asyncio.create_task(actor.node.step("cool off", cool_off))
        await is_running.wait()
        with contextlib.suppress(TimeoutError, DeadlineExceeded):
            async with asyncio.timeout(0.05 if failure == "cancelled" else None):
                await scene.account(actor, "ada").using(timeout=0.05 if failure == "timed out" else None).ask(Account.add, 1)
        has_failed.set()
        try:
            await cooling
        except CallCancelled:
            return "cancelled"

    has_failed = threading.Event()
    may_answer = threading.Event()
    scene.open_bank(lambda actor: may_answer.wait(TIMEOUT))
    scene.start(script, **FINISH, grace=0.1)
    scene.address.using(message_id="order").tell(scene.cls.play)
    assert has_failed.wait(TIMEOUT)
    answer = scene.address.cancel(message_id="order")
    may_answer.set()
    assert (answer, scene.results()) == ("requested", ["cancelled"])


@pytest.mark.parametrize("options", [FINISH, {"retries": 1, "backoff": 0.01}], ids=["finish", "retries"])
def test_a_retry_that_leaves_out_a_step_without_a_result_is_reported(scene, options):
    def charge(provider):
        if provider == "first":
            raise TimeoutError("the answer is lost")

    def script(actor):
        provider = next(providers)
        actor.node.step(f"charge at {provider}", charge, provider)

    providers = iter(["first", "second"])
    scene.start(script, **options)
    scene.tell()
    (warning,) = eventually(lambda: warnings_of(scene) if scene.results() else None)
    assert "may have repeated an effect" in warning and "'charge at first'" in warning and "strict=True" in warning
    assert [each["key"] for each in scene.cluster.actor_operator(scene.name).history(warned=True)["records"]] == ["k"]


def test_the_error_for_a_renamed_result_names_the_remedy(scene):
    @dataclass
    class Charge:
        id: str

    @dataclass
    class Receipt:
        id: str

    def script(actor):
        cls = next(classes)
        try:
            actor.node.step_as(cls, "charge", cls, "17")
        except UndecodablePayload as error:
            return error
        raise ConnectionError

    classes = iter([Charge, Receipt])
    scene.start(script, **FINISH)
    scene.tell()
    assert "__former_names__" in scene.results()[0]


@KEYS
@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
def test_stops_that_cut_a_step_off_count_as_no_crashes(scene, key, is_async):
    def sleep():
        runs.release()
        may_end.wait(TIMEOUT)

    def plain(actor):
        actor.node.step("sleep", sleep)
        return "done"

    async def awaiting(actor):
        await actor.node.step("sleep", sleep)
        return "done"

    def start():
        return scene.start(awaiting if is_async else plain, key, retries=0, grace=0.05)

    runs = threading.Semaphore(0)
    may_end = threading.Event()
    process = start()
    # After three crashes, only one of two keys could run at a time.
    addresses = [scene.cluster.actor_named(scene.name, scene.cls, key=each) for each in ([key, "other"] if key else [None])]
    for address in addresses:
        address.tell(scene.cls.play)
    try:
        for stops in range(7):
            if stops:
                process.stop()
                process = start()
            assert all(runs.acquire(timeout=TIMEOUT / 2) for _ in addresses), warnings_of(scene)
        assert warnings_of(scene) == []
    finally:
        may_end.set()
    assert [eventually(lambda each=each: each.state().results) for each in addresses] == [["done"]] * len(addresses)

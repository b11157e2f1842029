"""A method never sees an unexpected error, and meets again each failure that it has acted on."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

from coterie import CallCancelled, ClusterActor, DeadlineExceeded, GaveUp, InvalidRequest, UndecodablePayload
from coterie.testing import LocalActor, LocalActors
from tests.unit.durable.stories import ALL, ASYNC, MIXED, TOGETHER, Declined, Services, result_of, stories

story = stories(*MIXED, mark=pytest.mark.ci)
any_story = stories(*ALL, mark=pytest.mark.ci)
async_story = stories(*ASYNC, mark=pytest.mark.ci)
asking_story = stories(*TOGETHER, mark=pytest.mark.ci)


def notes_of(raised):
    return " ".join(raised.value.__notes__)


async def falls_back(order):
    await order.step("reserve")
    try:
        await order.step("card")
    except Exception:  # noqa: BLE001 - The story is about this habit.
        await order.step("invoice")
    await order.step("ship")


def pays(**limits):
    async def version(order):
        await order.step("reserve")
        try:
            await order.step("card", **limits)
        except GaveUp, CallCancelled:
            await order.step("void")
        await order.step("mail")

    return version


def ships(**options):
    async def version(order):
        await order.step("card")
        try:
            await order.ask("parcel", **options)
        except (DeadlineExceeded, GaveUp, CallCancelled, Declined) as error:
            await order.step(f"refund {type(error).__name__}")
        await order.step("mail")

    return version


# -- steps ----------------------------------------------------------------------------------------------------------------------


def test_a_fallback_never_sees_an_unexpected_error(any_story):
    any_story.start(falls_back)
    any_story.services.failures["card"] = 3
    any_story.place()
    assert (any_story.done, any_story.tries["card"], any_story.ended) == (["reserve", "card", "ship"], 4, 1)
    # A coroutine retries in place, and a plain method leaves its thread for each pause.
    assert any_story.runs == (2 if any_story.is_async else 4)


def test_a_step_that_keeps_failing_is_stuck_after_ten_tries(any_story):
    helper = any_story.start(falls_back)
    any_story.services.go_down("card")
    with pytest.raises(ConnectionError) as raised:
        any_story.place()
    assert (any_story.done, any_story.tries["card"], any_story.ended) == (["reserve"], 10, 0)
    assert all(each in notes_of(raised) for each in ("is stuck", "'card' is retried for ever", "attempts", "give_up_after"))

    with pytest.raises(ConnectionError):
        helper.advance("30d")
    assert any_story.tries["card"] == 20
    any_story.services.repair()
    any_story.resume()
    assert (any_story.done, any_story.ended) == (["reserve", "card", "ship"], 1)


def test_a_method_that_swallows_the_end_of_its_attempt_begins_nothing(story):
    async def swallows(order):
        with contextlib.suppress(BaseException):
            await order.step("card")
        with contextlib.suppress(BaseException):
            await order.step("ship")

    story.start(swallows)
    story.place_until("card")
    assert (story.done, story.ended) == ([], 0)
    story.resume()
    assert (story.done, story.ended) == (["card", "ship"], 1)


def test_other_branches_continue_while_a_step_fails(async_story):
    async def version(order):
        async def pack():
            await order.step("pick")
            await asyncio.sleep(0.01)
            await order.step("pack")

        await asyncio.gather(order.step("card"), pack())

    async_story.start(version)
    async_story.place_until("card")
    assert (async_story.done, async_story.runs) == (["pick", "pack"], 1)
    async_story.resume()
    assert async_story.done == ["pick", "pack", "card"]


def test_the_threads_of_a_plain_method_retry_in_place():
    services = Services()
    has_begun = threading.Event()
    is_paid = threading.Event()

    def pack() -> None:
        has_begun.set()
        assert is_paid.wait(30)

    class Threaded(ClusterActor[int]):
        def place(self) -> None:
            with ThreadPoolExecutor() as pool:
                packed = pool.submit(copy_context().run, self.node.step, "pack", pack)
                assert has_begun.wait(30)
                self.node.step("card", services.call, "card")
                is_paid.set()
                packed.result()
            self.state = self.record.attempt

    services.failures["card"] = 3
    with LocalActor(Threaded) as order:
        order.tell(Threaded.place)
        assert (services.done, order.state) == (["card"], 1)


@pytest.mark.parametrize(("failures", "done"), [(2, "card"), (3, "void")])
def test_a_step_gives_up_after_its_attempts(story, failures, done):
    story.start(pays(attempts=3))
    story.services.failures["card"] = failures
    story.place()
    assert (story.done, story.tries["card"]) == (["reserve", done, "mail"], 3)


def test_attempts_are_counted_across_processes(story):
    story.start(pays(attempts=13))
    story.place_until("card")
    story.services.go_down("card")
    story.deploy(pays(attempts=13))
    story.resume()
    assert (story.done, story.tries["card"]) == (["reserve", "void", "mail"], 13)


def test_a_try_that_a_crash_has_cut_off_uses_no_attempt(async_story):
    async def version(order):
        async def pack():
            await order.step("pick")
            async_story.services.repair()
            await order.step("pack")

        await asyncio.gather(order.step("card", attempts=1), pack())

    helper = async_story.start(version)
    async_story.services.hangs.add("card")
    with helper.repeat_after("pick"):
        async_story.place()
    assert (sorted(async_story.done), async_story.tries["card"]) == (["card", "pack", "pick"], 2)


def test_a_step_gives_up_at_its_time_and_not_before(any_story):
    helper = any_story.start(pays(give_up_after="10s"))
    any_story.services.go_down("card")
    with pytest.raises(ConnectionError):
        any_story.place()
    with pytest.raises(ConnectionError):
        helper.advance(9.99)
    assert any_story.done == ["reserve"]
    helper.advance(0.01)
    assert any_story.done == ["reserve", "void", "mail"]


def test_a_coroutine_that_hangs_gives_up_in_real_time(async_story):
    async_story.start(pays(give_up_after=0.01))
    async_story.services.hangs.add("card")
    async_story.place()
    assert async_story.done == ["reserve", "void", "mail"]


def test_a_step_that_has_given_up_never_runs_again(story):
    story.start(pays(attempts=1))
    story.services.go_down("card")
    story.place_until("mail")
    story.resume()
    assert (story.done, story.tries["card"]) == (["reserve", "void", "mail"], 1)


def test_a_deliberate_error_that_work_has_followed_comes_again(story):
    story.start(falls_back)
    story.services.declines.add("card")
    story.place_until("ship")
    story.resume()
    assert (story.done, story.tries["card"]) == (["reserve", "invoice", "ship"], 1)


def test_an_uncaught_deliberate_error_ends_the_message(story):
    story.start(falls_back)
    story.services.declines.add("ship")
    with pytest.raises(Declined):
        story.place()
    story.resume()
    assert (story.done, story.tries["ship"], story.ended) == (["reserve", "card"], 1, 0)


@pytest.mark.parametrize("point", ["reserve", "card", "ship"])
def test_a_repeat_runs_no_step_twice(any_story, point):
    with any_story.start(falls_back).repeat_after(point):
        any_story.place()
    assert (any_story.done, any_story.runs, any_story.ended) == (["reserve", "card", "ship"], 2, 1)


# -- results that don't fit -----------------------------------------------------------------------------------------------------


def labels(story, hint, label):
    def print_label():
        story.services.call("label")
        return label

    async def version(order):
        try:
            await result_of(order.node.step_as(hint, "label", print_label))
        except Exception:  # noqa: BLE001 - The story is about this habit.
            await order.step("refund")
        await order.step("ship")

    return version


def test_a_result_that_cannot_be_stored_waits_for_the_operator(story):
    story.start(labels(story, str, object()))
    with pytest.raises(InvalidRequest, match="can't be stored") as raised:
        story.place()
    assert "coterie actors retry" in notes_of(raised)
    with pytest.raises(InvalidRequest, match="can't be stored"):
        story.resume()
    assert story.done == ["label"]

    story.deploy(labels(story, str, "L-1"))
    story.resume()
    assert story.done == ["label", "label", "ship"]


def test_a_result_that_cannot_be_decoded_is_hidden_from_the_method(story):
    story.start(labels(story, str, "L-1"))
    story.place_until("ship")
    story.deploy(labels(story, int, 1))
    with pytest.raises(UndecodablePayload, match="the step 'label' has run"):
        story.resume()
    assert story.done == ["label"]

    story.deploy(labels(story, int | str, 1))
    story.resume()
    assert story.done == ["label", "ship"]


# -- asks -----------------------------------------------------------------------------------------------------------------------


def test_a_failed_callee_is_asked_again(asking_story):
    asking_story.start(ships())
    asking_story.services.failures["parcel"] = 3
    asking_story.place()
    assert (asking_story.done, asking_story.tries["parcel"]) == (["card", "parcel", "mail"], 4)


@pytest.mark.parametrize("has_step", [False, True], ids=["failing", "stuck"])
def test_a_caller_waits_for_its_callee(asking_story, has_step):
    asking_story.start(ships(), has_step)
    asking_story.services.go_down("parcel")
    with pytest.raises(Exception, match="parcel is down"):
        asking_story.place()
    assert (asking_story.done, asking_story.tries["parcel"]) == (["card"], 10)
    asking_story.services.repair()
    asking_story.resume()
    assert (asking_story.done, asking_story.ended) == (["card", "parcel", "mail"], 1)


def test_a_callee_that_refuses_is_not_asked_again(asking_story):
    asking_story.start(ships())
    asking_story.services.declines.add("parcel")
    asking_story.place_until("mail")
    asking_story.resume()
    assert (asking_story.done, asking_story.tries["parcel"]) == (["card", "refund Declined", "mail"], 1)


def test_an_ask_gives_up(asking_story):
    helper = asking_story.start(ships(give_up_after="1h", timeout="2h"), courier_has_step=False)
    asking_story.services.go_down("parcel")
    with pytest.raises(Exception, match="parcel is down"):
        asking_story.place()
    helper.advance("1h")
    assert asking_story.done == ["card", "refund GaveUp", "mail"]


def test_an_ask_of_a_failing_callee_times_out_for_good(asking_story):
    asking_story.start(ships(timeout="1h"), courier_has_step=False)
    asking_story.services.go_down("parcel")
    asking_story.place_until("mail")
    asking_story.resume()
    assert asking_story.done == ["card", "refund DeadlineExceeded", "mail"]


def test_an_ask_of_a_stuck_callee_times_out_and_the_callee_continues(asking_story):
    asking_story.start(ships(timeout="1h"))
    asking_story.place_until("parcel")
    assert (asking_story.done, asking_story.ended) == (["card", "refund DeadlineExceeded", "mail"], 1)
    asking_story.resume()
    assert asking_story.done[3:] == ["parcel"]


def test_a_repeat_asks_no_callee_twice(asking_story):
    with asking_story.start(ships()).repeat_after(3):
        asking_story.place()
    assert (asking_story.done, asking_story.runs) == (["card", "parcel", "mail"], 2)


# -- cancelling -----------------------------------------------------------------------------------------------------------------


def test_a_cancel_lands_once_even_if_the_message_runs_again(any_story):
    helper = any_story.start(pays())
    with helper.cancel_after("reserve"), helper.repeat_after("void"):
        any_story.place()
    assert (any_story.done, any_story.tries["card"], any_story.runs) == (["reserve", "void", "mail"], 0, 2)


def test_a_cancel_ends_a_stuck_step(story):
    story.start(pays())
    story.place_until("card")
    assert story.cancel() == "requested"
    assert story.done == ["reserve", "void", "mail"]


def test_a_cancel_ends_the_wait_for_a_stuck_callee(asking_story):
    asking_story.start(ships())
    asking_story.place_until("parcel")
    assert asking_story.cancel() == "requested"
    assert [each for each in asking_story.done if each != "parcel"] == ["card", "refund CallCancelled", "mail"]


def test_a_cancel_is_too_late_after_a_failure(story):
    story.start(pays(attempts=1))
    story.services.go_down("card")
    story.place_until("void")
    assert story.cancel() == "too_late"
    story.resume()
    assert story.done == ["reserve", "void", "mail"]


# -- bad arguments --------------------------------------------------------------------------------------------------------------


class Careless(ClusterActor[int]):
    def limit(self, attempts: bool | int | float | str) -> None:
        self.node.using(attempts=attempts)

    def patch(self, name: str | int, retired: bool | int) -> None:
        self.node.patched(name, retired=retired)

    def patch_in_step(self) -> None:
        self.node.using(attempts=1).step("check", self.node.patched, "new")


@pytest.mark.parametrize("attempts", [0, -1, 1.5, True, "3"])
def test_attempts_must_be_a_whole_number_from_one(attempts):
    with LocalActor(Careless) as actor, pytest.raises(InvalidRequest, match="a whole number of at least 1"):
        actor.ask(Careless.limit, attempts)


@pytest.mark.parametrize(("name", "retired", "text"), [("", False, "name of a patch"), (1, False, "name of a patch"), ("a", 1, "retired")])
def test_patched_checks_its_arguments(name, retired, text):
    with LocalActor(Careless) as actor, pytest.raises(InvalidRequest, match=text):
        actor.ask(Careless.patch, name, retired)


def test_patched_needs_the_method_of_a_message():
    class Early(ClusterActor[int]):
        def on_start(self) -> None:
            self.node.patched("new")

    with pytest.raises(InvalidRequest, match=r"self\.node\.patched"):
        LocalActor(Early)
    with LocalActor(Careless) as actor, pytest.raises(GaveUp, match="the step 'check' uses"):
        actor.ask(Careless.patch_in_step)


def test_the_helpers_check_their_arguments():
    with pytest.raises(InvalidRequest, match="strict=1"):
        LocalActor(Careless, strict=1)
    with LocalActor(Careless) as actor, LocalActors() as actors:
        actors.register(Careless, name="careless")
        for deploy, options in ((actor.deploy, {}), (actors.deploy, {"name": "careless"})):
            with pytest.raises(InvalidRequest, match="strict"):
                deploy(Careless, strict="yes", **options)
            with pytest.raises(InvalidRequest, match="actor"):
                deploy(int, **options)
        with pytest.raises(InvalidRequest, match="call register"):
            actors.deploy(Careless, name="unknown")
        actor.ask(Careless.limit, 1)
        actors.actor_named("careless", Careless).ask(Careless.limit, 1)

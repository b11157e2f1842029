"""A retry stays in the branch that its tasks have chosen."""

import asyncio
import contextlib

import pytest

from coterie import AsyncClusterActor, GaveUp, HandlerFailed
from coterie.testing import LocalActor, LocalActors


class SoldOut(HandlerFailed):
    pass


class Order(AsyncClusterActor[None]):
    def __init__(self, script):
        super().__init__()
        self._script = script

    async def play(self) -> object:
        return await self._script(self.node)


def play(script, **options):
    with LocalActor(Order, args=(script,), key="17", **options) as order:
        return order.ask(Order.play)


def failing_once(effects, name):
    """Return a service that has its effect each time, but loses its first answer."""

    async def service():
        effects.append(name)
        if effects.count(name) == 1:
            raise ConnectionError

    return service


async def hang():
    await asyncio.Event().wait()


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
    return task.result()


WRAPPERS = pytest.mark.parametrize(
    "wrap",
    [lambda work: work, lambda work: asyncio.wait_for(work, 3600), lambda work: in_group(in_group(work))],
    ids=["bare", "wait_for", "groups"],
)


@WRAPPERS
@pytest.mark.parametrize("cleans_up", [False, True])
def test_a_step_whose_task_is_cancelled_before_a_refund_does_not_run_again(wrap, cleans_up):
    async def script(node):
        async def ship():
            if effects:
                return effects.append("ship")
            has_begun.set()
            try:
                await hang()
            finally:
                while cleans_up and not effects:
                    await asyncio.sleep(0)

        has_begun = asyncio.Event()
        shipping = asyncio.create_task(wrap(node.step("ship", ship)))
        # The first attempt gives up as soon as the step runs. A retry needs a time limit, since its step must not run.
        done, _ = await asyncio.wait([shipping], timeout=0.1) if effects else (not await has_begun.wait(), None)
        if done:
            return "shipped"
        shipping.cancel()
        await node.step("refund", effects.append, "refund")
        await failing_once(effects, "mail")()  # Outside a step, the error fails the attempt.
        return "refunded"

    effects = []
    assert (play(script), effects) == ("refunded", ["refund", "mail", "mail"])


def test_a_step_that_fails_at_once_keeps_no_other_from_beginning():
    async def script(node):
        await asyncio.gather(node.step("charge", failing_once(effects, "charge")), node.step("label", label))

    async def label():
        effects.append("label")

    effects = []
    play(script)
    assert effects == ["charge", "label", "charge"]


@WRAPPERS
@pytest.mark.parametrize("are_together", [False, True])
def test_a_race_has_one_winner_which_is_the_same_in_a_retry(wrap, are_together):
    async def script(node):
        async def quote(carrier):
            if carrier == "dhl" and not are_together:
                await is_paying.wait()
            return carrier

        async def pay():
            is_paying.set()
            await asyncio.wait(quotes)

        is_paying = asyncio.Event()
        quotes = [asyncio.create_task(wrap(node.step(name, quote, name))) for name in ("dhl", "ups")]
        done, _ = await asyncio.wait(quotes, return_when=asyncio.FIRST_COMPLETED)
        winners.append([each.result() for each in done])
        await node.step("pay", pay)
        await failing_once(effects, "mail")()  # Outside a step, the error fails the attempt.

    effects = []
    winners = []
    play(script)
    assert winners == [["dhl" if are_together else "ups"]] * 2


@pytest.mark.parametrize("before", ["timeout", "group"])
def test_a_step_gives_up_in_a_task_that_has_been_cancelled_before(before):
    async def refuse():
        raise SoldOut

    async def release(node):
        with pytest.raises(GaveUp):
            await node.using(give_up_after=0.01).step("release", hang)
        seen.append("GaveUp")

    async def script(node):
        if before == "group":
            with contextlib.suppress(ExceptionGroup):
                await in_group(node.step("take", refuse))
            return await release(node)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                try:
                    await node.step("reserve", hang)
                finally:
                    await release(node)

    seen = []
    play(script)
    assert seen == ["GaveUp", "GaveUp"]  # The helper replays the call once.


def test_the_timeout_of_a_class_is_a_timeout_after_a_task_group_has_failed():
    async def refuse():
        raise SoldOut

    async def script(node):
        with contextlib.suppress(ExceptionGroup):
            await in_group(refuse())
        await hang()

    with LocalActors() as actors:
        actors.register(Order, name="order", args=(script,), timeout=0.01)
        with pytest.raises(TimeoutError, match="the actor's timeout"):
            actors.actor_named("order", Order).tell(Order.play)


def test_a_timeout_that_a_cleanup_has_followed_comes_again_in_each_attempt():
    async def script(node):
        async def reserve():
            effects.append("reserve")
            limits[0].reschedule(0)  # The first attempt times out as soon as its step runs.
            await hang()

        try:
            async with asyncio.timeout(0.05 if limits else None) as limit:
                limits.append(limit)
                await node.step("reserve", reserve)
        finally:
            await node.step("log", effects.append, "log")

    effects = []
    limits = []
    with pytest.raises(TimeoutError, match="further work has followed a timeout"):
        play(script)
    assert (effects, len(limits)) == (["reserve", "log"], 10)


def test_a_cancelled_caller_says_that_its_callees_continue():
    async def script(node):
        await node.actor_named("courier", Order).ask(Order.play)
        await node.step("mail", print)

    with LocalActors() as actors:
        actors.register(Order, name="courier", args=(lambda node: asyncio.sleep(0),))
        actors.register(Order, name="order", args=(script,))
        with actors.cancel_after(1), pytest.raises(HandlerFailed, match=r"cancelled at the step 'mail'.* has asked continue"):
            actors.actor_named("order", Order).ask(Order.play)

"""A message that meets another version of its class stops, unless the change is patched."""

import pytest

from coterie import AsyncClusterActor, ClusterActor, PathChanged
from coterie.testing import LocalActor, LocalActors
from tests.unit.durable.stories import ALL, MIXED, TOGETHER, Declined, stories

story = stories(*MIXED, mark=pytest.mark.ci)
any_story = stories(*ALL, mark=pytest.mark.ci)
asking_story = stories(*TOGETHER, mark=pytest.mark.ci)


def steps(*names, **limits):
    async def version(order):
        for name in names:
            await order.step(name, **limits)

    return version


FIRST = steps("reserve", "card", "ship")


async def refuses(order):
    await order.step("reserve")
    raise Declined("the rules have changed")


def checks(**options):
    async def version(order):
        await order.step("reserve")
        if order.patched("fraud check", **options):
            await order.step("check")
        await order.step("card")
        await order.step("ship")

    return version


def test_the_next_version_continues_a_message(any_story):
    any_story.start(FIRST)
    any_story.place_until("ship")
    any_story.deploy(steps("reserve", "card", "ship", "mail"))
    assert any_story.done == ["reserve", "card"]
    any_story.resume()
    assert (any_story.done, any_story.ended) == (["reserve", "card", "ship", "mail"], 1)


@pytest.mark.parametrize(
    ("version", "text"),
    [
        (steps("reserve", "check", "card", "ship"), "waits for the step 'check', but they had the step 'card'"),
        (steps("reserve", "ship"), "waits for the step 'ship', but they had the step 'card'"),
        (steps("reserve", "pay", "ship"), "waits for the step 'pay', but they had the step 'card'"),
        (steps("card", "reserve", "ship"), "waits for the step 'card', but they had the step 'reserve'"),
        (steps("reserve", "card", "post"), "waits for the step 'post', but they had the step 'ship'"),
        (steps("reserve", "card"), "has ended, but they had the step 'ship'"),
        (steps(), "has ended, but they had the step 'reserve'"),
        (refuses, "has ended, but they had the step 'card'"),
    ],
    ids=["added", "removed", "renamed", "swapped", "renamed without a result", "early return", "no step", "deliberate error"],
)
def test_a_changed_path_begins_nothing_until_the_old_code_is_back(story, version, text):
    story.start(FIRST)
    story.place_until("ship")
    story.deploy(version)
    with pytest.raises(PathChanged, match=text) as raised:
        story.resume()
    assert all(remedy in str(raised.value) for remedy in ("earlier code", "self.node.patched", "repeat an effect", "accept the new path"))
    assert (story.done, story.ended) == (["reserve", "card"], 0)

    story.deploy(FIRST)
    story.resume()
    assert (story.done, story.ended) == (["reserve", "card", "ship"], 1)


def test_a_method_cannot_catch_a_changed_path(story):
    async def version(order):
        try:
            await order.step("pay")
        except Exception:  # noqa: BLE001 - The story is about this habit.
            await FIRST(order)

    story.start(FIRST)
    story.place_until("ship")
    story.deploy(version)
    with pytest.raises(PathChanged):
        story.resume()
    with pytest.raises(PathChanged):  # The next message waits behind the first.
        story.place()
    assert (story.done, story.ended) == (["reserve", "card"], 0)


def test_an_ask_with_other_arguments_is_not_sent(asking_story):
    def ships(parcel):
        async def version(order):
            await order.ask(parcel)
            await order.step("mail")

        return version

    asking_story.start(ships("box"))
    asking_story.place_until("mail")
    asking_story.deploy(ships("crate"))
    with pytest.raises(PathChanged, match=r"the ask of ship.* other arguments"):
        asking_story.resume()
    assert asking_story.done == ["box"]


# -- patched --------------------------------------------------------------------------------------------------------------------


def test_a_patch_is_false_only_for_a_message_that_had_passed_it(any_story):
    any_story.start(FIRST)
    any_story.place_until("card")
    any_story.deploy(checks())
    with any_story.helper.repeat_after("card"):
        any_story.resume()
    assert any_story.done == ["reserve", "card", "ship"]
    any_story.place()
    assert any_story.done[3:] == ["reserve", "check", "card", "ship"]


def test_a_patch_is_true_for_a_message_that_had_not_reached_it(story):
    story.start(FIRST)
    story.place_until("reserve")
    story.deploy(checks())
    with story.helper.repeat_after("card"):
        story.resume()
    assert story.done == ["reserve", "check", "card", "ship"]


def test_the_first_answer_of_a_patch_holds_for_the_whole_message(story):
    async def version(order):
        await checks()(order)
        await order.step(f"mail {order.patched('fraud check')}")

    story.start(FIRST)
    story.place_until("card")
    story.deploy(version)
    story.resume()
    assert story.done[-1] == "mail False"


def test_older_code_cannot_take_the_other_side_under_the_same_name(story):
    async def version(order):
        order.patched("another provider")
        await FIRST(order)

    story.start(version)
    story.place_until("card")
    story.deploy(FIRST)
    with pytest.raises(PathChanged, match="the patch 'another provider'"):
        story.resume()
    assert story.done == ["reserve"]


def test_a_patch_retires_in_three_deploys(story):
    async def without_old_side(order):
        await order.step("reserve")
        order.patched("fraud check")
        await steps("check", "card", "ship")(order)

    story.start(checks())
    for version in (without_old_side, checks(retired=True), steps("reserve", "check", "card", "ship")):
        story.place_until("ship")
        story.deploy(version)
        story.resume()
    assert (story.done, story.ended) == (["reserve", "check", "card", "ship"] * 3, 3)


# -- changing `strict` ----------------------------------------------------------------------------------------------------------


def falls_back(story):
    async def version(order):
        await order.step("reserve")
        try:
            await order.step("card")
        except ConnectionError:
            story.done.append("saw the error")
        await order.step("ship")

    return version


@pytest.mark.parametrize("strict", [True, False])
def test_a_half_done_message_keeps_its_path_and_its_place_if_the_option_changes(story, strict):
    story.start(FIRST, strict=not strict)
    story.place_until("card")
    story.deploy(steps("reserve", "pay"), strict=strict)
    with pytest.raises(PathChanged):
        story.resume()
    story.deploy(falls_back(story))
    story.services.failures["card"] = 2
    story.resume()
    assert story.done == ["reserve", "card", "ship"]

    story.services.failures["card"] = 1
    story.place()
    assert story.done[3:] == ["reserve", "card", "ship"]


# -- deploy ---------------------------------------------------------------------------------------------------------------------


def test_a_deploy_stops_the_old_instance_and_keeps_state_and_timers():
    events = []

    class Old(ClusterActor[int]):
        def add(self) -> None:
            self.state += 1
            self.timers.set("again", Old.add, after="1h")

        def on_stop(self) -> None:
            events.append("old stops")

    class New(AsyncClusterActor[int]):
        async def on_start(self) -> None:
            events.append(f"new starts with {self.state}")

        async def add(self) -> None:
            self.state += 10

    with LocalActor(Old) as alone, LocalActors() as actors:
        alone.tell(Old.add)
        alone.deploy(New)
        actors.register(Old, name="counter")
        actors.actor_named("counter", Old).tell(Old.add)
        actors.deploy(New, name="counter")
        assert events == ["old stops", "new starts with 1"] * 2
        alone.advance("1h")
        actors.advance("1h")
        assert (alone.state, actors.actor_named("counter", New).state()) == (11, 11)

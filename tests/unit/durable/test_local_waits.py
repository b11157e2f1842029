"""Calls sleep and wait for signals in the test helpers."""

import asyncio
import contextlib
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import time_machine

from coterie import (
    AsyncClusterActor,
    CallCancelled,
    ClusterActor,
    DeadlineExceeded,
    GaveUp,
    InvalidRequest,
    PathChanged,
    UndecodablePayload,
)
from coterie.durable.testing import pacer
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.shared.keeper import taken_here
from coterie.testing import LocalActor, LocalActors
from tests.unit.durable.stories import ALL, ASYNC, result_of, stories

story = stories(*ALL, pytest.mark.ci)
async_story = stories(*ASYNC, pytest.mark.ci)

HOUR = timedelta(hours=1)


def names(waits):
    return [each.name for each in waits]


async def approve(order):
    try:
        await order.step("hold")
        approved = await order.wait_for("approval", timeout="3d")
        if approved:
            await order.sleep("cooling off", "1h")
    except CallCancelled:
        approved = False
    await order.step("capture" if approved else "release")


def test_a_call_leaves_at_each_wait_and_continues_after_a_signal_and_a_sleep(story):
    helper = story.start(approve)
    story.place()
    (wait,) = story.waiting_for()
    assert (wait.kind, wait.name, wait.until - wait.since) == ("wait_for", "approval", 72 * HOUR)
    helper.advance("1d")
    assert story.signal("approval", True) == "stored"
    helper.advance(3599.999)
    assert (story.done, names(story.waiting_for())) == (["hold"], ["cooling off"])
    helper.advance(0.001)
    assert (story.done, story.runs, story.ended, story.waiting_for()) == (["hold", "capture"], 4, 1, [])


def test_a_timeout_and_a_cancel_end_a_wait_and_the_next_message_follows(story):
    helper = story.start(approve)
    story.place()
    assert story.cancel() == "requested"
    story.place()
    story.place()
    assert story.done == ["hold", "release", "hold"]
    helper.advance("6d")
    assert (story.done, story.ended) == (["hold", "release"] * 3, 3)


def test_leaving_runs_finally_blocks(story):
    left = []

    async def version(order):
        try:
            await order.sleep("nap", "1h")
        finally:
            left.append(story.runs)

    helper = story.start(version)
    story.place()
    assert left == [1]
    helper.advance("1h")
    assert left == [1, 2]


def test_a_loop_with_a_deadline_sees_the_time_of_its_latest_wait(story):
    async def version(order):
        deadline = order.node.now() + 5 * HOUR
        while order.node.now() < deadline:
            await order.step(f"poll at {(deadline - order.node.now()) / HOUR}")
            await order.sleep("pause", "2h")

    helper = story.start(version)
    story.place()
    helper.advance("30d")
    assert (story.done, story.ended) == (["poll at 5.0", "poll at 3.0", "poll at 1.0"], 1)


def test_repeats_and_cancels_find_their_points_across_waits(story):
    helper = story.start(approve)
    with helper.repeat_after("hold"):
        story.place()
    with helper.repeat_after("capture"):
        story.signal("approval", True)
        helper.advance("1h")
    with helper.cancel_after("hold"):
        story.place()
    assert (story.done, story.ended) == (["hold", "capture", "hold", "release"], 2)


def test_a_step_that_fails_after_a_wait_gives_up_in_time(story):
    async def version(order):
        await order.sleep("nap", "1h")
        with contextlib.suppress(GaveUp):
            await order.step("ship", give_up_after="1h")
        await order.wait_for("refund")

    helper = story.start(version)
    story.services.go_down("ship")
    story.place()
    helper.advance("2h")
    assert names(story.waiting_for()) == ["refund"]


# -- deploys --------------------------------------------------------------------------------------------------------------------


def sleeping(name, duration="2h"):
    async def version(order):
        if name:
            await order.sleep(name, duration)
        await order.step("ship")

    return version


def test_a_sleep_keeps_its_time_through_a_deploy(story):
    helper = story.start(sleeping("nap"))
    story.place()
    helper.advance("1h")
    story.deploy(sleeping("nap", "1m"))
    helper.advance("59m")
    assert story.done == []
    helper.advance("1m")
    assert story.done == ["ship"]


@pytest.mark.parametrize("name", ["", pytest.param("siesta", marks=pytest.mark.ci)], ids=["removed", "renamed"])
def test_a_deploy_that_removes_or_renames_a_sleep_changes_the_path(story, name):
    helper = story.start(sleeping("nap"))
    story.place()
    story.deploy(sleeping(name))
    with pytest.raises(PathChanged, match="nap"):
        helper.advance(0)
    story.deploy(sleeping("nap"))
    helper.advance("119m")
    assert story.done == []
    helper.advance("1m")
    assert story.done == ["ship"]


def paying(returns):
    async def version(order):
        await order.step(f"pay {await order.wait_for('amount', returns)}")
        await order.sleep("nap", "1h")

    return version


def test_a_used_signal_that_no_longer_fits_is_stuck_and_not_dropped(story):
    helper = story.start(paying(str))
    story.place()
    story.signal("amount", "much")
    story.deploy(paying(int))
    with pytest.raises(UndecodablePayload, match="an earlier attempt has used the signal 'amount'"):
        helper.advance(0)
    story.deploy(paying(str))
    helper.advance("1h")
    assert (story.done, story.ended) == (["pay much"], 1)


def test_a_dropped_value_reaches_the_test_and_stays_dropped_after_a_deploy(story):
    helper = story.start(paying(int), unfit="letter")
    story.place()
    with pytest.raises(UndecodablePayload, match="has dropped a value of the signal 'amount'"):
        story.signal("amount", "much")
    story.deploy(paying(str))
    helper.advance(0)
    assert (story.done, names(story.waiting_for())) == ([], ["amount"])
    story.signal("amount", "little")
    assert story.done == ["pay little"]


def paying_in_time(returns):
    async def version(order):
        await order.step(f"pay {await order.wait_for('amount', returns, timeout='1h')}")
        await order.sleep("nap", "1h")

    return version


def stuck_with_unfit_value(story, version):
    helper = story.start(version)
    story.place()
    with pytest.raises(UndecodablePayload, match="the value of the signal 'amount' doesn't fit"):
        story.signal("amount", "much")
    with pytest.raises(UndecodablePayload, match="send a value that fits"):
        helper.advance("2h")
    assert (story.done, [(each.name, each.until) for each in story.waiting_for() if each.kind == "wait_for"]) == ([], [("amount", None)])
    return helper


def test_a_wait_with_an_unfit_value_outlasts_its_timeout_until_another_value_comes(story):
    stuck_with_unfit_value(story, paying_in_time(int))
    with pytest.raises(UndecodablePayload):
        story.signal("amount", 7.5)
    assert [story.signal("amount", value) for value in (7, 7, 8)] == ["stored", "stored", "conflict"]
    assert (story.done, names(story.waiting_for())) == (["pay 7"], ["nap"])


def test_a_deploy_lets_a_wait_take_its_unfit_value(story):
    helper = stuck_with_unfit_value(story, paying_in_time(int))
    story.deploy(paying_in_time(str))
    helper.advance(0)
    assert (story.done, story.signal("amount", "little")) == (["pay much"], "conflict")


def test_with_letters_a_wait_drops_an_unfit_value_and_times_out(story):
    helper = story.start(paying_in_time(int), unfit="letter")
    story.place()
    with pytest.raises(UndecodablePayload, match="has dropped"):
        story.signal("amount", "much")
    helper.advance("1h")
    assert story.done == ["pay None"]


def test_a_cancel_ends_a_wait_with_an_unfit_value(story):
    story.start(approve)
    story.place()
    with pytest.raises(UndecodablePayload):
        story.signal("approval", "true")
    with pytest.raises(UndecodablePayload, match="has dropped"):
        story.cancel()
    assert (story.done, story.ended) == (["hold", "release"], 1)


def test_a_value_that_a_cancel_has_dropped_stays_dropped_during_the_undo(story):
    async def version(order):
        with contextlib.suppress(CallCancelled):
            await order.wait_for("approval")
        await order.sleep("undo", "1h")
        await order.step("release")

    helper = story.start(version)
    story.place()
    with pytest.raises(UndecodablePayload):
        story.signal("approval", "true")
    with pytest.raises(UndecodablePayload, match="has dropped"):
        story.cancel()
    helper.advance("1h")
    assert (story.done, story.ended) == (["release"], 1)


def test_a_sleep_does_not_win_a_race_against_a_wait_with_an_unfit_value(async_story):
    async def race(order):
        tasks = [asyncio.create_task(each) for each in (order.wait_for("amount", int), order.sleep("deadline", "1h"))]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await order.step(f"pay {done.pop().result()}")

    stuck_with_unfit_value(async_story, race)
    async_story.signal("amount", 7)
    assert async_story.done == ["pay 7"]


@pytest.mark.parametrize(
    ("first", "second", "answer"),
    [({0, 8}, {8, 0}, "stored"), ({"a": 1, "b": 2}, {"b": 2, "a": 1}, "stored"), ([0, 8], [8, 0], "conflict"), (True, 1, "conflict")],
)
def test_only_another_value_is_a_conflict(story, first, second, answer):
    story.start(approve)
    story.place()
    assert [story.signal("comment", each) for each in (first, second, first)] == ["stored", answer, "stored"]


# -- branches -------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("worker", ["a task", "the method", "the body of a group"])
def test_a_branch_that_works_outside_a_wait_gets_to_its_next_wait(async_story, worker, monkeypatch):
    monkeypatch.setattr(pacer, "LAST_CHANCE", 0.01)
    monkeypatch.setattr(pacer, "LONGEST_WORK", 60)

    async def work(order):
        await asyncio.sleep(0.05)
        await order.step("request")

    async def version(order):
        if worker == "a task":
            await asyncio.gather(order.wait_for("approval"), work(order))
        elif worker == "the method":
            approval = asyncio.create_task(order.wait_for("approval"))
            await work(order)
            await approval
        else:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(order.wait_for("approval"))
                await work(order)

    async_story.start(version)
    async_story.place()
    assert (async_story.done, async_story.runs) == (["request"], 1)
    async_story.signal("approval", True)
    assert (async_story.done, async_story.ended) == (["request"], 1)


def test_a_branch_that_never_ends_does_not_hang_the_test(async_story, monkeypatch):
    monkeypatch.setattr(pacer, "LONGEST_WORK", 0.01)

    async def version(order):
        heartbeat = asyncio.create_task(asyncio.Event().wait())
        await order.wait_for("approval")
        heartbeat.cancel()

    async_story.start(version)
    async_story.place()
    async_story.signal("approval", True)
    assert async_story.ended == 1


def test_calls_add_no_further_task_factories_to_their_event_loop(async_story):
    factories = []

    async def version(order):
        factories.append(asyncio.get_running_loop().get_task_factory())

    async_story.start(version)
    for _ in range(3):
        async_story.place()
    assert factories == factories[:1] * 3


def test_a_stuck_branch_reaches_the_test_while_another_one_waits(async_story):
    async def notify(order):
        await order.wait_for("approval")
        await order.step("notify")

    async def version(order):
        await asyncio.gather(order.step("ship"), notify(order))

    async_story.start(version)
    async_story.place_until("ship")
    async_story.signal("approval", True)
    assert (sorted(async_story.done), async_story.ended) == (["notify", "ship"], 1)


# -- timers and replies ---------------------------------------------------------------------------------------------------------


class Trial(ClusterActor[list[str]]):
    def begin(self) -> str:
        self.node.sleep("trial", "30d")
        self.timers.set("bill", Trial.note, args=["bill"], after="1d")
        self.note("end")
        return "ended"

    def note(self, what: str) -> None:
        self.state.append(f"{what} {self.node.now():%d.%m.}")


def test_the_time_and_a_timer_count_from_the_end_of_a_sleep_on_a_frozen_clock():
    with time_machine.travel(datetime(2020, 1, 1, 12, tzinfo=UTC), tick=False), LocalActor(Trial, key="ada") as trial:
        with pytest.raises(DeadlineExceeded, match="waits for the sleep 'trial'; use tell"):
            trial.ask(Trial.begin)
        assert trial.waiting_for()[0].until.date() == datetime(2020, 1, 31, tzinfo=UTC).date()
        trial.advance("31d")
        assert trial.state == ["end 31.01.", "bill 01.02."]
        assert trial.signal("approval", True) == "unknown"


def test_submit_gets_the_reply_of_a_call_that_waits():
    with LocalActors() as actors:
        actors.register(Trial, name="trial", each="key")
        trial = actors.actor_named("trial", Trial, key="ada")
        reply = trial.submit(Trial.begin)
        with pytest.raises(DeadlineExceeded, match="waits for the sleep 'trial'"):
            reply.get()
        with pytest.raises(DeadlineExceeded, match="with tell or submit"):
            trial.ask(Trial.note, "behind")
        actors.advance("60d")
        assert reply.get() == "ended"
        assert [each.split()[0] for each in trial.state()] == ["end", "behind", "bill"]


def test_sleeps_and_timers_of_several_keys_end_in_the_order_of_their_times():
    seen = []

    class Alarm(ClusterActor[None]):
        def sleep(self, hours: int) -> None:
            self.node.sleep("nap", hours * HOUR)
            self.ring()

        def set(self, hours: int) -> None:
            self.timers.set("ring", Alarm.ring, after=hours * HOUR)

        def ring(self) -> None:
            seen.append(self.key)

    with LocalActors() as actors:
        actors.register(Alarm, name="alarm", each="key")
        for key, method, hours in ("d", Alarm.sleep, 3), ("b", Alarm.set, 2), ("c", Alarm.sleep, 2), ("a", Alarm.sleep, 1):
            actors.actor_named("alarm", Alarm, key=key).tell(method, hours)
        actors.advance("1d")
    assert seen == ["a", "b", "c", "d"]


def test_a_signal_may_come_before_its_message_begins():
    class Poll(ClusterActor[list[str]]):
        def vote(self) -> None:
            self.state.append(self.node.wait_for("vote", str, timeout=None))

    with LocalActor(Poll) as poll:
        poll.tell(Poll.vote)
        poll.tell(Poll.vote)
        assert [poll.signal("vote", "no", number=2), poll.signal("vote", "yes")] == ["stored", "stored"]
        assert poll.state == ["yes", "no"]


# -- between actors -------------------------------------------------------------------------------------------------------------


class Batch(ClusterActor[list[str]]):
    def run(self) -> str:
        try:
            self.state.append(self.node.wait_for("go", str, timeout="7d") or "expired")
        except CallCancelled:
            self.state.append("stopped")
        return self.state[-1]


class Campaign:
    """Runs a story that gets the address of a batch, as a plain or an async class."""

    def __init__(self, actors, kind):
        self.actors = actors
        self.words = kind.split()
        actors.register(Batch, name="batch", each="key")
        self.batch = actors.actor_named("batch", Batch, key="1").using(message_id="run")

    def submit(self, version, **options):
        def run(actor):
            return version(actor.node.actor_named("batch", Batch, key="1").using(message_id="run"))

        class Plain(ClusterActor[None]):
            def run(self) -> str:
                with pytest.raises(StopIteration) as end:
                    run(self).send(None)
                return end.value.value

        class Async(AsyncClusterActor[None]):
            async def run(self) -> str:
                return await run(self)

        cls = Async if "async" in self.words else Plain
        key = "ada" if "keyed" in self.words else None
        self.actors.register(cls, name="campaign", each=key and "key", **options)
        self.address = self.actors.actor_named("campaign", cls, key=key).using(message_id="run")
        return self.address.submit(cls.run)


@pytest.fixture(
    params=["plain named", "async keyed", *(pytest.param(kind, marks=pytest.mark.ci) for kind in ("plain keyed", "async named"))]
)
def campaign(request):
    with LocalActors() as actors:
        yield Campaign(actors, request.param)


async def ask_for_a_day(batch):
    try:
        return await result_of(batch.using(timeout="1d").ask(Batch.run))
    except DeadlineExceeded:
        return "late"
    except CallCancelled:
        return await result_of(batch.cancel())


@pytest.mark.parametrize("strict", [True, False])
def test_a_caller_waits_with_its_callee(campaign, strict):
    reply = campaign.submit(ask_for_a_day, strict=strict)
    campaign.actors.advance("23h")
    with campaign.actors.repeat_after(Batch.run):
        campaign.batch.signal("go", "sent")
    assert reply.get() == "sent"


@pytest.mark.parametrize("strict", [True, False])
def test_the_timeout_of_a_caller_expires_with_advance(campaign, strict):
    reply = campaign.submit(ask_for_a_day, strict=strict)
    campaign.actors.advance(86_399.999)
    with pytest.raises(DeadlineExceeded, match="waits for another actor"):
        reply.get()
    campaign.actors.advance(0.001)
    assert (reply.get(), names(campaign.batch.waiting_for())) == ("late", ["go"])


def test_a_cancelled_campaign_cancels_its_batch(campaign):
    reply = campaign.submit(ask_for_a_day)
    assert campaign.address.cancel() == "requested"
    assert (reply.get(), campaign.batch.state()) == ("requested", ["stopped"])


@pytest.mark.parametrize("earlier", [0, pytest.param(130, marks=pytest.mark.ci)])
def test_an_actor_signals_and_removes_messages_of_another_one(campaign, earlier):
    async def version(batch):
        return f"{await result_of(batch.cancel(message_id='spare'))} {await result_of(batch.signal('go', 'sent'))}"

    for message_id in (*map(str, range(earlier)), "run", "spare"):
        campaign.batch.using(message_id=message_id).tell(Batch.run)
    assert campaign.submit(version).get() == "removed stored"
    campaign.actors.advance(earlier * timedelta(days=7))
    assert campaign.batch.state() == ["expired"] * earlier + ["sent"]


def test_an_actor_that_is_alone_cannot_signal():
    class Manager(ClusterActor[None]):
        def approve(self) -> None:
            self.node.actor_named("order").signal("approval", True, message_id="place")

    with LocalActor(Manager) as manager, pytest.raises(InvalidRequest, match="use LocalActors"):
        manager.ask(Manager.approve)


def test_a_wait_ends_at_its_moment_or_gives_up_by_the_clock_of_the_test(story):
    async def order(self):
        began = self.node.now()
        await result_of(self.node.sleep("first", "1h"))
        await result_of(self.node.sleep("until", began + timedelta(hours=3)))
        await self.step(f"after {self.node.now() - began}")
        with contextlib.suppress(GaveUp):
            await result_of(self.node.using(give_up_after="1h").wait_for("go", bool, timeout=None))
        await self.step("gave up")

    helper = story.start(order)
    story.place()
    helper.advance("179m")
    assert story.done == []
    helper.advance("60m")
    assert story.done == ["after 3:00:00"]
    helper.advance("2m")
    assert story.done == ["after 3:00:00", "gave up"]


def test_a_dropped_value_does_not_restart_give_up_after(story):
    async def order(self):
        with contextlib.suppress(GaveUp):
            await result_of(self.node.using(give_up_after="3h").wait_for("go", bool, timeout=None))
        await self.step("gave up")

    helper = story.start(order, unfit="letter")
    story.place()
    for _ in range(2):
        helper.advance("1h")
        with pytest.raises(UndecodablePayload):
            story.signal("go", "perhaps")
    helper.advance("61m")
    assert story.done == ["gave up"]


@pytest.mark.parametrize("winner", ["offer ends", "approval"])
def test_advance_returns_after_a_call_has_stopped_one_wait_and_awaits_an_earlier_one(async_story, winner):
    async def offer(order):
        waits = order.wait_for("approval", timeout="3d"), order.sleep("nap", "1d"), order.sleep("offer ends", "1h")
        approval, nap, ends = map(asyncio.create_task, waits)
        _, (loser,) = await asyncio.wait([approval, ends], return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await nap

    helper = async_story.start(offer)
    async_story.place()
    if winner == "approval":
        async_story.signal("approval", True)
    helper.advance("2h")
    assert (names(async_story.waiting_for()), async_story.ended) == (["nap"], 0)
    helper.advance("1d")
    assert async_story.ended == 1


def test_a_name_is_free_as_soon_as_the_method_has_cancelled_the_task_that_waits_under_it(async_story):
    async def offer(order):
        first = asyncio.create_task(order.wait_for("approval", timeout="1h"))
        await order.sleep("nap", "1m")
        first.cancel()
        if await order.wait_for("approval", timeout="1d"):
            await order.step("ship")

    helper = async_story.start(offer)
    async_story.place()
    helper.advance("2h")
    async_story.signal("approval", True)
    assert (async_story.done, async_story.ended) == (["ship"], 1)


def test_a_duration_that_has_already_passed_ends_a_sleep_at_once(story):
    async def late(order):
        await order.sleep("nap", timedelta(seconds=-1))

    story.start(late)
    story.place()
    story.resume()
    assert story.ended == 1


@pytest.mark.parametrize("is_released", [False, True])
def test_no_wait_begins_under_a_lock_that_the_method_has_taken(story, is_released):
    async def version(order):
        lock = SimpleNamespace(name="till", over=is_released)  # The helpers have no locks, so this does what a request of one does.
        before = taken_here.set((lock,))
        CURRENT_CALL.get().note_lock(lock)
        try:
            await order.step("count")
        finally:
            taken_here.reset(before)

    story.start(version)
    with contextlib.nullcontext() if is_released else pytest.raises(InvalidRequest, match="the step 'count' under the lock 'till'"):
        story.place()
    assert story.done == ["count"] * is_released

"""A cancel reaches one branch of a coroutine. The work and the errors of its other branches don't vanish with the message."""

import asyncio
import gc
import threading

import pytest

from coterie import CallCancelled, Cluster, HandlerFailed
from coterie.durable.call.branches import LEAD_PASSES
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually
from tests.support.waiting_calls import World

pytestmark = pytest.mark.ci


class Declined(HandlerFailed):
    pass


@pytest.fixture
def node(monkeypatch):
    """Each test has its own node, because the status shows only the first warnings."""
    monkeypatch.setattr("coterie.durable.running.instance.ANSWER_PATIENCE", TIMEOUT)  # A busy machine may need over 1 s for one read.
    with LocalCluster(1, request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


async def gather(*branches):
    await asyncio.gather(*branches)


async def group(*branches):
    async with asyncio.TaskGroup() as tasks:
        for branch in branches:
            tasks.create_task(branch)


class Order:
    """Sleeps beside a charge, which lasts until the test ends it. Its method catches nothing."""

    def __init__(self, node, kind, join, receipt="paid", process=None, **options):
        self.world = World(process or node, is_async=True)
        self.charges = []
        self.may_charge = threading.Event()
        has_begun = threading.Event()
        self._has_raised = threading.Event()

        def charge() -> str:
            has_begun.set()
            assert self.may_charge.wait(TIMEOUT)
            if receipt is None:
                raise Declined
            self.charges.append("charge")
            return receipt

        async def serve(call):
            return charge()

        def outlast_callee() -> None:
            """Keep the message from ending before the answer, and have no effect."""
            is_outlasting.set()
            assert self.may_charge.wait(TIMEOUT)
            eventually(lambda: not bank.status.waiting)
            raise Declined

        def work(call):
            if kind != "ask":
                return [call.node.step("charge", function)]
            return [call.node.actor_named(bank.name, bank.cls, key="ada").ask(bank.cls.run, "ada"), call.node.step("check", outlast_callee)]

        async def story(call):
            try:
                await join(call.node.sleep("nap", "1h"), *work(call))
            except CallCancelled, ExceptionGroup:
                self._has_raised.set()
                raise

        bank = World(node, is_async=False)
        is_outlasting = threading.Event()
        if kind == "ask":
            bank.start(serve)
        function = node.task(name=f"charge-{self.world.name}")(charge) if kind == "task" else charge
        self._is_charging = lambda: has_begun.is_set() and (kind != "ask" or is_outlasting.is_set())
        self.story = story
        self.world.start(story, **options)

    def cancel(self):
        eventually(self._is_charging)
        assert self.world.address().cancel() == "requested"
        assert self._has_raised.wait(TIMEOUT)

    def end(self):
        """Let the charge end. Returns the number of letters, and the half-done warnings."""
        self.may_charge.set()
        eventually(lambda: not self.world.status.waiting)
        warnings = [each for each in self.world.node.status().warnings if repr(self.world.name) in each and "half done" in each]
        return self.world.status.dead_letters, warnings


KINDS = pytest.mark.parametrize("kind", ["thread", "task", "ask"])
JOINS = pytest.mark.parametrize("join", [gather, group])


@KINDS
@JOINS
@pytest.mark.parametrize("each", ["key", None])
def test_a_charge_that_succeeds_after_the_cancel_leaves_a_letter(node, kind, join, each):
    order = Order(node, kind, join, each=each)
    order.world.send()
    order.cancel()
    letters, warnings = order.end()
    assert (order.charges, letters, len(warnings)) == (["charge"], 1, 1)
    assert f"CallCancelled after {'the ask of run' if kind == 'ask' else "the step 'charge'"}" in warnings[0]


@KINDS
@JOINS
def test_a_charge_that_fails_after_the_cancel_leaves_nothing(node, kind, join):
    order = Order(node, kind, join, receipt=None)
    order.world.send()
    order.cancel()
    assert order.end() == (0, [])


@KINDS
def test_a_message_with_a_caller_leaves_only_the_warning(node, kind):
    order = Order(node, kind, gather)
    answer = order.world.submit()
    order.cancel()
    letters, warnings = order.end()
    assert (letters, len(warnings)) == (0, 1)
    with pytest.raises(CallCancelled):
        answer.get(timeout=TIMEOUT)


@JOINS
@pytest.mark.parametrize(("receipt", "reports"), [("paid", 1), ("paid" * 5000, 1), (None, 0)], ids=["small", "large", "declined"])
def test_the_next_process_finds_the_outcome_of_a_task_that_has_ended_after_the_cancel(cluster, config, join, receipt, reports):
    with Cluster(config) as first:
        order = Order(cluster, "task", join, receipt, process=first, grace=0.1)
        order.world.send()
        order.cancel()
    order.world.node = cluster
    order.may_charge.set()
    eventually(lambda: not any(each.running for each in cluster.status().tasks))
    assert order.world.status.waiting == 1
    order.world.start(order.story)
    letters, warnings = order.end()
    assert (letters, len(warnings)) == (reports, reports)


@JOINS
@pytest.mark.parametrize("ending", ["cancel", "bug"])
def test_no_charge_repeats_whose_result_had_to_wait_for_room_in_a_commit(node, join, ending):
    world = World(node, is_async=True)
    numbers = list(range(8))
    begun = []
    has_raised = threading.Event()

    def charge(number: int) -> str:
        begun.append(number)
        assert has_raised.wait(TIMEOUT)
        return "paid" * 150_000

    async def wait(call) -> None:
        await call.wait_for("go")
        if world.runs["ada"] == 1:
            raise LookupError("a bug in the branch")

    async def story(call):
        try:
            await join(wait(call), *(call.node.step(f"charge {each}", charge, each) for each in numbers))
        except* CallCancelled, LookupError:
            if not has_raised.is_set():
                has_raised.set()
                raise
        await call.step("end")

    world.start(story)
    address = world.send()
    eventually(lambda: len(begun) == len(numbers))
    if ending == "cancel":
        assert address.cancel() == "requested"
        node.requeue(eventually(lambda: node.dead_letters().letters[0]).letter)
    else:
        address.signal("go", True)
    eventually(lambda: world.done)
    assert sorted(begun) == numbers


@JOINS
def test_an_error_waits_for_the_results_that_already_wait_for_room(node, join):
    world = World(node, is_async=True)
    numbers = list(range(8))
    begun = []
    all_have_begun = asyncio.Event()

    async def charge(number: int) -> str:
        begun.append(number)
        if len(begun) == len(numbers):
            all_have_begun.set()
        await all_have_begun.wait()
        return "paid" * 150_000

    async def pay(call, number) -> None:
        await call.node.step(f"charge {number}", charge, number)
        if world.runs["ada"] == 1:
            raise LookupError("a bug in the branch")

    async def story(call):
        await join(*(pay(call, each) for each in numbers))
        await call.step("end")

    world.start(story)
    world.send()
    eventually(lambda: world.done)
    assert sorted(begun) == numbers


def test_a_callee_that_never_answers_does_not_hold_the_cancelled_message(cluster):
    bank = World(cluster, is_async=True)
    world = World(cluster, is_async=True)

    async def story(call):
        await gather(call.sleep("nap", "1h"), call.node.actor_named(bank.name, bank.cls, key="ada").ask(bank.cls.run, "ada"))

    bank.start(lambda call: call.sleep("nap", "1h"))
    world.start(story)
    address = world.send()
    eventually(lambda: bank.runs)
    assert address.cancel() == "requested"
    eventually(lambda: not world.status.waiting)
    assert world.status.dead_letters == 0


def test_a_cancel_after_the_return_leaves_the_error_of_another_branch_in_the_log(node, caplog):
    world = World(node, is_async=True)
    awaits_branches = threading.Event()
    has_failed = threading.Event()
    branches = set()

    def decline() -> None:
        assert awaits_branches.wait(TIMEOUT)
        raise Declined

    async def check(call) -> None:
        try:
            await call.node.step("check", decline)
        except Declined:
            has_failed.set()
            raise LookupError("a bug in the branch") from None

    async def hang() -> None:
        await asyncio.Event().wait()

    async def outlast_return() -> None:
        # The call looks for failed branches in its first passes after the return. Such an error would fail it before the cancel.
        for _ in range(4 * LEAD_PASSES):
            await asyncio.sleep(0)
        awaits_branches.set()

    def start(branch) -> None:
        task = asyncio.create_task(branch)
        branches.add(task)
        task.add_done_callback(branches.discard)

    async def story(call):
        start(call.node.step("hang", hang))
        start(check(call))
        await call.step("accept")
        start(outlast_return())

    def is_logged():
        gc.collect()  # asyncio logs the error when it frees the task.
        return "a bug in the branch" in caplog.text

    world.start(story)
    answer = world.submit()
    assert has_failed.wait(TIMEOUT)
    assert world.address().cancel() == "requested"
    with pytest.raises(CallCancelled):
        answer.get(timeout=TIMEOUT)
    eventually(is_logged)

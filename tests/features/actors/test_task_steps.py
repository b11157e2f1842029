"""A step whose function is a task runs in the workers of that task, under the rules of steps."""

import asyncio
import contextlib
import datetime
import threading
from collections import Counter
from dataclasses import dataclass

import pytest

from coterie import CallCancelled, Cluster, ClusterActor, GaveUp, HandlerFailed, InvalidRequest, Retry, current_run
from coterie.sdk.holder import Flag
from coterie.testing import LocalActor, LocalCluster, wait_for_actors
from tests.support.waiting import TIMEOUT, eventually
from tests.support.waiting_calls import World

pytestmark = pytest.mark.ci


@dataclass
class Receipt:
    payer: str
    day: datetime.date


class Declined(HandlerFailed):
    pass


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1, request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


@pytest.fixture(params=["plain", "async"])
def world(request, node):
    return World(node, request.param == "async")


def task_of(world, **options):
    return world.node.task(name=f"pay-{world.name}", **options)


async def step(call, *args, **limits):
    result = (call.node.using(**limits) if limits else call.node).step(*args)
    return await result if asyncio.iscoroutine(result) else result


def tasks_of(world):
    return next((each.waiting, each.running, each.failed) for each in world.node.status().tasks if each.name == f"pay-{world.name}")


class Bank:
    """Its payments last until the test ends them, and ignore a request to stop."""

    def __init__(self, world, **options):
        self.log = []
        self.runs = {}
        self.may_end = threading.Event()
        self.error = None

        def pay(payer: str) -> Receipt:
            self.runs[payer] = current_run()
            assert self.may_end.wait(TIMEOUT)
            if self.error is not None:
                raise self.error
            self.log.append(f"pay {payer}")
            return Receipt(payer, datetime.date(2026, 1, 2))

        self.pay = task_of(world, **options)(pay)

    def refund(self):
        self.log.append("refund")

    def wait_until_stopping(self, payer):
        # A run whose `stopping` has been read counts as cancelled, so the flag is read without leaving that trace.
        eventually(lambda: payer in self.runs and Flag.is_set(self.runs[payer]._stopping))


def assert_fails_only_after_the_payment(world, bank, answer, error):
    bank.wait_until_stopping("ada")
    assert (world.status.waiting, world.status.dead_letters) == (1, 0)
    bank.may_end.set()
    with pytest.raises(error):
        answer.get(timeout=TIMEOUT)
    assert bank.log == ["pay ada"]


@pytest.mark.parametrize("each", ["key", None])
def test_a_step_returns_the_typed_result_of_its_task(world, each):
    bank = Bank(world)
    bank.may_end.set()
    world.start(lambda call: step(call, "pay", bank.pay, call.key), each=each)
    assert world.submit().get(timeout=TIMEOUT) == str(Receipt("ada", datetime.date(2026, 1, 2)))
    assert (bank.log, bank.runs["ada"].id.startswith("coterie.step-")) == (["pay ada"], True)


def test_calls_wait_for_a_limited_task_outside_their_process_and_by_priority(world):
    bank = Bank(world, limit=1)
    world.start(lambda call: step(call, "pay", bank.pay.using(priority=int(call.key)), call.key))
    answers = [world.submit("0")]
    eventually(lambda: "0" in bank.runs)
    answers += [world.submit(key) for key in "132"]
    for key in "0123":
        world.wait_until_left(key)
    eventually(lambda: tasks_of(world) == (3, 1, 0))
    bank.may_end.set()
    for answer in answers:
        answer.get(timeout=TIMEOUT)
    assert bank.log == ["pay 0", "pay 3", "pay 2", "pay 1"]


def test_the_attempts_of_the_step_count_and_not_the_retries_of_the_task(world):
    runs = []

    @task_of(world, retries=5, backoff="1h")
    def pay() -> None:
        runs.append(1)
        if len(runs) == 1:
            raise Retry(after=0.01)
        raise ConnectionError("the bank is down")

    async def story(call):
        try:
            await step(call, "pay", pay, attempts=2)
        except GaveUp as error:
            return error

    world.start(story, backoff="10ms")
    assert "ConnectionError: the bank is down" in world.submit().get(timeout=TIMEOUT)
    assert (len(runs), tasks_of(world)) == (3, (0, 0, 0))


def test_the_method_gets_a_deliberate_error_in_each_replay(world):
    runs = []

    @task_of(world)
    async def pay() -> None:
        runs.append(1)
        raise Declined("no funds")

    async def story(call):
        try:
            await step(call, "pay", pay)
        except Declined as error:
            await call.wait_for("go")
            return error

    world.start(story)
    answer = world.submit()
    eventually(world.address().waiting_for)
    world.address().signal("go", True)
    assert (answer.get(timeout=TIMEOUT), len(runs)) == ("no funds", 1)


def paying(bank, **limits):
    async def story(call):
        paid = None
        try:
            paid = await step(call, "pay", bank.pay, call.key, **limits)
            await step(call, "ship", lambda: None)
        except (CallCancelled, GaveUp) as error:
            await step(call, "refund", bank.refund)
            return f"{type(error).__name__} {paid is not None}"

    return story


def test_a_cancel_removes_a_task_that_waits(world):
    bank = Bank(world, limit=1)
    world.start(paying(bank))
    first = world.submit("bob")
    eventually(lambda: "bob" in bank.runs)
    answer = world.submit()
    world.wait_until_left()
    world.address().cancel()
    assert (answer.get(timeout=TIMEOUT), tasks_of(world)) == ("CallCancelled False", (0, 1, 0))
    bank.may_end.set()
    first.get(timeout=TIMEOUT)
    assert bank.log == ["refund", "pay bob"]


@pytest.mark.parametrize("error", [None, ConnectionError()])
def test_a_cancel_waits_for_a_run_whose_success_wins(world, error):
    bank = Bank(world)
    bank.error = error
    world.start(paying(bank))
    answer = world.submit()
    eventually(lambda: "ada" in bank.runs)
    world.wait_until_left()
    world.address().cancel()
    bank.wait_until_stopping("ada")
    world.wait_until_left(times=2)
    assert bank.log == []
    bank.may_end.set()
    assert answer.get(timeout=TIMEOUT) == f"CallCancelled {error is None}"
    assert bank.log == (["refund"] if error else ["pay ada", "refund"])
    assert world.runs["ada"] <= 4  # A cancel that meets the first leaving adds one return to the three runs.


def test_give_up_after_removes_a_task_that_waits(world):
    bank = Bank(world, limit=1)
    world.start(lambda call: paying(bank, give_up_after=None if call.key == "bob" else "100ms")(call))
    first = world.submit("bob")
    eventually(lambda: "bob" in bank.runs)
    assert world.submit().get(timeout=TIMEOUT) == "GaveUp False"
    bank.may_end.set()
    assert (first.get(timeout=TIMEOUT), bank.log) == ("None", ["refund", "pay bob"])


@pytest.mark.parametrize(("timeout", "attempt_timeout"), [("200ms", None), ("1h", "200ms"), ("200ms", "1h")])
def test_a_timeout_ends_a_try(world, timeout, attempt_timeout):
    bank = Bank(world, timeout=timeout)
    world.start(paying(bank, attempts=1, attempt_timeout=attempt_timeout))
    assert world.submit().get(timeout=TIMEOUT) == "GaveUp False"
    bank.may_end.set()


@pytest.mark.parametrize("kind", ["gather", "group"])
def test_an_undo_follows_the_runs_of_other_branches(node, kind):
    world = World(node, is_async=True)
    bank = Bank(world)

    def decline():
        eventually(lambda: "ada" in bank.runs)
        raise Declined

    async def story(call):
        try:
            if kind == "gather":
                await asyncio.gather(call.node.step("pay", bank.pay, "ada"), call.node.step("check", decline))
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(call.node.step("pay", bank.pay, "ada"))
                    group.create_task(call.node.step("check", decline))
        except* Declined:
            await call.node.step("refund", bank.refund)
        await call.wait_for("go")

    world.start(story)
    answer = world.submit()
    bank.wait_until_stopping("ada")
    bank.may_end.set()
    eventually(world.address().waiting_for)
    world.address().signal("go", True)
    assert (answer.get(timeout=TIMEOUT), bank.log) == ("None", ["pay ada", "refund"])


def test_wait_for_actors_waits_for_the_task(node):
    world = World(node, is_async=False)
    bank = Bank(world)
    world.start(paying(bank))
    world.send()
    world.wait_until_left()
    with pytest.raises(TimeoutError, match=world.name):
        wait_for_actors(node, timeout="100ms")
    bank.may_end.set()
    eventually(lambda: bank.log)


def test_a_call_finds_its_plain_function_although_no_worker_has_its_task(node):
    world = World(node, is_async=False)
    functions = [Cluster(node_id="unused").task(name="gone")(lambda: "task")]
    world.start(lambda call: step(call, "pay", functions[-1]))
    answer = world.submit()
    world.wait_until_left()
    functions.append(lambda: "function")
    assert answer.get(timeout=TIMEOUT) == "function"
    assert not any(each.waiting for each in node.status().tasks if each.name == "gone")


def test_a_skip_removes_the_task(world):
    bank = Bank(world, limit=1)
    world.start(paying(bank))
    first = world.submit("bob")
    eventually(lambda: "bob" in bank.runs)
    world.send()
    world.wait_until_left()
    world.node.actor_operator(world.name).skip(key="ada")
    assert tasks_of(world) == (0, 1, 0)
    bank.may_end.set()
    first.get(timeout=TIMEOUT)
    assert bank.log == ["pay bob"]


def test_a_requeue_runs_a_declined_task_again(world):
    bank = Bank(world)
    bank.error = Declined()
    bank.may_end.set()

    async def story(call):
        await step(call, "reserve", lambda: None)
        await step(call, "pay", bank.pay, call.key)

    world.start(story)
    world.send()
    eventually(lambda: world.status.dead_letters)
    bank.error = None
    world.node.actor_operator(world.name).requeue(key="ada")
    eventually(lambda: bank.log == ["pay ada"])


@pytest.mark.parametrize("first", ["task", "function"])
def test_a_deploy_may_change_where_a_step_runs(world, first):
    runs = Counter()
    is_deployed = threading.Event()

    def pay(payer: str, name: str) -> Receipt:
        runs[name] += 1
        if name == "open" and current_run_kind() == first:
            raise ConnectionError
        return Receipt(payer, datetime.date(2026, 1, 2))

    def current_run_kind():
        return "function" if is_deployed.is_set() == (first == "task") else "task"

    task = task_of(world)(pay)

    async def story(call):
        function = task if current_run_kind() == "task" else pay
        return [await step(call, name, function, call.key, name) for name in ("done", "open")]

    world.start(story, backoff="10ms")
    answer = world.submit()
    eventually(lambda: runs["open"] > 1)
    is_deployed.set()
    assert (answer.get(timeout=TIMEOUT), runs["done"]) == (str([Receipt("ada", datetime.date(2026, 1, 2))] * 2), 1)


@pytest.mark.parametrize("option", [{"id": "a"}, {"delay": 1}, {"run_after": datetime.datetime.now(datetime.UTC)}, {"expires": 1}])
def test_a_step_refuses_options_that_it_cannot_follow(node, option):
    task = node.task(name=f"refused-{next(iter(option))}")(lambda: None)

    class Order(ClusterActor[None]):
        def run(self) -> str:
            try:
                self.node.step("pay", task.using(**option))
            except InvalidRequest as error:
                return str(error)
            return ""

    with LocalActor(Order) as order:
        assert f"with {next(iter(option))}=" in order.ask(Order.run)


def test_a_local_actor_runs_the_task_in_place(node):
    @node.task(name="double", limit=1)
    def double(number: int) -> int:
        return 2 * number

    class Order(ClusterActor[None]):
        def run(self) -> int:
            return self.node.step("double", double.using(priority=1), 21)

    with LocalActor(Order) as order:
        assert order.ask(Order.run) == 42


def test_a_cancel_waits_for_the_run_of_a_task_that_a_deploy_has_turned_into_a_function(world):
    bank = Bank(world)
    world.start(paying(bank))
    answer = world.submit()
    eventually(lambda: "ada" in bank.runs)
    world.wait_until_left()
    bank.pay = bank.pay.defined
    world.address().cancel()
    bank.wait_until_stopping("ada")
    bank.may_end.set()
    assert (answer.get(timeout=TIMEOUT), bank.log) == ("CallCancelled True", ["pay ada", "refund"])


@pytest.mark.parametrize("change", ["name", "module"])
def test_a_call_replaces_its_waiting_task_once_a_deploy_has_moved_the_function(node, change):
    world = World(node, is_async=False)

    def pay() -> str:
        return "paid"

    pay.__name__ = pay.__qualname__ = f"moved_{change}"
    pay.__module__ = "old.test_task_steps"
    functions = [Cluster(node_id="unused").task(pay)]
    pay.__module__ = "new.test_task_steps"
    moved = node.task(name="renamed" if change == "name" else None)(pay)
    world.start(lambda call: step(call, "pay", functions[-1], attempts=1))
    answer = world.submit()
    world.wait_until_left()
    functions.append(moved)
    assert answer.get(timeout=TIMEOUT) == "paid"
    assert not any(each.waiting for each in node.status().tasks if each.name == functions[0].name)


def test_a_requeue_does_not_repeat_a_run_that_has_succeeded_after_the_skip(node):
    world = World(node, is_async=False)
    bank = Bank(world)

    async def story(call):
        await step(call, "pay", bank.pay, call.key)
        await call.step("ship")

    world.start(story)
    world.send()
    eventually(lambda: "ada" in bank.runs)
    world.wait_until_left()
    operator = node.actor_operator(world.name)
    operator.skip(key="ada")
    bank.wait_until_stopping("ada")
    bank.may_end.set()
    eventually(lambda: tasks_of(world) == (0, 0, 0) and world.status.dead_letters)
    operator.requeue(key="ada")
    eventually(lambda: world.done)
    assert bank.log == ["pay ada"]


@pytest.mark.parametrize("passes_error_on", [False, True])
def test_a_call_ends_only_after_the_run_of_a_step_that_it_has_cancelled(node, passes_error_on):
    world = World(node, is_async=True)
    bank = Bank(world)

    async def story(call):
        payment = asyncio.create_task(call.node.step("pay", bank.pay, "ada"))
        await call.node.step("check", lambda: bool(eventually(lambda: "ada" in bank.runs)))
        payment.cancel()
        await asyncio.wait([payment])
        if passes_error_on:
            raise Declined

    world.start(story)
    answer = world.submit()
    bank.wait_until_stopping("ada")
    assert world.status.waiting == 1
    bank.may_end.set()
    with pytest.raises(HandlerFailed) if passes_error_on else contextlib.nullcontext():
        answer.get(timeout=TIMEOUT)
    assert bank.log == ["pay ada"]


def test_a_local_actor_with_plain_methods_runs_an_async_task(node):
    @node.task(name="halve")
    async def halve(number: int) -> int:
        await asyncio.sleep(0)
        return number // 2 if current_run().name == "halve" else 0

    class Order(ClusterActor[None]):
        def run(self) -> int:
            return self.node.step("halve", halve, 42)

    with LocalActor(Order) as order:
        assert order.ask(Order.run) == 21


def test_an_operator_sees_the_step_that_waits_for_a_task(node):
    world = World(node, is_async=False)
    bank = Bank(world)
    world.start(paying(bank))
    answer = world.submit()
    eventually(lambda: "ada" in bank.runs)
    operator = node.actor_operator(world.name)
    page = operator.waits()
    assert [(each["key"], each["kind"], each["name"], each["until"]) for each in page["waits"]] == [("ada", "step", "pay", None)]
    assert [(each["kind"], each["name"]) for each in operator.show(key="ada")["waits"]] == [("step", "pay")]
    assert world.address().waiting_for() == []
    bank.may_end.set()
    answer.get(timeout=TIMEOUT)


def test_a_task_whose_result_cannot_be_stored_does_not_run_again(node):
    world = World(node, is_async=False)
    runs = []

    @task_of(world)
    def pay() -> int:
        runs.append(1)
        return object()

    world.start(lambda call: step(call, "pay", pay), backoff="10ms")
    world.send()
    eventually(lambda: "can't be stored" in (world.status.last_error or "") or len(runs) > 1)
    assert runs == [1]


def test_a_task_that_an_operator_cancels_counts_as_a_failed_try(node):
    world = World(node, is_async=False)
    bank = Bank(world)
    bank.error = ConnectionError()
    world.start(paying(bank, attempts=1))
    answer = world.submit()
    eventually(lambda: "ada" in bank.runs)
    first = bank.runs["ada"]
    bank.pay.get_result(first.id).cancel()
    bank.wait_until_stopping("ada")
    bank.may_end.set()
    assert (answer.get(timeout=TIMEOUT), bank.runs["ada"] is first) == ("GaveUp False", True)


def test_steps_whose_tasks_share_a_key_run_one_after_the_other(node):
    world = World(node, is_async=False)
    bank = Bank(world)
    world.start(lambda call: step(call, "pay", bank.pay.using(key="account"), call.key))
    answers = [world.submit("bob")]
    eventually(lambda: "bob" in bank.runs)
    answers.append(world.submit())
    world.wait_until_left()
    eventually(lambda: tasks_of(world) == (1, 1, 0))
    bank.may_end.set()
    for answer in answers:
        answer.get(timeout=TIMEOUT)
    assert bank.log == ["pay bob", "pay ada"]


def test_a_failed_try_calls_no_failure_hook():
    with LocalCluster(1, request_timeout=TIMEOUT) as cluster:
        world = World(cluster["n1"], is_async=False)
        failed = []

        @world.node.on_task_failed
        def note(failure):
            failed.append(failure.id)

        @task_of(world, retries=0)
        def pay() -> None:
            raise ConnectionError

        world.start(lambda call: step(call, "pay", pay, attempts=1))
        with pytest.raises(HandlerFailed):
            world.submit().get(timeout=TIMEOUT)
        pay.using(id="plain").enqueue()
        eventually(lambda: "plain" in failed)
        assert failed == ["plain"]


def test_an_uncaught_error_answers_only_after_the_run_of_another_branch(node):
    world = World(node, is_async=True)
    bank = Bank(world)

    def decline():
        eventually(lambda: "ada" in bank.runs)
        raise Declined

    async def story(call):
        await asyncio.gather(call.node.step("pay", bank.pay, "ada"), call.node.step("check", decline))

    world.start(story)
    answer = world.submit()
    assert_fails_only_after_the_payment(world, bank, answer, HandlerFailed)


@pytest.mark.parametrize(
    ("first", "each", "leaves"),
    [("sleep", "key", True), ("sleep", "key", False), ("sleep", None, False), ("step", "key", False), ("step", None, False)],
)
def test_a_cancel_after_the_return_answers_only_after_the_run_of_another_branch(node, first, each, leaves):
    world = World(node, is_async=True)
    bank = Bank(world)
    branches = []

    async def hang() -> None:
        await asyncio.Event().wait()

    async def story(call):
        branches.append(asyncio.create_task(call.node.sleep("nap", "1h") if first == "sleep" else call.node.step("hang", hang)))
        branches.append(asyncio.create_task(call.node.step("pay", bank.pay, "ada")))
        await call.step("accept")
        world.done.append("returned")

    world.start(story, each=each)
    answer = world.submit()
    eventually(lambda: "ada" in bank.runs and "returned" in world.done)
    if leaves:
        world.wait_until_left()
    assert world.address().cancel(message_id="ada") == "requested"
    assert_fails_only_after_the_payment(world, bank, answer, CallCancelled)


def test_a_cancel_after_the_return_ends_a_message_whose_branch_has_a_task_group(node):
    world = World(node, is_async=True)
    bank = Bank(world)
    branches = []

    async def work(node) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(node.sleep("nap", "1h"))
            group.create_task(node.step("pay", bank.pay, "ada"))

    async def story(call):
        branches.append(asyncio.create_task(work(call.node)))
        await call.step("accept")

    world.start(story)
    answer = world.submit()
    eventually(lambda: "ada" in bank.runs)
    world.wait_until_left()
    assert world.address().cancel(message_id="ada") == "requested"
    assert_fails_only_after_the_payment(world, bank, answer, CallCancelled)


def test_no_other_branch_goes_on_after_a_cancel_after_the_return(node):
    world = World(node, is_async=True)
    bank = Bank(world)
    may_pack = threading.Event()
    branches = []

    def pack() -> None:
        world.done.append("packing")
        may_pack.wait(2 * TIMEOUT)

    async def ship(call) -> None:
        await call.node.step("pack", pack)
        await call.step("ship")  # A replay would end with the cancel before this step, and so leave the path.

    async def story(call):
        branches.extend(map(asyncio.create_task, [call.node.sleep("nap", "1h"), ship(call), call.node.step("pay", bank.pay, "ada")]))
        await call.step("accept")
        world.done.append("returned")

    world.start(story)
    answer = world.submit()
    eventually(lambda: "ada" in bank.runs and {"packing", "returned"} <= set(world.done))
    assert world.address().cancel(message_id="ada") == "requested"
    bank.wait_until_stopping("ada")
    may_pack.set()
    bank.may_end.set()
    with pytest.raises(CallCancelled):
        answer.get(timeout=TIMEOUT)
    assert (bank.log, "ship" in world.done) == (["pay ada"], False)

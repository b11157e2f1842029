"""A message that runs again keeps the outcomes of its asks and steps."""

import asyncio
import queue
import threading
from contextlib import nullcontext
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from uuid import UUID, uuid4

import pydantic
import pytest

from coterie import ClusterActor, DeadlineExceeded, HandlerFailed, RejectRecord
from tests.support.actors import letters
from tests.support.scenes import KEYS, Account, Awaiting, Money, Plain, failing
from tests.support.waiting import TIMEOUT, eventually


@pytest.mark.smoke
@KEYS
def test_a_step_and_a_uuid_outlast_retries_and_a_requeue(scene, key):
    def charge(payment) -> Money:
        charges.append(payment)
        return Money(100)

    def script(actor):
        ids.append(actor.node.uuid("payment"))
        money = actor.node.step("charge", charge, ids[-1])
        if not mended.is_set():
            raise ConnectionError if actor.record.attempt < 3 else RejectRecord("not yet")
        return money

    charges, ids, mended = [], [], threading.Event()
    scene.start(script, key)
    scene.tell()
    letters(scene.cluster, scene.name)
    mended.set()
    scene.requeue()
    assert scene.results() == ["Money(cents=100)"]
    assert ids == charges * 4
    scene.address.ask(Plain.play)
    assert len(set(charges)) == 2


def test_a_requeued_record_of_a_topic_keeps_its_steps(scene):
    def script(actor):
        actor.node.step("mail", mails.append, actor.node.uuid("mail"))
        if not actor.record.headers:
            raise RejectRecord("not yet")
        return actor.node.uuid("mail")

    mails = []
    scene.start(script, None, topics="signups")
    scene.cluster.publish("signups", 1)
    (letter,) = eventually(lambda: scene.cluster.dead_letters(topic="signups").letters)
    scene.cluster.requeue(letter.letter)
    assert scene.results() == [str(each) for each in mails]


@KEYS
def test_a_failed_call_lets_its_steps_finish(scene, key):
    async def script(actor):
        async def slow() -> int:
            calls.append("slow")
            has_begun.set()
            await asyncio.sleep(0.2)
            return 1

        async def shaky() -> str:
            if actor.record.attempt == 1:
                await has_begun.wait()
            return bug()

        has_begun = asyncio.Event()
        return await asyncio.gather(actor.node.step("slow", slow), shaky())

    calls = []
    bug = failing(KeyError())
    scene.start(script, key)
    scene.tell()
    assert (scene.results(), calls, bug.calls) == (["[1, 'done']"], ["slow"], 2)


@KEYS
def test_a_stop_stores_the_running_step_and_begins_no_other(scene, key):
    def first(payment: UUID) -> UUID:
        calls.put("first")
        eventually(stopping.is_alive)
        threading.Event().wait(2.5)  # longer than a stop waits for an ask
        return payment

    def script(actor):
        payment = actor.node.step("first", first, actor.state.payment)
        actor.node.step("second", calls.put, "second")
        return payment == actor.state.payment

    calls = queue.Queue()
    stopping = threading.Thread(target=scene.start(script, key).stop)
    scene.tell()
    assert calls.get(timeout=TIMEOUT) == "first"
    stopping.start()
    stopping.join()
    assert calls.empty()
    scene.start(script, key)
    assert (scene.results(), list(calls.queue)) == (["True"], ["second"])


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (lambda actor: actor.node.step("a", lambda: actor.state), "uses self.state"),
        (lambda actor: actor.node.step("a", lambda: actor.timers.cancel("t")), "uses self.state"),
        (lambda actor: actor.node.step("a", lambda: actor.node.actor_named("b").tell(1)), "uses self.state"),
        (lambda actor: actor.node.step("a", actor.node.step, "b", int), "uses self.state"),
        (lambda actor: [actor.node.step("a", int) for _ in range(2)], "already has a step 'a'"),
        (lambda actor: actor.node.step("a", lambda: Money(1)), "step_as"),
        (lambda actor: actor.node.step("a", asyncio.sleep, 0), "AsyncClusterActor"),
        (lambda actor: actor.node.step("a", 7), "pass a function"),
    ],
)
def test_a_mistake_with_a_step_names_its_remedy(scene, script, error):
    scene.start(script, backoff="1h")
    scene.tell()
    scene.wait_for_error(error)


def test_a_failed_step_frees_its_name_and_a_type_can_be_given(scene):
    def script(actor):
        with pytest.raises(RejectRecord):
            actor.node.step("a", failing(RejectRecord("declined")))
        return actor.node.step_as(Money, "a", lambda: Money(1))

    scene.start(script)
    assert scene.address.ask(Plain.play) == "Money(cents=1)"


def test_large_results_of_many_steps_at_once_are_stored(scene):
    async def page() -> str:
        return "x" * 1_000_000

    async def script(actor):
        return sum(map(len, await asyncio.gather(*(actor.node.step(f"page {number}", page) for number in range(20)))))

    scene.start(script)
    assert scene.address.ask(Awaiting.play) == "20000000"


@KEYS
def test_an_ask_is_recognized_by_its_meaning(scene, key):
    def script(actor):
        account = scene.account(actor, "a")
        if actor.record.attempt == 1:
            raise ValueError([account.ask(Account.add, 1), account.ask(Account.add, 10), account.ask(Money(100))])
        return [account.ask(Account.add, 1, ""), account.ask(Account.add, cents=10), account.ask(newer(100))]

    newer = make_dataclass("Money", [("cents", int), ("tags", list[str], field(default_factory=list))])
    scene.open_bank()
    scene.start(script, key)
    scene.tell()
    assert (scene.results(), scene.books("a")) == (["[1, 11, 111]"], [111])


@KEYS
def test_a_repeat_gets_its_outcomes_in_their_first_order(scene, key):
    async def leg(actor, payer, cents):
        await scene.account(actor, payer).ask(Account.add, -cents)
        orders[-1].append(payer)
        await scene.account(actor, "s").ask(Account.add, cents)
        if payer != "a":
            gates[chr(ord(payer) - 1)].set()

    async def script(actor):
        orders.append([])
        await asyncio.gather(leg(actor, "a", 100), leg(actor, "b", 20), leg(actor, "c", 3))
        assert actor.record.attempt == 3

    orders, gates = [], {payer: threading.Event() for payer in "ab"}
    scene.open_bank(lambda actor: actor.key in gates and gates[actor.key].wait(TIMEOUT))
    scene.start(script, key)
    scene.tell()
    scene.results()
    assert (orders, scene.books("abcs")) == ([["c", "b", "a"]] * 3, [-100, -20, -3, 123])


@KEYS
@pytest.mark.parametrize(("refunds", "books"), [(False, [-100, 100]), (True, [0, 0])])
def test_a_requeue_runs_a_failed_callee_again_unless_the_caller_has_gone_on(scene, key, refunds, books):
    def before(actor):
        if actor.key == "b":
            runs.append(actor.node.uuid("deposit"))
            if len(runs) == 1:
                raise RejectRecord("closed")

    def script(actor):
        scene.account(actor, "a").ask(Account.add, -100)
        try:
            scene.account(actor, "b").using(message_id="deposit").ask(Account.add, 100)
        except HandlerFailed:
            if refunds:
                scene.account(actor, "a").ask(Account.add, 100)
            raise

    runs = []
    scene.open_bank(before)
    scene.start(script, key)
    scene.tell()
    letters(scene.cluster, scene.name)
    (first,) = runs
    scene.requeue()
    eventually(lambda: len(letters(scene.cluster, scene.name)) == 2) if refunds else scene.results()
    assert (scene.books("ab"), runs) == (books, [first] * (1 if refunds else 2))
    # A repeat of the id gets the outcome of the latest run, and runs nothing.
    with pytest.raises(HandlerFailed) if refunds else nullcontext():
        scene.cluster.actor_named(f"bank of {scene.name}", Account, key="b").using(message_id="deposit").ask(Account.add, 100)
    assert (scene.books("ab"), runs) == (books, [first] * (1 if refunds else 2))


def test_a_retry_that_asks_another_key_stops_and_sends_nothing(scene):
    def script(actor):
        payees.append(uuid4())
        scene.account(actor, payees[-1]).ask(Account.add, 1)
        assert actor.record.attempt > 1

    payees = []
    scene.open_bank()
    scene.start(script)
    scene.tell()
    assert f"the actor 'bank of {scene.name}'" in scene.wait_for_error("has left the path")
    assert (scene.books(payees[:2]), scene.address.state().results) == ([1, 0], [])


def test_a_retry_that_leaves_out_a_step_without_a_result_stops(scene):
    def charge(provider):
        charges.append(provider)
        raise TimeoutError("the answer is lost")

    def script(actor):
        provider = "second" if charges else "first"
        actor.node.step(f"charge at {provider}", charge, provider)

    charges = []
    scene.start(script)
    scene.tell()
    assert "'charge at first'" in scene.wait_for_error("has left the path")
    assert charges == ["first"]


def test_a_message_id_of_another_method_is_refused_within_one_call(scene):
    def script(actor):
        account = scene.account(actor, "a").using(message_id="once")
        return account.ask(Account.add, 1), account.ask(Money(5))

    scene.open_bank()
    scene.start(script, backoff="1h")
    scene.tell()
    scene.wait_for_error("its own message_id")
    assert scene.books("a") == [1]


def test_a_timer_that_has_begun_a_step_outlasts_its_cancellation(cluster, run):
    class Payroll(ClusterActor[int]):
        def on_start(self):
            self.timers.cancel("pay") if payments.qsize() else self.timers.set("pay", Payroll.pay, after=0)

        def pay(self) -> None:
            self.node.step("pay", payments.put, 100)
            assert mended.is_set()
            self.state += 1

    payments, mended = queue.Queue(), threading.Event()
    first = run(Payroll, "payroll", max_backoff="50ms")
    eventually(payments.qsize)
    first.stop()
    mended.set()
    run(Payroll, "payroll", max_backoff="50ms")
    assert (eventually(cluster.actor_named("payroll", Payroll).state), payments.qsize()) == (1, 1)


def test_a_question_with_a_step_stores_no_key_without_generated_values(cluster, run):
    class Quote(ClusterActor[list[int]]):
        def get(self) -> int:
            return self.node.step("price", int, "7")

    class Explicit(Quote):
        def __init__(self):
            super().__init__()
            self.state = []

    for name, cls in (("quotes", Quote), ("explicit", Explicit)):
        run(cls, name, each="key")
        assert cluster.actor_named(name, cls, key="a").ask(Quote.get) == 7
        assert list(cluster.actor_keys(name)) == []


def test_a_requeue_does_not_repeat_an_ask_whose_timeout_a_refund_has_followed(scene):
    def before(actor):
        if actor.key == "b":
            runs.append(refunded.wait(TIMEOUT))
            assert len(runs) > 1

    def script(actor):
        try:
            scene.account(actor, "b").using(timeout=None if refunded.is_set() else 0.5).ask(Account.add, 100)
        except DeadlineExceeded:
            scene.account(actor, "a").ask(Account.add, 100)
            refunded.set()
            raise RejectRecord("refunded") from None

    runs, refunded = [], threading.Event()
    scene.open_bank(before)
    scene.start(script)
    scene.tell()
    scene.requeue()
    eventually(lambda: len(letters(scene.cluster, scene.name)) == 2 or scene.address.state().results)
    assert scene.books("ab") == [100, 0]


@KEYS
@pytest.mark.parametrize("is_stored", [True, False])
def test_the_wait_for_a_removed_step_causes_no_undo(scene, key, is_stored):
    async def script(actor):
        if actor.record.attempt == 1:
            await actor.node.step("audit", int)
            if is_stored:
                await actor.node.step("charge", calls.append, "charge")
            raise ConnectionError
        try:
            await asyncio.wait_for(actor.node.step("charge", calls.append, "charge"), 1.5)
        except TimeoutError:
            await actor.node.step("undo", calls.append, "undo")
            return "unpaid"
        return "paid"

    calls = []
    scene.start(script, key)
    scene.tell()
    assert "'audit'" in scene.wait_for_error("has left the path")
    assert (scene.address.state().results, calls) == ([], ["charge"] if is_stored else [])


@KEYS
@pytest.mark.parametrize("undoes", [True, False])
def test_a_step_that_a_stop_holds_back_causes_no_timeout(scene, key, undoes):
    async def model() -> None:
        entered.set()
        await asyncio.to_thread(timed_out.wait, TIMEOUT)

    async def pay(actor):
        if not timed_out.is_set():
            await asyncio.to_thread(eventually, stopping.is_alive)
            await asyncio.sleep(1)  # its own work
        try:
            return await asyncio.wait_for(actor.node.step("charge", str, "paid"), TIMEOUT if timed_out.is_set() else 0.1)
        except TimeoutError:
            timed_out.set()
            return undoes and await scene.account(actor, "a").ask(Account.add, 1)

    async def script(actor):
        return (await asyncio.gather(actor.node.step("model", model), pay(actor)))[1]

    entered, timed_out = threading.Event(), threading.Event()
    scene.open_bank()
    stopping = threading.Thread(target=scene.start(script, key).stop)
    scene.tell()
    assert entered.wait(TIMEOUT)
    stopping.start()
    stopping.join()
    scene.start(script, key)
    assert (scene.results(), scene.books("a")) == (["paid"], [0])


def test_each_plain_step_of_a_coroutine_has_its_own_thread(scene):
    async def script(actor):
        return len(await asyncio.gather(*(actor.node.step(str(number), together.wait, 10) for number in range(40))))

    together = threading.Barrier(40)
    scene.start(script)
    assert scene.address.ask(Awaiting.play) == "40"


def test_an_error_that_ends_the_call_is_not_bound_by_the_next_in_line(scene):
    async def deposit(actor, limit, key):
        async with limit:
            await scene.account(actor, key).ask(Account.add, 100)

    async def script(actor):
        limit = asyncio.Semaphore(1)
        await asyncio.gather(*(deposit(actor, limit, key) for key in "abc"))

    def refuse(actor):
        if actor.key == "b" and not mended.is_set():
            raise RejectRecord("closed")

    mended = threading.Event()
    scene.open_bank(refuse)
    scene.start(script)
    scene.tell()
    letters(scene.cluster, scene.name)
    mended.set()
    scene.requeue()
    eventually(lambda: len(letters(scene.cluster, scene.name)) == 2 or scene.address.state().results)
    assert scene.books("abc") == [100] * 3


def test_the_same_leg_wins_a_race_in_each_attempt(scene):
    async def late(actor):
        await asyncio.sleep(0.4)  # its own work, which each attempt repeats
        return await scene.account(actor, "a").ask(Account.add, 1)

    async def script(actor):
        legs = [asyncio.create_task(late(actor)), asyncio.create_task(scene.account(actor, "b").ask(Account.add, 2))]
        (winner,), (loser,) = await asyncio.wait(legs, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        winners.append(winner.result())
        await actor.node.step("book", asyncio.sleep, 1.5)
        booked.set()
        await scene.account(actor, "b").ask(Money(0))
        assert actor.record.attempt == 3

    winners, booked = [], threading.Event()
    scene.open_bank(lambda actor: actor.key == "b" and booked.wait(TIMEOUT))
    scene.start(script)
    scene.tell()
    scene.results()
    assert winners == [1, 1, 1]


def test_a_loser_that_is_answered_during_the_repeat_still_loses(scene):
    async def late(actor):
        await asyncio.sleep(0.6)
        return await scene.account(actor, "a").ask(Account.add, 1)

    async def script(actor):
        if actor.record.attempt == 2:
            repeats.set()
        legs = [asyncio.create_task(late(actor)), asyncio.create_task(scene.account(actor, "b").ask(Account.add, 2))]
        winner = await next(asyncio.as_completed(legs))
        for leg in legs:
            leg.cancel()
        assert actor.record.attempt == 2
        return winner

    repeats = threading.Event()
    scene.open_bank(lambda actor: actor.key == "b" and repeats.wait(TIMEOUT))
    scene.start(script)
    scene.tell()
    assert scene.results() == ["1"]


def test_a_new_field_changes_no_ask_whatever_the_types(scene):
    def script(actor):
        newer = {"fee": (Decimal, pydantic.Field(default_factory=lambda: Decimal(1)))} if actor.record.attempt > 1 else {}
        model = pydantic.create_model("Money", cents=(int, ...), url=(pydantic.HttpUrl, ...), **newer)
        scene.account(actor, "a").ask(model(cents=5, url="https://example.org"))
        assert newer

    scene.open_bank()
    scene.start(script)
    scene.tell()
    assert (scene.results(), scene.books("a")) == (["None"], [5])


def test_a_step_whose_type_cannot_be_stored_does_not_run(scene):
    def charge() -> threading.Event:
        charges.append(100)
        return threading.Event()

    charges = []
    scene.start(lambda actor: actor.node.step("charge", charge))
    with pytest.raises(HandlerFailed, match="has not run"):
        scene.address.ask(Plain.play)
    assert charges == []


def warnings_of(scene):
    return [each for each in scene.cluster.status().warnings if repr(scene.name) in each]


def test_the_error_for_a_renamed_result_names_the_remedy(scene):
    @dataclass
    class Charge:
        id: str

    @dataclass
    class Receipt:
        id: str

    def script(actor):
        cls = Charge if actor.record.attempt == 1 else Receipt
        actor.node.step_as(cls, "charge", cls, "17")
        raise ConnectionError

    scene.start(script)
    scene.tell()
    scene.wait_for_error("__former_names__")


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
        return scene.start(awaiting if is_async else plain, key, grace=0.05)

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


def test_no_wait_begins_under_a_lock_of_the_method(cluster, run):
    def locked() -> int:
        with cluster.lock("till"):
            return 1

    class Till(ClusterActor[None]):
        def careless(self) -> None:
            with cluster.lock("till"):
                self.node.step("count", int)

        def careful(self) -> int:
            return locked() + self.node.step("count", locked) + self.node.step("recount", locked)

    run(Till, "till", each="key")
    till = cluster.actor_named("till", Till, key="a")
    with pytest.raises(HandlerFailed, match="the step 'count' under the lock 'till'"):
        till.ask(Till.careless)
    assert till.ask(Till.careful) == 3

"""A message that runs again keeps the outcomes of its asks and steps."""

import asyncio
import logging
import queue
import threading
from collections import Counter
from dataclasses import field, make_dataclass
from decimal import Decimal
from uuid import UUID, uuid4

import pydantic
import pytest

from coterie import ClusterActor, DeadlineExceeded, HandlerFailed, RejectRecord
from tests.support.actors import letters
from tests.support.scenes import KEYS, Account, Awaiting, Money, Plain, Scene
from tests.support.waiting import TIMEOUT, eventually


@pytest.fixture
def scene(cluster, run, request):
    return Scene(cluster, run, request.node.name.replace("[", "-").rstrip("]"))


@pytest.mark.smoke
@KEYS
def test_a_step_and_a_uuid_outlast_retries_and_a_requeue(scene, key):
    def charge(payment) -> Money:
        charges.append(payment)
        return Money(100)

    def script(actor):
        ids.append(actor.node.uuid("payment"))
        money = actor.node.step("charge", charge, ids[-1])
        assert mended.is_set()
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
def test_a_failed_call_lets_its_other_steps_finish(scene, key):
    async def slow() -> int:
        calls["slow"] += 1
        await asyncio.sleep(0.2)
        return 1

    def shaky() -> int:
        calls["shaky"] += 1
        return 2 // (calls["shaky"] - 1)

    async def script(actor):
        return await asyncio.gather(actor.node.step("slow", slow), actor.node.step("shaky", shaky))

    calls = Counter()
    scene.start(script, key)
    scene.tell()
    assert (scene.results(), calls) == (["[1, 2]"], {"slow": 1, "shaky": 2})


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
    scene.start(script)
    with pytest.raises(HandlerFailed, match=error):
        scene.address.ask(Plain.play)


def test_a_failed_step_frees_its_name_and_a_type_can_be_given(scene):
    def script(actor):
        with pytest.raises(ZeroDivisionError):
            actor.node.step("a", lambda: 1 / 0)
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
def test_an_ask_is_recognized_by_its_meaning_in_any_order(scene, key):
    def script(actor):
        account = scene.account(actor, "a")
        if actor.record.attempt == 1:
            raise ValueError([account.ask(Account.add, 1), account.ask(Account.add, 10), account.ask(Money(100))])
        return [account.ask(newer(100)), account.ask(Account.add, cents=10), account.ask(Account.add, 1, "")]

    newer = make_dataclass("Money", [("cents", int), ("tags", list[str], field(default_factory=list))])
    scene.open_bank()
    scene.start(script, key)
    scene.tell()
    assert (scene.results(), scene.books("a")) == (["[111, 11, 1]"], [111])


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
            actor.node.step("audit", audits.append, actor.node.uuid("audit"))
            runs.append(actor.node.uuid("audit"))
            assert len(runs) > 1

    def script(actor):
        scene.account(actor, "a").ask(Account.add, -100)
        try:
            scene.account(actor, "b").using(message_id="deposit").ask(Account.add, 100)
        except HandlerFailed:
            if refunds:
                scene.account(actor, "a").ask(Account.add, 100)
            raise

    audits, runs = [], []
    scene.open_bank(before)
    scene.start(script, key)
    scene.tell()
    letters(scene.cluster, scene.name)
    assert len(runs) == 1  # the retries have got the first error
    assert ("is final" in letters(scene.cluster, scene.name)[0].reason) == refunds
    scene.requeue()
    eventually(lambda: len(letters(scene.cluster, scene.name)) == 2) if refunds else scene.results()
    assert (scene.books("ab"), runs) == (books, audits * (1 if refunds else 2))
    with pytest.raises(HandlerFailed):
        scene.cluster.actor_named(f"bank of {scene.name}", Account, key="b").using(message_id="deposit").ask(Account.add, 100)


def test_an_unused_outcome_is_reported(scene, caplog):
    def script(actor):
        scene.account(actor, uuid4()).ask(Account.add, 1)
        assert actor.record.attempt == 2

    scene.open_bank()
    scene.start(script)
    scene.tell()
    scene.results()
    (error,) = eventually(lambda: [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR])
    assert f"play() has ended without the outcome of the ask of add() to the actor 'bank of {scene.name}'" in error


def test_a_message_id_of_another_method_is_refused_within_one_call(scene):
    def script(actor):
        account = scene.account(actor, "a").using(message_id="once")
        return account.ask(Account.add, 1), account.ask(Money(5))

    scene.open_bank()
    scene.start(script)
    with pytest.raises(HandlerFailed, match=r"InvalidRequest.*its own message_id"):
        scene.address.ask(Plain.play)


def test_a_timer_that_has_begun_a_step_outlasts_its_cancellation(cluster, run):
    class Payroll(ClusterActor[int]):
        def on_start(self):
            self.timers.cancel("pay") if payments.qsize() else self.timers.set("pay", Payroll.pay, after=0)

        def pay(self) -> None:
            self.node.step("pay", payments.put, 100)
            assert mended.is_set()
            self.state += 1

    payments, mended = queue.Queue(), threading.Event()
    first = run(Payroll, "payroll", retries=100)
    eventually(payments.qsize)
    first.stop()
    mended.set()
    run(Payroll, "payroll", retries=100)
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


@KEYS
@pytest.mark.parametrize(("retries", "attempts"), [(None, 1), (1, 2)])
def test_a_state_that_cannot_be_stored_is_retried_only_on_request(scene, key, retries, attempts):
    scene.start(lambda actor: "x" * (1 << 20), key, retries=retries)
    scene.tell()
    assert [letter.attempts for letter in letters(scene.cluster, scene.name)] == [attempts]


def test_a_late_error_is_final_if_the_caller_has_gone_on_after_its_timeout(scene):
    def before(actor):
        if actor.key == "b":
            runs.append(refunded.wait(TIMEOUT))
            assert len(runs) > 1

    def script(actor):
        try:
            scene.account(actor, "b").using(timeout=None if refunded.is_set() else 0.5).ask(Account.add, 100)
        except (DeadlineExceeded, HandlerFailed):
            scene.account(actor, "a").ask(Account.add, 100)
            refunded.set()
            raise

    runs, refunded = [], threading.Event()
    scene.open_bank(before)
    scene.start(script)
    scene.tell()
    scene.requeue()
    eventually(lambda: len(letters(scene.cluster, scene.name)) == 2 or scene.address.state().results)
    assert scene.books("ab") == [100, 0]


@KEYS
@pytest.mark.parametrize("is_stored", [True, False])
def test_the_wait_for_an_earlier_outcome_causes_no_timeout(scene, key, is_stored):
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
        return f"paid in attempt {actor.record.attempt}"

    calls = []
    scene.start(script, key)
    scene.tell()
    assert (scene.results(), calls) == (["paid in attempt 2"], ["charge"])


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


def test_an_error_that_ends_the_call_is_not_made_final_by_the_next_in_line(scene):
    async def deposit(actor, limit, key):
        async with limit:
            await scene.account(actor, key).ask(Account.add, 100)

    async def script(actor):
        limit = asyncio.Semaphore(1)
        await asyncio.gather(*(deposit(actor, limit, key) for key in "abc"))

    mended = threading.Event()
    scene.open_bank(lambda actor: 1 / (actor.key != "b" or mended.is_set()))
    scene.start(script)
    scene.tell()
    assert "is final" not in letters(scene.cluster, scene.name)[0].reason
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
    eventually(lambda: scene.cluster.dead_letters(topic=f"coterie.actor/{scene.name}").letters or scene.address.state().results)
    assert (scene.books("a"), scene.address.state().results) == ([5], ["None"])


def test_a_step_whose_type_cannot_be_stored_does_not_run(scene):
    def charge() -> threading.Event:
        charges.append(100)
        return threading.Event()

    charges = []
    scene.start(lambda actor: actor.node.step("charge", charge))
    with pytest.raises(HandlerFailed, match="has not run"):
        scene.address.ask(Plain.play)
    assert charges == []

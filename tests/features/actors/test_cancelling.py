"""`cancel` removes a message that has begun nothing, and interrupts any other."""

import asyncio
import contextlib
import threading

import pytest

from coterie import AsyncCluster, CallCancelled, CancelOutcome, DeadlineExceeded, InvalidRequest
from coterie.durable.turns.turn import Turn
from tests.support.processes.commands import clusterctl
from tests.support.scenes import KEYS, Account, Plain
from tests.support.waiting import TIMEOUT, eventually


class Gate:
    """A function that returns once the test has opened it."""

    def __init__(self):
        self.calls = 0
        self._opened = threading.Event()
        self.open = self._opened.set

    def __call__(self, *args):
        self.calls += 1
        assert self._opened.wait(TIMEOUT)
        return "passed"

    def reached(self):
        eventually(lambda: self.calls)


def order(scene, message_id="7"):
    """Store an ask, and return the future of its reply."""
    before = shown(scene)["waiting"]
    reply = scene.address.using(message_id=message_id).submit(scene.cls.play)
    eventually(lambda: shown(scene)["waiting"] > before)
    return reply


def operator(scene):
    return scene.cluster.actor_operator(scene.name)


def shown(scene):
    return operator(scene).show(key=scene.address.key or None)


def outage():
    raise ConnectionError("the courier is down")


def refunding(ship):
    def script(actor):
        try:
            return ship(actor)
        except CallCancelled:
            return actor.node.step("refund", str, "refunded")

    return script


@KEYS
def test_a_fetched_message_is_removed_while_an_earlier_step_goes_on(scene, key, monkeypatch):
    def take_cancels(turn, cancels, take=Turn.take_cancels):
        take(turn, cancels)
        removed.extend(cancels.removed)

    removed = []
    monkeypatch.setattr(Turn, "take_cancels", take_cancels)
    charge = Gate()
    scene.start(lambda actor: actor.node.step("charge", charge), key, backoff="9m")
    operator(scene).pause()  # so that one turn fetches all three
    first, second, third = (order(scene, each) for each in "678")
    operator(scene).resume()
    charge.reached()
    assert scene.address.cancel(message_id="7") is CancelOutcome.REMOVED
    with pytest.raises(CallCancelled, match="before it had begun"):
        second.get()
    # If the process learns of the cancel only later, the cluster refuses its whole commit, and a step without a stored result runs again.
    eventually(lambda: removed)
    charge.open()
    assert (first.get(), third.get(), charge.calls) == ("passed", "passed", 2)
    with pytest.raises(CallCancelled):
        scene.address.using(message_id="7").ask(Plain.play)
    assert [scene.address.cancel(message_id=each) for each in "789"] == ["removed", "too_late", "unknown"]


@KEYS
@pytest.mark.parametrize("work", ["none", "step", "refuse_cancel"])
def test_a_message_that_is_removed_while_it_runs_has_no_effect(scene, key, work):
    def script(actor):
        gate()
        if work == "step":
            actor.node.step("charge", charges.append, gate.calls)
        elif work == "refuse_cancel":
            actor.node.refuse_cancel()
            charges.append(gate.calls)
        return gate.calls

    gate, charges = Gate(), []
    scene.start(script, key, backoff="9m")
    scene.address.using(message_id="7").tell(Plain.play)
    gate.reached()
    assert scene.address.cancel(message_id="7") == "removed"
    gate.open()
    eventually(lambda: not shown(scene)["waiting"])  # or the next message could run in the refused turn, and again after it
    scene.address.ask(Plain.play)
    assert (scene.results(), charges, operator(scene).letters()["total"]) == (["2"], [] if work == "none" else [2], 0)
    assert [each for each in scene.cluster.status().warnings if scene.name in each] == []


@KEYS
def test_an_operator_removes_a_failing_message_without_a_message_id(scene, key):
    def run(*words):
        address = scene.cluster.ref.addresses()["http"]
        return clusterctl("actors", *words, scene.name, *(["--key", key] if key else []), "--addr", address, "--output", "table")

    scene.start(lambda actor: outage(), key, backoff="9m")
    scene.tell()
    scene.wait_for_error("is down")
    order(scene)
    assert operator(scene).cancel(key=key, message_id="7") == {"outcome": "removed"}
    assert "cancelled" in run("show").stdout
    assert "is removed" in run("cancel", "--message", shown(scene)["messages"][0]["id"]).stdout
    eventually(lambda: not shown(scene)["waiting"])
    assert run("cancel", "--message-id", "8").returncode == 1


@KEYS
def test_a_cancel_ends_the_pause_of_a_half_done_message(scene, key):
    scene.start(refunding(lambda actor: actor.node.step("ship", outage)), key, backoff="9m")
    reply = order(scene)
    scene.wait_for_error("is down")
    assert (scene.address.cancel(message_id="7"), reply.get()) == ("requested", "refunded")


@KEYS
def test_a_plain_step_finishes_and_the_next_one_never_begins(scene, key):
    def ship(actor):
        actor.state.results.append(actor.node.step("charge", charge))
        actor.node.step("ship", parcels.append, "book")

    charge, parcels = Gate(), []
    scene.start(refunding(ship), key, backoff="9m")
    order(scene)
    charge.reached()
    assert scene.address.cancel(message_id="7") == "requested"
    charge.open()
    assert (scene.results(), charge.calls, parcels) == (["passed", "refunded"], 1, [])


@KEYS
def test_the_step_of_a_coroutine_is_interrupted_but_its_refund_is_not(scene, key, config):
    async def ship():
        began.set()
        await asyncio.Event().wait()

    async def script(actor):
        try:
            await actor.node.step("ship", ship)
        except CallCancelled:
            return await actor.node.step("refund", asyncio.to_thread, refund)

    async def cancel():
        async with AsyncCluster(config) as other:
            return await other.actor_named(scene.name, key=key).cancel(message_id="7")

    began, refund = threading.Event(), Gate()
    scene.start(script, key, backoff="9m")
    reply = order(scene)
    assert began.wait(TIMEOUT)
    assert asyncio.run(cancel()) == "requested"
    refund.reached()
    assert scene.address.using(message_id="7").cancel() == "requested"
    refund.open()
    assert (reply.get(), refund.calls) == ("passed", 1)


@KEYS
def test_an_ask_is_interrupted_and_its_callee_continues(scene, key):
    bank = Gate()
    scene.open_bank(bank)
    scene.start(refunding(lambda actor: scene.account(actor, "a").ask(Account.add, 5)), key, backoff="9m")
    reply = order(scene)
    bank.reached()
    assert (scene.address.cancel(message_id="7"), reply.get()) == ("requested", "refunded")
    bank.open()
    eventually(lambda: scene.books("a") == [5])


@KEYS
def test_the_next_process_meets_cancels_that_came_while_none_ran(scene, key):
    script = refunding(lambda actor: actor.node.step("ship", outage))
    process = scene.start(script, key, backoff="9m")
    reply = order(scene)
    order(scene, "8")
    scene.wait_for_error("is down")
    process.stop()
    assert [scene.address.cancel(message_id=each) for each in "78"] == ["requested", "removed"]
    scene.start(script, key, backoff="9m")
    assert reply.get() == "refunded"
    eventually(lambda: not shown(scene)["waiting"])
    assert scene.results() == ["refunded"]


def test_a_method_can_refuse_cancels(scene):
    def ship(actor):
        actor.node.refuse_cancel()
        return actor.node.step("ship", courier)

    courier = Gate()
    scene.start(refunding(ship), backoff="9m")
    reply = order(scene)
    courier.reached()
    assert scene.address.cancel(message_id="7") == "too_late"
    courier.open()
    assert reply.get() == "passed"


def test_a_wrong_cancel_says_what_to_do(scene):
    scene.start(str)
    scene.address.ask(Plain.play)
    for cancel, remedy in [
        (scene.address.cancel, "pass the one with which"),
        (lambda: scene.cluster.actor_named(scene.name).cancel(message_id="7"), "pass key="),
        (lambda: scene.cluster.actor_named("nobody").cancel(message_id="7"), "check the name"),
        (lambda: operator(scene).cancel(key="k"), "name the message once"),
        (lambda: operator(scene).cancel(key="k", message="order-7"), "coterie actors show"),
    ]:
        with pytest.raises(InvalidRequest, match=remedy):
            cancel()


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
    scene.start(script)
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
    scene.start(script, grace=0.1)
    scene.address.using(message_id="order").tell(scene.cls.play)
    assert has_failed.wait(TIMEOUT)
    answer = scene.address.cancel(message_id="order")
    may_answer.set()
    assert (answer, scene.results()) == ("requested", ["cancelled"])

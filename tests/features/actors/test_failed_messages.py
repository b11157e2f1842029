"""Only a deliberate error ends a message that has begun."""

import asyncio
import contextlib
import threading

import pytest

from coterie import DeadlineExceeded, Deadlock, HandlerFailed, RejectRecord
from tests.support.actors import letters
from tests.support.scenes import KEYS, Account, Awaiting, Plain, failing
from tests.support.waiting import TIMEOUT, eventually


def failing_once(calls):
    def call(*args):
        calls.append(args)
        if len(calls) == 1:
            raise ConnectionError("the answer was lost")

    return call


def warning(scene, text):
    return eventually(lambda: [each for each in scene.cluster.status().warnings if scene.name in each and text in each])[0]


@KEYS
def test_an_ask_that_has_begun_runs_again_while_its_caller_waits(scene, key):
    def script(actor):
        scene.account(actor, "stock").ask(Account.add, 1)
        actor.node.step("charge", failing_once(charges), actor.node.uuid("payment"))
        return actor.record.attempt

    charges = []
    scene.open_bank()
    scene.start(script, key)
    assert scene.address.ask(Plain.play) == "2"
    assert (len(charges), len(set(charges)), scene.books(["stock"])) == (2, 1, [1])


def test_a_callee_that_has_begun_nothing_fails_at_once_in_each_attempt_of_its_caller(scene):
    def check(account):
        attempts.append(account.record.attempt)
        assert len(attempts) > 3

    attempts = []
    scene.run(Account, f"bank of {scene.name}", each="key", args=(check,))
    scene.start(lambda actor: scene.account(actor, "a").ask(Account.add, 5))
    assert scene.address.ask(Plain.play) == "5"
    assert attempts == [1, 1, 1, 1]


@KEYS
def test_a_call_cannot_act_on_the_unexpected_error_of_its_callee(scene, key):
    def script(actor):
        actor.state.results.append("begun")
        try:
            try:
                return scene.account(actor, "a").ask(Account.add, 5)
            finally:
                actor.node.step("release", releases.append, actor.record.attempt)
        except BaseException:  # noqa: BLE001 - not even this keeps the attempt alive
            return "swallowed"

    releases = []
    scene.open_bank(failing_once([]))
    scene.start(script, key)
    scene.tell()
    assert (scene.results(), releases, scene.books("a")) == (["begun", "5"], [2], [5])


def test_the_unexpected_error_of_a_callee_cancels_no_step_of_its_task_group(scene):
    def refuse_once(account):
        if not refused.is_set():
            assert began.wait(TIMEOUT)
            refused.set()
            raise ConnectionError

    async def mail():
        mails.append("begun")
        began.set()
        await asyncio.to_thread(refused.wait, TIMEOUT)
        await callee_has_moved_on()
        mails.append("sent")

    async def callee_has_moved_on():
        await asyncio.to_thread(scene.cluster.actor_named(f"bank of {scene.name}", Account, key="a").ask, Account.add, 0)

    async def script(actor):
        async with asyncio.TaskGroup() as group:
            group.create_task(actor.node.step("mail", mail))
            group.create_task(scene.account(actor, "a").ask(Account.add, 5))
        return actor.record.attempt

    mails, began, refused = [], threading.Event(), threading.Event()
    scene.open_bank(refuse_once)
    scene.start(script)
    assert scene.address.ask(Awaiting.play) == "1"
    assert (mails, scene.books("a")) == (["begun", "sent"], [5])


def test_the_rejection_of_a_callee_stays_deliberate(scene):
    def reject(account):
        raise RejectRecord("closed")

    scene.open_bank(reject)
    scene.start(lambda actor: scene.account(actor, "a").ask(Account.add, 5))
    with pytest.raises(HandlerFailed, match="closed"):
        scene.address.ask(Plain.play)
    scene.tell()
    assert letters(scene.cluster, scene.name)[0].attempts == 1


def test_a_refunded_ask_does_not_run_again_when_its_callee_fails_later(scene):
    def fail_late(account):
        deposits.append(account.key)
        assert refunded.wait(TIMEOUT)
        raise ConnectionError

    def script(actor):
        try:
            return scene.account(actor, "a").using(timeout=0.05 if actor.record.attempt == 1 else TIMEOUT).ask(Account.add, 5)
        except DeadlineExceeded:
            actor.node.step("refund", refunded.set)
        assert actor.record.attempt > 2
        return "refunded"

    deposits, refunded = [], threading.Event()
    scene.open_bank(fail_late)
    scene.start(script)
    assert (scene.address.ask(Plain.play), deposits) == ("refunded", ["a"])


def test_a_deadlock_after_a_step_is_reported(scene):
    def script(actor):
        actor.node.step("charge", int)
        actor.node.actor_named(scene.name, Plain, key="k").ask(Plain.play)

    scene.start(script)
    with pytest.raises(Deadlock):
        scene.address.ask(Plain.play)
    assert "has ended with Deadlock after" in warning(scene, "half done")


@KEYS
@pytest.mark.parametrize("strict", [True, False])
def test_a_step_whose_result_cannot_be_stored_waits_for_an_operator(scene, key, strict):
    def mail() -> str:
        mails.append("sent")
        return "id" if len(mails) > 1 else None

    def script(actor):
        try:
            return actor.node.step("mail", mail)
        except Exception:  # noqa: BLE001
            raise ValueError("wrapped") from None

    mails = []
    first = scene.start(script, key, backoff=0.001, strict=strict)
    scene.tell()
    warning(scene, "can't be stored")
    first.stop()
    scene.start(script, key, backoff=0.001, strict=strict)
    warning(scene, "can't be stored")
    assert mails == ["sent"]
    scene.cluster.actor_operator(scene.name).retry(key=key)
    assert (scene.results(), mails) == (["id"], ["sent", "sent"])


def test_a_step_in_finally_does_not_follow_the_timeout_of_the_class(scene):
    def fail_late(account):
        deposits.append(account.key)
        assert cancelled.wait(TIMEOUT)
        if len(deposits) == 1:
            raise ConnectionError

    async def script(actor):
        try:
            return await scene.account(actor, "a").ask(Account.add, 5)
        finally:
            try:
                await actor.node.step("log", logs.append, actor.record.attempt)
            finally:
                cancelled.set()

    deposits, logs, cancelled = [], [], threading.Event()
    scene.open_bank(fail_late)
    scene.start(script, timeout=0.5)
    assert scene.address.ask(Awaiting.play) == "5"
    assert (1 in logs, scene.books("a")) == (False, [5])


@pytest.mark.ci
def test_the_timeout_of_the_class_does_not_hide_that_an_ask_has_changed(scene):
    async def script(actor):
        await scene.account(actor, "a").ask(Account.add, actor.record.attempt)
        raise ConnectionError

    scene.open_bank()
    scene.start(script, timeout=1)
    scene.tell()
    warning(scene, "PathChanged")
    assert scene.books("a") == [1]


@pytest.mark.ci
def test_the_timeout_of_the_class_ends_an_attempt_that_keeps_asking_beside_its_path(scene):
    async def script(actor):
        while actor.record.attempt == 2:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(scene.account(actor, "a").ask(Account.add, 5), 0.2)
        await actor.node.step("log", str)
        return bug()

    bug = failing(ConnectionError())
    scene.open_bank()
    scene.start(script, timeout=1)
    assert (scene.ask(), scene.books("a")) == ("done", [0])


@pytest.mark.parametrize(
    ("how", "error"), [("using", "has followed a timeout"), ("timeout", "has followed a timeout"), ("group", "has left the path")]
)
def test_a_step_in_finally_makes_the_end_of_a_wait_permanent(scene, how, error):
    def answer_late(account):
        began.set()
        assert released.wait(TIMEOUT)

    async def fail_once():
        await asyncio.to_thread(began.wait, TIMEOUT)
        if not released.is_set():
            raise ConnectionError

    async def script(actor):
        account = scene.account(actor, "a")
        if released.is_set():
            await asyncio.to_thread(eventually, lambda: scene.books("a") == [5])
        try:
            if how == "using":
                await account.using(timeout=0.5).ask(Account.add, 5)
            elif how == "timeout":
                await asyncio.wait_for(account.ask(Account.add, 5), 0.5)
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(account.ask(Account.add, 5))
                    group.create_task(fail_once())
        finally:
            ended.append(actor.record.attempt)
            await actor.node.step("release", released.set)
        return "paid"

    ended = []
    began = threading.Event()
    released = threading.Event()
    scene.open_bank(answer_late)
    scene.start(script)
    scene.tell()
    eventually(lambda: len(ended) > 2 or how == "group")
    scene.wait_for_error(error)
    assert (scene.address.state().results, scene.books("a")) == ([], [5])


@pytest.mark.parametrize("later", ["alone", "group"])
@pytest.mark.parametrize("how", ["using", "timeout"])
def test_a_refunded_ask_stays_failed_after_an_unrelated_timeout(scene, how, later):
    def fail_late(account):
        deposits.append(account.key)
        assert refunded.wait(TIMEOUT)
        if len(deposits) == 1:
            raise ConnectionError

    async def mail():
        mails.append("tried")
        if len(mails) < 3:
            raise TimeoutError

    async def script(actor):
        account = scene.account(actor, "a")
        limit = 0.3
        try:
            if how == "using":
                return await account.using(timeout=limit).ask(Account.add, 5)
            return await asyncio.wait_for(account.ask(Account.add, 5), limit)
        except DeadlineExceeded, TimeoutError:
            await actor.node.step("refund", refunded.set)
        if later == "alone":
            await mail()
        else:
            async with asyncio.TaskGroup() as group:
                group.create_task(mail())
        return "refunded"

    deposits, mails, refunded = [], [], threading.Event()
    scene.open_bank(fail_late)
    scene.start(script)
    assert (scene.address.ask(Awaiting.play), deposits) == ("refunded", ["a"])

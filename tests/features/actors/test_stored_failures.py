"""With `finish=True`, each attempt meets the failures on which an earlier one has acted."""

import asyncio
import threading
import traceback

import pytest

from coterie import CallCancelled, DeadlineExceeded, GaveUp, HandlerFailed
from tests.support.scenes import KEYS, Account, Scene
from tests.support.waiting import TIMEOUT, eventually

FINISH = {"finish": True, "backoff": 0.01}


class NoCourier(HandlerFailed):
    pass


@pytest.fixture
def scene(cluster, run, request):
    return Scene(cluster, run, request.node.name.replace("[", "-").rstrip("]"))


def failing(*errors):
    """Return a function that raises these errors in turn, and then succeeds."""

    def service():
        service.calls += 1
        if service.calls <= len(errors):
            raise errors[service.calls - 1]
        return "done"

    service.calls = 0
    return service


def play(scene):
    return scene.address.using(timeout=TIMEOUT).ask(scene.cls.play)


@pytest.mark.smoke
@KEYS
def test_a_step_gives_up_before_its_pause_ends_and_stays_failed_in_a_requeue(scene, key):
    def script(actor):
        try:
            return actor.node.using(give_up_after="2s").step("ship", ship)
        except Exception as error:
            seen.append(error)
            if len(seen) == 1:
                raise
            return "refunded"

    ship = failing(*[ConnectionError("no route")] * 100)
    seen = []
    scene.start(script, key, finish=True, backoff="1h")
    scene.tell()
    scene.requeue()
    assert (scene.results(), list(map(type, seen))) == (["refunded"], [GaveUp, GaveUp])
    assert str(seen[0]) == str(seen[1]) and str(seen[0]).endswith("ConnectionError: no route")


def test_a_step_is_retried_before_it_gives_up_although_the_pause_is_longer(scene):
    ship = failing(ConnectionError())
    scene.start(lambda actor: actor.node.using(give_up_after="15s").step("ship", ship), finish=True, backoff="1h")
    assert (play(scene), ship.calls) == ("done", 2)


def test_giving_up_interrupts_a_coroutine(scene):
    async def script(actor):
        try:
            await actor.node.using(give_up_after=0.2).step("ship", asyncio.sleep, 3600)
        except GaveUp:
            return await actor.node.step("refund", refund)

    refund = failing(ConnectionError())
    scene.start(script, **FINISH)
    assert (play(scene), refund.calls) == ("done", 2)


@pytest.mark.parametrize(
    ("limits", "expected"), [(("1h", 1), GaveUp), ((1, "1h"), GaveUp), (("1h", "1h"), CallCancelled)], ids=["hanging", "failing", "cancel"]
)
def test_a_coroutine_that_hangs_beside_a_failed_step_holds_up_no_refund(scene, limits, expected):
    async def book():
        has_failed.set()
        raise ConnectionError

    async def script(actor):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(actor.node.using(give_up_after=limits[1]).step("flight", asyncio.sleep, 3600))
                group.create_task(actor.node.using(give_up_after=limits[0]).step("hotel", book))
        except* expected:
            result = await actor.node.step("refund", failing())
        return result

    has_failed = threading.Event()
    scene.start(script, finish=True, backoff="1h")
    scene.address.using(message_id="trip").tell(scene.cls.play)
    if expected is CallCancelled:
        assert has_failed.wait(TIMEOUT)
        assert scene.address.cancel(message_id="trip") == "requested"
    assert scene.results() == ["done"]


@pytest.mark.parametrize("limit", [None, "1h"])
def test_a_step_that_fails_beside_a_cancelled_one_holds_up_no_refund(scene, limit):
    async def book(key):
        tried.add(key)
        raise ConnectionError

    async def script(actor):
        node = actor.node.using(give_up_after=limit) if limit else actor.node
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(node.step("flight", asyncio.sleep, 3600))
                group.create_task(node.step("hotel", book, actor.key))
        except* CallCancelled:
            result = await actor.node.step("refund", failing())
        return result

    tried = set()
    scene.start(script, finish=True, backoff="1h")
    trips = [scene.cluster.actor_named(scene.name, scene.cls, key=number) for number in range(20)]
    for number, trip in enumerate(trips):
        trip.using(message_id="trip").tell(scene.cls.play)
        eventually(lambda key=str(number): key in tried)
        assert trip.cancel(message_id="trip") == "requested"
    assert [eventually(lambda trip=trip: trip.state().results) for trip in trips] == [["done"]] * 20


@pytest.mark.parametrize("hotel", ["step", "patient step", "ask"])
def test_a_branch_gives_up_although_another_fails_sooner_than_it_replays(scene, hotel):
    def fly():
        has_flown.set()
        raise ConnectionError

    def book(*_):
        assert has_flown.wait(TIMEOUT)
        raise ConnectionError

    async def flight(node):
        for number in range(30):
            await node.step(f"quote {number}", str)
        await node.using(give_up_after=1).step("flight", fly)

    async def script(actor):
        node = actor.node.using(give_up_after="1h") if hotel == "patient step" else actor.node
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(flight(actor.node))
                group.create_task(scene.account(actor, "a").ask(Account.add, 5) if hotel == "ask" else node.step("hotel", book))
        except* GaveUp:
            result = await actor.node.step("refund", failing())
        return result

    has_flown = threading.Event()
    scene.open_bank(book)
    scene.start(script, finish=True, backoff="1h")
    assert play(scene) == "done"


@pytest.mark.parametrize("option", ["timeout", "give_up_after"])
@KEYS
def test_a_late_answer_does_not_undo_a_refund(scene, key, option):
    def refund():
        if not refunded.is_set():
            refunded.set()
            scene.cluster.actor_named(f"bank of {scene.name}", Account, key="a").ask(Account.add, 0)
            raise ConnectionError("the answer was lost")

    def script(actor):
        try:
            return scene.account(actor, "a").using(**{option: 0.2}).ask(Account.add, 5)
        except (DeadlineExceeded, GaveUp) as error:
            actor.node.step("refund", refund)
            return type(error).__name__

    refunded = threading.Event()
    scene.open_bank(lambda account: refunded.wait(TIMEOUT))
    scene.start(script, key, **FINISH)
    assert play(scene) == ("DeadlineExceeded" if option == "timeout" else "GaveUp")


def test_each_deliberate_error_of_a_loop_replays_with_its_traceback(scene):
    def script(actor):
        texts = []
        for _ in range(2):
            try:
                actor.node.step("ship", ship)
            except NoCourier as error:
                texts.append(str(error))
                traces.append(traceback.format_exc())
        return [*texts, actor.node.step("refund", refund)]

    ship = failing(NoCourier("first"), NoCourier("second"))
    refund = failing(ConnectionError())
    traces = []
    scene.start(script, **FINISH)
    assert (play(scene), ship.calls) == ("['first', 'second', 'done']", 2)
    assert ["in service" in each for each in traces] == [True] * 4


def test_a_method_that_raises_its_own_error_for_a_failure_gets_another_try_and_is_reported(scene):
    def script(actor):
        try:
            return actor.node.step("ship", ship)
        except NoCourier:
            actor.node.step("alert", failing())
        raise RuntimeError

    ship = failing(NoCourier())
    scene.start(script, **FINISH)
    assert (play(scene), ship.calls) == ("done", 2)
    assert eventually(lambda: [each for each in scene.cluster.status().warnings if scene.name in each and "'alert'" in each])


def test_a_step_that_a_callees_refusal_has_cancelled_stays_so_despite_a_bug_after_the_refund(scene):
    async def charge():
        books.append("charge")
        is_charging.set()
        await asyncio.sleep(3600)

    def refuse(account):
        is_charging.wait(TIMEOUT)
        raise NoCourier

    async def script(actor):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(actor.node.step("charge", charge))
                await asyncio.sleep(0.2)  # gives a wrongly repeated charge a lead over the stored refusal
                await scene.account(actor, "a").ask(Account.add, 5)
        except* NoCourier:
            await actor.node.step("refund", lambda: books.append("refund"))
        return bug()

    books = []
    is_charging = threading.Event()
    bug = failing(KeyError(), KeyError())
    scene.open_bank(refuse)
    scene.start(script, **FINISH)
    assert (play(scene), books) == ("done", ["charge", "refund"])


def test_a_replayed_cancellation_leaves_time_for_the_refund(scene):
    async def script(actor):
        try:
            async with asyncio.timeout(1):
                await actor.node.step("ship", asyncio.sleep, 3600)
        except TimeoutError:
            return await actor.node.step("refund", asyncio.sleep, 1, "refunded")

    scene.start(script, timeout=1.9, **FINISH)
    assert play(scene) == "refunded"


def test_work_after_an_unexpected_error_gets_one_warning(scene, caplog):
    class Catching(Account):
        def add(self, cents: int, memo: str = "") -> int:
            try:
                self.node.step("ship", failing(ConnectionError()))
            except ConnectionError:
                self.node.step("refund", failing())
            return cents

    scene.run(Catching, scene.name, **FINISH)
    assert [scene.cluster.actor_named(scene.name, Catching).ask(Catching.add, each) for each in (1, 2)] == [1, 2]
    assert len(eventually(lambda: [each for each in caplog.messages if "Catching" in each and "give_up_after" in each])) == 1


@pytest.mark.parametrize(("value", "finish", "remedy"), [("1h", False, "finish=True"), (0, True, "above zero"), ("soon", True, "'soon'")])
def test_a_wrong_use_of_give_up_after_runs_nothing(scene, value, finish, remedy):
    ship = failing()
    scene.start(lambda actor: actor.node.using(give_up_after=value).step("ship", ship), finish=finish)
    with pytest.raises(HandlerFailed, match=remedy):
        play(scene)
    assert ship.calls == 0

"""Actors ask each other."""

import asyncio
import queue
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from coterie import AsyncClusterActor, ClusterActor, DeadlineExceeded, Deadlock, HandlerFailed, InvalidRequest, Publish
from coterie.durable.turns import key_worker
from tests.support.actors import letters, wait_for_error
from tests.support.waiting import TIMEOUT, eventually


class SoldOut(HandlerFailed):
    pass


class Stock(ClusterActor[Counter[str]]):
    def __init__(self, gate=None, entered=None):
        super().__init__()
        self.gate = gate
        self.entered = entered

    def take(self, sku: str) -> int:
        self.state[sku] += 1
        return self.state[sku]

    def take_all(self, skus: set[str]) -> int:
        self.state.update(skus)
        return len(skus)

    def take_once_filled(self, sku: str) -> int:
        if not self.state["filled"]:
            raise SoldOut(sku)
        return self.take(sku)

    def take_slowly(self, sku: str) -> int:
        self.entered.put(sku)
        assert self.gate.wait(TIMEOUT)
        return self.take(sku)


class Script(ClusterActor[list[str]]):
    """Runs a function of the test, and stores its result."""

    def __init__(self, script):
        super().__init__()
        self.script = script

    def play(self) -> str:
        self.state.append(str(self.script(self)))
        return self.state[-1]

    def ping(self) -> str:
        return "pong"


class AsyncScript(AsyncClusterActor[list[str]]):
    def __init__(self, script):
        super().__init__()
        self.script = script

    async def play(self) -> str:
        self.state.append(str(await self.script(self)))
        return self.state[-1]

    def ping(self) -> str:
        return "pong"


@pytest.fixture(params=[None, "ada"], ids=["named", "key"])
def key(request):
    return request.param


@pytest.fixture
def name(request):
    """Return a function that gives an actor a name which no other test has."""
    return lambda role: f"{request.node.name}.{role}"[-100:]


@pytest.fixture
def start(cluster, run, name, key):
    """Return a function that registers a class, and gives its address."""

    def register(cls, role, *args, **options):
        run(cls, name(role), args=args, **options, **({"each": "key"} if key else {}))
        return cluster.actor_named(name(role), cls, key=key)

    return register


@pytest.fixture
def inner(name, key):
    return lambda actor, role, cls=Stock: actor.node.actor_named(name(role), cls, key=key)


@pytest.mark.smoke
def test_an_ask_commits_by_itself_and_a_tell_with_its_caller(start, inner):
    def script(actor):
        inner(actor, "other").tell(Stock.take, "told")
        assert inner(actor, "stock").ask(Stock.take, "asked") == 1
        inner(actor, "stock").ask(Stock.take_once_filled, "book")

    stock = start(Stock, "stock")
    other = start(Stock, "other")
    with pytest.raises(SoldOut, match="book"):
        start(Script, "cart", script).ask(Script.play)
    assert stock.state() == Counter(asked=1)
    other.ask(Stock.take, "later")
    assert other.state() == Counter(later=1)


def test_a_retry_gets_the_first_outcomes(start, inner):
    def script(actor):
        stock = inner(actor, "stock")
        outcomes = [stock.ask(Stock.take, "book"), stock.ask(Stock.take, "book")]
        with pytest.raises(SoldOut):
            stock.ask(Stock.take_once_filled, "pen")
        stock.ask(Stock.take, "filled")
        if actor.record.attempt < 3:
            raise ValueError("not yet")
        return outcomes

    stock = start(Stock, "stock")
    cart = start(Script, "cart", script)
    cart.tell(Script.play)
    cart.ask(Script.ping)
    assert (cart.state(), stock.state()) == (["[1, 2]"], Counter(book=2, filled=1))


def test_other_arguments_in_a_retry_stop_it_and_send_nothing(cluster, start, inner):
    def script(actor):
        stock = inner(actor, "stock")
        skus = [f"sku-{number}" for number in range(40)]
        stock.ask(Stock.take_all, set(skus if actor.record.attempt == 1 else skus[::-1]))
        taken.append(stock.using(message_id="mine").ask(Stock.take, uuid4().hex))
        stock.ask(Stock.take, uuid4().hex)
        raise ValueError("again")

    taken = []
    stock = start(Stock, "stock")
    cart = start(Script, "cart", script)
    cart.tell(Script.play)
    wait_for_error(cluster, cart.name, "has left the path")
    assert (taken[:2], stock.state().total()) == ([1, 1], 42)


def test_a_message_id_counts_for_all_callers(start, inner):
    stock = start(Stock, "stock")
    cart = start(Script, "cart", lambda actor: inner(actor, "stock").using(message_id="one").ask(Stock.take, "book"))
    assert [cart.ask(Script.play), cart.ask(Script.play), stock.using(message_id="one").ask(Stock.take, "book")] == ["1", "1", 1]


def test_an_ask_outlasts_the_stop_of_its_caller(cluster, run, start, name, key, inner):
    def script(actor):
        starts.put(actor.token)
        try:
            return inner(actor, "stock").ask(Stock.take_slowly, "book")
        except BaseException:  # noqa: BLE001 - a careless actor
            return "swallowed"

    gate, entered, starts = threading.Event(), queue.Queue(), queue.Queue()
    stock = start(Stock, "stock", gate, entered)
    first = run(Script, name("cart"), args=(script,), grace=4 * TIMEOUT, **({"each": "key"} if key else {}))
    reply = cluster.actor_named(name("cart"), Script, key=key).submit(Script.play)
    entered.get(timeout=TIMEOUT)
    first.stop()
    start(Script, "cart", script)
    assert starts.get(timeout=TIMEOUT) < starts.get(timeout=TIMEOUT)
    gate.set()
    assert (reply.get(), stock.state()) == ("1", Counter(book=1))


def test_an_ask_follows_what_earlier_messages_have_sent(start, inner):
    def script(actor):
        if actor.state:
            return inner(actor, "stock").ask(Stock.take, "book")
        actor.node.tell(Publish("orders", 1))
        return inner(actor, "stock").tell(Stock.take, "book")

    start(Stock, "stock")
    cart = start(Script, "cart", script)
    assert [each.get() for each in [cart.submit(Script.play), cart.submit(Script.play)]] == ["None", "2"]


def test_a_circle_raises_and_names_its_actors(start, inner, name):
    first = start(Script, "a", lambda actor: inner(actor, "b", Script).ask(Script.play))
    start(Script, "b", lambda actor: inner(actor, "a", Script).ask(Script.ping))
    with pytest.raises(Deadlock, match="nothing was sent") as raised:
        first.ask(Script.play)
    assert [str(raised.value).count(repr(name(role))) for role in "ab"] == [1, 2]
    assert not raised.value.sent
    with pytest.raises(Deadlock):
        start(Script, "own", lambda actor: inner(actor, "own", Script).ask(Script.ping)).ask(Script.play)


def test_one_of_two_unrelated_messages_that_wait_for_each_other_becomes_a_dead_letter(cluster, start, inner, name):
    def asking(role):
        def script(actor):
            both.wait(TIMEOUT)
            return inner(actor, role, Script).ask(Script.ping)

        return script

    both = threading.Barrier(2)
    actors = {"a": start(Script, "a", asking("b")), "b": start(Script, "b", asking("a"))}
    for each in actors.values():
        each.tell(Script.play)
    for each in actors.values():
        each.ask(Script.ping)
    assert sorted(each.state() for each in actors.values()) == [[], ["pong"]]
    (letter,) = letters(cluster, name(next(role for role, each in actors.items() if not each.state())))
    assert (letter.attempts, letter.reason.partition(":")[0]) == (1, "Deadlock")


def test_a_caller_that_has_timed_out_is_in_no_circle(start, inner):
    def impatient(actor):
        with pytest.raises(DeadlineExceeded, match="may still handle"):
            inner(actor, "b", Script).using(timeout=0.2).ask(Script.play)
        inner(actor, "stock").ask(Stock.take, "so that the timeout is stored")
        timed_out.set()
        assert asked_back.wait(TIMEOUT)
        return "late"

    def slow(actor):
        assert timed_out.wait(TIMEOUT)
        with pytest.raises(DeadlineExceeded):
            inner(actor, "a", Script).using(timeout=0.3).ask(Script.ping)
        asked_back.set()
        return inner(actor, "a", Script).ask(Script.ping)

    timed_out, asked_back = threading.Event(), threading.Event()
    start(Stock, "stock")
    second = start(Script, "b", slow)
    assert start(Script, "a", impatient).ask(Script.play) == "late"
    eventually(lambda: second.state() == ["pong"])


def test_a_coroutine_waits_for_several_at_once(cluster, run, start, name):
    async def script(actor):
        shelves = [actor.node.actor_named(name("shelf"), Stock, key=number) for number in range(3)]
        return await asyncio.gather(*(shelf.ask(Stock.take_slowly, "book") for shelf in shelves * 2))

    gate, entered = threading.Event(), queue.Queue()
    run(Stock, name("shelf"), each="key", args=(gate, entered))
    reply = start(AsyncScript, "cart", script).submit(AsyncScript.play)
    assert [entered.get(timeout=TIMEOUT) for _ in range(3)] == ["book"] * 3
    gate.set()
    assert reply.get() == "[1, 1, 1, 2, 2, 2]"


def test_an_ask_needs_a_call(start, inner):
    def script(actor):
        with ThreadPoolExecutor() as pool, pytest.raises(InvalidRequest, match="only inside one of its calls"):
            pool.submit(inner(actor, "stock").ask, Stock.take, "book").result()

    stock = start(Stock, "stock")
    assert (start(Script, "cart", script).ask(Script.play), stock.state()) == ("None", Counter())


def test_an_ask_waits_until_its_callee_is_registered(cluster, start, inner):
    cart = start(Script, "cart", lambda actor: inner(actor, "stock").ask(Stock.take, "book"), max_backoff="50ms")
    reply = cart.submit(Script.play)
    wait_for_error(cluster, cart.name, "nobody has registered")
    stock = start(Stock, "stock")
    assert (reply.get(), stock.state()) == ("1", Counter(book=1))


def test_an_ask_with_a_wrong_kind_of_address_is_stuck_and_says_why(cluster, start, name, key):
    def script(actor):
        actor.node.actor_named(name("stock"), Stock, key=None if key else "ada").ask(Stock.take, "book")

    stock = start(Stock, "stock")
    cart = start(Script, "cart", script, backoff="1h")
    cart.tell(Script.play)
    wait_for_error(cluster, cart.name, "key=")
    assert (cart.state(), stock.state()) == ([], Counter())


def test_on_start_may_ask(start, inner):
    class Starter(Script):
        def on_start(self):
            self.number = inner(self, "stock").ask(Stock.take, "start")

    start(Stock, "stock")
    assert start(Starter, "cart", lambda actor: actor.number).ask(Script.play) == "1"


def test_chains_go_on_although_too_many_calls_wait(cluster, run, monkeypatch):
    class Link(ClusterActor[None]):
        def follow(self, depth: int) -> int:
            with lock:
                running[self.key] += 1
                most.append(running.total())
            try:
                return 0 if not depth else 1 + self._next(depth)
            finally:
                running[self.key] -= 1

        def _next(self, depth):
            running[self.key] -= 1
            answer = self.node.actor_named("links", Link, key=self.key + ">").ask(Link.follow, depth - 1)
            with lock:
                running[self.key] += 1
                most.append(running.total())
            return answer

    lock, running, most = threading.Lock(), Counter(), []
    monkeypatch.setattr(key_worker, "MIN_ASKING", 1)
    run(Link, "links", each="key", concurrency=1)
    replies = [cluster.actor_named("links", Link, key=number).submit(Link.follow, 10) for number in range(30)]
    assert [each.get() for each in replies] == [10] * 30
    assert max(most) == 1


def test_the_asks_of_on_start_do_not_count_among_those_of_a_message(start, inner):
    class Starter(Script):
        def on_start(self):
            inner(self, "stock").ask(Stock.take, "start")

    def script(actor):
        taken = inner(actor, "stock").ask(Stock.take, "book")
        if actor.record.attempt == 1:
            raise ValueError("not yet")
        return taken

    stock = start(Stock, "stock")
    cart = start(Starter, "cart", script)
    cart.tell(Script.play)
    cart.ask(Script.ping)
    assert (cart.state(), stock.state()["book"]) == (["1"], 1)


def test_a_named_actor_starts_although_it_asks_one_that_waits_for_it(cluster, run, name):
    class Starter(Script):
        def on_start(self):
            assert asked.wait(TIMEOUT)
            self.node.actor_named(name("first"), Script).ask(Script.ping)

    async def script(actor):
        waiting = asyncio.ensure_future(actor.node.actor_named(name("second"), Script).ask(Script.ping))
        await asyncio.sleep(0)
        await actor.node.actor_named(name("stock"), Stock).ask(Stock.take, "so that the first ask is stored")
        asked.set()
        return await waiting

    asked = threading.Event()
    run(Stock, name("stock"))
    run(Starter, name("second"), args=(None,))
    run(AsyncScript, name("first"), args=(script,))
    with pytest.raises(Deadlock, match="will be handled") as raised:
        cluster.actor_named(name("first"), AsyncScript).ask(AsyncScript.play)
    assert raised.value.sent
    assert cluster.actor_named(name("second"), Script).ask(Script.ping) == "pong"


def test_a_deadlock_in_a_task_group_reaches_the_caller(start, inner):
    async def script(actor):
        async with asyncio.TaskGroup() as group:
            group.create_task(inner(actor, "own", AsyncScript).ask(AsyncScript.ping))

    with pytest.raises(Deadlock, match="nothing was sent"):
        start(AsyncScript, "own", script).ask(AsyncScript.play)

"""Several actors run together without a cluster."""

import asyncio
import contextlib
import threading

import pytest

from coterie import (
    AlreadyApplied,
    AsyncClusterActor,
    Cluster,
    ClusterActor,
    DeadlineExceeded,
    Deadlock,
    HandlerFailed,
    InvalidRequest,
    Publish,
)
from coterie.testing import LocalActor, LocalActors


class SoldOut(HandlerFailed):
    pass


class Stock(ClusterActor[int]):
    def add(self, count: int) -> int:
        self.state += count
        return self.state

    def take(self) -> int:
        if not self.state:
            raise SoldOut(self.key)
        self.node.tell(Publish("stock.taken", self.key))
        return self.add(-1)

    def crash(self) -> None:
        self.state += 100
        raise ValueError("broken")

    def later(self, count: int, after: int) -> None:
        self.timers.set(f"add {count}", Stock.announce, args=(count,), after=after)

    def announce(self, count: int) -> None:
        if count < 0:
            raise ValueError("negative")
        self.node.tell(Publish("due", count))

    def tick(self) -> None:
        self.timers.set("tick", Stock.add, args=(1,), every="10s")

    def remove(self) -> None:
        self.delete_key()


class Cart(AsyncClusterActor[list[str]]):
    def _stock(self, article):
        return self.node.actor_named("stock", Stock, key=article)

    async def buy(self, articles: list[str]) -> list[int]:
        self.state += articles
        self._stock("receipts").tell(Stock.add, 1)
        return list(await asyncio.gather(*(self._stock(each).ask(Stock.take) for each in articles)))

    async def tell_then_ask(self) -> int:
        self._stock("a").tell(Stock.add, 10)
        return await self._stock("a").ask(Stock.add, 0)

    async def tell_then_continue(self) -> None:
        self.node.actor_named("cart", Cart, key=self.key).tell(Cart.look)
        self._stock("a").tell(Stock.add, 10)

    async def look(self) -> None:
        self.state.append(str(await self._stock("a").ask(Stock.add, 0)))

    async def once(self) -> int:
        return await self._stock("a").using(message_id="once").ask(Stock.add, 1)

    async def pass_on(self, method: str, name: str) -> None:
        address = self.node.actor_named(name, Stock, key="a")
        address.tell(Stock.crash) if method == "tell" else await address.ask(Stock.crash)


class Plain(ClusterActor[None]):
    def relay(self, path: list[tuple[str, str]]) -> int:
        return 1 + self.node.actor_named(path[0][0], key=path[0][1]).ask(Plain.relay, path[1:]) if path else 0


class Async(AsyncClusterActor[None]):
    async def relay(self, path: list[tuple[str, str]]) -> int:
        return 1 + await self.node.actor_named(path[0][0], key=path[0][1]).ask(Async.relay, path[1:]) if path else 0


@pytest.fixture
def actors():
    with LocalActors() as actors:
        for cls in (Stock, Cart, Plain, Async):
            actors.register(cls, name=cls.__name__.lower(), each="key")
        yield actors


def stock(actors, key):
    return actors.actor_named("stock", Stock, key=key)


def cart(actors):
    return actors.actor_named("cart", Cart, key="ada")


def test_an_ask_returns_after_the_tells_that_follow(actors):
    for count, key in enumerate("abcde", 1):
        stock(actors, key).tell(Stock.add, count)
    assert cart(actors).ask(Cart.buy, list("abcdee")) == [0, 1, 2, 3, 4, 3]
    assert stock(actors, "receipts").state() == 1
    assert actors.published == [("stock.taken", key) for key in "abcdee"]


def test_an_ask_commits_by_itself_but_a_tell_does_not(actors):
    stock(actors, "a").tell(Stock.add, 1)
    with pytest.raises(SoldOut, match="b"):
        cart(actors).ask(Cart.buy, ["a", "b"])
    assert (stock(actors, "a").state(), stock(actors, "receipts").state(), cart(actors).state()) == (0, 0, [])
    assert list(actors.actor_keys("stock")) == ["a"]
    assert list(actors.actor_keys("cart")) == []


def test_an_ask_overtakes_no_tell(actors):
    with pytest.raises(HandlerFailed, match=r"InvalidRequest: .* after a tell to the same receiver"):
        cart(actors).ask(Cart.tell_then_ask)
    cart(actors).ask(Cart.tell_then_continue)
    assert cart(actors).state() == ["10"]


def test_plain_and_async_actors_ask_each_other_until_a_circle_closes(actors):
    path = [(name, str(key)) for key, name in enumerate(["async", "plain", "plain", "async", "async", "plain"] * 10)]
    first = actors.actor_named("plain", Plain, key="first")
    assert first.ask(Plain.relay, path) == 60
    for circle in ([("plain", "first")], [("async", "x"), ("plain", "y"), ("plain", "first")]):
        with pytest.raises(Deadlock, match="would wait for 'plain' with the key 'first'"):
            first.ask(Plain.relay, circle)


@pytest.mark.parametrize(
    ("method", "name", "error", "text"),
    [
        # The caller never sees an unexpected error of its ask, and keeps asking.
        ("ask", "stock", DeadlineExceeded, "HandlerFailed: the actor 'stock' failed: ValueError: broken"),
        ("ask", "stokc", DeadlineExceeded, "InvalidRequest: nobody has registered"),
        ("tell", "stock", ValueError, "broken"),
        ("tell", "stokc", InvalidRequest, "nobody has registered"),
    ],
)
def test_the_error_of_a_further_message_reaches_the_test(actors, method, name, error, text):
    with pytest.raises(error, match=text):
        cart(actors).ask(Cart.pass_on, method, name)
    assert stock(actors, "a").state() == 0


def test_a_missing_key_and_the_error_of_a_timer_reach_the_test(actors):
    with pytest.raises(InvalidRequest, match="pass key="):
        actors.actor_named("stock", Stock).tell(Stock.add, 1)
    stock(actors, "a").tell(Stock.later, -1, 5)
    with pytest.raises(ValueError, match="negative"):
        actors.advance(5)
    assert stock(actors, "a").state() == 0


class Flaky(ClusterActor[list[str]]):
    def __init__(self, tries):
        super().__init__()
        self.tries = tries

    def on_receive(self, message: str) -> None:
        self.tries.append(message)
        if message == "begins work":
            self.node.step_as(int, "count", int)
        if message == "ticks":
            self.timers.set("tick", "breaks", after=1)
        elif message != "works":
            raise ConnectionError(message)
        self.state.append(message)


@pytest.fixture(params=["alone", "alone keyed", "together", "together keyed"])
def flaky(request):
    """Return a function that starts a `Flaky`, and returns its helper, its address and its tries."""
    key = "ada" if "keyed" in request.param else None

    def start(**options):
        tries = []
        if "alone" in request.param:
            actor = stack.enter_context(LocalActor(Flaky, key=key, args=[tries], **options))
            return actor, actor, tries
        actors = stack.enter_context(LocalActors())
        actors.register(Flaky, name="flaky", each=key and "key", args=[tries], **options)
        return actors, actors.actor_named("flaky", Flaky, key=key), tries

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize(("options", "message"), [({}, "breaks"), ({"strict": False}, "begins work")])
def test_a_failing_tell_keeps_its_place(flaky, options, message):
    _, address, tries = flaky(**options)
    for sent in (message, "works"):
        with pytest.raises(ConnectionError, match="keeps its place"):
            address.tell(sent)
    assert tries == [message] * 20


def test_without_strict_a_tell_or_a_timer_that_has_begun_no_work_ends_after_ten_attempts(flaky):
    helper, address, tries = flaky(strict=False)
    with pytest.raises(ConnectionError):
        address.tell("breaks")
    address.tell("ticks")
    with pytest.raises(ConnectionError):
        helper.advance(1)
    address.tell("works")
    assert tries == [*["breaks"] * 10, "ticks", *["breaks"] * 10, "works"]


def test_a_message_id_counts_once_for_20_hours(actors):
    assert [cart(actors).ask(Cart.once), cart(actors).ask(Cart.once)] == [1, 1]
    told = stock(actors, "b").using(message_id="once")
    told.tell(Stock.add, 1)
    with pytest.raises(AlreadyApplied):
        told.ask(Stock.add, 1)
    actors.advance(1)
    actors.advance(20 * 3600 - 2)
    with pytest.raises(AlreadyApplied):
        told.ask(Stock.add, 1)
    actors.advance(3)
    assert told.ask(Stock.add, 1) == 2


def test_all_timers_follow_one_clock(actors):
    for key, count, after in [("a", 3, 30), ("b", 1, 5), ("a", 2, 20), ("b", 1, 10), ("b", 4, 31)]:
        stock(actors, key).tell(Stock.later, count, after)
    stock(actors, "c").tell(Stock.tick)
    actors.advance("30s")
    assert actors.published == [("due", 1), ("due", 2), ("due", 3)]
    assert stock(actors, "c").state() == 3
    stock(actors, "c").tell(Stock.remove)
    actors.advance("30s")
    assert list(actors.actor_keys("stock")) == ["a", "b"]


def test_an_ask_times_out_and_still_takes_effect(actors):
    released = threading.Event()

    class Slow(ClusterActor[int]):
        def work(self) -> None:
            self.state = int(released.wait(20))

    class Impatient(ClusterActor[None]):
        def go(self) -> None:
            with pytest.raises(DeadlineExceeded):
                self.node.actor_named("slow", Slow).using(timeout=0.01).ask(Slow.work)
            released.set()

    actors.register(Slow, name="slow")
    actors.register(Impatient, name="impatient")
    actors.actor_named("impatient", Impatient).ask(Impatient.go)
    assert actors.actor_named("slow", Slow).state() == 1


def test_decorated_classes_keep_their_options_and_get_their_topics():
    cluster = Cluster.from_env()
    cluster.actor(name="stock", each="key")(Stock)
    stopped = []

    @cluster.task
    def reorder(article: str) -> None: ...

    @cluster.actor(name="audit", topics="stock.*", args=("seen",))
    class Audit(ClusterActor[list[str]]):
        def __init__(self, word):
            super().__init__()
            self.word = word

        def on_start(self):
            self.node.actor_named("stock", Stock, key="a").ask(Stock.add, 1)
            self.actor_ref.tell("start")

        def on_receive(self, message: str) -> None:
            self.state.append(f"{self.word} {message}")
            self.node.enqueue(reorder, message)

        def on_stop(self):
            stopped.append(self.word)

    with LocalActors(cluster) as actors:
        stock(actors, "a").ask(Stock.take)
        actors.publish("stock.lost", "b")
        actors.publish("other", "c")
        assert actors.actor_named("audit", Audit).state() == ["seen start", "seen a", "seen b"]
        assert actors.enqueued == [(reorder, (each,), {}) for each in ("start", "a", "b")]
    assert stopped == ["seen"]


@pytest.mark.parametrize("verb", ["enqueue", "tell", "publish"])
def test_a_send_from_a_thread_that_misses_the_call_warns_once(actors, caplog, verb):
    @Cluster.from_env().task
    def mail() -> None: ...

    class Sender(AsyncClusterActor[None]):
        async def send_and_fail(self, in_call: bool) -> None:
            send = {
                "enqueue": lambda: self.node.enqueue(mail),
                "tell": lambda: self.node.actor_named("stock", Stock, key="a").tell(Stock.add, 1),
                "publish": lambda: self.node.tell(Publish("news", 1)),
            }[verb]
            await (asyncio.to_thread(send) if in_call else asyncio.get_running_loop().run_in_executor(None, send))
            raise SoldOut

    Sender.__qualname__ += verb
    actors.register(Sender, name="sender")
    for in_call, sent, warnings in [(True, 0, 0), (False, 1, 1), (False, 2, 1)]:
        with pytest.raises(SoldOut):
            actors.actor_named("sender", Sender).ask(Sender.send_and_fail, in_call)
        assert len(actors.enqueued) + len(actors.published) + stock(actors, "a").state() == sent
        assert caplog.text.count("asyncio.to_thread") == warnings


class GroupCart(AsyncClusterActor[None]):
    async def buy(self, articles: list[str]) -> None:
        async with asyncio.TaskGroup() as group:
            for each in articles:
                group.create_task(self.node.actor_named("stock", Stock, key=each).ask(Stock.take))

    async def fail(self, with_bug: bool) -> None:
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [SoldOut("a")]), ValueError("bug") if with_bug else SoldOut("b")])


def test_an_own_error_arrives_as_itself_through_task_groups(actors):
    actors.register(GroupCart, name="group")
    cart = actors.actor_named("group", GroupCart)
    for call in [(GroupCart.buy, ["a", "b"]), (GroupCart.fail, False)]:
        with pytest.raises(SoldOut) as raised:
            cart.ask(*call)
        assert raised.value.args == ("a",)
        assert "ExceptionGroup" in str(raised.value.__cause__)


def test_an_own_error_hides_no_other_error_of_its_group(actors):
    actors.register(GroupCart, name="group")
    with pytest.raises(HandlerFailed, match="ValueError: bug") as raised:
        actors.actor_named("group", GroupCart).ask(GroupCart.fail, True)
    assert type(raised.value) is HandlerFailed


def test_the_warning_of_a_converted_argument_names_its_method_and_parameter(actors, caplog):
    class Auction(ClusterActor[float]):
        def begin(self, seconds: float) -> float:
            return seconds

    actors.register(Auction, name="auction")
    assert repr(actors.actor_named("auction", Auction).ask(Auction.begin, 8)) == "8.0"
    assert "in the parameter 'seconds' of Auction.begin, argument is a int" in caplog.text

"""A forgotten `await` of an actor's own method fails the call, and correct uses pass."""

import asyncio
import contextlib
import functools
import gc
import inspect
import pickle
import warnings
import weakref
from unittest import mock

import pytest

from coterie import AsyncClusterActor, InvalidRequest
from coterie.testing import LocalActor
from tests.unit.durable.stories import Declined, Services


def logged(method):
    @functools.wraps(method)
    def wrapper(*args, **kwargs):
        return method(*args, **kwargs)

    return wrapper


class Mailing:
    async def _mail(self):
        await self._do("mail")

    async def greet(self, name: str) -> str:
        return f"hello {name}"


class Base(AsyncClusterActor[int]):
    async def _do(self, name):
        await self.node.step(name, self._services.acall, name)

    async def _charge(self):
        await self._do("charge")


class Order(Mailing, Base):
    def __init__(self, services, body):
        super().__init__()
        self._services = services
        self._body = body

    async def pay(self) -> str:
        await self._body(self)
        self.state += 1
        return "paid"

    async def hand_over(self):
        return self._charge()

    async def _charge(self, forgets=False):
        charging = super()._charge()
        if not forgets:
            await charging

    @logged
    async def _refund(self):
        await self._do("refund")

    @staticmethod
    async def _book(node):
        await node.step("book", int)

    async def _quote(self, cents: int) -> int:
        return cents

    async def _refuse(self):
        raise Declined("sorry")

    async def _after(self, event, work):
        await event.wait()
        await work


@contextlib.contextmanager
def ordering(body, cls=Order):
    services = Services()
    services.declines.add("ship")
    with LocalActor(cls, args=[services, body]) as order:
        yield order, services.done


FORGOTTEN = {
    "Order._charge": lambda self: self._charge(),
    "Base._do": lambda self: self._do("charge"),
    "Mailing._mail": lambda self: self._mail(),
    "Order._refund": lambda self: self._refund(),
    "Order._book": lambda self: self._book(self.node),
    "Order.pay": lambda self: self.pay(),
}


@pytest.mark.parametrize("ending", ["return", "step", "error"])
@pytest.mark.parametrize("name", FORGOTTEN)
def test_a_forgotten_method_is_named_and_commits_nothing(name, ending):
    async def body(self):
        FORGOTTEN[name](self)
        if ending == "step":
            await self._do("note")
        if ending == "error":
            raise Declined

    with ordering(body) as (order, _):
        with pytest.raises(InvalidRequest, match=rf"has not awaited its {name}\(…\).*write `await`"):
            order.tell(Order.pay)
        assert order.state == 0


def test_a_variable_or_super_hides_no_forgotten_method():
    with ordering(lambda self: self._charge(forgets=True)) as (order, _), pytest.raises(InvalidRequest, match=r"its Base\._charge"):
        order.ask(Order.pay)


def test_a_returned_coroutine_is_forgotten():
    with ordering(None) as (order, _), pytest.raises(InvalidRequest, match=r"its Order\._charge"):
        order.tell(Order.hand_over)


@pytest.fixture
def skipping():
    """Hide Python's own warning of the coroutines that an error still references."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine 'Mailing._mail' was never awaited")
        yield
        gc.collect()


async def in_tasks(self):
    await asyncio.gather(self._charge(), self._mail())
    async with asyncio.TaskGroup() as group:
        group.create_task(self._refund())
    self._left = asyncio.create_task(self._do("left"))


async def skipped_by_an_error(self):
    with contextlib.suppress(Declined):
        for work in [self._charge(), self._do("ship"), self._mail()]:
            await work


async def skipped_by_a_cancel(self):
    tasks = [asyncio.create_task(self._after(asyncio.Event(), self.node.step("never", int)))]
    tasks.append(asyncio.create_task(self._after(asyncio.Event(), self._mail())))
    await self._charge()
    for task in [*tasks, asyncio.create_task(self._refund())]:
        task.cancel()


async def as_a_step(self):
    await self._do(str(await self.node.step("quote", self._quote, 5)))
    await self._do(str(await self.node.step_as(int, "again", lambda: self._quote(6))))


@pytest.mark.parametrize(
    ("body", "effects"),
    [
        (in_tasks, ["charge", "left", "mail", "refund"]),
        (skipped_by_an_error, ["charge"]),
        (skipped_by_a_cancel, ["charge"]),
        (as_a_step, ["5", "6"]),
    ],
)
def test_a_correct_program_gets_no_alarm(skipping, body, effects):
    with ordering(body) as (order, done):
        assert order.ask(Order.pay) == "paid"
        assert sorted(done) == effects


def test_an_error_without_a_wait_may_skip_prepared_coroutines(skipping):
    async def body(self):
        for work in [self._refuse(), self._charge(), self._mail()]:
            await work

    with ordering(body) as (order, _), pytest.raises(Declined, match="sorry"):
        order.ask(Order.pay)


def test_a_background_task_may_begin_its_work_later_and_leaks_nothing():
    class Poller(AsyncClusterActor[int]):
        async def on_start(self):
            self._go = asyncio.Event()
            self._task = asyncio.create_task(self._later(self._poll()))

        async def _later(self, work):
            await self._go.wait()
            return await work

        async def _poll(self):
            return weakref.ref(self._tick_and_close())() is None

        def _tick_and_close(self):
            (tick := self._later(None)).close()
            return tick

        async def has_freed(self) -> bool:
            self._go.set()
            return await self._task

    with LocalActor(Poller) as poller:
        assert poller.ask(Poller.has_freed) is True


def test_methods_stay_coroutine_functions_and_a_mixin_stays_unchanged():
    for method in (Order.pay, Order._mail, Order._book):
        assert inspect.iscoroutinefunction(method)
        assert pickle.loads(pickle.dumps(method)) is method
    assert not hasattr(Mailing._mail, "__wrapped__")
    assert asyncio.run(mock.create_autospec(Order, instance=True, **{"pay.return_value": "mocked"}).pay()) == "mocked"


def test_a_later_base_class_still_overrides_a_mixin():
    class Texting(Mailing):
        async def _mail(self):
            await self._do("text")
            await super()._mail()

        async def greet(self, name: str, times: int = 1) -> str:
            return name * times

    class Both(Order, Texting):
        pass

    with ordering(lambda self: self._mail(), Both) as (order, done):
        assert order.ask(Both.pay) == "paid"
        assert done == ["text", "mail"]
        assert order.ask(Both.greet, "a", 2) == "aa"
    with ordering(None) as (order, _):
        assert order.ask(Order.greet, "ada") == order.ask(Mailing.greet, "ada") == "hello ada"

"""The asks of calls without a stored message: `on_start`, and messages to `actor_ref`."""

import asyncio
import threading

import pytest

from coterie import AsyncClusterActor, ClusterActor, DeadlineExceeded, HandlerFailed, InvalidRequest
from tests.support.waiting import TIMEOUT, eventually


class Stock(ClusterActor[None]):
    def __init__(self, is_open):
        super().__init__()
        self.is_open = is_open

    def count(self) -> str:
        return self.key

    def crash(self) -> None:
        raise ValueError("a bug")

    def hang(self) -> None:
        self.is_open.wait(TIMEOUT)


class Starter(AsyncClusterActor[list[str]]):
    def __init__(self, script):
        super().__init__()
        self.script = script

    async def on_start(self) -> None:
        self.state = await self.script(self.node)

    async def seen(self) -> list[str]:
        return self.state


class SelfSender(Starter):
    async def on_start(self) -> None:
        self.actor_ref.tell("go")

    async def on_receive(self, message: str) -> None:
        self.state = await self.script(self.node)


@pytest.fixture(params=["named", "keyed", "actor_ref"])
def play(cluster, run, request):
    """Return a function that runs a script in such a call, and returns its result."""
    name = request.node.name.replace("[", "-").removesuffix("]")[-50:]
    key = "ada" if request.param == "keyed" else None
    is_open = threading.Event()
    run(Stock, f"{name}-stock", each="key", args=[is_open])

    def play(script):
        def with_stock(node):
            return script(node, lambda key: node.actor_named(f"{name}-stock", Stock, key=key))

        run(SelfSender if request.param == "actor_ref" else Starter, name, each=key and "key", args=[with_stock])
        starter = cluster.actor_named(name, Starter, key=key).using(timeout=TIMEOUT)
        return eventually(lambda: starter.ask(Starter.seen))

    yield play
    is_open.set()


def test_each_ask_of_a_gather_gets_its_own_outcome(play):
    async def script(node, stock):
        asks = stock("a").ask(Stock.count), stock("b").ask(Stock.crash), stock("a").ask(Stock.count), stock("c").ask(Stock.count)
        return [each if isinstance(each, str) else type(each).__name__ for each in await asyncio.gather(*asks, return_exceptions=True)]

    assert play(script) == ["a", HandlerFailed.__name__, "a", "c"]


def test_the_call_continues_after_a_timeout_and_a_cancellation(play):
    async def script(node, stock):
        with pytest.raises(DeadlineExceeded):
            await stock("a").using(timeout=0.05).ask(Stock.hang)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stock("b").ask(Stock.hang), 0.05)
        return [await stock("c").ask(Stock.count)]

    assert play(script) == ["c"]


def test_waits_that_need_a_journal_are_refused(play):
    async def script(node, stock):
        for wait in (node.step("pay", print), node.sleep("nap", 1), stock("a").using(give_up_after=1).ask(Stock.count)):
            with pytest.raises(InvalidRequest, match="needs a stored message"):
                await wait
        return [await stock("a").ask(Stock.count)]

    assert play(script) == ["a"]

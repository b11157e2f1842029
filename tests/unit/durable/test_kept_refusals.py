"""Once a method has got the deliberate error of a callee, each retry gets the same one."""

from __future__ import annotations

import asyncio

import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed
from coterie.testing import LocalActors


class SoldOut(HandlerFailed):
    pass


class Stock(ClusterActor[None]):
    """Refuses its first ask, and fails unexpectedly in its first count."""

    def __init__(self, runs: list[str]) -> None:
        super().__init__()
        self._runs = runs

    def take(self) -> str:
        self._runs.append("take")
        if self._runs.count("take") == 1:
            raise SoldOut("none left")
        return "taken"

    def count(self) -> None:
        self._runs.append("count")
        if self._runs.count("count") == 1:
            raise ConnectionError("the database is down")


class Cart(AsyncClusterActor[None]):
    def __init__(self, script: list[str], seen: list[str]) -> None:
        super().__init__()
        self._script = script
        self._seen = seen

    async def _take(self) -> None:
        try:
            self._seen.append(await self.node.actor_named("stock", Stock).ask(Stock.take))
        except SoldOut:
            self._seen.append("refused")

    async def buy(self) -> None:
        act = self._script.pop(0)
        if act == "fail first":
            raise ConnectionError("before the ask")
        others = [self.node.actor_named("stock", Stock).ask(Stock.count)] if "count" in act else []
        await asyncio.gather(self._take(), *others)
        if act.endswith("fail"):
            raise ConnectionError("after the ask")


@pytest.mark.parametrize(
    ("script", "count"), [(["fail", "end"], 2), (["fail", "fail first", "fail", "end"], 3), (["count, fail", "count"], 2)]
)
def test_retry_gets_the_refusal_again_although_no_work_has_followed_it(script: list[str], count: int) -> None:
    runs, seen = [], []
    with LocalActors() as actors:
        actors.register(Stock, name="stock", args=[runs])
        actors.register(Cart, name="cart", args=[list(script), seen])
        actors.actor_named("cart", Cart).ask(Cart.buy)
    assert seen == ["refused"] * count
    assert runs.count("take") == 1

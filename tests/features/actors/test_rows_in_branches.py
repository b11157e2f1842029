"""The concurrent tasks of one call share its rows."""

import asyncio
import time
from functools import partial

import pytest

from coterie import AsyncClusterActor, PathChanged, Rows
from coterie.testing import LocalActor
from tests.support.actors import wait_for_error
from tests.support.waiting import TIMEOUT


class Stock(AsyncClusterActor[None]):
    counts = Rows[str, int]()

    async def add(self, *articles: str) -> None:
        async def add_one(article: str) -> None:
            self.counts.put(article, (await self.counts.get(article) or 0) + 1)

        await asyncio.gather(*map(add_one, articles))

    async def order_of_reads(self, changed: str) -> str:
        order = []

        async def read(article: str) -> None:
            for _ in range(2):
                await self.counts.get(article)
                order.append(article)

        for article in changed:
            self.counts.put(article, 1)
        await asyncio.gather(*map(read, "ab"))
        return "".join(order)

    async def change_during_read(self, scans: bool, clears: bool) -> str:
        read = asyncio.create_task(self.counts.items(limit=1) if scans else self.counts.get("a"))
        await asyncio.sleep(0)
        if clears:
            self.counts.clear()
        self.counts.delete("a")
        return repr(await read)

    async def count_in_two_loops(self, begins_in_thread: bool) -> int:
        async def count(name: str) -> int:
            counts = await asyncio.gather(*map(self.counts.get, "ab"))
            return await self.node.step(name, lambda: sum(counts))

        total = 0 if begins_in_thread else await count("before")
        total += await asyncio.to_thread(asyncio.run, count("in a thread"))
        return total + await count("after")


@pytest.fixture(scope="module")
def stocks(cluster):
    cluster.register(Stock, name="stock", each="key")


@pytest.fixture
def stock(cluster, stocks, request):
    address = cluster.actor_named("stock", Stock, key=request.node.name)
    address.ask(Stock.add, "a", "b")
    return address


def test_branches_that_read_and_put_one_row_lose_no_change(stock):
    stock.ask(Stock.add, *"aaaaab")
    assert stock.rows(Stock.counts).items() == [("a", 6), ("b", 2)]


def test_the_order_of_reads_does_not_depend_on_where_their_rows_are(stock):
    assert {stock.ask(Stock.order_of_reads, changed) for changed in ("", "a", "b", "ab")} == {"abab"}


@pytest.mark.parametrize(("scans", "clears", "found"), [(False, False, None), (True, False, [("b", 1)]), (True, True, [])])
def test_a_read_has_the_changes_that_came_while_it_waited(stock, scans, clears, found):
    assert stock.ask(Stock.change_during_read, scans, clears) == repr(found)


@pytest.mark.parametrize(("begins_in_thread", "total"), [(True, 4), (False, 6)])
def test_a_second_event_loop_reads_rows_and_runs_steps(stock, begins_in_thread, total):
    assert stock.ask(Stock.count_in_two_loops, begins_in_thread) == total


SHIPPED: list[tuple[str, str]] = []
FAILED: set[str] = set()


class Shop(AsyncClusterActor[None]):
    prices = Rows[str, int]()
    parcels = Rows[int, str]()

    async def fill(self) -> None:
        self.prices.put("tea", 3)

    async def order(self, shape: str) -> list[str]:
        key = self.key
        is_shipping = asyncio.Event()
        has_quote = asyncio.Event()

        async def label(article: str) -> str:
            SHIPPED.append((key, article))
            is_shipping.set()
            await has_quote.wait()
            return f"label of {article}"

        async def ship(article: str) -> str:
            return await self.node.step(f"ship {self.parcels.append(article)}", partial(label, article))

        async def look_up() -> None:
            for _ in range(5):
                await self.prices.get("tea")

        async def tea() -> str:
            if shape != "reads first":
                await self.node.step("check", str)
            await (asyncio.gather(look_up(), look_up()) if shape == "nested" else look_up())
            return await ship("tea")

        async def rum() -> str:
            await self.node.step("slow quote", is_shipping.wait)
            has_quote.set()
            return await ship("rum")

        labels = await asyncio.gather(tea(), rum())
        if key not in FAILED:
            FAILED.add(key)
            raise ConnectionError("the first attempt fails")
        return list(labels)

    async def time_out_during_scan(self) -> str:
        async def scan() -> None:
            while self.key not in FAILED and not limit.expired():
                await self.prices.get("tea")

        try:
            async with asyncio.timeout(0.3) as limit:
                scanning = asyncio.create_task(scan())
                await self.node.step("charge", str)
            result = "charged"
        except TimeoutError:
            result = await self.node.step("refund", lambda: "refunded")
        await scanning
        if self.key not in FAILED:
            FAILED.add(self.key)
            raise ConnectionError("the first attempt fails")
        return result

    async def race_beside_scan(self, scanner: str) -> list[str]:
        arrivals: list[str] = []
        has_tea = asyncio.Event()

        async def scan(branch: str) -> None:
            until = time.monotonic() + 0.8
            while branch == scanner and self.key in FAILED and time.monotonic() < until:  # the second attempt reads more slowly
                await self.prices.get("tea")

        async def tea() -> None:
            await self.node.step("check", str)
            await scan("winner")
            arrivals.append(await self.node.step("tea", lambda: "tea"))
            has_tea.set()

        async def rum() -> None:
            await self.node.step("rum", has_tea.wait)
            arrivals.append("rum")

        await asyncio.gather(tea(), rum(), scan("bystander"))
        await self.node.step(f"pay {arrivals[0]}", SHIPPED.append, (self.key, arrivals[0]))
        if self.key not in FAILED:
            FAILED.add(self.key)
            raise ConnectionError("the first attempt fails")
        return arrivals

    async def race_with_pause_after_scan(self) -> list[str]:
        arrivals: list[str] = []
        has_tea = asyncio.Event()

        async def tea() -> None:
            until = time.monotonic() + 1.6
            while self.key in FAILED and time.monotonic() < until:
                await self.prices.get("tea")
            await asyncio.sleep(0.3 if self.key in FAILED else 1.5)  # the first attempt sets the limit
            arrivals.append(await self.node.step("tea", lambda: "tea"))
            has_tea.set()

        async def rum() -> None:
            await self.node.step("rum", has_tea.wait)
            arrivals.append("rum")

        await asyncio.gather(tea(), rum())
        await self.node.step(f"pay {arrivals[0]}", str)
        if self.key not in FAILED:
            FAILED.add(self.key)
            raise ConnectionError("the first attempt fails")
        return arrivals

    async def poll_without_stored_step(self) -> str:
        if self.key not in FAILED:
            await self.node.step("removed", str)
        kept = asyncio.ensure_future(self.node.step("kept", lambda: "kept"))
        while not kept.done():
            await self.prices.get("tea")
            await asyncio.sleep(0.05)
        await self.node.step("last", str)
        if self.key not in FAILED:
            FAILED.add(self.key)
            raise ConnectionError("the first attempt fails")
        return await kept


@pytest.fixture(scope="module")
def shops(cluster):
    cluster.register(Shop, name="shop", each="key")


@pytest.mark.parametrize("shape", ["reads first", "after a step", "nested"])
def test_a_stored_result_overtakes_no_read_of_another_branch(cluster, shops, shape):
    shop = cluster.actor_named("shop", Shop, key=shape)
    shop.ask(Shop.fill)
    assert shop.ask(Shop.order, shape) == ["label of tea", "label of rum"]
    assert shop.rows(Shop.parcels).items() == [(1, "tea"), (2, "rum")]
    assert [article for key, article in SHIPPED if key == shape] == ["tea", "rum"]


def test_a_timeout_that_reads_have_caused_recurs_in_the_next_attempt(cluster, shops):
    assert cluster.actor_named("shop", Shop, key="late").ask(Shop.time_out_during_scan) == "refunded"


@pytest.mark.parametrize("scanner", ["winner", "bystander"])
def test_slow_reads_do_not_change_the_winner_of_a_race(cluster, shops, scanner):
    shop = cluster.actor_named("shop", Shop, key=scanner)
    shop.ask(Shop.fill)
    arrivals = shop.ask(Shop.race_beside_scan, scanner)
    assert [article for key, article in SHIPPED if key == scanner] == ["tea"]
    assert arrivals == ["tea", "rum"]


def test_slow_reads_leave_the_winner_its_time_for_other_work(cluster, shops):
    shop = cluster.actor_named("shop", Shop, key="pause")
    shop.ask(Shop.fill)
    assert shop.ask(Shop.race_with_pause_after_scan) == ["tea", "rum"]


def test_a_call_that_polls_a_row_stops_at_a_removed_step(cluster, shops):
    shop = cluster.actor_named("shop", Shop, key="poll")
    shop.ask(Shop.fill)
    shop.tell(Shop.poll_without_stored_step)
    assert "'removed'" in wait_for_error(cluster, "shop", "has left the path")
    cluster.actor_operator("shop").skip(key="poll")


def test_a_local_repeat_that_polls_a_row_reports_a_removed_step():
    class Poller(AsyncClusterActor[None]):
        prices = Rows[str, int]()

        async def poll(self) -> None:
            if not results:
                await self.node.step("removed", str)
            kept = asyncio.ensure_future(self.node.step("kept", lambda: "kept"))
            async with asyncio.timeout(TIMEOUT):
                while not kept.done():
                    await self.prices.get("tea")
                    await asyncio.sleep(0.01)
            results.append(await kept)
            await self.node.step("last", str)

    results = []
    with LocalActor(Poller, key="k") as poller, pytest.raises(PathChanged, match="'removed'"), poller.repeat_after("last"):
        poller.tell(Poller.poll)
    assert results == ["kept"]

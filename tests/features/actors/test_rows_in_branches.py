"""The concurrent tasks of one call share its rows."""

import asyncio

import pytest

from coterie import AsyncClusterActor, Rows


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

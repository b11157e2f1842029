from collections.abc import Iterator

import pytest
from httpx import ASGITransport, AsyncClient

from coterie.testing import LocalActors, in_memory

from .app import Cart, Order, Refused, Shelf, Stock, app, cluster


@pytest.fixture
def actors() -> Iterator[LocalActors]:
    with LocalActors() as actors:
        actors.register(Stock, name="stock", each="key")
        actors.register(Cart, name="cart", each="key")
        actors.actor_named("stock", Stock, key="book").ask(Stock.restock, 5)
        actors.actor_named("stock", Stock, key="pen").ask(Stock.restock, 1)
        yield actors


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


def shelf(actors: LocalActors, article: str) -> Shelf:
    return actors.actor_named("stock", Stock, key=article).state()


def test_a_reservation_keeps_others_out_until_it_expires(actors: LocalActors) -> None:
    actors.actor_named("cart", Cart, key="ada").ask(Cart.put, "pen", 1)
    bob = actors.actor_named("cart", Cart, key="bob")
    with pytest.raises(Refused, match="only 0 of pen left"):
        bob.ask(Cart.put, "pen", 1)
    actors.advance("15m")
    assert bob.ask(Cart.put, "pen", 1) == {"pen": 1}


def test_a_checkout_that_fails_at_its_second_article_leaks_nothing(actors: LocalActors) -> None:
    ada = actors.actor_named("cart", Cart, key="ada")
    ada.ask(Cart.put, "book", 2)
    ada.ask(Cart.put, "pen", 1)
    actors.advance("15m")
    bob = actors.actor_named("cart", Cart, key="bob")
    bob.ask(Cart.put, "pen", 1)
    bob.ask(Cart.check_out)

    with pytest.raises(Refused, match="only 0 of pen left"):
        ada.ask(Cart.check_out)
    assert ada.state() == {"book": 2, "pen": 1}
    assert shelf(actors, "book") == Shelf(available=3, reserved={"ada": 2})
    actors.advance("15m")
    assert shelf(actors, "book") == Shelf(available=5)
    assert actors.published == [("orders", Order("bob", {"pen": 1}))]


@pytest.mark.anyio
async def test_a_repeated_checkout_sells_once() -> None:
    with in_memory(cluster):
        async with cluster, AsyncClient(transport=ASGITransport(app), base_url="http://shop") as client:
            await client.post("/stock/book?count=5")
            assert (await client.put("/carts/ada/book?count=2")).json() == {"book": 2}
            assert (await client.put("/carts/ada/book?count=-1")).status_code == 422
            assert (await client.put("/carts/ada/book?count=6")).json() == {"detail": "only 5 of book left"}
            for _ in range(2):
                answer = await client.post("/carts/ada/checkout", headers={"Idempotency-Key": "first"})
                assert answer.json() == {"customer": "ada", "articles": {"book": 2}}
            assert (await client.post("/carts/ada/checkout")).status_code == 409
            await client.put("/carts/bob/book")
            assert (await client.delete("/carts/bob/book")).json() == {}
            assert (await client.get("/carts/bob")).json() == {}
            assert (await client.get("/stock/book")).json()["sold"] == 2

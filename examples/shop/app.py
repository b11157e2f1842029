"""A shop with a cart for each customer, and a stock for each article.

Run it with `uvicorn examples.shop.app:app`.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Annotated

from fastapi import FastAPI, Header, Query, Request
from fastapi.responses import JSONResponse

from coterie import AlreadyApplied, AsyncCluster, ClusterActor, CoterieError, HandlerFailed, IdConflict, InvalidRequest, Publish

HOLD = os.environ.get("SHOP_HOLD", "15m")  # how long a reservation lasts

cluster = AsyncCluster.from_env()


class Refused(HandlerFailed):
    """An answer for the customer, not a fault."""


@dataclass
class Shelf:
    available: int = 0
    reserved: dict[str, int] = field(default_factory=dict)  # by customer
    sold: int = 0


@dataclass
class Order:
    customer: str
    articles: dict[str, int]


@cluster.actor(name="stock", each="key", history="7d")
class Stock(ClusterActor[Shelf]):
    def restock(self, count: int) -> None:
        self.state.available += count

    def reserve(self, customer: str, count: int) -> None:
        self.release(customer)  # the new reservation replaces the old one, unless this call raises
        if count > self.state.available:
            raise Refused(f"only {self.state.available} of {self.key} left")
        self.state.available -= count
        self.state.reserved[customer] = count
        self.timers.set(customer, Stock.release, args=(customer,), after=HOLD)

    def release(self, customer: str) -> None:
        self.state.available += self.state.reserved.pop(customer, 0)
        self.timers.cancel(customer)

    def sell(self, customer: str, count: int) -> None:
        self.reserve(customer, count)  # the reservation may have expired
        self.state.sold += self.state.reserved.pop(customer)
        self.timers.cancel(customer)

    def undo_sale(self, customer: str, count: int) -> None:
        self.state.sold -= count
        self.state.available += count
        self.reserve(customer, count)


@cluster.actor(name="cart", each="key", history="7d")
class Cart(ClusterActor[dict[str, int]]):
    def put(self, article: str, count: int) -> dict[str, int]:
        self.node.actor_named("stock", Stock, key=article).ask(Stock.reserve, self.key, count)
        self.state[article] = count
        self.timers.set("idle", Cart.abandon, after="24h")
        return self.state

    def remove(self, article: str) -> dict[str, int]:
        if self.state.pop(article, 0):
            self.node.actor_named("stock", Stock, key=article).tell(Stock.release, self.key)
        return self.state

    def check_out(self) -> Order:
        if not self.state:
            raise Refused("the cart is empty")
        sold = {}
        try:
            # After a takeover or an unexpected error, this call runs again.
            # Its asks then get their first answers, so nothing is sold twice.
            for article, count in self.state.items():
                self.node.actor_named("stock", Stock, key=article).ask(Stock.sell, self.key, count)
                sold[article] = count
        except Refused:
            # An ask stays in effect although this call fails. A tell would be dropped, so only another ask can undo it.
            for article, count in sold.items():
                self.node.actor_named("stock", Stock, key=article).ask(Stock.undo_sale, self.key, count)
            raise
        order = Order(self.key, sold)
        self.node.tell(Publish("orders", order))
        self.delete_key()
        return order

    def abandon(self) -> None:
        self.delete_key()


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with cluster:
        yield


app = FastAPI(lifespan=lifespan)

Count = Annotated[int, Query(gt=0, le=1_000_000)]
# A request with this header is safe to repeat.
RequestId = Annotated[str | None, Header(alias="Idempotency-Key")]


@app.exception_handler(CoterieError)
async def explain(request: Request, error: CoterieError) -> JSONResponse:
    status = 409 if isinstance(error, Refused | IdConflict | AlreadyApplied) else 400 if isinstance(error, InvalidRequest) else 503
    return JSONResponse({"detail": str(error)}, status)


@app.get("/stock/{article}")
async def shelf(article: str) -> Shelf:
    return await cluster.actor_named("stock", Stock, key=article).state()


@app.post("/stock/{article}", status_code=204)
async def restock(article: str, count: Count, request_id: RequestId = None) -> None:
    await cluster.actor_named("stock", Stock, key=article).using(message_id=request_id).ask(Stock.restock, count)


@app.get("/carts/{customer}")
async def cart(customer: str) -> dict[str, int]:
    return await cluster.actor_named("cart", Cart, key=customer).state()


@app.put("/carts/{customer}/{article}")
async def put(customer: str, article: str, count: Count = 1) -> dict[str, int]:
    return await cluster.actor_named("cart", Cart, key=customer).ask(Cart.put, article, count)


@app.delete("/carts/{customer}/{article}")
async def remove(customer: str, article: str) -> dict[str, int]:
    return await cluster.actor_named("cart", Cart, key=customer).ask(Cart.remove, article)


@app.post("/carts/{customer}/checkout")
async def check_out(customer: str, request_id: RequestId = None) -> Order:
    return await cluster.actor_named("cart", Cart, key=customer).using(message_id=request_id).ask(Cart.check_out)

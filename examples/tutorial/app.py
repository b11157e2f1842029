"""A small shop with a task, a job and a flag."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

from coterie import AlreadyApplied, AsyncCluster, IdConflict, UnknownTask

cluster = AsyncCluster.from_env()
flags = cluster.map("flags", bool)


class Order(BaseModel):
    number: int
    email: str


@cluster.task(retries=5)
def send_receipt(order: Order, price: int) -> str:
    return f"{order.email} paid {price}"  # a real shop would send a mail here


@cluster.job(cron="0 0 * * *", tz="Europe/Berlin")
async def end_sale() -> None:
    await flags.put("sale", False)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with cluster:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/price")
async def price() -> int:
    view = await flags.view()  # this process's copy of the map
    return 80 if view.get("sale", False) else 100


@app.post("/orders", status_code=202)
async def create_order(order: Order) -> str:
    # With the id, a repeated request sends no second receipt.
    try:
        task = await send_receipt.using(id=f"receipt-{order.number}").aenqueue(order, await price())
    except IdConflict:  # The order or the price differs from the first request's.
        raise HTTPException(409, "this order has been placed") from None
    return task.id


@app.get("/receipts/{number}")
async def receipt(number: int) -> str:
    try:
        return await send_receipt.get_result(f"receipt-{number}").aresult(timeout=30)
    except UnknownTask, AlreadyApplied:
        raise HTTPException(404, "no such receipt") from None

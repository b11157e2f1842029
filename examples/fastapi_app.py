"""A FastAPI application that contains a node. The node starts and stops with the application, and requests do not block the event loop.

    COTERIE_ID=n1 COTERIE_BOOTSTRAP=1 python -m uvicorn examples.fastapi_app:app --port 8000
    curl -sS -X POST http://127.0.0.1:8000/orders/42
    curl -sS http://127.0.0.1:8000/orders

The application reads the same environment variables as `coterie run`. With `COTERIE_DATA`, the workers of `uvicorn --workers 4` share one node. For a cluster,
start an application on each host, each with its own id, and with `COTERIE_JOIN`.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from coterie import AsyncCluster, Config, CoterieError


class Orders:
    """All orders, in the memory of each process. After a restart, it gets the stored ones again."""

    each = "process"
    start_at = "oldest"

    def __init__(self) -> None:
        self.known: list[str] = []

    def handle_sync(self, topic: str, data: bytes) -> None:
        if topic == "orders.created":
            self.known.append(data.decode())


class Reservations:
    """The main handler of the node."""

    def handle_write(self, op: str, request: bytes) -> bytes:
        """Runs only on the leader, one call at a time."""
        return f"{op} {request.decode()}".encode()


def config(orders: Orders) -> Config:
    env = os.environ
    return Config(
        node_id=env.get("COTERIE_ID", "n1"),
        raft_addr=env.get("COTERIE_RAFT_ADDR", "127.0.0.1:9520"),
        mem_bind=env.get("COTERIE_MEM_BIND", "127.0.0.1:7946"),
        mgmt_addr=env.get("COTERIE_MGMT_ADDR", "127.0.0.1:17946"),
        seeds_csv=env.get("COTERIE_JOIN", ""),
        bootstrap=env.get("COTERIE_BOOTSTRAP", "") not in ("", "0"),
        data_dir=env.get("COTERIE_DATA", ""),
        app_handlers=[orders, Reservations()],
    )


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Start the node before the first request, and stop it after the last one."""
    orders = Orders()
    async with AsyncCluster(config(orders)) as cluster:
        app.state.cluster, app.state.orders = cluster, orders
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(CoterieError)
async def refused(request: Request, error: CoterieError) -> JSONResponse:
    return JSONResponse({"error": str(error), "kind": type(error).__name__}, status_code=503)


@app.post("/orders/{order}")
async def create(order: str, request: Request) -> dict[str, Any]:
    """Publish an order. Returns when the order is on the disks of a quorum."""
    published = await request.app.state.cluster.publish("orders.created", order.encode(), message_id=order)
    return {"order": order, "seq": published.seq}


@app.get("/orders")
async def orders(request: Request) -> list[str]:
    """Return the orders that this process has received."""
    return list(request.app.state.orders.known)


@app.post("/reserve/{order}")
async def reserve(order: str, request: Request) -> dict[str, str]:
    """Call `handle_write` on the leader."""
    answer: bytes = await request.app.state.cluster.write("reserve", order.encode())
    return {"answer": answer.decode()}


@app.get("/status")
async def status(request: Request) -> dict[str, Any]:
    seen = await request.app.state.cluster.status()
    return {"leader": seen.leader_id, "term": seen.term, "members": [member.id for member in seen.members], "healthy": seen.healthy}

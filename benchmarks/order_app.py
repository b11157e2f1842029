"""The application of `benchmarks.step_peers`: an order of three steps, for coterie, Restate and DBOS.

Each step adds one to a number, and its result is stored. Running this module starts a worker of coterie.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any, Final

from coterie import AsyncClusterActor, Cluster, ClusterActor

STEPS: Final = ("reserve", "charge", "ship")
THREADS: Final = 32  # This many orders run at once.


def advance(number: int) -> int:
    return number + 1


async def advance_async(number: int) -> int:
    return number + 1


class Order(ClusterActor[None]):
    def place(self, number: int) -> int:
        for name in STEPS:
            number = self.node.step(name, advance, number)
        return number


class AsyncOrder(AsyncClusterActor[None]):
    async def place(self, number: int) -> int:
        for name in STEPS:
            number = await self.node.step(name, advance_async, number)
        return number


def restate_app() -> Any:
    """Return the ASGI application that Restate's server calls."""
    import restate

    async def place(context: Any, number: int) -> int:
        for name in STEPS:
            number = await context.run_typed(name, advance_async, number=number)
        return number

    service = restate.VirtualObject("order")
    service.handler()(place)
    return restate.app([service])


def launch_dbos(url: str) -> Callable[[int], int]:
    """Return a function that runs an order in the calling thread, without a queue."""
    from dbos import DBOS, SetWorkflowID

    # Without a key for Conductor and without exporters, DBOS connects only to its database.
    DBOS(config={"name": "orders", "system_database_url": url, "sys_db_pool_size": THREADS + 4, "log_level": "ERROR", "enable_otlp": False})
    steps = [DBOS.step(name=name)(lambda number: advance(number)) for name in STEPS]  # noqa: PLW0108 - DBOS marks each function with its name

    @DBOS.workflow()
    def place(number: int) -> int:
        for step in steps:
            number = step(number)
        return number

    def order(number: int) -> int:
        with SetWorkflowID(str(number)):
            return int(place(number))

    DBOS.launch()
    return order


if __name__ == "__main__":
    with Cluster(**json.loads(sys.argv[1])) as cluster:
        cluster.register(globals()[sys.argv[2]], name="order", each="key", concurrency=THREADS)
        print("ready", flush=True)
        sys.stdin.read()

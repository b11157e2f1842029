"""The application of the trials for keys: a device, as an actor and as a virtual object of Restate.

Each of its methods counts one event, and returns the device's count. `report` also appends a byte to a file, so that the sender sees
when a message or a timer was handled.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from coterie import AsyncClusterActor, Cluster

CONCURRENCY = 256


def mark(path: str) -> None:
    with Path(path).open("ab", buffering=0) as file:
        file.write(b".")


class Device(AsyncClusterActor[int]):
    async def count(self, step: int) -> int:
        self.state += step
        return self.state

    async def report(self, path: str) -> int:
        mark(path)
        return await self.count(1)

    async def linger(self, seconds: float) -> int:
        await asyncio.sleep(seconds)
        return await self.count(1)

    async def schedule(self, alarm: tuple[float, str]) -> int:
        when, path = alarm
        self.timers.set("alarm", Device.report, args=(path,), at=datetime.fromtimestamp(when, UTC))
        return await self.count(1)


def restate_app() -> Any:
    """Return the ASGI application that Restate's server calls."""
    import restate

    async def add(context: Any, step: int) -> int:
        total: int = (await context.get("state") or 0) + step
        context.set("state", total)
        return total

    async def count(context: Any, step: int) -> int:
        return await add(context, step)

    async def report(context: Any, path: str) -> int:
        mark(path)
        return await add(context, 1)

    async def linger(context: Any, seconds: float) -> int:
        await asyncio.sleep(seconds)
        return await add(context, 1)

    async def schedule(context: Any, alarm: list[Any]) -> int:
        when, path = alarm
        context.object_send(report, context.key(), path, send_delay=timedelta(seconds=when - time.time()))
        return await add(context, 1)

    async def state(context: Any, _: int) -> int:
        return await context.get("state") or 0

    service = restate.VirtualObject("device")
    service.handler(kind="shared")(state)
    count, report, linger, schedule = (service.handler()(each) for each in (count, report, linger, schedule))
    return restate.app([service])


if __name__ == "__main__":
    with Cluster(**json.loads(sys.argv[1])) as cluster:
        cluster.register(Device, name="device", each="key", concurrency=CONCURRENCY)
        print("ready", flush=True)
        sys.stdin.read()

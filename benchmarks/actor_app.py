"""The application of `benchmarks.durable_actors`: a counter, as an actor and as a virtual object of Restate."""

from __future__ import annotations

import json
import sys
from typing import Any

from coterie import Cluster, ClusterActor


class Counter(ClusterActor[int]):
    def on_receive(self, message: int) -> int:
        self.state += message
        return self.state


def restate_app() -> Any:
    """Return the ASGI application that Restate's server calls."""
    import restate

    async def count(context: Any, step: int) -> int:
        before: int = await context.get("state") or 0
        context.set("state", before + step)
        return before + step

    service = restate.VirtualObject("counter")
    service.handler()(count)
    return restate.app([service])


if __name__ == "__main__":
    with Cluster(**json.loads(sys.argv[1])) as cluster:
        cluster.register(Counter, name="counter")
        print("ready", flush=True)
        sys.stdin.read()

"""Processes of a service that share a map and take locks."""

from __future__ import annotations

from collections.abc import Callable

from tests.support.processes.services import Service

SETUP = """
import contextlib

numbers = cluster.map("numbers", int)
held = None
entered = contextlib.ExitStack()

def take(name="l", **more):
    global held
    held = entered.enter_context(cluster.lock(name, **more))
    return held.token

def attempt(name="l", **more):
    # The token, or the name of the error.
    with contextlib.suppress(StopIteration):
        try:
            with cluster.lock(name, **more) as held:
                return held.token
        except (CoterieError, RuntimeError) as error:
            return type(error).__name__

def changes_until(watch, last):
    # The keys in the last snapshot and the changes after it.
    global snapshots
    seen, snapshots = {}, 0
    while last not in seen:
        change = next(watch)
        if type(change).__name__ == "Snapshot":
            seen = dict(change.values)
            snapshots += 1
        else:
            seen[change.key] = getattr(change, "value", None)
    return seen
"""


def start(services: Callable[..., Service], count: int = 1) -> list[Service]:
    workers = [services() for _ in range(count)]
    for worker in workers:
        worker(f"exec({SETUP!r}, globals())")
    return workers

"""Deletes a key of a cache, or clears a cache, for a request over HTTP."""

from __future__ import annotations

import asyncio
import random
from typing import Final

import attrs

from coterie.actors.errors import CoterieError
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, Operation, refusal_document
from coterie.actors.management.service import ClusterService, result_of
from coterie.actors.runtime import clock
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.bounds import checked_key, checked_name
from coterie.mesh.cache.calls import Caller
from coterie.transport.tokens import Role


@attrs.define(frozen=True)
class CacheRemoval:
    """Delete `key`, or all keys of the cache if it is None."""

    cache: str
    key: bytes | None
    timeout: float | None = None


@named("cache", "key", name="cache")
def _delete(document: Document) -> CacheRemoval:
    return CacheRemoval(checked_name(document.get("cache")), checked_key(document.get("key")))


@named("cache", name="cache")
def _clear(document: Document) -> CacheRemoval:
    return CacheRemoval(checked_name(document.get("cache")), None)


async def remove(service: ClusterService, removal: CacheRemoval) -> object:
    """Carry out a removal as a process would, with retries through an election."""
    kind, keys = (wire.CLEAR, []) if removal.key is None else (wire.DELETE, [removal.key])
    caller = Caller(random.SystemRandom().getrandbits(63), clock.now)
    steps = caller.change(wire.Operation(kind, removal.cache, keys), removal.timeout or service.timeout)
    answer: bytes | Exception | None = None
    while True:
        try:
            step, answer = steps.send(answer), None
        except StopIteration as end:
            return end.value
        if isinstance(step, float):
            await asyncio.sleep(step)
            continue
        try:
            answer = await result_of(service.request(step), step.timeout or 0.0)
        except CoterieError as error:
            answer = error


CACHE_OPERATIONS: Final[dict[str, Operation]] = {
    "cache-delete": Operation(Role.OPERATE, _delete, lambda count: {"deleted": count > 0}, refusal_document),
    "cache-clear": Operation(Role.OPERATE, _clear, lambda _: {"cleared": True}, refusal_document),
}

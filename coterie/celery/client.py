"""`channel().client`: the commands of Redis with which applications read queues.

As on Redis, a queue is a list of kombu's JSON with the newest message first.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, NoReturn

from kombu.utils.encoding import bytes_to_str

from coterie.actors.errors import InvalidRequest
from coterie.celery import continuing, outages
from coterie.celery.envelope import as_on_redis
from coterie.queues import Queue

LOG: Final = logging.getLogger("coterie.celery")


class Client:
    """Shows the waiting messages of all priorities, and changes nothing."""

    def __init__(self, queue: Callable[[str], Queue]) -> None:
        self._queue = queue

    def llen(self, name: str | bytes) -> int:
        return continuing.call(self._queue(bytes_to_str(name)).length, outages.prepare)

    def lindex(self, name: str | bytes, index: int | str) -> bytes | None:
        found = self.lrange(name, index, index)
        return found[0] if found else None

    def lrange(self, name: str | bytes, start: int | str, end: int | str) -> list[bytes]:
        queue = self._queue(bytes_to_str(name))
        oldest = _mirrored(end)
        newest = _mirrored(start)
        stop = None if newest == -1 else newest + 1
        found = continuing.call(lambda: queue.peek(oldest, stop), outages.prepare)
        return [as_on_redis(data) for data in reversed(found)]

    def __getattr__(self, name: str) -> NoReturn:
        text = (
            f"the client of the broker coterie:// has only llen, lindex and lrange, and no {name!r}; "
            "use the methods of kombu's channel, or give this code a Redis of its own"
        )
        if not name.startswith("_"):
            LOG.error("%s", text)  # applications often swallow the exception
        raise AttributeError(text)


def _mirrored(index: int | str) -> int:
    """Return the index of the same message in a list with the oldest first."""
    try:
        return -1 - int(str(bytes_to_str(index)))
    except ValueError:
        raise InvalidRequest(f"an index of a queue must be a whole number, got {index!r:.80}") from None

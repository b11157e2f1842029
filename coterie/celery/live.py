"""Fanout exchanges, events, remote control and its replies, as broadcasts.

As on Redis, such a message reaches those who listen at that moment, and nothing is stored.
"""

from __future__ import annotations

import atexit
import contextlib
import hashlib
import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import pykka

from coterie.actors.errors import CoterieError, describe
from coterie.actors.host_process import forks
from coterie.actors.runtime import LightFuture
from coterie.broadcasts import Listener
from coterie.celery.envelope import Incoming
from coterie.cluster import Cluster, broadcasts_of
from coterie.mesh.broadcasts.messages import MAX_MESSAGE
from coterie.sdk.calls.shutdown import outlast_server
from coterie.state.messages import random_id
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

LOG: Final = Log("coterie.celery")
FLUSH_PATIENCE: Final = 0.5  # seconds for the last events, when a worker or a process ends
CAPACITY: Final = 10_000  # messages that wait for one queue. Beyond that, the oldest are dropped
MAX_RECENT: Final = 4096  # messages whose repeats a receiver recognizes
MAX_INCOMPLETE: Final = 8  # large messages of which parts are missing
OF_WORKERS: Final = "worker."  # begins the routing key of a worker's own events
MAILBOX: Final = ".pidbox"  # ends the names of the exchanges and queues of remote control

_HEAD: Final = struct.Struct("!16sHH")  # of each part of a message: its id, the number of the part, and how many there are
_PART: Final = MAX_MESSAGE - _HEAD.size

_failures: Final = Repeats(FAILURES_EVERY)
_last_posted: Final[deque[LightFuture[bool]]] = deque(maxlen=1)
forks.reset_after_fork(_last_posted.clear)


class Route(NamedTuple):
    """An exchange and a routing key, of a message or of a binding.

    Attributes:
        exchange: Its name, with the application's prefix.
        fanout: If not, only equal keys match.
    """

    exchange: str
    key: str
    fanout: bool

    @property
    def name(self) -> str:
        """The name of the broadcast.

        Each worker listens to the events of the others. Those have a name of their own, so that it doesn't get the events of all tasks.
        """
        part = self.key if not self.fanout else OF_WORKERS if self.key.startswith(OF_WORKERS) else ""
        name = quote(f"{self.exchange}/{part}", safe=":/@", errors="replace")
        return name if len(name) <= 200 else hashlib.sha256(name.encode()).hexdigest()

    @property
    def names(self) -> set[str]:
        """The broadcasts that a binding needs."""
        if not self.fanout or self.exchange.endswith(MAILBOX):
            return {self.name}
        return {self.name, self._replace(key=OF_WORKERS).name}

    def takes(self, key: str) -> bool:
        """Return whether a binding wants a message. Only wildcards filter."""
        pattern = self.key.replace("#", "*")
        return not self.fanout or "*" not in pattern or fnmatchcase(key, pattern)


def send(cluster: Cluster, route: Route, data: bytes, nonce: str = "") -> None:
    """Broadcast a message, in several parts if it is large.

    Args:
        nonce: 16 characters. Receivers skip a message if a recent one had the same.
    """
    for part in _parts(data, nonce):
        cluster.broadcast(route.name, part)


def post(cluster: Cluster, route: Route, data: bytes) -> None:
    """Like `send`, but don't wait for the node, and only log a failure."""
    for part in _parts(data):
        answer = broadcasts_of(cluster).send(route.name, part, None)
        answer.on_done(partial(_log_failure, answer))
        _last_posted.append(answer)


def _log_failure(answer: LightFuture[bool]) -> None:
    if answer.error is not None and (held := _failures.held_back(type(answer.error))) is not None:
        LOG.warning("an event or a reply of remote control may be lost: %s%s", describe(answer.error), not_logged(held))


@atexit.register
def flush(**_: object) -> None:
    """Wait briefly until the node has all messages of `post`."""
    forks.notice()
    with contextlib.suppress(IndexError, CoterieError, pykka.Timeout, pykka.ActorDeadError):
        _last_posted.pop().get(timeout=FLUSH_PATIENCE)


def _parts(data: bytes, nonce: str = "") -> Iterator[bytes]:
    message_id = (nonce or random_id(8)).encode()
    starts = range(0, len(data), _PART)
    for number, start in enumerate(starts):
        yield _HEAD.pack(message_id, number, len(starts)) + data[start : start + _PART]


class LiveQueue:
    """A queue that exists only in this process.

    Args:
        on_ready: Called in another thread after a message has arrived, or after a failure.

    Attributes:
        routes: Its bindings.
    """

    def __init__(self, cluster: Cluster, on_ready: Callable[[], object]) -> None:
        self._cluster = cluster
        self._on_ready = on_ready
        self.routes: set[Route] = set()
        self._listeners: dict[str, Listener[bytes]] = {}
        self._messages: deque[tuple[bytes, bool]] = deque(maxlen=CAPACITY)  # (data, redelivered)

    def listen(self) -> None:
        """Receive the messages of the bindings from now on."""
        names = {name for route in self.routes for name in route.names}
        self._stop(self._listeners.keys() - names)
        for name in names - self._listeners.keys():
            listener = self._listeners[name] = outlast_server(self._cluster.listen(name, bytes, capacity=CAPACITY))
            forks.own_thread("coterie/celery", lambda listener=listener: self._read(listener)).start()  # type: ignore[misc]

    @property
    def listens(self) -> bool:
        return bool(self._listeners)

    @property
    def broken(self) -> bool:
        """Whether the cluster has stopped, or its node has failed for good."""
        return any(listener.closed for listener in tuple(self._listeners.values()))

    def close(self) -> None:
        self._stop(tuple(self._listeners))
        self._messages.clear()

    def _stop(self, names: Iterable[str]) -> None:
        for name in names:
            self._listeners.pop(name).close()

    def _read(self, listener: Listener[bytes]) -> None:
        incomplete: dict[bytes, list[bytes]] = {}
        recent: OrderedDict[bytes, None] = OrderedDict()  # a node that was frozen delivers each attempt of a sender
        with contextlib.suppress(CoterieError):  # see `broken`
            for part in listener:
                if len(part) < _HEAD.size or (message_id := _HEAD.unpack_from(part)[0]) in recent:
                    continue
                if (data := _assembled(part, incomplete)) is not None:
                    recent[message_id] = None
                    if len(recent) > MAX_RECENT:
                        recent.popitem(last=False)
                    self._messages.append((data, False))
                    self._on_ready()
        self._on_ready()

    def take(self, channel: Any) -> tuple[Incoming, bytes] | None:
        """Return the next message with its bytes, or None if none waits."""
        while self._messages:
            data, redelivered = self._messages.popleft()
            with contextlib.suppress(ValueError):  # somebody else uses the name
                message = Incoming(data, channel, redelivered)
                if any(route.takes(message.delivery_info["routing_key"] or "") for route in self.routes):
                    return message, data
        return None

    def put_back(self, data: bytes) -> None:
        self._messages.append((data, True))
        self._on_ready()


def _assembled(part: bytes, incomplete: dict[bytes, list[bytes]]) -> bytes | None:
    """Return the message that a part completes, or None. A gap drops it."""
    message_id, number, count = _HEAD.unpack_from(part)
    parts = incomplete.pop(message_id, [])
    if number == 0:  # a repeat begins again
        parts = []
    if number != len(parts):
        return None
    parts.append(part[_HEAD.size :])
    if len(parts) == count:
        return b"".join(parts)
    incomplete[message_id] = parts
    if len(incomplete) > MAX_INCOMPLETE:
        del incomplete[next(iter(incomplete))]
    return None

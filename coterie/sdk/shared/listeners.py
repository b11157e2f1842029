"""A process's end of broadcasts: numbers what it sends, queues what it gets.

The node sends one copy of a message to the process, and the `Hub` passes it to each listener. No code of the application runs meanwhile.
"""

from __future__ import annotations

import contextlib
import itertools
import secrets
import threading
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Literal, Protocol

import pykka

from coterie.actors.errors import CoterieError, InvalidRequest
from coterie.actors.host_process import forks
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.durations import LONGEST
from coterie.actors.runtime.futures import succeeded
from coterie.mesh.broadcasts.messages import (
    EVERY_NAME,
    MAX_QUEUED,
    Broadcast,
    Listen,
    LiveDropped,
    LiveMessage,
    LiveMissed,
    StopListening,
)
from coterie.sdk.futures import waker, waking_together
from coterie.sdk.link import Link

MAX_SENDERS: Final = 16_384  # A process remembers the latest message number of at most this many senders.
FEW_READERS: Final = 8  # The connection's thread delivers a message itself if the message has at most this many readers.
END_PATIENCE: Final = 2.0  # `end` waits this many seconds for each answer, so that takers get their last messages.
OVERHEAD: Final = 1024  # A message in the backlog costs this many bytes besides its data.


def positive[N: (int, float)](argument: str, value: object, parse: Callable[[object], N]) -> N:
    """Return a parsed limit. Raises InvalidRequest."""
    try:
        if not 0 < (number := parse(value)) <= LONGEST:
            raise ValueError(f"give more than 0, and at most {LONGEST:,.0f}")
    except ValueError as error:
        raise InvalidRequest(f"{argument}={value!r:.80}: {error}") from None
    return number


class Sink(Protocol):
    """Takes the messages of one name. Any thread calls it, and it never blocks."""

    @property
    def readers(self) -> int:
        """The number of queues that `put` fills."""

    def put(self, data: bytes, born: float) -> None:
        """Take a message that has waited since the monotonic time `born`."""

    def miss(self, count: int) -> None: ...

    def end(self, error: CoterieError | None) -> None:
        """Note that no further message will come. None: the application wants that."""


class Hub:
    """The listeners of one link in one process. Thread-safe."""

    def __init__(self, link: Link) -> None:
        self.link, self.forks, self.ended = link, forks.count, False
        self._sender, self._number = secrets.token_hex(8), 0
        # This lock is held while a request is queued, so that the node gets the requests in the order of their causes.
        self._lock = threading.Lock()
        self._sinks: dict[str, dict[Sink, None]] = {}  # This maps each name to its sinks. A name without sinks has no entry.
        self._registered: dict[str, LightFuture[None]] = {}
        self._takers: dict[str, Sink] = {}  # This maps a name to its taker. See `add_taker`.
        self._stopped: LightFuture[None] = succeeded()  # This future stands for the latest request to stop listening.
        self._leaving = False  # This is true once `end` has stopped the takers.
        self._latest: OrderedDict[str, int] = OrderedDict()  # This maps each sender to the number of its latest message.
        self._turns = itertools.count()
        self._unreported, self._reporting = 0, False
        # The garbage collector adds abandoned inboxes here, because it must not take a lock.
        self.abandoned: deque[tuple[str, Inbox]] = deque()
        self._backlog_lock = threading.Lock()  # This lock guards the fields below.
        self._backlog: deque[tuple[Callable[[], object], int]] = deque()  # Each entry holds a delivery step and its cost in bytes.
        self._backlog_cost = 0
        self._owed: Counter[str] = Counter()  # While `_working` is true, this counts by name the messages that the listeners have missed.
        self._working = False  # This is true while a thread delivers the backlog.

    def broadcast(self, name: str, data: bytes, timeout: float | None = None) -> LightFuture[bool]:
        with self._lock:
            self._number += 1
            return self.link.ask(Broadcast(name, data, self._sender, self._number, timeout), block=False)

    def add(self, name: str, sink: Sink) -> LightFuture[None]:
        """Add a listener. If the future fails, the caller must `remove` it."""
        self._close_abandoned()
        with self._lock:
            return self._add(name, sink)

    def add_taker(self, name: str, sink: Sink) -> LightFuture[None]:
        """Like `add`, for messages that have one listener and no other copy.

        After `pause`, `sink` still takes those that are on their way. `remove` must follow in the end.
        """
        with self._lock:
            self._takers[name] = sink
            return succeeded() if self._leaving else self._add(name, sink)

    def _add(self, name: str, sink: Sink) -> LightFuture[None]:
        self._sinks.setdefault(name, {})[sink] = None
        if name not in self._registered or self._registered[name].error is not None:
            self._registered[name] = self.link.ask(Listen((name,), self), block=False)
        return self._registered[name]

    def remove(self, name: str, sink: Sink) -> None:
        with self._lock:
            if self._takers.get(name) is sink:
                del self._takers[name]
            self._remove(name, sink)

    def pause(self, name: str, sink: Sink) -> None:
        """Ask for no further messages for a sink of `add_taker`."""
        with self._lock:
            if sink in self._sinks.get(name, ()):
                self._takers[name] = sink
                self._remove(name, sink)

    def _remove(self, name: str, sink: Sink) -> None:
        if sink in (sinks := self._sinks.get(name, {})):
            del sinks[sink]
            if not sinks:
                del self._sinks[name], self._registered[name]
                self._stopped = self.link.ask(StopListening(name, self), block=False)

    def caught_up(self) -> LightFuture[None]:
        """Return a future that resolves when the sinks have all that has arrived."""
        done: LightFuture[None] = LightFuture()
        with self._backlog_lock:
            if self._working:
                self._backlog.append((done.set, 0))
                return done
        done.set()
        return done

    def _close_abandoned(self) -> None:
        with contextlib.suppress(IndexError):  # Another thread may take the last entry first.
            while self.abandoned:
                name, inbox = self.abandoned.popleft()
                inbox.close(name)

    def deliver(self, message: LiveMessage | LiveMissed) -> bool:
        """Take a message of the node.

        Answers and renewals of leases wait behind this call. So another thread serves a name with many listeners.
        """
        self._close_abandoned()
        if isinstance(message, LiveMissed):
            with self._backlog_lock:
                if self._working:
                    self._owed.update(message.counts)
                    return True
            self._miss(message.counts)
            return True
        if message.sender:
            latest = self._latest.pop(message.sender, 0)
            self._latest[message.sender] = max(latest, message.number)
            if len(self._latest) > MAX_SENDERS:
                self._latest.popitem(last=False)
            if message.number <= latest:  # After a move to another node, a message may arrive twice, or behind later messages.
                return message.number == latest or self.deliver(LiveMissed({message.name: 1}))
        born = time.monotonic() - (max(0.0, time.time() - message.time) if message.time else 0.0)
        sinks = self._sinks.get(message.name, {})
        if not message.sender:  # A message without a sender has one reader and no other copy, so a full backlog must not drop it.
            self._put(message, born)
        elif self._working or len(sinks) > FEW_READERS or sum(sink.readers for sink in tuple(sinks)) > FEW_READERS:
            self._defer(message, born)
        else:
            self._put(message, born)
        return True

    def _put(self, message: LiveMessage, born: float) -> None:
        sinks = tuple(self._sinks.get(message.name, ()))
        if not sinks and (paused := self._takers.get(message.name)) is not None:
            sinks = (paused,)
        for sink in message.takers(sinks, self._turns):
            sink.put(message.data, born)

    def _miss(self, counts: Mapping[str, int]) -> None:
        for name, count in counts.items():
            for sinks in tuple(self._sinks.values()) if name == EVERY_NAME else [self._sinks.get(name, {})]:
                for sink in tuple(sinks):
                    sink.miss(count)

    def _defer(self, message: LiveMessage, born: float) -> None:
        cost = len(message.data) + OVERHEAD
        with self._backlog_lock:
            if full := self._backlog_cost + cost > MAX_QUEUED:
                self._owed[message.name] += 1
            else:
                self._backlog.append((partial(self._put, message, born), cost))
                self._backlog_cost += cost
            working, self._working = self._working, True
        if full:
            self.dropped(1)
        if not working:
            try:
                forks.own_thread("coterie/broadcasts", self._work).start()
            except RuntimeError:  # The system has refused the thread, or the interpreter is exiting.
                self._work()

    def _work(self) -> None:
        while True:
            with self._backlog_lock:
                owed, self._owed = self._owed, Counter()
                step, cost = self._backlog.popleft() if self._backlog else (None, 0)
                self._backlog_cost -= cost
                if step is None and not owed:
                    self._working = False
                    return
            self._miss(owed)
            if step is not None:
                with waking_together():
                    step()

    def end(self, error: CoterieError | None) -> None:
        """End all listeners. See `Sink.end`."""
        if self.forks != forks.count:
            return
        if error is None and self._takers and not self.ended:
            self._stop_takers()
        with self._lock:
            self.ended, ended, self._sinks, self._registered = True, self._sinks, {}, {}
            self.link.ask(StopListening(None, self), block=False)
        for sinks in ended.values():
            for sink in sinks:
                sink.end(error)

    def _stop_takers(self) -> None:
        """Wait until nothing more comes for the takers, since an ended sink drops it."""
        with self._lock:
            self._leaving = True
            for name in self._takers:
                for sink in tuple(self._sinks.get(name, ())):
                    self._remove(name, sink)
        with contextlib.suppress(CoterieError, pykka.Timeout, pykka.ActorDeadError):
            # Until the request to stop is answered, other requests can overtake it inside the link.
            self._stopped.get(timeout=END_PATIENCE)
            # The answer to this request arrives after the messages that are already on their way.
            self.link.ask(LiveDropped(0), block=False).get(timeout=END_PATIENCE)

    def dropped(self, count: int) -> None:
        """Report drops to the node, with one request at a time."""
        with self._lock:
            self._unreported += count
            if self._reporting or not self._unreported:
                return
            report: LightFuture[None] = self.link.ask(LiveDropped(self._unreported), block=False)
            self._unreported, self._reporting = 0, True
        report.on_done(self._reported)

    def _reported(self) -> None:
        self._reporting = False
        self.dropped(0)


class Hubs:
    """Returns the `Hub` of a cluster object: a new one after a restart or a fork."""

    def __init__(self, link: Callable[[], Link]) -> None:
        self._link = link
        self._hub: Hub | None = None
        self._lock = forks.ProcessLock()

    def current(self) -> Hub:
        link = self._link()
        with self._lock():
            hub = self._hub
            if hub is None or hub.link is not link or hub.forks != forks.count or hub.ended:
                hub = self._hub = Hub(link)
        return hub

    def close(self) -> None:
        forks.notice()
        if self._hub is not None:
            self._hub.end(None)


class Inbox:
    """The messages that wait for one listener: a `Sink` with limits. Thread-safe.

    Args:
        max_age: Seconds after which a message is dropped.
        keeps_oldest: Whether a full inbox drops the new message instead of the oldest.

    Attributes:
        missed: The messages that were dropped, here or on their way.
        error: Why it has `ended`, unless the application has closed it.
    """

    readers = 1
    _drops = True  # If this is true, `put` drops messages to stay within the limits.

    def __init__(self, hub: Hub, capacity: int, max_age: float, keeps_oldest: bool = False) -> None:
        self.hub, self._capacity, self._max_age, self._keeps_oldest = hub, capacity, max_age, keeps_oldest
        self.missed, self.ended = 0, False
        self.error: CoterieError | None = None
        self._lock = threading.Lock()
        # Each entry holds a message's data and the monotonic time at which the message was sent.
        self._messages: deque[tuple[bytes, float]] = deque()
        self._bytes = 0
        self._waiters: list[Callable[[], object]] = []  # Each callback wakes one reader.

    @property
    def full(self) -> bool:
        self.expire()
        return len(self._messages) >= self._capacity

    @property
    def empty(self) -> bool:
        self.expire()
        return not self._messages

    def put(self, data: bytes, born: float) -> None:
        with self._lock:
            if self.ended:
                return
            messages, dropped = self._messages, self._expire()
            messages.append((data, born))
            self._bytes += len(data)
            while self._drops and (len(messages) > self._capacity or self._bytes > MAX_QUEUED):
                self._bytes -= len((messages.pop() if self._keeps_oldest else messages.popleft())[0])
                dropped += 1
            waiters, self._waiters = self._waiters, []
        if dropped:
            self.drop(dropped)
        for wake in waiters:
            wake()

    def get(self, until: float | None) -> bytes | None:
        """Return the next message, or None at the end. Raises `error` or pykka.Timeout."""
        while True:
            waiter: LightFuture[None] = LightFuture()
            if (found := self._take(waiter.set)) is not True:
                return found
            try:
                waiter.get(timeout=None if until is None else until - time.monotonic())
            except BaseException:
                self._give_up(waiter.set)
                raise

    def poll(self) -> bytes | None:
        """Return the next message if one waits. Raises `error`."""
        return None if (found := self._take(None)) is True else found

    async def next(self) -> bytes | None:
        """Like `get`, in any event loop. Cancelling it loses no message."""
        # The first check needs no future. Only a reader that must wait creates one.
        while not self._messages or (found := self._take(None)) is True:
            waiter, wake = waker()
            if (found := self._take(wake)) is not True:
                break
            try:
                await waiter
            except BaseException:
                self._give_up(wake)
                raise
        return found

    def _take(self, wake: Callable[[], object] | None) -> bytes | Literal[True] | None:
        """Return the next message, None at the end, or True to wait for `wake`."""
        forks.notice()
        if self.hub.forks != forks.count:
            raise InvalidRequest("this listener was opened before the process forked; listen after the fork, in the worker process")
        with self._lock:
            dropped = self._expire()
            found: bytes | Literal[True] | None = None
            if self._messages:
                found = self._messages.popleft()[0]
                self._bytes -= len(found)
            elif self.error is not None:
                raise self.error.with_traceback(None)
            elif not self.ended:
                found = True
                if wake is not None:
                    self._waiters.append(wake)
        if dropped:
            self.drop(dropped)
        return found

    def _give_up(self, wake: Callable[[], object]) -> None:
        with self._lock:
            if wake in self._waiters:
                self._waiters.remove(wake)

    def expire(self) -> None:
        with self._lock:
            dropped = self._expire()
        if dropped:
            self.drop(dropped)

    def _expire(self) -> int:
        messages, count = self._messages, 0
        while messages and messages[0][1] + self._max_age <= time.monotonic():
            self._bytes -= len(messages.popleft()[0])
            count += 1
        return count

    def drop(self, count: int) -> None:
        """Count messages that this process has dropped."""
        self.miss(count)
        self.hub.dropped(count)

    def miss(self, count: int) -> None:
        with self._lock:
            self.missed += count

    def close(self, name: str) -> None:
        """Stop listening to `name`, and drop what waits."""
        forks.notice()
        if self.hub.forks == forks.count:  # A forked child skips this, because a thread of the parent may have held the locks.
            self.end(None)
            self.hub.remove(name, self)
            self.clear()

    def clear(self) -> list[tuple[bytes, float]]:
        """Remove the messages that wait, and return each with the time of its birth."""
        with self._lock:
            messages = [*self._messages]
            self._messages.clear()
            self._bytes = 0
        return messages

    def end(self, error: CoterieError | None) -> None:
        with self._lock:
            if not self.ended:
                self.ended, self.error = True, error
            waiters, self._waiters = self._waiters, []
        for wake in waiters:
            wake()

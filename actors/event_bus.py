"""Sends the events of the cluster to all listeners on this node.

A listener is an `EventStream` or an actor. A slow listener never delays others. It misses events, and receives `EventsMissed` in their
place. The event bus stores the current state (the leader and the members). It sends the state to new listeners, and to listeners that have
missed events.
"""

from __future__ import annotations

import collections
import contextlib
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import attrs
import pykka

from coterie.actors.config import Config
from coterie.actors.errors import InvalidRequest
from coterie.actors.messages import (
    DeadLettered,
    ElectionEnd,
    ElectionStart,
    Event,
    EventsMissed,
    LeaderChanged,
    LeaderInfo,
    MemberEvent,
    MemberJoin,
    Subscribe,
    to_seconds,
)
from coterie.actors.orm.databases import FreshConnections
from coterie.actors.runtime import Actor, Crash
from coterie.actors.runtime.durations import Duration
from coterie.proto.dead_letter import MAILBOX

MISSED: Final = "missed by slow listeners"  # The counter of missed events has this name in the status and the metrics.
MOST_PAST: Final = 100  # The bus remembers this many events, and as many dead letters.
MAX_BYTES: Final = 64 << 20  # The events that wait for one listener may take this many bytes.
EVENT_BYTES: Final = 200  # An event takes this many bytes of memory besides its texts.
INBOX_CHECK_INTERVAL: Final = 0.2  # The bus checks a slow listener's inbox for free space at this interval, in seconds.

State = Sequence[Event]  # A `State` describes the current state as events that are marked `current`.


@attrs.define(frozen=True)
class Emit:
    """Report an event to the event bus.

    Attributes:
        news: If False, only update the stored state, such as an address, and don't inform listeners.
    """

    event: Event
    news: bool = True


class GetMissed(NamedTuple):
    """Ask the event bus for the number of events that listeners have missed so far."""


class ForgetState(NamedTuple):
    """Forget the current state, because the node that reported it has ended."""


class _Unsubscribe(NamedTuple):
    number: int


class CurrentState:
    """The current leader and all members except this node, collected from events."""

    def __init__(self) -> None:
        self._leader: Event | None = None
        self._members: dict[str, Event] = {}
        self._events: State | None = ()

    def update(self, event: Event) -> None:
        if isinstance(event, LeaderChanged):
            self._leader = attrs.evolve(event, current=True)
        elif isinstance(event, MemberJoin):
            self._members[event.member_id] = attrs.evolve(event, current=True)
        elif isinstance(event, MemberEvent):
            self._members.pop(event.member_id, None)
        else:
            return
        self._events = None

    def events(self) -> State:
        if self._events is None:
            self._events = (*([self._leader] if self._leader is not None else []), *self._members.values())
        return self._events


# -- streams ----------------------------------------------------------------------------------------------------------------------


def _size(event: Event) -> int:
    """Estimate the bytes of an event. A dead letter's reason can be very large."""
    return EVENT_BYTES + sum(len(value) for value in attrs.astuple(event, recurse=False) if isinstance(value, str))


class _Gap:
    """Stands for dropped events in a backlog. after: The state after these events."""

    __slots__ = ("after", "count", "term")

    def __init__(self) -> None:
        self.count, self.term = 0, 0
        self.after: State = ()


class EventBacklog:
    """The events that wait for one listener. Not thread-safe.

    When `capacity` events or `MAX_BYTES` wait, new events are dropped. A gap at the end of the backlog counts them.

    Args:
        replay: Whether to return the current state after a gap.
        state: The events to return first. They don't count towards the capacity.
    """

    def __init__(self, capacity: int, replay: bool, state: State = ()) -> None:
        self.missed = self._size = 0
        self._capacity, self._replay = capacity, replay
        self._state = collections.deque(state)  # The listener gets these events before the waiting ones.
        self._events: collections.deque[Event | _Gap] = collections.deque()

    def __len__(self) -> int:
        return len(self._state) + len(self._events)

    def put(self, event: Event, state: State) -> None:
        """Add an event, or count it as missed. `state` is the state after the event."""
        if len(self._events) < self._capacity and self._size < MAX_BYTES:
            self._size += _size(event)
            self._events.append(event)
            return
        gap = self._events[-1] if self._events else None
        if not isinstance(gap, _Gap):
            gap = _Gap()
            self._events.append(gap)
        gap.count, gap.term, gap.after = gap.count + 1, event.term, state
        self.missed += 1

    def take(self) -> Event | None:
        """Return the next event, or None if no event waits."""
        if self._state:
            return self._state.popleft()
        if not self._events:
            return None
        event = self._events.popleft()
        if not isinstance(event, _Gap):
            self._size -= _size(event)
            return event
        if self._replay:
            self._state.extend(event.after)
        return EventsMissed(time.time(), event.term, event.count)


class EventStream(Iterator[Event]):
    """An iterator over the events of the cluster.

    It begins with the current state if `replay` is set. Iterating blocks until there is an event, and ends when the stream or the node is
    closed. You can use the stream as a context manager, and close it from any thread.
    """

    def __init__(self, capacity: int, on_close: Callable[[], object], replay: bool = True, state: State = ()) -> None:
        self._on_close = on_close
        self._backlog = EventBacklog(capacity, replay, state)
        self._changed = threading.Condition()
        self._closed = False
        self._interruption: BaseException | None = None  # The next `get` raises this once.
        self._wake: Callable[[], object] = lambda: None

    def on_change(self, wake: Callable[[], object]) -> None:
        """Call `wake()` for each new or missed event, and when the stream ends.

        Use this in an event loop, which must not block in `get`. This method calls `wake` once itself. Later calls come from other threads,
        so `wake` must not block.
        """
        self._wake = wake
        wake()

    @property
    def missed(self) -> int:
        """The number of events dropped so far because the listener was too slow."""
        return self._backlog.missed

    def __next__(self) -> Event:
        event = self.get()
        if event is None:
            raise StopIteration
        return event

    def get(self, timeout: Duration | None = None) -> Event | None:
        """Return the next event, or None after `timeout` seconds or the stream's end."""
        with self._changed:
            self._changed.wait_for(lambda: self._backlog or self._closed or self._interruption, to_seconds(timeout))
            if (error := self._interruption) is not None and not self._closed:
                self._interruption = None
                raise error
            return self._backlog.take()

    def _interrupt(self, error: BaseException) -> None:
        with self._changed:
            self._interruption = error
            self._changed.notify_all()
        self._wake()

    @property
    def closed(self) -> bool:
        """Whether the stream has ended. Waiting events can still be read."""
        return self._closed

    def close(self) -> None:
        """End the stream, and any loop over it."""
        self.end()
        self._on_close()

    def end(self) -> None:
        """End the stream, but keep the waiting events. The event bus calls this."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._wake()

    def offer(self, event: Event, state: State = ()) -> None:
        """Add an event without blocking. The event bus calls this.

        Args:
            state: The cluster's state after the event.
        """
        with self._changed:
            if self._closed:
                return
            self._backlog.put(event, state)
            self._changed.notify()
        self._wake()

    def __enter__(self) -> EventStream:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


# -- the event bus ----------------------------------------------------------------------------------------------------------------


class _ActorListener:
    """An actor that receives events in its inbox.

    If the inbox is full, events are dropped, and an `EventsMissed` follows later.
    """

    def __init__(self, ref: Any, capacity: int, replay: bool, state: State) -> None:
        self.ref, self._capacity = ref, capacity
        self.backlog = EventBacklog(0, replay, state)  # The backlog holds only the current state and the number of missed events.
        # Each item is the size in bytes of an event that may still be in the inbox.
        self._sent: collections.deque[int] = collections.deque()
        self._sent_bytes = 0

    def offer(self, event: Event, state: State) -> None:
        if len(self.backlog) or not self._has_room():  # Until the actor knows of the gap, new events are added to that gap.
            self.backlog.put(event, state)
        else:
            self._tell(event)

    def catch_up(self) -> None:
        """Send the backlog if the inbox has room."""
        if self._has_room():
            for event in iter(self.backlog.take, None):
                self._tell(event)

    def _has_room(self) -> bool:
        waiting: int = self.ref.actor_inbox.qsize()
        while len(self._sent) > waiting:
            self._sent_bytes -= self._sent.popleft()
        return waiting < self._capacity and self._sent_bytes < MAX_BYTES

    def _tell(self, event: Event) -> None:
        self._sent.append(_size(event))
        self._sent_bytes += self._sent[-1]
        with contextlib.suppress(pykka.ActorDeadError):  # The listening actor may have just stopped.
            self.ref.tell(event)


EventBusMessage = Emit | Subscribe | GetMissed | ForgetState | _Unsubscribe


class EventBus(Actor[EventBusMessage]):
    """Sends each event to all listeners."""

    concern = "events"

    def __init__(self, node: str, on_crash: Callable[[Crash], None] | None = None) -> None:
        super().__init__(node, on_crash)
        # Weak references let Python delete a stream that was never closed. Its backlog remains, since it counts the missed events.
        self._streams: dict[int, tuple[weakref.ref[EventStream], EventBacklog]] = {}
        self._opened = 0
        self._actors: list[_ActorListener] = []
        self._state = CurrentState()
        # These deques hold past events with their numbers. Dead letters have their own, so that a flood of them pushes out no election.
        self._past: collections.deque[tuple[int, Event]] = collections.deque(maxlen=MOST_PAST)
        self._past_letters: collections.deque[tuple[int, Event]] = collections.deque(maxlen=MOST_PAST)
        self._emitted = 0
        self._missed = 0  # This counts the events that former listeners have missed.

    def on_receive(self, message: EventBusMessage) -> Any:
        if isinstance(message, Emit):
            return self._emit(message)
        if isinstance(message, Subscribe):
            return self._subscribe(message)
        if isinstance(message, _Unsubscribe):
            return self._forget(message.number)
        if isinstance(message, ForgetState):
            self._state = CurrentState()
            return None
        if isinstance(message, GetMissed):
            backlogs = [*(backlog for _, backlog in self._streams.values()), *(actor.backlog for actor in self._actors)]
            return self._missed + sum(backlog.missed for backlog in backlogs)
        raise TypeError(f"the event bus accepts Emit and Subscribe, not {type(message).__name__}")

    def _subscribe(self, request: Subscribe) -> EventStream | bool:
        if not isinstance(request.capacity, int) or request.capacity < 1:
            raise InvalidRequest(f"capacity={request.capacity!r}: give the number of events that may wait, at least 1")
        past = [event for _, event in sorted((*self._past, *self._past_letters))] if request.past else []
        state = (*past, *(self._state.events() if request.replay else ()))
        if request.listener is not None:
            if not isinstance(request.listener, pykka.ActorRef):
                raise InvalidRequest(f"listener={request.listener!r}: give the reference of a running actor, or None for an EventStream")
            actor = _ActorListener(request.listener, request.capacity, request.replay, state)
            actor.catch_up()
            self._actors.append(actor)
            return True
        self._opened += 1
        number, ref = self._opened, self.ref
        stream = EventStream(request.capacity, lambda: ref.send(_Unsubscribe(number)), request.replay, state)
        self._streams[number] = weakref.ref(stream), stream._backlog
        return stream

    def _forget(self, number: int) -> None:
        if number in self._streams:
            self._missed += self._streams.pop(number)[1].missed

    def _remember(self, event: Event) -> None:
        if isinstance(event, DeadLettered) and event.topic.startswith(MAILBOX):
            # The original reason may quote a key, and no erasure reaches the timeline.
            event = attrs.evolve(event, reason="see `coterie dead-letters`")
        self._emitted += 1
        past = self._past_letters if isinstance(event, DeadLettered) else self._past
        past.append((self._emitted, event))

    def _emit(self, message: Emit) -> None:
        self._state.update(message.event)
        if not message.news:
            return
        self._remember(message.event)
        state = self._state.events()
        for number, (ref, _) in tuple(self._streams.items()):
            if (stream := ref()) is not None:
                stream.offer(message.event, state)
            else:
                self._forget(number)
        for actor in tuple(self._actors):
            if actor.ref.is_alive():
                actor.offer(message.event, state)
            else:
                self._actors.remove(actor)
                self._missed += actor.backlog.missed

    def flush(self) -> None:
        for actor in self._actors:
            actor.catch_up()
        waiting = any(len(actor.backlog) and actor.ref.is_alive() for actor in self._actors)
        self.wake_at(time.monotonic() + INBOX_CHECK_INTERVAL if waiting else None)

    def on_restart(self) -> None:
        """Continue after a crash, with the same subscriptions and state."""

    def on_stop(self) -> None:
        for ref, _ in self._streams.values():
            if (stream := ref()) is not None:
                stream.end()


class Callbacks(Actor[Event]):
    """Calls the callbacks in `Config`, one at a time and in order.

    These are `on_leader_change`, `on_election_start` and `on_election_end`. Each leadership is reported only once.
    """

    concern = "callbacks"

    def __init__(self, config: Config, on_crash: Callable[[Crash], None] | None = None) -> None:
        super().__init__(config.node_id, on_crash)
        self._config = config
        self._last = ("", -1)

    @staticmethod
    def wanted(config: Config) -> bool:
        return any((config.on_leader_change, config.on_election_start, config.on_election_end))

    def on_receive(self, event: Event) -> None:
        config = self._config
        if isinstance(event, LeaderChanged) and (event.leader_id, event.term) != self._last:
            self._last = (event.leader_id, event.term)
            self._call(config.on_leader_change, LeaderInfo(event.leader_id, event.leader_addr, event.term))
        elif isinstance(event, ElectionStart):
            self._call(config.on_election_start)
        elif isinstance(event, ElectionEnd):
            self._call(config.on_election_end, LeaderInfo(event.leader_id, event.leader_addr, event.term))

    def _call(self, callback: Callable[..., object] | None, *arguments: object) -> None:
        if callback is None:
            return
        try:
            with FreshConnections():
                callback(*arguments)
        except BaseException:
            self.log.exception("the callback %s raised an error; the node continues", getattr(callback, "__name__", callback))

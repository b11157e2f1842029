"""A channel layer for Django Channels, on top of broadcasts.

A process keeps the queues and the groups of its own channels, so they end with it. It listens to one name for all its channels, and to one
for each group. Nothing here belongs to an event loop.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal

import msgpack
import pykka
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer
from django.core.exceptions import ImproperlyConfigured

from coterie.actors.errors import CoterieError, Indeterminate, InvalidRequest, NoQuorum, Overloaded, Unreachable, describe
from coterie.actors.host_process import forks
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.actors.runtime.arguments import whole
from coterie.actors.runtime.durations import Duration, seconds
from coterie.cluster import broadcasts_of, connector_of
from coterie.django.loading import project_cluster
from coterie.mesh.broadcasts.messages import MAX_MESSAGE, RESERVED, DiscardKept, SendToOne
from coterie.proto.packing import pack
from coterie.sdk.actor_call import warn_of_bypass
from coterie.sdk.calls import shutdown
from coterie.sdk.futures import resolved
from coterie.sdk.shared.listeners import Hub, Hubs, Inbox, positive
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

cluster: Final = project_cluster()
LOG: Final = Log("coterie.django")
SWEEP_EVERY: Final = 5.0  # seconds between searches for expired messages and abandoned channels
OWNER_PATIENCE: Final = 5.0  # seconds for another process to confirm a change of its channel's groups
RETURN_PATIENCE: Final = 2.0  # seconds for the node to take unread messages back
RETRY_PAUSE: Final = 0.1  # seconds before a worker asks for its node again
UNLIMITED: Final = 1 << 30  # as a capacity
TOKEN: Final = 16  # characters that name the owner of a channel, before the "!"

# What a process asks of the owner of a channel: [kind, channel or request, …]
SEND, ADD, DISCARD, DONE, FLUSH = range(5)


class _ProjectHubs(Hubs):
    """Starts the project's cluster in one thread, however many sockets wait."""

    _start: tuple[int, LightFuture[Hub]] | None = None  # with `forks.count`

    def current(self) -> Hub:
        self._hub = broadcasts_of(cluster).current()  # the cluster's own, which its `stop` ends
        return self._hub

    async def started(self) -> Hub:
        if connector_of(cluster).has_link:
            return self.current()
        with self._lock():
            if self._start is None or self._start[0] != forks.count or self._start[1].done:
                self._start = forks.count, run_in_thread("coterie/start", self.current)
            start = self._start[1]
        return await resolved(start)


_hubs: Final = _ProjectHubs(lambda: cluster.ref)
atexit.register(_hubs.close)  # so that named channels give back what nobody has read


class _Channel(Inbox):
    """A channel from which this process receives.

    Attributes:
        task: The task that has created it. A consumer's task lives as long as its socket.
        receiving: The calls of `receive` that are under way.
    """

    def __init__(self, hub: Hub, name: str, capacity: int, expiry: float) -> None:
        super().__init__(hub, capacity, expiry, keeps_oldest=True)
        self.name, self.used_at, self.receiving = name, time.monotonic(), 0
        self.groups: set[str] = set()
        self.task: asyncio.Task[object] | None = None
        self.seen_missed = 0  # `missed` at the last `receive`
        self.neglected = False  # whether it has dropped a message since then
        self._interruption: CoterieError | None = None  # the next read raises it once

    def drop(self, count: int) -> None:
        self.neglected = True
        super().drop(count)

    def _interrupt(self, error: CoterieError) -> None:
        """Let the reader raise the error. The channel keeps its messages."""
        with self._lock:
            self._interruption = error
            waiters, self._waiters = self._waiters, []
        for wake in waiters:
            wake()

    def _take(self, wake: Callable[[], object] | None) -> bytes | Literal[True] | None:
        if (error := self._interruption) is not None:
            self._interruption = None
            raise error
        return super()._take(wake)

    @property
    def abandoned(self) -> bool:
        """Whether its consumer seems to have ended without `group_discard`."""
        return self.neglected and (self.task is None or self.task.done())


class _NamedChannel(_Channel):
    """A channel for which any process may receive.

    It drops nothing for lack of room, since each `send` has succeeded. The nodes limit what they accept while this process doesn't ask.
    """

    _drops = False

    def __init__(self, hub: Hub, name: str, capacity: int, expiry: float, address: str) -> None:
        super().__init__(hub, name, capacity, expiry)
        self._address = address

    def end(self, error: CoterieError | None) -> None:
        """Give the unread messages back to the node, for the next worker."""
        super().end(error)
        if error is not None:  # there is no node to take them
            return
        now = time.monotonic()
        unread = [(data, born + self._max_age - now) for data, born in self.clear()]
        asked = [self.hub.link.ask(SendToOne(self._address, data, UNLIMITED, ttl), block=False) for data, ttl in unread if ttl > 0]
        try:
            for each in asked:
                each.get(timeout=max(0.0, now + RETURN_PATIENCE - time.monotonic()))
        except (CoterieError, pykka.Timeout, pykka.ActorDeadError) as problem:
            LOG.warning("the channel %s may have lost messages that this process has not read: %s", self.name, describe(problem))


async def _next_of(channel: _Channel) -> bytes | None:
    """Return the next message of a channel, unless the wait holds up uvicorn."""
    if shutdown.may_hold_server():
        shutdown.end_with_server(channel, is_wait=True)
    return await channel.next()


class _Route:
    """A `Sink` for a name that serves several channels, such as a group."""

    def __init__(self, put: Callable[[bytes, float], None], channels: dict[str, _Channel], to_all: bool = False) -> None:
        self._put, self.channels, self._to_all = put, channels, to_all

    @property
    def readers(self) -> int:
        return len(self.channels) if self._to_all else 1

    def put(self, data: bytes, born: float) -> None:
        self._put(data, born)

    def miss(self, count: int) -> None:
        for channel in tuple(self.channels.values()):
            channel.miss(count)

    def end(self, error: CoterieError | None) -> None:
        for channel in tuple(self.channels.values()):
            channel.end(error)


class _Process:
    """The channels and groups of one layer in this process. Thread-safe."""

    def __init__(self, layer: ChannelLayer, hub: Hub) -> None:
        self.hub, self.token, self._layer = hub, secrets.token_hex(TOKEN // 2), layer
        self.channels: dict[str, _Channel] = {}
        self.asked: dict[str, LightFuture[None]] = {}  # the requests that other processes have not confirmed
        self._groups: dict[str, _Route] = {}
        self._lock = threading.RLock()
        self._route = _Route(self._received, self.channels)
        self._flushes = _Route(self._received, {})
        self._swept_at = time.monotonic()

    async def listen(self) -> None:
        """Listen to the messages for this process, if it doesn't yet."""
        flushes = self.hub.add(self._layer.name_of("all", ""), self._flushes)
        await _done(self.hub.add(self._layer.name_of("process", self.token), self._route))
        await _done(flushes)

    def owns(self, name: str) -> bool:
        return _owner(name) == self.token

    def serves(self, name: object) -> bool:
        """Return whether this is a known channel of a cluster that still runs."""
        return isinstance(name, str) and name in self.channels and not self.hub.ended and self.hub.forks == forks.count

    def channel(self, name: str) -> _Channel:
        with self._lock:
            if (channel := self.channels.get(name)) is None:
                channel = self.channels[name] = self._new_channel(name)
                if self.hub.ended:
                    channel.end(None)
            return channel

    def _new_channel(self, name: str) -> _Channel:
        layer = self._layer
        if "!" in name:
            return _Channel(self.hub, name, layer.get_capacity(name), layer.expiry)
        return _NamedChannel(self.hub, name, layer.get_capacity(name), layer.expiry, layer.name_of("channel", name))

    def begin_receiving(self, name: str) -> _Channel:
        """Return a channel, which `sweep` keeps until `end_receiving`."""
        with self._lock:
            channel = self.channels.get(name) or self.channel(name)
            channel.receiving += 1
        return channel

    def end_receiving(self, channel: _Channel) -> None:
        with self._lock:
            channel.used_at = time.monotonic()
            channel.receiving -= 1
            if not channel.receiving and "!" not in channel.name:  # it may never receive again, and other workers wait
                self.hub.pause(self._layer.name_of("channel", channel.name), channel)

    async def offer(self, channel: _Channel) -> None:
        """Ask for the messages of a named channel, however long the node is away."""
        while True:
            with contextlib.suppress(NoQuorum, Indeterminate):  # `runworker` would end, or lose this channel without a word
                await self.listen()  # for `flush`
                return await _done(self.hub.add_taker(self._layer.name_of("channel", channel.name), channel))
            await asyncio.sleep(RETRY_PAUSE)

    def add(self, group: str, name: str) -> LightFuture[None]:
        with self._lock:
            if group not in self._groups:
                members: dict[str, _Channel] = {}
                self._groups[group] = _Route(functools.partial(self._to_group, members), members, to_all=True)
            channel = self._groups[group].channels[name] = self.channel(name)
            channel.groups.add(group)
            channel.used_at = time.monotonic()
            return self.hub.add(self._layer.name_of("group", group), self._groups[group])

    def discard(self, group: str, name: str) -> None:
        with self._lock:
            if (route := self._groups.get(group)) is not None and name in route.channels:
                route.channels.pop(name).groups.remove(group)
                if not route.channels:
                    self.hub.remove(self._layer.name_of("group", group), self._groups.pop(group))

    def flush(self) -> None:
        with self._lock:
            for channel in self.channels.values():
                channel.clear()
                for group in tuple(channel.groups):
                    self.discard(group, channel.name)

    def _to_group(self, members: dict[str, _Channel], data: bytes, born: float) -> None:
        for channel in tuple(members.values()):
            channel.put(data, born)
        self.sweep()

    def _received(self, data: bytes, born: float) -> None:
        try:
            kind, subject, *rest = msgpack.unpackb(data)
            if kind == SEND:
                self.channel(subject).put(bytes(rest[0]), born)
            elif kind in (ADD, DISCARD):
                group, asker, request = rest
                confirm = functools.partial(self.hub.broadcast, self._layer.name_of("process", asker), pack((DONE, request)))
                if kind == ADD:
                    added = self.add(group, subject)
                    added.on_done(lambda: added.error or confirm())  # without a confirmation, the asker logs a warning
                else:
                    self.discard(group, subject)
                    confirm()
            elif kind == DONE and (waiting := self.asked.pop(subject, None)) is not None:
                waiting.set()
            elif kind == FLUSH and subject != self.token:
                self.flush()
        except ValueError, TypeError, IndexError, AttributeError:  # it would end the connection to the node
            self.hub.dropped(1)
        self.sweep()

    def sweep(self) -> None:
        """Forget the channels that nobody reads, since Channels never closes one."""
        now, layer = time.monotonic(), self._layer
        if now < self._swept_at + SWEEP_EVERY:
            return
        with self._lock:
            self._swept_at = now
            for channel in tuple(self.channels.values()):
                if channel.receiving or not (channel.empty or channel.abandoned):
                    continue
                # An empty channel without groups has no state: the next message or `receive` creates it again.
                if now > channel.used_at + (layer.group_expiry if channel.groups and not channel.abandoned else layer.expiry):
                    for group in tuple(channel.groups):
                        self.discard(group, channel.name)
                    self.hub.remove(layer.name_of("channel", channel.name), channel)
                    del self.channels[channel.name]


class ChannelLayer(BaseChannelLayer):
    """The `BACKEND` for `CHANNEL_LAYERS`. The arguments are the keys of `CONFIG`.

    Args:
        expiry: Seconds for which a message waits in a channel.
        group_expiry: Seconds for which a channel stays in its groups while nobody receives from it.
        capacity: The messages that may wait in a channel.
        channel_capacity: {pattern: capacity} for some channels.
        prefix: Keeps layers apart that share a cluster.
    """

    extensions = ["groups", "flush"]  # noqa: RUF012 - the specification wants a list

    def __init__(
        self,
        expiry: Duration = 60,
        group_expiry: Duration = 86400,
        capacity: int = 100,
        channel_capacity: Mapping[Any, int] | None = None,
        prefix: str = "asgi",
        **unknown: object,
    ) -> None:
        if unknown:
            raise ImproperlyConfigured(
                f"coterie.django.ChannelLayer has no option {', '.join(unknown)}; remove it from CONFIG. "
                "The layer uses the project's cluster, and takes expiry, group_expiry, capacity, channel_capacity and prefix"
            )
        if not isinstance(prefix, str) or not prefix.isprintable() or len(prefix.encode()) > 100 or " " in prefix:
            raise ImproperlyConfigured(f"CHANNEL_LAYERS: prefix={prefix!r:.80}: give text of up to 100 bytes, without spaces")
        super().__init__(_option("expiry", expiry, seconds), _option("capacity", capacity, whole))
        capacities = {pattern: _option("channel_capacity", value, whole) for pattern, value in (channel_capacity or {}).items()}
        self.channel_capacity = self.compile_capacities(capacities)
        self.group_expiry: float = _option("group_expiry", group_expiry, seconds)
        self.prefix = prefix
        self._latest: _Process | None = None
        self._lock = forks.ProcessLock()
        self._losses = Repeats(FAILURES_EVERY)

    def name_of(self, kind: str, name: str) -> str:
        """Return the name of the broadcasts for a group, a process or a named channel."""
        return f"{RESERVED}channels {self.prefix} {kind} {name}"

    async def _process(self) -> _Process:
        hub = await _hubs.started()
        with self._lock():
            if self._latest is None or self._latest.hub is not hub:
                self._latest = _Process(self, hub)
            return self._latest

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel, from which only this process can receive."""
        self.require_valid_channel_name(f"{prefix}.{'0' * TOKEN}!{'0' * TOKEN}")
        process = await self._process()
        await process.listen()
        process.sweep()
        channel = process.channel(f"{prefix.removesuffix('.')}.{process.token}!{secrets.token_hex(TOKEN // 2)}")
        channel.task = asyncio.current_task()
        return channel.name

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Send a message to one channel.

        Raises:
            ChannelFull: The channel belongs to this process and is full, or it is a named one and too many messages wait for a worker.
        """
        self.require_valid_channel_name(channel)
        _warn_in_actor()
        data, process = _encode(message), await self._process()
        if (own := process.channels.get(channel)) is not None and own.full:
            raise ChannelFull(channel)
        if "!" in channel:
            await resolved(process.hub.broadcast(self.name_of("process", _owner(channel)), pack((SEND, channel, data))))
            return
        try:
            await resolved(
                process.hub.link.ask(
                    SendToOne(self.name_of("channel", channel), data, self.get_capacity(channel), self.expiry), block=False
                )
            )
        except Overloaded as error:
            raise ChannelFull(channel) from error

    async def receive(self, channel: str) -> Any:
        """Return the next message of a channel. Cancelling this loses none."""
        forks.notice()
        process = self._latest
        # Each socket calls this for each message, so a known channel skips the checks.
        if process is None or not process.serves(channel):
            self.require_valid_channel_name(channel)
            process = await self._process()
            if "!" in channel and not process.owns(channel):
                raise InvalidRequest(f"the channel {channel!r} belongs to another process or layer; receive where new_channel was called")
            process.sweep()
        own = process.begin_receiving(channel)
        try:
            if "!" in channel:
                found = await _next_of(own)
            elif (found := own.poll()) is None:
                await process.offer(own)
                found = await _next_of(own)
        finally:
            process.end_receiving(own)
        if found is None:
            raise Unreachable(f"the cluster of this process has stopped, so the channel {channel!r} has ended")
        if own.missed != own.seen_missed:
            own.seen_missed, own.neglected = own.missed, False
            if (held := self._losses.held_back("missed")) is not None:
                LOG.warning("the channel %s may have missed messages: it was full or slow, or a node has gone%s", channel, not_logged(held))
        return _decode(found)

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group. It gets all that is sent after this has returned."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        if "!" not in channel:
            raise InvalidRequest(
                f"the named channel {channel!r} can't join a group, because no process owns it; add a channel from new_channel, or use send"
            )
        process = await self._process()
        if not process.owns(channel):
            await self._ask_owner(process, ADD, group, channel)
            return
        await _done(process.hub.caught_up())  # the messages so far are for the members so far
        try:
            await _done(process.add(group, channel))
        except CoterieError:
            process.discard(group, channel)
            raise

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group, if it is in it."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        process = await self._process()
        if process.owns(channel):
            await _done(process.hub.caught_up())  # as in `group_add`
            process.discard(group, channel)
        elif "!" in channel:
            await self._ask_owner(process, DISCARD, group, channel)

    async def _ask_owner(self, process: _Process, kind: int, group: str, channel: str) -> None:
        """Change the groups of another process's channel, which may have ended."""
        await process.listen()
        request = secrets.token_hex(8)
        confirmed = process.asked[request] = LightFuture()
        try:
            data = pack((kind, channel, group, process.token, request))
            if await resolved(process.hub.broadcast(self.name_of("process", _owner(channel)), data)):
                async with asyncio.timeout(OWNER_PATIENCE):
                    await resolved(confirmed)
        except TimeoutError:  # no error, since Channels lets a group have channels that have ended
            LOG.warning(
                "the process of the channel %s has not confirmed a change of the group %s: it is stuck or has ended", channel, group
            )
        finally:
            process.asked.pop(request, None)

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to all channels of a group. Full channels drop it."""
        self.require_valid_group_name(group)
        _warn_in_actor()
        data, process = _encode(message), await self._process()
        await resolved(process.hub.broadcast(self.name_of("group", group), data))

    async def flush(self) -> None:
        """Empty all channels and groups: those of this process at once, the others soon."""
        process = await self._process()
        await resolved(process.hub.link.ask(DiscardKept(self.name_of("channel", "")), block=False))
        await resolved(process.hub.broadcast(self.name_of("all", ""), pack((FLUSH, process.token))))
        await _done(process.hub.caught_up())
        process.flush()

    async def close(self) -> None:
        """Do nothing, since the layer has no connection of its own."""


async def _done(future: LightFuture[None]) -> None:
    if not future.done or future.error is not None:
        await resolved(future)


def _owner(channel: str) -> str:
    return channel.partition("!")[0][-TOKEN:] if "!" in channel else ""


def _option(name: str, value: object, parse: Callable[[object], float]) -> Any:
    try:
        return positive(name, value, parse)
    except InvalidRequest as error:
        raise ImproperlyConfigured(f"CHANNEL_LAYERS: {error}") from None


def _decode(data: bytes) -> Any:
    return msgpack.unpackb(data, strict_map_key=False)


def _warn_in_actor() -> None:
    warn_of_bypass("the channel layer", "self.node.enqueue(task, …), with a task that sends the message")


def _encode(message: object) -> bytes:
    if not isinstance(message, dict):
        raise TypeError(f"a message must be a dict, got a {type(message).__name__}")
    try:
        data = pack(message)
        if len(data) <= MAX_MESSAGE:
            _decode(data)  # a tuple as a key would fail in each receiver
            return data
    except (TypeError, ValueError, OverflowError) as error:
        raise TypeError(f"the message can't be sent: {error}; use dicts, lists, text, bytes, numbers, booleans and None") from None
    raise MessageTooLarge(f"the message has {len(data)} bytes, and the limit is {MAX_MESSAGE}; send a key instead of the data")

"""`AsyncCluster`, a node for asyncio.

It never blocks the event loop. Several event loops can share one node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Self, TypeVar, Unpack, cast, overload
from uuid import UUID

from coterie.actors.config import Config
from coterie.actors.config.keywords import ConfigKeywords
from coterie.actors.errors import DiskFull
from coterie.actors.event_bus import EventStream
from coterie.actors.messages import (
    Acks,
    Applied,
    Apply,
    ClusterStatus,
    Consistency,
    DeadLetters,
    DeleteTopics,
    Each,
    Event,
    Join,
    Joined,
    Leave,
    Left,
    LetterPage,
    Publish,
    Published,
    PublishedMany,
    PublishMany,
    Read,
    RegisterHandler,
    Request,
    Requeue,
    Retention,
    SetRetention,
    Status,
    Subscribe,
    TransferLeadership,
    Write,
)
from coterie.actors.messages.fields import to_age
from coterie.actors.messages.requests import RegisterOptions
from coterie.actors.pending_publishes import may_use_reserve
from coterie.actors.runtime import LightFuture, gather, run_in_thread
from coterie.actors.runtime.durations import Duration
from coterie.broadcasts import AsyncListener, Broadcasts
from coterie.caches import AsyncCache, Caches
from coterie.durable.caller.naming import AsyncNaming
from coterie.locks import AsyncLock, Locks
from coterie.maps import AsyncMap, Maps
from coterie.operators import AsyncActorOperator
from coterie.sdk.calls import shutdown
from coterie.sdk.futures import AsyncStream, resolved
from coterie.sdk.link import Link, R, child_role
from coterie.sdk.record_ids import with_digest
from coterie.sdk.shared.cache_client import CacheClient
from coterie.service.base import ClusterBase
from coterie.service.records import encode_many, encode_value, numbers_of_record, numbers_of_records
from coterie.service.registration import REGISTER_PATIENCE
from coterie.service.supervisor import ClusterSupervisor
from coterie.stores import AsyncStore
from coterie.transport.logs import Log

LOG = Log("coterie.aio")
T = TypeVar("T")


def _stop_after_start(starting: LightFuture) -> None:
    """Stop a node whose start was cancelled, because no caller has a reference to it.

    A node that fails to start cleans up by itself.
    """
    try:
        starting.get().stop()
    except Exception:
        LOG.warning("starting an AsyncCluster was cancelled, and then its node failed to start or stop", exc_info=True)


class AsyncEvents(AsyncStream[Event]):
    """Events as an async iterator: `async for event in cluster.events()`.

    The subscription begins when you request the first event, or with `await cluster.events()`.
    At the end, call `close()`, or use `async with`. Only one task may use the iterator.
    """

    _stream: EventStream | None

    @property
    def missed(self) -> int:
        """The number of events that were dropped because you read too slowly."""
        return self._stream.missed if self._stream is not None else 0


class AsyncCluster(AsyncNaming, ClusterBase):
    """A node for asyncio, with the methods of `Cluster` as coroutines.

    It takes the same arguments as `Cluster`, and lacks only `queue` and `consumer`.

    ```python
    async with AsyncCluster.from_env() as cluster:
        await cluster.publish("orders.created", {"order": 42})
    ```
    """

    def __init__(self, config: Config | None = None, handler: Any = None, **fields: Unpack[ConfigKeywords]) -> None:
        super().__init__(config, handler, fields, blocking=False)
        self._ref: Link | None = None
        self.__maps: Maps[AsyncMap[Any]] = Maps(lambda: self.ref, AsyncMap)
        self.__caches: Caches[AsyncCache[Any]] = Caches(
            CacheClient(lambda: self.ref, lambda: self._node_config().request_timeout), AsyncCache
        )
        self.__locks = Locks(lambda: self.ref, self._node_config().node_id)
        self.__broadcasts = Broadcasts(lambda: self.ref)

    @property
    def ref(self) -> Link:
        """The reference of the node, to which you can send messages directly.

        Raises RuntimeError before `start`.
        """
        if self._ref is None and child_role.is_child():  # the worker has started it, in code that no child runs
            self._ref = ClusterSupervisor.start(self._functions.configure(self._node_config()))
        if self._ref is None:
            raise RuntimeError("this AsyncCluster has not been started: use `async with AsyncCluster(config)` or `await cluster.start()`")
        return self._ref

    async def start(self) -> Self:
        """Start the node, as `async with` does.

        If you cancel the call, the node is stopped. In a forked child of a process that has started a shared node, this starts the jobs.

        Raises:
            ConfigError: A setting is invalid.
            StorageError: The data directory cannot be used.
            BindFailed: The node cannot bind an address.
        """
        shutdown.note_start()
        if self._ref is not None and self._ref.is_alive():
            if not self._functions.forked or getattr(self._ref, "started_before_fork", False):
                raise RuntimeError("this AsyncCluster is already running: create another AsyncCluster for another node")
            self._functions.loop.use_running()
            self._functions.begin(self._node_config().node_id, self._ref)
            return self
        config = self._functions.configure(self._node_config())
        with self._functions.loop.paused():  # the node delivers waiting records at once, and the functions may use this object
            starting = run_in_thread(f"{self._node_config().node_id}/start", lambda: ClusterSupervisor.start(config))
            try:
                node = await resolved(starting)
            except asyncio.CancelledError:
                run_in_thread(f"{self._node_config().node_id}/start-cancelled", lambda: _stop_after_start(starting))
                raise
            node.functions = self._functions
            self._ref = node
            self.__maps.close()  # they may still refer to a previous node that failed
            self.__locks.close()
        self._functions.begin(self._node_config().node_id, node)
        if self._functions.receivers.registering:
            try:
                await self._registered()
            except asyncio.CancelledError:
                run_in_thread(f"{self._node_config().node_id}/start-cancelled", self._stop)
                raise
        return self

    async def stop(self) -> None:
        """Stop the node gracefully.

        A leader first transfers leadership to another node. You can safely call this twice.
        """
        self._expect_no_start()
        if self._ref is not None:
            await resolved(
                run_in_thread(f"{self._node_config().node_id}/stop", self._stop)
            )  # the application may use all threads of asyncio

    def _stop(self) -> None:
        self._functions.end()
        self.__maps.close()
        self.__locks.close()
        self.__broadcasts.close()
        self.ref.stop()
        self._functions.close()

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def _ask(self, message: Request[R]) -> R:
        return await resolved(self.ref.ask(message, block=False))

    async def _publish(self, message: Request[R]) -> R:
        try:
            return await self._ask(message)
        except DiskFull as error:
            if not (isinstance(message, Publish | PublishMany) and message.accepted and may_use_reserve(error)):
                raise
            message.uses_reserve = True
        return await self._ask(cast("Request[R]", message))

    async def _registered(self) -> None:
        """Wait until all functions are registered, so they receive the next publish."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REGISTER_PATIENCE):
                await resolved(gather(tuple(self._functions.receivers.registering)))

    async def register(
        self,
        handler: Any,
        *,
        name: str | int | UUID | None = None,
        each: Each | Literal["cluster", "key"] | None = None,
        **options: Unpack[RegisterOptions],
    ) -> None:
        """Register an actor or its class, in place of one with the same name.

        See `Cluster.register`.
        """
        await self._ask(RegisterHandler(handler, name, each, **options))

    def _route_to_actors(self) -> tuple[Callable[[], Link], float]:
        return lambda: self.ref, self._node_config().request_timeout

    async def publish(
        self,
        topic: str,
        data: Any,
        *,
        acks: Acks = "quorum",
        message_id: str | UUID | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Published:
        """Publish a record to the handlers of all nodes. See `Cluster.publish`."""
        if self._functions.receivers.registering:
            await self._registered()
        content, class_name = encode_value(data, topic, self._functions)
        await numbers_of_record(topic, data).acheck(lambda: self.ref, timeout)
        if message_id is not None:
            headers = with_digest(headers, data, content)
        return await self._publish(Publish(topic, content, acks, message_id, headers, timeout, class_name))

    async def broadcast(self, name: str, message: Any, *, timeout: Duration | None = None) -> None:
        """Send a message to all processes that listen to `name` now.

        See `Cluster.broadcast`.
        """
        await resolved(self.__broadcasts.send(name, message, timeout))

    @overload
    def listen(self, name: str, *, capacity: int = ..., max_age: Duration = ...) -> AsyncListener[Any]: ...

    @overload
    def listen(self, name: str, type: type[T], *, capacity: int = ..., max_age: Duration = ...) -> AsyncListener[T]: ...

    def listen(self, name: str, type: Any = None, *, capacity: int = 1000, max_age: Duration = 60.0) -> AsyncListener[Any]:  # noqa: A002 - as in `map`
        """Return the messages that any process broadcasts to `name`.

        Use it as `async with cluster.listen("room.7") as messages`. See `Cluster.listen` and `coterie.broadcasts.AsyncListener`.
        """
        return AsyncListener(self.__broadcasts, name, type, capacity, max_age)

    async def apply(
        self, op: str, data: bytes = b"", *, session: str | UUID | None = None, number: int | None = None, timeout: Duration | None = None
    ) -> Applied:
        """Run a replicated command.

        The handlers of all nodes run `handle_apply`, for all commands in the same order. See `Cluster.apply`.
        """
        return await self._ask(Apply(op, data, session, number, timeout))

    async def publish_many(
        self, topic: str, data: Sequence[Any], *, acks: Acks = "quorum", timeout: Duration | None = None
    ) -> PublishedMany:
        """Publish several records with consecutive sequence numbers.

        Either all of them are published, or none. See `Cluster.publish_many`.
        """
        if self._functions.receivers.registering:
            await self._registered()
        given = PublishMany(topic, data, acks, timeout)
        message = encode_many(given, self._functions)
        await numbers_of_records(topic, given.data).acheck(lambda: self.ref, timeout)
        return await self._publish(message)

    async def write(self, op: str, data: bytes = b"", *, timeout: Duration | None = None) -> bytes:
        """Run `handle_write(op, data)` on the leader.

        You can call this on any node. See `Cluster.write`.
        """
        return await self._ask(Write(op, data, timeout))

    async def read(self, op: str, data: bytes = b"", *, timeout: Duration | None = None, consistency: Consistency | None = None) -> bytes:
        """Run `handle_read(op, data)`. You can safely repeat a read. See `Cluster.read`."""
        return await self._ask(Read(op, data, timeout, consistency))

    async def status(self, *, local: bool = False, timeout: Duration | None = None) -> ClusterStatus:
        """Return the state of the cluster, as the leader sees it. See `Cluster.status`."""
        return await self._ask(Status(local, timeout))

    async def join(self, member_id: str, raft_addr: str = "", *, timeout: Duration | None = None) -> Joined:
        """Add a server to the quorum, once it has caught up.

        Only the leader can do this. See `Cluster.join`.
        """
        return await self._ask(Join(member_id, raft_addr, timeout))

    async def leave(self, member_id: str, *, timeout: Duration | None = None) -> Left:
        """Remove a server from the quorum.

        Only the leader can do this. See `Cluster.leave`.
        """
        return await self._ask(Leave(member_id, timeout))

    async def transfer(self, member_id: str | None = None, *, timeout: Duration | None = None) -> None:
        """Transfer leadership to another voter.

        Only the leader can do this. See `Cluster.transfer`.
        """
        await self._ask(TransferLeadership(member_id, timeout))

    async def delete_topics(self, *topics: str, timeout: Duration | None = None) -> None:
        """Delete all records of some topics, on all servers of the quorum.

        Only the leader can do this. See `Cluster.delete_topics`.
        """
        await self._ask(DeleteTopics(topics, timeout))

    async def set_retention(
        self,
        pattern: str,
        *,
        records: int | None = None,
        size: int | str | None = None,
        age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Set how many records of some topics all servers of the quorum keep.

        Only the leader can do this. See `Cluster.set_retention`.
        """
        await self._ask(SetRetention(Retention(pattern, records, size, to_age(age)), timeout))

    async def dead_letters(
        self, topic: str | None = None, limit: int = 100, *, before: int | None = None, timeout: Duration | None = None
    ) -> LetterPage:
        """Return the dead letters that this node stores, newest first.

        See `Cluster.dead_letters`.
        """
        return await self._ask(DeadLetters(topic, limit, before, timeout))

    async def requeue(self, letter: int, *, timeout: Duration | None = None) -> Published:
        """Publish the record of a dead letter to its topic again.

        If you requeue a letter twice within a minute, its record is published only once. See `Cluster.requeue`.
        """
        return await self._ask(Requeue(letter, timeout))

    def actor_operator(self, name: str | int | UUID, *, timeout: Duration | None = None) -> AsyncActorOperator:
        """Return the commands that inspect and repair an actor, or a class with keys.

        Args:
            timeout: For each request. A command may need many.
        """
        return AsyncActorOperator(lambda: self.ref, name, timeout)

    def events(self, capacity: int = 1024, *, replay: bool = True) -> AsyncEvents:
        """Subscribe to events of the cluster. See `Cluster.events`."""

        async def opened() -> EventStream:
            stream: EventStream = await resolved(self.ref.ask(Subscribe(capacity=capacity, replay=replay), block=False))
            return shutdown.end_with_server(stream)

        return AsyncEvents(opened)

    @overload
    def map(self, name: str) -> AsyncMap[Any]: ...

    @overload
    def map(self, name: str, type: type[T]) -> AsyncMap[T]: ...

    def map(self, name: str, type: Any = None) -> AsyncMap[Any]:  # noqa: A002 - what users would call it
        """Return a map that all nodes share.

        See `Cluster.map` and `coterie.maps.AsyncMap`.
        """
        return self.__maps.get(name, type)

    @overload
    def store(self, name: str, *, budget: int | str | None = None) -> AsyncStore[Any]: ...

    @overload
    def store(self, name: str, type: type[T], *, budget: int | str | None = None) -> AsyncStore[T]: ...

    def store(self, name: str, type: Any = None, *, budget: int | str | None = None) -> AsyncStore[Any]:  # noqa: A002 - as in `map`
        """Return a store, for results and other values that are needed for a while.

        See `Cluster.store` and `coterie.stores.AsyncStore`.
        """
        return AsyncStore(lambda: self.ref, self.lock, name, type, budget)

    @overload
    def cache(self, name: str) -> AsyncCache[Any]: ...

    @overload
    def cache(self, name: str, type: type[T]) -> AsyncCache[T]: ...

    def cache(self, name: str, type: Any = None) -> AsyncCache[Any]:  # noqa: A002 - as in `map`
        """Return a cache that all processes share.

        See `Cluster.cache` and `coterie.caches.AsyncCache`.
        """
        return self.__caches.get(name, type)

    def lock(self, name: str, wait: Any = None, ttl: Any = 10.0) -> AsyncLock:
        """Return a lock that only one process of the cluster holds at a time.

        Use it as `async with cluster.lock("billing") as held`. See `Cluster.lock`.
        """
        return AsyncLock(self.__locks, name, wait, ttl)

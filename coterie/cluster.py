"""`Cluster`, a node with ordinary methods, for code that doesn't use actors.

Each method sends one message to the node.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, Unpack, overload

from coterie.actors.config import Config
from coterie.actors.config.development import apart_from_tests
from coterie.actors.config.keywords import ConfigKeywords
from coterie.actors.host_process import preloading
from coterie.actors.host_process.forks import ProcessLock
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import (
    Acks,
    Applied,
    Apply,
    ClusterStatus,
    Consistency,
    DeadLetters,
    DeleteTopics,
    Each,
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
from coterie.actors.runtime.durations import Duration
from coterie.durable.caller.naming import Naming
from coterie.sdk.calls import shutdown
from coterie.sdk.link import Link, first_call
from coterie.sdk.link.connector import Connector
from coterie.sdk.link.start import awaits_node
from coterie.sdk.record_ids import with_digest
from coterie.service.base import ClusterBase
from coterie.service.records import encode_many, encode_value, numbers_of_record, numbers_of_records
from coterie.service.supervisor import ClusterSupervisor, SupervisorRef

if TYPE_CHECKING:
    from uuid import UUID

    from coterie.actors.event_bus import EventStream
    from coterie.broadcasts import Broadcasts, Listener
    from coterie.caches import Cache, Caches
    from coterie.locks import Lock, Locks
    from coterie.maps import Map, Maps
    from coterie.operators import ActorOperator
    from coterie.queues import Consumer, Queue, Queues
    from coterie.stores import Store

T = TypeVar("T")


class Cluster(Naming, ClusterBase):
    """A node of the cluster, for this process.

    ```python
    with Cluster.from_env() as cluster:
        cluster.publish("orders.created", {"order": 42})
    ```

    Creating a `Cluster` starts nothing, so a module can create one when it is imported. `start()`, `with` or the first request starts the
    node. With a `data_dir`, the node runs in its own process, and all processes of a service share it. `Config.isolation` changes that.

    Any thread may call the methods. If a method fails, it raises a `CoterieError`.
    `timeout` is seconds, a `timedelta`, or text such as "5s". None means `Config.request_timeout`.

    Args:
        config: The configuration. Instead, you can pass its fields as keyword arguments.
        handler: The application, as in `Config.app_handlers`.
    """

    def __init__(self, config: Config | None = None, handler: Any = None, **fields: Unpack[ConfigKeywords]) -> None:
        super().__init__(config, handler, fields, blocking=True)
        self._ref: Link | None = None
        self.__maps: Maps[Map[Any]] | None = None  # created at the first use, because the import takes long
        self.__locks: Locks | None = None
        self.__caches: Caches[Cache[Any]] | None = None
        self.__broadcasts: Broadcasts | None = None
        self.__queues: Queues | None = None
        self.__starting = ProcessLock()
        self._link_connector = Connector(self._node_config, lambda: self._ref, self.__start_once, self._awaits_node)

    def __reduce__(self) -> tuple[Any, ...]:
        """Let `multiprocessing` pass this object to a process that shares the node."""
        return Cluster, (apart_from_tests(self._node_config()),)

    @property
    def ref(self) -> Link:
        """The reference of the node, which accepts the messages of `coterie`.

        The first use starts the node. The type of a message gives the type of its reply, so type checkers find mistakes in both.
        """
        while (ref := self._ref) is None:
            self._link_connector.connect(first_call.timeout())
        return ref

    @ref.setter
    def ref(self, ref: Link) -> None:
        self._ref = ref

    def __link(self, timeout: Duration | None) -> Link:
        return self.ref if self._ref is not None else first_call.within(timeout, lambda: self.ref)

    def _awaits_node(self) -> bool:
        return awaits_node(self._node_config())

    def __start_once(self) -> None:
        with shutdown.implicit_start():
            if self._ref is None:
                self.start()
            if self._ref is None:  # the `start` of a subclass may be older than ours, and start something else
                Cluster.start(self)

    def start(self) -> Self:
        """Start the node, or connect to the one that serves the data directory.

        Does nothing if the node is already running. Returns this object.

        Raises:
            ConfigError: A setting is invalid.
            StorageError: The data directory cannot be used.
            BindFailed: The node cannot bind an address.
        """
        shutdown.note_start()
        with self.__starting():
            if self._ref is None or not self._ref.is_alive():
                preloading.pause_before_fork(self.__pause)
                stopped, self._ref = self._ref, None  # so that requests wait: the node calls handlers during its start
                try:
                    node = ClusterSupervisor.start(self._functions.configure(self._node_config()))
                except BaseException:
                    self._ref = stopped  # only the first start is implicit
                    raise
                self._close_maps_and_locks()  # they may still refer to a previous node that failed
                node.functions = self._functions
                self._ref = node  # only now, because other threads use it at once
            elif not self._functions.forked or getattr(self._ref, "started_before_fork", False):
                return self
            self._functions.begin(self._node_config().node_id, self._ref)
        return self

    def register(
        self,
        handler: Any,
        *,
        name: str | int | UUID | None = None,
        each: Each | Literal["cluster", "key"] | None = None,
        **options: Unpack[RegisterOptions],
    ) -> None:
        """Register an actor or its class, in place of one with the same name.

        `handler` is the reference that `start()` returns, or a pykka class. The other arguments are those of `RegisterHandler`.

        Raises:
            InvalidRequest: `handler` can't receive records, or a value is not valid.
        """
        self.ref.ask(RegisterHandler(handler, name, each, **options))

    def _route_to_actors(self) -> tuple[Callable[[], Link], float]:
        return lambda: self.ref, self._node_config().request_timeout

    def publish(
        self,
        topic: str,
        data: Any,
        *,
        acks: Acks = "quorum",
        message_id: str | UUID | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Published:
        """Publish a record to the handlers of all nodes.

        Args:
            topic: The name of the topic, with 1 to 255 bytes of UTF-8.
            data: The content of the record, with up to `Config.max_payload` bytes. Bytes are sent as they are, and everything else as JSON,
                such as a dict, a dataclass, or an attrs, pydantic or msgspec object.
            acks: When the call returns.
                `quorum`: as soon as a quorum has the record on disk.
                `leader`: as soon as the leader has the record on disk.
                `all`: as soon as a quorum has the record on disk and the handlers of all live members have processed it.
            message_id: An id that makes retries safe. If you publish the same data again with the same id, there is no second record,
                and the call returns the first answer. With an id, `acks="leader"` waits for the quorum.
            headers: Headers that the handlers receive with the record.
            timeout: Maximum seconds to wait. None means `Config.request_timeout`.

        Returns:
            The position of the record. `seq` is its sequence number in the topic.
            It is 0 with `acks="leader"`, because the number is not known yet.

        Raises:
            NoQuorum, Overloaded, PayloadTooLarge, InvalidRequest: The record was not published.
            IdConflict: The topic has a record with this `message_id` and other data. This record was not published.
            Indeterminate: The record may or may not have been published. Retry only with the same `message_id`.
            NotDelivered: The record was published, but the handlers of some members have not processed it. Only with `acks="all"`.
        """
        content, class_name = encode_value(data, topic, self._functions)
        if (numbers := numbers_of_record(topic, data)).numbering:
            numbers.check(lambda: self.ref, timeout)
        if message_id is not None:
            headers = with_digest(headers, data, content)
        return self.__link(timeout).ask(Publish(topic, content, acks, message_id, headers, timeout, class_name))

    def broadcast(self, name: str, message: Any, *, timeout: Duration | None = None) -> None:
        """Send a message to all processes that listen to `name` now.

        Each listener gets it at most once. Nothing is stored, no quorum is needed, and the call waits for no listener.

        Args:
            name: 1 to 255 bytes of UTF-8.
            message: A value as for `publish`, of up to 1 MiB.

        Raises:
            InvalidRequest, PayloadTooLarge, VersionMismatch, AccessDenied: The message was not sent.
            NoQuorum, Indeterminate: This process has not reached a node within `timeout`.
        """
        self._live().send(name, message, timeout).get()

    @overload
    def listen(self, name: str, *, capacity: int = ..., max_age: Duration = ...) -> Listener[Any]: ...

    @overload
    def listen(self, name: str, type: type[T], *, capacity: int = ..., max_age: Duration = ...) -> Listener[T]: ...

    def listen(self, name: str, type: Any = None, *, capacity: int = 1000, max_age: Duration = 60.0) -> Listener[Any]:  # noqa: A002 - as in `map`
        """Return the messages that any process broadcasts to `name` from now on.

        Use it as `with cluster.listen("room.7") as messages`. See `coterie.broadcasts.Listener`.

        Args:
            type: The type of the messages, as for `map`. None means any JSON.
            capacity: How many messages can wait until you read them. Beyond that, the oldest are dropped and counted in `missed`.
            max_age: Seconds after which a waiting message is dropped and counted.

        Raises:
            InvalidRequest: An argument is invalid.
        """
        return self._live().listen(name, type, capacity, max_age)

    def _live(self) -> Broadcasts:
        if self.__broadcasts is None:
            with IMPORTING:
                from coterie.broadcasts import Broadcasts

                self.__broadcasts = self.__broadcasts or Broadcasts(lambda: self.ref)
        return self.__broadcasts

    def apply(
        self, op: str, data: bytes = b"", *, session: str | UUID | None = None, number: int | None = None, timeout: Duration | None = None
    ) -> Applied:
        """Run a replicated command.

        The handlers of all nodes run `handle_apply`, for all commands in the same order.

        Args:
            op: The name of the command, with 1 to 255 bytes of UTF-8.
            session: A name that only this client uses. If you also give a `number`, a retry is not applied again.
            number: The number of the command in its session, starting at 1.

        Returns:
            The answer of this node's handler, as `result`.

        Raises:
            HandlerFailed: `handle_apply` raised an exception. The command counts as applied.
            NoQuorum, Overloaded: The command was not applied.
            Indeterminate: The command may or may not have been applied. Retry only with the same `session` and `number`.
            SessionExpired, AlreadyApplied: The command is a retry, and the result of the earlier attempt is no longer known.
        """
        return self.__link(timeout).ask(Apply(op, data, session, number, timeout))

    def publish_many(self, topic: str, data: Sequence[Any], *, acks: Acks = "quorum", timeout: Duration | None = None) -> PublishedMany:
        """Publish several records with consecutive sequence numbers.

        Either all of them are published, or none.

        The arguments and errors are the same as for `publish`.
        There is no message id, so a retry after Indeterminate may publish all records a second time.

        Returns:
            The positions of the records, from `first_seq` to `last_seq`.
        """
        given = PublishMany(topic, data, acks, timeout)
        message = encode_many(given, self._functions)
        numbers_of_records(topic, given.data).check(lambda: self.ref, timeout)
        return self.__link(timeout).ask(message)

    def write(self, op: str, data: bytes = b"", *, timeout: Duration | None = None) -> bytes:
        """Run `handle_write(op, data)` on the leader. You can call this on any node.

        Returns:
            The answer of the handler.

        Raises:
            HandlerFailed: The handler raised an exception.
            NoQuorum: The handler did not run.
            Indeterminate: The handler may or may not have run.
        """
        return self.__link(timeout).ask(Write(op, data, timeout))

    def read(self, op: str, data: bytes = b"", *, timeout: Duration | None = None, consistency: Consistency | None = None) -> bytes:
        """Run `handle_read(op, data)`. You can safely repeat a read.

        Args:
            consistency: With None, the leader's handler answers. With all other values, this node's handler answers.
                `linearizable`: its state includes all commands that were acknowledged before the read.
                `lease`: the same, if the leader's clock is reliable.
                `local`: its state may be stale.

        Returns:
            The answer of the handler.

        Raises:
            HandlerFailed: The handler raised an exception.
            NoQuorum, Overloaded: The handler did not run.
        """
        return self.__link(timeout).ask(Read(op, data, timeout, consistency))

    def status(self, *, local: bool = False, timeout: Duration | None = None) -> ClusterStatus:
        """Return the state of the cluster, as the leader sees it.

        If the leader does not answer, returns this node's view, with a warning.

        Args:
            local: Whether to return this node's own view, without asking the leader.
        """
        return self.__link(timeout).ask(Status(local, timeout))

    def join(self, member_id: str, raft_addr: str = "", *, timeout: Duration | None = None) -> Joined:
        """Add a server to the quorum, once it has caught up. Only the leader can do this.

        Args:
            member_id: The id of the server.
            raft_addr: The Raft address (host:port) at which other nodes reach the server.
                Default: the address that the server announces in gossip.

        Raises:
            NotLeader: This node does not lead. The error contains the leader's address.
            AlreadyMember: The id or the address belongs to another server.
            Unreachable, NoQuorum: The server has not become a voter yet.
        """
        return self.__link(timeout).ask(Join(member_id, raft_addr, timeout))

    def leave(self, member_id: str, *, timeout: Duration | None = None) -> Left:
        """Remove a server from the quorum. Only the leader can do this.

        Raises:
            NotLeader: This node does not lead. The error contains the leader's address.
            UnknownMember: No server of the quorum has this id.
            NoQuorum: No quorum answered.
        """
        return self.__link(timeout).ask(Leave(member_id, timeout))

    def transfer(self, member_id: str | None = None, *, timeout: Duration | None = None) -> None:
        """Transfer leadership to another voter. Only the leader can do this.

        Args:
            member_id: The id of the next leader. None means the voter with the most complete log.

        Raises:
            NotLeader: This node does not lead. The error contains the leader's address.
            UnknownMember: No other voter has this id.
            Unreachable: The voter did not become the leader. This node still leads.
        """
        self.__link(timeout).ask(TransferLeadership(member_id, timeout))

    def delete_topics(self, *topics: str, timeout: Duration | None = None) -> None:
        """Delete all records of some topics, on all servers of the quorum.

        Only the leader can do this.

        Raises:
            NotLeader: This node does not lead. The error contains the leader's address.
            InvalidRequest: An argument is invalid.
            NoQuorum: No quorum answered.
        """
        self.__link(timeout).ask(DeleteTopics(topics, timeout))

    def set_retention(
        self,
        pattern: str,
        *,
        records: int | None = None,
        size: int | str | None = None,
        age: Duration | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Set how many records of some topics all servers of the quorum keep.

        Only the leader can do this.

        This rule overrides the `Config` of the servers. If you give no limit, the existing rule for the pattern is removed.

        Args:
            pattern: A topic, or a pattern with `*` and `?`. If several patterns match a topic, the longest pattern applies.
            records: The number of records to keep in each topic.
            size: The bytes to keep in each topic, such as "512MB".
            age: The time after which records are removed, such as "7d". It needs a unit, except for 0, which means no limit.

        Raises:
            NotLeader: This node does not lead. The error contains the leader's address.
            InvalidRequest: An argument is invalid.
            NoQuorum: No quorum answered.
        """
        self.__link(timeout).ask(SetRetention(Retention(pattern, records, size, to_age(age)), timeout))

    def dead_letters(
        self, topic: str | None = None, limit: int = 100, *, before: int | None = None, timeout: Duration | None = None
    ) -> LetterPage:
        """Return the dead letters that this node stores, newest first.

        Args:
            topic: Return only dead letters of this topic, or of the actor with this name.
            limit: The maximum number of letters to return, from 1 to 1000.
            before: Return only letters with a smaller number. To get the next page, pass the `next` of the previous page.

        Raises:
            InvalidRequest: `limit` is out of range.
        """
        return self.__link(timeout).ask(DeadLetters(topic, limit, before, timeout))

    def requeue(self, letter: int, *, timeout: Duration | None = None) -> Published:
        """Publish the record of a dead letter to its topic again.

        If you requeue a letter twice within a minute, its record is published only once. An actor's letter is never requeued twice.

        Raises:
            InvalidRequest: There is no dead letter with this number. The other errors are the same as for `publish`.
        """
        return self.__link(timeout).ask(Requeue(letter, timeout))

    def actor_operator(self, name: str | int | UUID, *, timeout: Duration | None = None) -> ActorOperator:
        """Return the commands that inspect and repair an actor, or a class with keys.

        Args:
            timeout: For each request. A command may need many.
        """
        with IMPORTING:
            from coterie.operators import ActorOperator
        return ActorOperator(lambda: self.__link(timeout), name, timeout)

    def events(self, capacity: int = 1024, *, replay: bool = True) -> EventStream:
        """Subscribe to events of the cluster.

        Args:
            capacity: How many events can wait until you read them. Further events are dropped, and an `EventsMissed` reports their number.
            replay: Whether to begin with events for the current leader and members.

        Raises:
            InvalidRequest: `capacity` is less than 1.
        """
        stream: EventStream = self.ref.ask(Subscribe(capacity=capacity, replay=replay))
        return shutdown.end_with_server(stream)

    @overload
    def map(self, name: str) -> Map[Any]: ...

    @overload
    def map(self, name: str, type: type[T]) -> Map[T]: ...

    def map(self, name: str, type: Any = None) -> Map[Any]:  # noqa: A002 - what users would call it
        """Return a map that all nodes share, for settings, flags and other small state.

        See `coterie.maps.Map`.

        Args:
            name: The name of the map, with 1 to 255 bytes of UTF-8.
            type: The type of the values: a dataclass, an attrs, pydantic or msgspec type, `bytes`, or for example `list[int]`.
                None means any JSON.
        """
        if self.__maps is None:
            with IMPORTING:
                from coterie.maps import Map, Maps

                self.__maps = self.__maps or Maps(lambda: self.ref, Map)
        return self.__maps.get(name, type)

    @overload
    def store(self, name: str, *, budget: int | str | None = None) -> Store[Any]: ...

    @overload
    def store(self, name: str, type: type[T], *, budget: int | str | None = None) -> Store[T]: ...

    def store(self, name: str, type: Any = None, *, budget: int | str | None = None) -> Store[Any]:  # noqa: A002 - as in `map`
        """Return a store, for results and other values that are needed for a while.

        See `coterie.stores.Store`. `name` and `type` are the same as for `map`.

        Args:
            budget: The bytes that its values may take, such as "256MiB". Beyond that, the oldest are dropped. The next put stores
                it in the cluster. None keeps the stored budget. A store that never had one drops nothing, and refuses puts beyond 1 GiB.
        """
        with IMPORTING:
            from coterie.stores import Store
        return Store(lambda: self.ref, self.lock, name, type, budget)

    @overload
    def cache(self, name: str) -> Cache[Any]: ...

    @overload
    def cache(self, name: str, type: type[T]) -> Cache[T]: ...

    def cache(self, name: str, type: Any = None) -> Cache[Any]:  # noqa: A002 - as in `map`
        """Return a shared cache, for values and counters that may be lost.

        See `coterie.caches.Cache`. The arguments are the same as for `map`.
        """
        if self.__caches is None:
            with IMPORTING:
                from coterie.caches import Cache, Caches
                from coterie.sdk.shared.cache_client import CacheClient

                client = CacheClient(lambda: self.ref, lambda: self._node_config().request_timeout, lambda: self._link_connector)
                self.__caches = self.__caches or Caches(client, Cache)
        return self.__caches.get(name, type)

    def lock(self, name: str, wait: Any = None, ttl: Any = 10.0) -> Lock:
        """Return a lock that only one process of the cluster holds at a time.

        Use it as `with cluster.lock("billing", wait=5) as held`. See `coterie.locks.Lock`.

        Args:
            wait: Seconds to wait for the lock, or for example "5m". None: forever. 0: not at all.
            ttl: Seconds after which the lock is free if its holder's machine dies. If only the process dies, it is free at once.
        """
        if self.__locks is None:
            with IMPORTING:
                from coterie.locks import Locks

                self.__locks = self.__locks or Locks(lambda: self.ref, self._node_config().node_id)
        from coterie.locks import Lock

        return Lock(self.__locks, name, wait, ttl)

    def queue(self, name: str) -> Queue:
        """Return a queue of plain messages, for programs that run the work themselves.

        To run a function of this application, use `task` instead. See `coterie.queues.Queue`.

        Args:
            name: 1 to 255 bytes of UTF-8.
        """
        return self.__all_queues().queue(name)

    def consumer(self, *, prefetch: int | None = 1, ttl: Duration = 10.0, on_ready: Callable[[], object] | None = None) -> Consumer:
        """Return a consumer, which receives the messages of the queues that you `add`.

        See `coterie.queues.Consumer`.

        Args:
            prefetch: How many unacknowledged messages it holds at most. None: no limit.
            ttl: Seconds after which they return if its machine is silent. If only the process dies, they return at once.
            on_ready: For event loops. Another thread calls it when `get` may have a message or an error. It must not block.
        """
        return self.__all_queues().consumer(prefetch, ttl, on_ready)

    def __all_queues(self) -> Queues:
        if self.__queues is None:
            with IMPORTING:
                from coterie.queues import Queues

                self.__queues = self.__queues or Queues(lambda: self.ref)
        return self.__queues

    def stop(self) -> None:
        """Stop the node gracefully.

        Jobs that are running in this process first get time to finish. A leader transfers leadership to another node.
        If other processes use the node, it keeps running for them. You can safely call this twice.
        """
        self._expect_no_start()
        self._link_connector.finish()
        if self.__queues is not None:
            self.__queues.close()
        if self._ref is not None:
            self._functions.end()
        self._close_maps_and_locks()
        if self.__broadcasts is not None:
            self.__broadcasts.close()
        if self._ref is not None:
            self._ref.stop()
            self._functions.close()

    def __pause(self) -> None:
        """End all threads before uWSGI forks. The next use connects again."""

        def close_others() -> None:
            self._close_maps_and_locks()
            for used in (self.__queues, self.__broadcasts):
                if used is not None:
                    used.close()

        self._link_connector.finish()
        if isinstance(self._ref, SupervisorRef):
            self._ref._pause(close_others)

    def _close_maps_and_locks(self) -> None:
        for used in (self.__maps, self.__locks):
            if used is not None:
                used.close()

    def __enter__(self) -> Self:
        self.start()
        return Cluster.start(self) if self._ref is None else self  # see `__start_once`

    def __exit__(self, *_: object) -> None:
        self.stop()


def connector_of(cluster: Cluster) -> Connector:
    """Return the object through which coterie's adapters wait in an outage."""
    return cluster._link_connector


def broadcasts_of(cluster: Cluster) -> Broadcasts:
    """Return the object through which coterie's adapters broadcast without waiting."""
    return cluster._live()

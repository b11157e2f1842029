"""A channel of kombu, on coterie's queues and broadcasts.

A queue is stored in the cluster, unless it is bound to a fanout exchange or belongs to remote control. Then it is a `LiveQueue`.
"""

from __future__ import annotations

import functools
import logging
import os
import weakref
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from celery import current_app, signals
from kombu.transport import virtual

from coterie.actors.errors import InvalidRequest, Unreachable, describe
from coterie.celery import batches, continuing, live, outages, prefetched, process, worker
from coterie.celery.bindings import Binding, Bindings
from coterie.celery.client import Client
from coterie.celery.envelope import Incoming, Outgoing
from coterie.celery.live import MAILBOX, LiveQueue, Route
from coterie.celery.options import Options, note_max_priority
from coterie.celery.revokes import Revokes
from coterie.cluster import Cluster
from coterie.queues import Consumer, Message, Queue
from coterie.sdk.actor_call import refuse_bypass

LOG: Final = logging.getLogger("coterie.celery")
EVENTS: Final = "celeryev"  # the default of `event_exchange`
REJECTED: Final = "Celery has rejected the message; the worker's log says why"
FAILURE_PAUSE: Final = 30.0  # seconds before the next attempt to store a failure
REQUEUE_PAUSE: Final = 0.001  # seconds; after any pause, a message waits behind the others

_channels: Final[weakref.WeakValueDictionary[int, Channel]] = weakref.WeakValueDictionary()  # by their `id`
_consuming: Final[weakref.WeakValueDictionary[str, Channel]] = weakref.WeakValueDictionary()  # by the name in the cluster

signals.worker_ready.connect(prefetched.guard)
signals.worker_process_shutdown.connect(live.flush)  # a child of the pool skips `atexit`


def move_all(old: Cluster, new: Cluster) -> None:
    """Let the channels that only send, as in kombu's pools, use another cluster."""
    for reference in _channels.valuerefs():
        channel = reference()
        if channel is not None and channel._cluster is old and not channel.closed and not channel._subscriptions:
            channel._move_to(new)


class _Subscription(NamedTuple):
    queue: str
    no_ack: bool
    callback: Callable[[Incoming], object]


class _Unstored(NamedTuple):
    """A message of a live queue, with the methods of a `Message`."""

    queue: LiveQueue
    data: bytes

    def ack(self) -> None:
        """Do nothing, since the cluster has no copy."""

    def release(self, delay: float = 0) -> None:
        self.queue.put_back(self.data)

    def reject(self, reason: str) -> None:
        """Do nothing, since the cluster has no copy."""


class Channel(virtual.Channel):
    """See kombu's `virtual.Channel`. Any thread may acknowledge a message."""

    do_restore = False  # the cluster does that
    from_transport_options = ("deadletter_queue",)

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        self._options: Options = connection.options
        self._cluster = process.cluster()
        self._pid = os.getpid()
        self._wake: Callable[[], object] = connection.bell.ring
        self._queues: dict[str, Queue] = {}
        self._live: dict[str, LiveQueue] = {}
        self._subscriptions: dict[str, _Subscription] = {}  # by consumer tag
        self._by_name: dict[str, _Subscription] = {}  # those of stored queues, by their name in the cluster
        self._unacked: dict[str, Message | _Unstored] = {}  # by delivery tag
        self._prefetch: int | None = None
        self._consumer: Consumer | None = None
        self._lost = 0  # `Consumer.lost`, as last seen
        self._getter: Consumer | None = None  # holds the messages of `basic_get`
        super().__init__(connection, **kwargs)
        _channels[id(self)] = self

    def _move_to(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._queues.clear()
        self._getter = None
        while self._live:
            self._live.popitem()[1].close()
        self.__dict__.pop("_bindings", None)
        if "_revokes" in vars(self):
            self.__dict__.pop("_revokes").close()
        if (client := self.connection and self.connection.client) is not None:
            client.declared_entities.clear()

    @functools.cached_property
    def _bindings(self) -> Bindings:
        return Bindings(self._cluster, self._options.prefix)

    @functools.cached_property
    def _revokes(self) -> Revokes:
        return Revokes(self._cluster, self._options.prefix)

    @property
    def client(self) -> Client:
        return Client(self.stored_queue)

    def stored_queue(self, name: str) -> Queue:
        """Return the queue in the cluster behind one of Celery's names."""
        if name not in self._queues:
            self._queues[name] = self._cluster.queue(self._options.prefix + name)
        return self._queues[name]

    # -- queues and bindings ----------------------------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any] | None, max_priority: int | None = None, **_: Any) -> Any:
        note_max_priority(self.connection.client, max_priority or (arguments or {}).get("x-max-priority"))
        return arguments

    def _size(self, queue: str) -> int:
        if queue in self._live or queue.endswith(MAILBOX):
            return 0
        return continuing.call(self.stored_queue(queue).length, outages.prepare)

    def _purge(self, queue: str) -> int:
        return 0 if queue in self._live else outages.prepare(self.stored_queue(queue).purge)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> int:
        self.connection.client.declared_entities.clear()  # so that kombu declares it again
        if queue in self._live or queue.endswith(MAILBOX):
            if (deleted := self._live.pop(queue, None)) is not None:
                deleted.close()
            return 0
        if if_empty and outages.prepare(lambda: self.stored_queue(queue).length("waiting", "delayed")):
            return 0
        for binding in outages.prepare(self._bindings.all):
            if binding.queue == queue:
                self._bindings.remove(binding)
        return self._purge(queue)

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        self.connection.client.declared_entities.clear()
        for binding in outages.prepare(lambda: self._bindings.of_exchange(exchange)):
            self._bindings.remove(binding)
        self.state.exchanges.pop(exchange, None)

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", *_: Any, **__: Any) -> None:
        continuing.call(lambda: self._bind(queue, exchange or "amq.direct", routing_key), outages.prepare)

    def _bind(self, queue: str, exchange: str, routing_key: str) -> None:
        if (route := self._live_route(exchange, routing_key)) is None:
            self._bindings.add(Binding(exchange, routing_key or "", queue), self.typeof(exchange).type)
            return
        if not exchange.endswith(MAILBOX):  # Celery publishes to a broadcast queue without declaring its exchange
            self._bindings.add(Binding(exchange, "", ""), "fanout")
        bound = self._live.setdefault(queue, LiveQueue(self._cluster, self._wake))
        bound.routes.add(route)
        if bound.listens or not route.fanout:  # a reply may come before its queue has a consumer
            bound.listen()

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", *_: Any, **__: Any) -> None:
        self.connection.client.declared_entities.clear()
        exchange = exchange or "amq.direct"
        if (route := self._live_route(exchange, routing_key)) is None:
            outages.prepare(functools.partial(self._bindings.remove, Binding(exchange, routing_key or "", queue)))
        elif (bound := self._live.get(queue)) is not None:
            bound.routes.discard(route)
            if bound.listens:
                bound.listen()

    def list_bindings(self) -> list[tuple[str, str, str]]:
        return [(each.queue, each.exchange, each.routing_key) for each in outages.prepare(self._bindings.all) if each.queue]

    def _live_route(self, exchange: str, routing_key: str | None) -> Route | None:
        """Return the route if this connection knows that the exchange broadcasts."""
        fanout = self.typeof(exchange).type == "fanout"
        return Route(self._options.prefix + exchange, routing_key or "", fanout) if fanout or exchange.endswith(MAILBOX) else None

    # -- publishing -------------------------------------------------------------------------------------------------------------

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any) -> None:
        self.checked_publish(message, exchange, routing_key)()

    def create_publish_batch(self, max_size: int) -> batches.PublishBatch:
        return batches.PublishBatch(self, max_size)

    def checked_publish(self, message: dict[str, Any], exchange: str, routing_key: str) -> Callable[[], None]:
        """Encode and check a message. Returns the function that sends it."""
        outgoing = Outgoing(message, exchange, routing_key)
        route = self._live_route(exchange, routing_key) if exchange else None
        outgoing.check_size(self._options.max_size if route is None or outgoing.label else process.LARGEST_SIZE)
        return functools.partial(self._publish, message, outgoing, exchange, routing_key, route)

    def _publish(self, message: dict[str, Any], outgoing: Outgoing, exchange: str, routing_key: str, route: Route | None) -> None:
        if route is None:
            refuse_bypass("a task of Celery", "self.node.enqueue with a task of coterie")
            continuing.call(lambda: self._route(outgoing, exchange, routing_key), outages.send)
        elif not route.fanout or exchange in (EVENTS, current_app.conf.event_exchange):  # a worker's loop sends replies and events
            live.post(self._cluster, route, outgoing.data)
        elif exchange.endswith(MAILBOX):
            outages.prepare(lambda: self._command(message, route, outgoing))
        else:
            continuing.call(lambda: live.send(self._cluster, route, outgoing.data, outgoing.nonce), outages.send)

    def _command(self, message: dict[str, Any], route: Route, outgoing: Outgoing) -> None:
        self._revokes.remember(message)
        live.send(self._cluster, route, outgoing.data)

    def _route(self, outgoing: Outgoing, exchange: str, routing_key: str) -> None:
        if not exchange:
            self._store(outgoing, [routing_key or self.deadletter_queue])
        elif "fanout" in (bindings := self._bindings.of_exchange(exchange)).values():
            live.send(self._cluster, Route(self._options.prefix + exchange, routing_key or "", True), outgoing.data, outgoing.nonce)
        elif queues := self._bound_queues(bindings, routing_key or ""):
            self._store(outgoing, queues)
        else:
            what = outgoing.label or "a message"
            LOG.warning("%s is dropped, because no queue is bound to the exchange %r for the routing key %r", what, exchange, routing_key)

    def _bound_queues(self, bindings: dict[Binding, str], routing_key: str) -> list[str]:
        found: set[str] = set()
        for binding, kind in bindings.items():
            matcher = self.exchange_types[kind]
            row = matcher.prepare_bind(binding.queue, binding.exchange, binding.routing_key, None)
            found.update(matcher.lookup([row], binding.exchange, routing_key, None))
        return sorted(found) or ([self.deadletter_queue] if self.deadletter_queue else [])

    def _store(self, outgoing: Outgoing, queues: list[str]) -> None:
        priority = outgoing.priority(self._options.highest_first)
        with outgoing.identity() as message_id:
            for number, name in enumerate(queues):
                if not name:
                    raise InvalidRequest("the message has neither an exchange nor a routing key; name a queue")
                if name in outgoing.stored_in:  # only a later queue has refused it
                    continue
                self.stored_queue(name).put(
                    outgoing.data,
                    id=f"{message_id}.{number}" if number else message_id,
                    label=outgoing.label,
                    priority=priority,
                    run_after=outgoing.run_after,
                    expires=outgoing.expires,
                    pipeline=batches.pipeline_of(self.connection and self.connection.client),
                )
                outgoing.stored_in.add(name)

    # -- consuming --------------------------------------------------------------------------------------------------------------

    def basic_consume(self, queue: str, no_ack: bool, callback: Callable[[Incoming], object], consumer_tag: str, **_: Any) -> None:
        subscription = _Subscription(queue, no_ack, callback)
        if queue in self._live:
            outages.prepare(self._live[queue].listen)
        else:
            if worker.runs_here():
                outages.prepare(self._revokes.refresh)
            if self._consumer is None:
                self._consumer = self._cluster.consumer(prefetch=0, ttl=self._options.ttl, on_ready=self._wake)
                self.adjust_prefetch()
            name = self.stored_queue(queue).name
            self._consumer.add(name, failures=worker.runs_here() and not no_ack)
            self._by_name[name] = subscription
            _consuming[name] = self
        self._subscriptions[consumer_tag] = subscription

    def basic_cancel(self, consumer_tag: str) -> None:
        subscription = self._subscriptions.pop(consumer_tag, None)
        if subscription is None or self._pid != os.getpid():
            return
        if (bound := self._live.get(subscription.queue)) is not None:
            if any(route.fanout for route in bound.routes):
                bound.close()
        elif self._consumer is not None and self._by_name.get(name := self._options.prefix + subscription.queue) is subscription:
            del self._by_name[name]
            self._consumer.remove(name)

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch = prefetch_count or None
        self.adjust_prefetch()

    def adjust_prefetch(self) -> None:
        """Tell the cluster how many messages this channel wants to hold."""
        if self._consumer is None:
            return
        if self._qos is not None and "can_consume" in vars(self._qos):  # `worker_disable_prefetch` replaces this method
            self._consumer.prefetch = len(self._unacked) + 1 if self._qos.can_consume() else 0
        else:
            self._consumer.prefetch = self._prefetch

    def deliver_live(self) -> bool:
        """Give a broadcast to its consumer. Returns whether one has waited."""
        for subscription in tuple(self._subscriptions.values()) if self._live else ():
            if (bound := self._live.get(subscription.queue)) is None:
                continue
            if (found := bound.take(self)) is not None:
                subscription.callback(self._handed_out(found[0], _Unstored(bound, found[1]), subscription.no_ack))
                return True
            if bound.broken:
                raise Unreachable("the connection to the cluster has ended")
        return False

    def deliver_stored(self) -> bool:
        """Give a stored message to its consumer. Returns whether one has waited."""
        try:
            stored = None if self._consumer is None else self._consumer.get(0)
        except InvalidRequest as error:  # the application has stopped the cluster object
            raise Unreachable("the connection to the cluster has ended") from error
        self._check_lease()
        if stored is None:
            return False
        if stored.failure is not None:
            self._note_failure(stored, stored.failure)
        elif (subscription := self._by_name.get(stored.queue)) is None:  # it has just been cancelled
            stored.release()
        elif (message := self._opened(stored)) is not None:
            if worker.runs_here():
                worker.note_revoked(message, stored.enqueued, self._revokes)
            subscription.callback(self._handed_out(message, stored, subscription.no_ack))
            self.adjust_prefetch()
        return True

    def _check_lease(self) -> None:
        """Fail like a broken connection, so that the consumer knows of the loss."""
        if self._consumer is not None and self._consumer.lost > self._lost:
            self._lost = self._consumer.lost
            if self._unacked:
                raise Unreachable(f"this worker was silent for {self._options.ttl:g} s, so its messages have returned to their queues")

    def message_to_python(self, raw_message: Incoming) -> Incoming:
        return raw_message

    def _opened(self, stored: Message) -> Incoming | None:
        try:
            return Incoming(stored.data, self, stored.redelivered)
        except ValueError as error:
            LOG.error("the message %r in %r is rejected: %s", stored.id, stored.queue, error)
            stored.reject(REJECTED)
            return None

    def _handed_out(self, message: Incoming, source: Message | _Unstored, no_ack: bool) -> Incoming:
        if no_ack:
            source.ack()
        else:
            self._unacked[message.delivery_tag] = source
            message.stored = source if isinstance(source, Message) else None
        return message

    def _note_failure(self, notice: Message, reason: str) -> None:
        try:
            if reason != REJECTED:  # otherwise Celery has decided on the state
                worker.store_failure(Incoming(notice.data, self), reason)
        except Exception as error:  # noqa: BLE001 - of any result backend
            LOG.error("the failure of %r is not stored yet: %s; trying again in %g s", notice.id, describe(error), FAILURE_PAUSE)
            notice.release(FAILURE_PAUSE)
        else:
            notice.ack()

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Incoming | None:
        if (bound := self._live.get(queue)) is not None:
            bound.listen()
            found = bound.take(self)
            return None if found is None else self._handed_out(found[0], _Unstored(bound, found[1]), no_ack)
        source = self.stored_queue(queue)
        # While `_fetch` looks, a message may go to a consumer of this process.
        while (stored := self._prefetched(source.name) or self._fetch(source) or self._prefetched(source.name)) is not None:
            if (message := self._opened(stored)) is not None:
                return self._handed_out(message, stored, no_ack)
        return None

    def _fetch(self, queue: Queue) -> Message | None:
        if self._getter is None:
            if not outages.send(lambda: queue.length("waiting", "delayed", "running")):  # polling an empty queue needs no consumer
                return None
            self._getter = self._cluster.consumer(ttl=self._options.ttl)
        return outages.send(functools.partial(self._getter.fetch, queue))

    def _prefetched(self, name: str) -> Message | None:
        """Take a message that waits for this channel's consumer, or for one of replies.

        Celery's `RPCBackend` polls for replies that the cluster has already sent to its idle consumer, on another channel.
        """
        channel = self if name in self._by_name else _consuming.get(name, self)
        subscription, consumer = channel._by_name.get(name), channel._consumer
        if subscription is None or consumer is None or not (channel is self or subscription.no_ack):
            return None
        return consumer._prefetched(name)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        earlier = [tag for tag in tuple(self._unacked) if int(tag) < int(delivery_tag)] if multiple else ()
        for tag in (*earlier, delivery_tag):
            if (source := self._unacked.pop(tag, None)) is not None:
                source.ack()

    def detach(self, delivery_tag: str) -> None:
        """Forget a message that the pool acknowledges. `basic_ack` then ignores it."""
        if isinstance(source := self._unacked.pop(delivery_tag, None), Message):
            source._detach()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if (source := self._unacked.pop(delivery_tag, None)) is None:
            return
        if requeue:
            source.release(REQUEUE_PAUSE)
        else:
            source.reject(REJECTED)

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in tuple(self._unacked):
            if (source := self._unacked.pop(tag, None)) is not None:
                source.release()

    def close(self) -> None:
        """Hand back the unacknowledged messages, unless this is a forked child."""
        consumers = [each for each in (self._consumer, self._getter) if each is not None]
        self._consumer = self._getter = None
        self._subscriptions.clear()
        self._unacked.clear()
        while self._live:
            self._live.popitem()[1].close()
        for consumer in consumers:
            consumer.close()
        if "_revokes" in vars(self):  # a cached property
            self._revokes.close()
        super().close()

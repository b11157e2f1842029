"""Brings the operators' retries and skips from the shared state to the consumers.

All methods run as part of the `Delivery` actor.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import attrs
import msgpack

from coterie.actors.delivery.consumer import Consumer, DeliveryContext
from coterie.actors.runtime import LightFuture, Ref
from coterie.proto.packing import pack
from coterie.state.messages import MapChanges, StateRead, WatchMap
from coterie.state.record_orders import ORDERS, read_order

LOAD_PATIENCE: Final = 3.0  # Without a leader, a node that has started delivers its backlog after this many seconds.


@attrs.define(eq=False)
class OrdersChanged:
    """The map of orders has changed."""

    changes: MapChanges


class _Watcher(NamedTuple):
    delivery: Ref[Any]

    def ask(self, message: MapChanges, block: bool = False) -> Any:
        return self.delivery.ask(OrdersChanged(message), block=False)

    def is_alive(self) -> bool:
        return self.delivery.is_alive()


class Orders:
    """Follows the map of orders, once this node has a handler.

    Args:
        state: Sends a request to the shared state.
        consumers: Returns the consumers of all handlers.
    """

    def __init__(
        self, context: DeliveryContext, state: Callable[[WatchMap | StateRead], LightFuture], consumers: Callable[[], Iterable[Consumer]]
    ) -> None:
        self._context = context
        self._state = state
        self._consumers = consumers
        self._is_following = False
        self._is_loading = False
        context.skips.load = self._load

    def follow(self) -> None:
        """Begin to follow the map. Further calls have no effect."""
        if not self._is_following:
            self._is_following = True
            self._context.skips.doubtful_until = time.time()
            self._state(WatchMap(ORDERS, _Watcher(self._context.actor.ref)))

    def changed(self, changes: MapChanges) -> None:
        self._carry_out(value for _, value, _, _ in changes.changes)

    def _load(self) -> None:
        """Read the skips, since a node that catches up gets a record before its skip."""
        if not self._is_loading:
            self._is_loading = True
            self._context.actor.when_done(self._state(StateRead("items", pack([ORDERS]), LOAD_PATIENCE)), self._loaded)

    def _loaded(self, answer: LightFuture) -> None:
        if answer.error is None:
            self._carry_out(value for _, (value, *_) in msgpack.unpackb(answer.get()))
        self._context.skips.doubtful_until = -math.inf
        for consumer in self._consumers():
            consumer.look_again()

    def _carry_out(self, values: Iterable[bytes | None]) -> None:
        for order in filter(None, map(read_order, values)):
            if order.seq:
                self._context.skips.add(order.name or "", order.topic or "", order.seq)
            for consumer in self._consumers():
                if order.name in (None, consumer.name):
                    consumer.end_pauses(order.topic)

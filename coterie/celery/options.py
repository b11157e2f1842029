"""The broker's URL and `broker_transport_options`."""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from celery.exceptions import ImproperlyConfigured

from coterie.actors.runtime.durations import seconds
from coterie.actors.state.tasks.commands import CELERY
from coterie.celery import process

LOG: Final = logging.getLogger("coterie.celery")
DEFAULT_TTL: Final = 30.0

_OWN: Final = frozenset({"max_size", "priority_order", "ttl", "global_keyprefix", "deadletter_queue"})
# kombu reads these itself, or copies them here from the policy of a publish.
_OF_KOMBU: Final = frozenset(
    {"max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout", "retry_errors", "errback", "callback"}
)
_WHY_IGNORED: Final = {
    "visibility_timeout": "a worker keeps its messages for as long as it lives",
    "queue_order_strategy": "a worker's queues take turns; use priorities, or a worker for each queue",
    "priority_steps": "each priority is a step of its own",
}


class Options(NamedTuple):
    """The settings of one connection.

    Attributes:
        prefix: Begins each name in the cluster.
        highest_first: Whether priorities have AMQP's order.
        ttl: Seconds after which the messages of a silent worker return.
    """

    prefix: str
    max_size: int
    highest_first: bool
    ttl: float

    @classmethod
    def of(cls, connection: Any) -> Options:
        """Read the settings of a `kombu.Connection`. Raises ImproperlyConfigured."""
        if connection.hostname not in (None, "", "localhost") or connection.port or connection.userid or connection.password:
            raise ImproperlyConfigured(
                "the broker's URL has a host, a port or a user, but the variable COTERIE_HOSTS selects the cluster; "
                "use coterie://, or coterie:///name to keep applications apart"
            )
        given: Mapping[str, Any] = connection.transport_options
        for name in given.keys() - _OWN - _OF_KOMBU:
            _note_ignored(name)
        order = given.get("priority_order", "redis")
        if order not in ("redis", "amqp"):
            raise ImproperlyConfigured(
                f"the transport option priority_order={order!r:.80}: give 'redis' (0 is first) or 'amqp' (0 is last)"
            )
        prefix = CELERY + process.namespace(connection.virtual_host, given)
        return cls(prefix, process.max_size(given), order == "amqp", _ttl(given.get("ttl", DEFAULT_TTL)))


def _ttl(given: object) -> float:
    try:
        if (ttl := seconds(given)) < 1:
            raise ValueError("give at least one second")
    except ValueError as error:
        raise ImproperlyConfigured(f"the transport option ttl={given!r:.80}: {error}") from None
    return ttl


@functools.cache
def _note_ignored(name: str) -> None:
    why = _WHY_IGNORED.get(name, "its own options are max_size, priority_order and ttl")
    LOG.warning("coterie ignores %r in broker_transport_options: %s", name, why)

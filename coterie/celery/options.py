"""Reads the URLs and options of the broker and of the result backend."""

from __future__ import annotations

import difflib
import functools
import logging
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from celery.exceptions import ImproperlyConfigured

from coterie.actors.runtime.arguments import trimmed
from coterie.actors.runtime.durations import LONGEST, seconds
from coterie.celery import process
from coterie.state.tasks.commands import CELERY

LOG: Final = logging.getLogger("coterie.celery")
DEFAULT_TTL: Final = 30.0
BACKEND_OPTIONS: Final = "result_backend_transport_options"

_OWN: Final = frozenset({"max_size", "priority_order", "ttl", "global_keyprefix", "deadletter_queue"})
_OF_BACKEND: Final = frozenset({"budget", "max_size", "global_keyprefix", "result_chord_ordered", "retry_policy"})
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
        if (connection.hostname or "").strip() not in ("", "localhost") or connection.port or connection.userid or connection.password:
            raise ImproperlyConfigured(
                "the broker's URL has a host, a port or a user, but the variable COTERIE_HOSTS selects the cluster; "
                "use coterie://, or coterie:///name to keep applications apart"
            )
        given: Mapping[str, Any] = connection.transport_options
        for name in given.keys() - _OWN - _OF_KOMBU:
            _note_ignored(name, "broker_transport_options", _OWN)
        _check_name(connection.virtual_host or "")
        order = trimmed(str(given.get("priority_order", "redis"))).lower()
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
    return min(ttl, LONGEST)


def check_backend(url: str, given: Mapping[str, Any]) -> None:
    """Warn of the parts of the backend's URL and options that have no effect."""
    parts = urlsplit(url)  # the warnings don't quote it, since it may have a password
    if parts.netloc.strip() not in ("", "localhost"):
        _warn_once(
            "coterie ignores the host, port and user in result_backend, because the variable COTERIE_HOSTS selects the cluster; "
            "use coterie://, or coterie:///name with three slashes to keep applications apart",
            url,
        )
    else:
        _check_name(parts.path)
    if parts.query or parts.fragment:
        _warn_once(f"coterie ignores what follows ? or # in result_backend; put options into {BACKEND_OPTIONS}", url)
    for name in given.keys() - _OF_BACKEND:
        _note_ignored(name, BACKEND_OPTIONS, _OF_BACKEND)


def expiry(setting: str, given: object) -> float | None:
    """Return a setting like `result_expires` in seconds. Raises ImproperlyConfigured."""
    if given is None:
        return None
    if not given:  # such as an empty variable. As on Redis, nothing expires
        return 0
    try:
        time = min(seconds(int(given) if isinstance(given, bool | bytes) else given), LONGEST)
    except ValueError as error:
        raise ImproperlyConfigured(f"{setting} is {given!r:.80}: {error}") from None
    return int(time) if time.is_integer() else time


def note_max_priority(connection: Any, highest: object) -> None:
    """Warn that a queue is declared for RabbitMQ, unless the order is chosen."""
    if highest and "priority_order" not in connection.transport_options:
        _warn_once(
            f"a queue has the maximum priority {highest!r:.80}, as on RabbitMQ, where a higher number runs first. Here 0 runs first, "
            "as on Redis; set priority_order in broker_transport_options to 'amqp' for RabbitMQ's order, or to 'redis'"
        )


def _check_name(path: str) -> None:
    """Warn of stray characters. Removing them would hide what is stored under them."""
    name = path.strip("/")
    if name != (meant := name.strip().strip("'\"/")):
        _warn_once(
            f"the name {name!r:.80} in the URL has a space or a quote, so its queues and results are not those of {meant!r:.80}; "
            "remove that character, in all processes"
        )


def _note_ignored(name: str, setting: str, known: Collection[str]) -> None:
    similar = difflib.get_close_matches(str(name).strip().lower(), known, n=1, cutoff=0.75)
    hint = f"did you mean {similar[0]!r}?" if similar else f"its options are {', '.join(sorted(known))}"
    _warn_once(f"coterie ignores {name!r} in {setting}: {_WHY_IGNORED.get(name, hint)}")


@functools.cache
def _warn_once(text: str, url: str = "") -> None:
    """Log a warning once for each URL."""
    LOG.warning("%s", text)

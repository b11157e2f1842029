"""Finds the queues of a broker that have messages, for `celery coterie move`.

Applications may share a broker. So a queue counts as this application's only if its name, a binding or a message shows that.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Collection, Iterator
from typing import Any, Final, NamedTuple

import msgpack
from kombu.transport import memory

from coterie.celery import process
from coterie.celery.bindings import Bindings
from coterie.celery.channel import Channel
from coterie.celery.envelope import TRANSIENT
from coterie.celery.live import MAILBOX
from coterie.proto.packing import pack
from coterie.state.messages import StateRead

BINDINGS: Final = "_kombu.binding."  # in Redis, between the key prefix and an exchange
SCAN_STEP: Final = 1000  # keys


class Owner(enum.Enum):
    """The application to which a queue belongs."""

    THIS = enum.auto()
    OTHER = enum.auto()
    UNKNOWN = enum.auto()


class Found(NamedTuple):
    """A queue with messages. Redis has one for each priority."""

    name: str
    length: int
    owner: Owner = Owner.THIS
    priority: int = 0
    task: str = ""  # of its oldest message, if the broker shows it


def find(channel: Any, known: Collection[str]) -> list[Found] | None:
    """Return the queues with messages, or None if the broker can't list them.

    Args:
        known: Queues that certainly belong to this application.
    """
    if isinstance(channel, Channel):
        found = _in_cluster(channel, known)
    elif isinstance(channel, memory.Channel):
        found = (Found(name, queue.qsize()) for name, queue in channel.queues.items())
    elif hasattr(channel, "unacked_key") and hasattr(channel.client, "connection_pool"):  # Redis Cluster has several pools
        found = _Redis(channel, known).queues()
    else:
        return None
    return [each for each in found if each.length and not each.name.endswith(MAILBOX)]


def _in_cluster(channel: Any, known: Collection[str]) -> Iterator[Found]:
    cluster = process.cluster()
    prefix = channel.connection.options.prefix
    own = {*known, *(binding.queue for binding in Bindings(cluster, prefix).all())}
    for full_name, counts in msgpack.unpackb(cluster.ref.ask(StateRead("task_counts", pack(())))).items():
        if not full_name.startswith(prefix):
            continue
        name = full_name.removeprefix(prefix)
        namespaces = [prefix + name[: end + 1] for end, character in enumerate(name) if character == "/"]
        owner = Owner.THIS
        if namespaces and name not in own:
            owner = Owner.OTHER if any(Bindings(cluster, each).all() for each in namespaces) else Owner.UNKNOWN
        yield Found(name, sum(counts.get(state, 0) for state in ("waiting", "delayed", "running")), owner)


class _Redis:
    """Reads the keys of kombu's transport, and changes none."""

    def __init__(self, channel: Any, known: Collection[str]) -> None:
        import redis  # only its users have it

        self._client: Any = redis.Redis(connection_pool=channel.client.connection_pool)  # kombu's own prefixes only some commands
        self._prefix: str = channel.global_keyprefix or ""
        self._separator: str = channel.sep
        self._known = known
        self._bound: set[str] = set()
        self._other_prefixes: set[str] = set()
        for key in self._client.scan_iter(f"*{BINDINGS}*", SCAN_STEP, "set"):
            if (prefix := _text(key).partition(BINDINGS)[0]) == self._prefix:
                self._bound.update(_text(each).split(self._separator, 2)[-1] for each in self._client.smembers(key))
            else:
                self._other_prefixes.add(prefix)

    def queues(self) -> Iterator[Found]:
        for key in sorted(set(self._client.scan_iter(None, SCAN_STEP, "list"))):
            message = _message(self._client.lindex(key, -1)) or _message(self._client.lindex(key, 0))
            if message is not None and not _is_reply(message):
                yield self._identified(_text(key), self._client.llen(key), message)

    def _identified(self, key: str, length: int, message: dict[str, Any]) -> Found:
        name, separator, priority = key.removeprefix(self._prefix).rpartition(self._separator)
        if not (separator and priority.isdecimal()):
            name = key.removeprefix(self._prefix)
            priority = "0"
        properties = message["properties"]
        is_task = "task" in message["headers"] or "reply_to" in properties  # protocol 1 has no headers
        is_routed = name in self._bound or name == properties["delivery_info"].get("routing_key")
        if key.startswith(self._prefix) and (name in self._known or (is_task and is_routed)):
            return Found(name, length, Owner.THIS, int(priority), str(message["headers"].get("task", "")))
        others = tuple(each for each in self._other_prefixes if len(each) > len(self._prefix))
        has_other_prefix = key.startswith(others) or not key.startswith(self._prefix)
        # Without any binding of this application, its settings probably have the wrong prefix.
        return Found(key, length, Owner.OTHER if has_other_prefix and self._bound else Owner.UNKNOWN)


def _text(value: bytes | str) -> str:
    return value if isinstance(value, str) else value.decode(errors="backslashreplace")


def _message(item: bytes | None) -> dict[str, Any] | None:
    """Return the item of a list if it is a message of kombu."""
    try:
        message: dict[str, Any] = json.loads(item or b"")
        is_valid = "body" in message and isinstance(message["headers"], dict) and isinstance(message["properties"]["delivery_info"], dict)
    except ValueError, LookupError, TypeError, RecursionError:
        return None
    return message if is_valid else None


def _is_reply(message: dict[str, Any]) -> bool:
    """Return whether it answers remote control, or is a result of `rpc://`."""
    headers = message["headers"]
    properties = message["properties"]
    is_result = "correlation_id" in properties and "reply_to" not in properties and "task" not in headers
    return (is_result and properties.get("delivery_mode") == TRANSIENT) or str(properties["delivery_info"].get("exchange")).endswith(
        MAILBOX
    )

"""A message of kombu as bytes, and what the cluster must know about it.

The bytes are one line of JSON with the headers and properties, and then the body as it is.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import itertools
import time
import uuid
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any, Final

from kombu.transport import base
from kombu.utils import json

from coterie.actors.errors import PayloadTooLarge
from coterie.celery.resending import repeatable_id
from coterie.queues import Message
from coterie.state.messages import random_id
from coterie.state.tasks.commands import MAX_PRIORITY

EARLY: Final = timedelta(seconds=10)  # by which a delayed message reaches its worker before its time
REDIS_PRIORITIES: Final = 9  # the highest number
TRANSIENT: Final = 1  # a `delivery_mode`
REPLY_TIME: Final = 86_400.0  # seconds for which a transient message waits that is no task
MAX_FAILED: Final = 10_000

_tags: Final = itertools.count(1)
_failed: Final[dict[bytes, str]] = {}  # {digest: id} of the messages whose publish has raised, oldest first


class Outgoing:
    """A message that is being published.

    Args:
        message: The result of `Channel.prepare_message`.

    Attributes:
        label: The name of its task, or "".
    """

    def __init__(self, message: dict[str, Any], exchange: str, routing_key: str) -> None:
        self._headers: dict[str, Any] = message["headers"]
        self._properties: dict[str, Any] = message["properties"]
        self.nonce = random_id(8)  # the same for each attempt to broadcast it
        self.stored_in: set[str] = set()  # the queues that have taken it
        self.label = _printable(self._headers.get("task") or "")
        body = message["body"]
        head = [message["content-type"], message["content-encoding"], exchange, routing_key, self._headers, self._properties]
        self.data: bytes = json.dumps(head).encode() + b"\n" + (body.encode() if isinstance(body, str) else body)

    def check_size(self, limit: int) -> None:
        """Raise PayloadTooLarge if the message has more bytes."""
        if len(self.data) > limit:
            what = f"the message of the task {self.label}" if self.label else "the message"
            raise PayloadTooLarge(
                f"{what} has {len(self.data)} bytes, and broker_transport_options['max_size'] allows {limit}; "
                "pass a reference instead of the data, or raise that setting if it is below 16 MiB"
            )

    @contextlib.contextmanager
    def identity(self) -> Iterator[str]:
        """Give the block an id for the message, which a retry of this publish gets again.

        Celery's id is not enough, since a task's retry has that of its first message, which may still be unacknowledged.
        """
        earlier = _failed.pop(self._digest(), None) if _failed else None
        message_id = earlier or self._new_id()
        try:
            yield message_id
        except BaseException:
            _failed[self._digest()] = message_id
            for oldest in list(_failed)[:-MAX_FAILED]:
                _failed.pop(oldest, None)
            raise

    def _new_id(self) -> str:
        task_id = _printable(self._headers.get("id") or "message")[:50]
        repeatable = repeatable_id(f"{self.label} {task_id} {self._headers.get('group')}")  # a message for another group is no repeat
        return f"{task_id}.{repeatable.hex[-16:] if repeatable else random_id(8)}"

    def _digest(self) -> bytes:
        return hashlib.blake2b(self.data, digest_size=16).digest()

    def priority(self, highest_first: bool) -> int:
        """Return the priority in coterie's order."""
        try:
            priority = max(0, int(self._properties.get("priority") or 0))
        except TypeError, ValueError:
            return 0
        return min(priority, MAX_PRIORITY) if highest_first else -min(priority, REDIS_PRIORITIES)

    @property
    def run_after(self) -> datetime | None:
        """When a worker should get the message. It judges an unclear `eta` itself."""
        if not (eta := self._headers.get("eta")):
            return None
        try:
            moment = datetime.fromisoformat(eta)
            return None if moment.utcoffset() is None else moment - EARLY
        except TypeError, ValueError, OverflowError:
            return None

    @property
    def expires(self) -> float | None:
        """Seconds after which to drop a reply that `rpc://` has left behind."""
        is_reply = not self.label and self._properties.get("delivery_mode") == TRANSIENT and "correlation_id" in self._properties
        return REPLY_TIME if is_reply else None


def _printable(value: object) -> str:
    return str(value).encode(errors="replace").decode()


class Incoming(base.Message):
    """A message for kombu's consumers. Other data raises ValueError.

    Attributes:
        stored: The message in the cluster, if the consumer must acknowledge one.
        received: Its arrival, by `time.monotonic`.
    """

    stored: Message | None = None

    def __init__(self, data: bytes, channel: Any, redelivered: bool = False) -> None:
        self.received = time.monotonic()
        line, _, body = data.partition(b"\n")
        try:
            content_type, content_encoding, exchange, routing_key, headers, properties = json.loads(line)
            info = {"exchange": exchange, "routing_key": routing_key, "redelivered": redelivered}
            properties |= {"delivery_info": info, "delivery_tag": str(next(_tags))}
        except (TypeError, ValueError) as error:
            raise ValueError(f"this is no message of Celery: {error}") from None
        super().__init__(
            body=body,
            delivery_tag=properties["delivery_tag"],
            content_type=content_type,
            content_encoding=content_encoding,
            delivery_info=info,
            properties=properties,
            headers=headers,
            channel=channel,
        )


def as_on_redis(data: bytes) -> bytes:
    """Return a message as the JSON that kombu stores in Redis, and other data as is."""
    line, _, body = data.partition(b"\n")
    tag = uuid.UUID(bytes=hashlib.blake2b(data, digest_size=16).digest())  # the same at each read
    try:
        content_type, content_encoding, exchange, routing_key, headers, properties = json.loads(line)
        info = {"exchange": exchange, "routing_key": routing_key}
        properties |= {"delivery_info": info, "body_encoding": "base64", "delivery_tag": str(tag)}
    except TypeError, ValueError:
        return data
    content = {"body": base64.b64encode(body).decode(), "content-encoding": content_encoding, "content-type": content_type}
    text: str = json.dumps({**content, "headers": headers, "properties": properties})
    return text.encode()

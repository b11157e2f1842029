"""Declares the retries and skips that operators order for failing records.

The orders are ordinary keys of one map, so snapshots, backups and earlier versions need nothing new. Each value is an `Order` in JSON.
"""

from __future__ import annotations

import hashlib
import json
from typing import Final, NamedTuple

from coterie.state.commands import PutKey

ORDERS: Final = "coterie.records"
RETRY_KEY: Final = "retry"  # Each put of this key ends some pauses. All other keys are skips, which stay.


class Order(NamedTuple):
    """An order to retry or to skip.

    Attributes:
        name: The function or handler. "" is the main handler. None, only for a retry: all of them.
        topic: None, only for a retry: all topics.
        seq: The record to skip. 0 for a retry.
    """

    name: str | None
    topic: str | None
    seq: int = 0

    def command(self) -> PutKey:
        value = json.dumps(self._asdict()).encode()
        return PutKey(ORDERS, f"skip:{hashlib.sha256(value).hexdigest()}" if self.seq else RETRY_KEY, value)


def read_order(value: bytes | None) -> Order | None:
    """Return the order in a value of the map, or None if it has none."""
    try:
        order = Order(**json.loads(value or b""))
    except ValueError, TypeError, RecursionError:
        return None
    return order if isinstance(order.name, str | None) and isinstance(order.topic, str | None) and type(order.seq) is int else None

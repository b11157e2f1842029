"""Says how much a handled message may pay for on a full disk. Pure code.

The cluster keeps adding ticks, and the tells and asks of actors, while it refuses other work. If such a message earned more than its
sender has paid, a loop of them would fill the reserve with rows.
"""

from __future__ import annotations

from typing import Final

from coterie.proto.record_batch import CALLER_HEADER, IDENTITY_HEADER, MESSAGE_ID_HEADER, ORDER_HEADER, TIMER_HEADER
from coterie.state.durable.commands import Message, Output, Tick, size_of

# The cluster adds these headers on the way, so no sender has paid for them.
_UNPAID: Final = frozenset({CALLER_HEADER, IDENTITY_HEADER, MESSAGE_ID_HEADER, ORDER_HEADER})


def credit_for(message: Message, reply: Output | None) -> int:
    """Return the bytes that count as freed when a message leaves its mailbox."""
    headers = message.headers
    if headers and TIMER_HEADER in headers:
        tick = Tick.of(headers)
        # A periodic timer, which has a digest, stays and sends further ticks. A single timer returns what it has cost to set it.
        return 0 if tick is None or tick.digest else len(message.data or b"") + len(tick.name)
    if headers and not _UNPAID.isdisjoint(headers):
        message = message._replace(headers={name: text for name, text in headers.items() if name not in _UNPAID})
    if message.asks:
        # An asking actor gets the bytes of its ask back with its journal. So the ask pays only for its reply, which doesn't last.
        return 0 if reply is None else min(size_of(message), size_of(reply))
    return size_of(message)

"""Names calls and keys for logs and spans. Senders choose both, so they are cut."""

from __future__ import annotations

from typing import Final

from coterie.state.durable.messages import Message, method_in

MAX_SHOWN: Final = 200  # Logs and spans show up to this many characters of a method's name or a key.


def cut(text: str) -> str:
    return text if len(text) <= MAX_SHOWN else text[:MAX_SHOWN] + "…"


def method_of(message: Message) -> str:
    return cut("" if message.topic else method_in(message.headers)) or "on_receive"


def of_key(key: str) -> str:
    """Return words such as " of the key 'ada'", or "" for a named actor."""
    return f" of the key {cut(key)!r}" if key else ""

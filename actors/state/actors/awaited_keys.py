"""Reads the awaited keys of a worker. No rule depends on this read."""

from __future__ import annotations

from typing import Final

import msgspec

from coterie.actors.state.actors.asks import Party
from coterie.actors.state.actors.table import ActorTable

QUERY: Final = "awaited_keys"

_REQUEST: Final = msgspec.msgpack.Decoder(tuple[str, str])
decode_keys: Final = msgspec.msgpack.Decoder(set[str]).decode


def answer(table: ActorTable, data: bytes) -> list[str]:
    """Return the awaited keys among the grants of one lock. Raises DecodeError."""
    name, lock = _REQUEST.decode(data)
    if (keys := table.keyed.get(name)) is None:
        return []
    return [key for key in keys.grants.held.get(lock, ()) if table.asks.is_awaited(Party(name, key))]

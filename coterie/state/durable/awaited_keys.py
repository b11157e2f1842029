"""Reads the awaited keys of a worker. No rule depends on this read."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.key_tables import ASKED, AWAITED
from coterie.state.durable.table import ActorTable

QUERY: Final = "awaited_keys"


class Demand(NamedTuple):
    """The keys of a class for which callers wait."""

    awaited: list[str]  # The keys granted to this worker for which another actor waits.
    has_awaited_in_line: bool = False  # This is true if an actor waits for a key that has no slot yet.
    has_asked_in_line: bool = False  # This is true if a caller that is not an actor waits for a key that has no slot yet.


_REQUEST: Final = msgspec.msgpack.Decoder(tuple[str, str])
decode_demand: Final = msgspec.msgpack.Decoder(Demand).decode


def answer(table: ActorTable, data: bytes) -> Demand:
    """Raises DecodeError."""
    name, lock = _REQUEST.decode(data)
    if (keys := table.keyed.get(name)) is None:
        return Demand([])
    awaited = [key for key in keys.grants.held.get(lock, ()) if table.asks.is_awaited(Party(name, key))]
    return Demand(awaited, AWAITED in keys.rows.lines, ASKED in keys.rows.lines)

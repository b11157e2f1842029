"""Reads which keys wait for a stuck actor, directly or through a chain of asks.

An actor is stuck while it retries its first message, or while no process can read its key's state. One that sleeps or waits for a signal
holds up its callers in the same way. No rule depends on this read.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.table import ActorTable

QUERY: Final = "stuck_callees"
MAX_KEYS: Final = 512  # One read can ask about at most this many keys.

_REQUEST: Final = msgspec.msgpack.Decoder(tuple[str, Annotated[list[str], msgspec.Meta(max_length=MAX_KEYS)]])
decode_callers: Final = msgspec.msgpack.Decoder(set[str]).decode


def answer(table: ActorTable, data: bytes) -> list[str]:
    """Return those of the given keys that wait for a stuck actor. Raises DecodeError."""
    name, keys = _REQUEST.decode(data)
    callers = _callers_by_callee(table, [Party(name, key) for key in keys])
    unvisited = [callee for callee, waiting in callers.items() if waiting and (_is_stuck(table, callee) or any(table.waits.of(callee)))]
    held_up: set[Party] = set()
    while unvisited:
        new = callers[unvisited.pop()] - held_up
        held_up |= new
        unvisited += new
    return [key for key in keys if Party(name, key) in held_up]


def _callers_by_callee(table: ActorTable, starts: list[Party]) -> dict[Party, set[Party]]:
    """Return the reversed edges of all chains that begin at these actors."""
    callers: dict[Party, set[Party]] = {party: set() for party in starts}
    unvisited = list(callers)
    while unvisited:
        for ask in table.asks.edges(unvisited.pop()):
            if ask.callee not in callers:
                unvisited.append(ask.callee)
            callers.setdefault(ask.callee, set()).add(ask.caller)
    return callers


def _is_stuck(table: ActorTable, party: Party) -> bool:
    if (keys := table.keyed.get(party.actor)) is None:
        return party.actor in table and table[party.actor].retry is not None
    # We skip the look-up if the class has no stuck keys, so a class that is only slow costs no reads of rows.
    head = keys.rows.find(party.key) if keys.rows.stuck else None
    return head is not None and bool(head.error)

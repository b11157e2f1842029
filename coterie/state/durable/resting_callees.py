"""Reads whether the callees of a call only wait, so that the call may leave.

No rule depends on this read. A call that leaves runs again with the next answer.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.table import ActorTable

QUERY: Final = "resting_callees"
# Each node has the open asks in its memory. Beyond so many, callers stay in their processes, whose limit for waiting calls then applies.
MAX_OPEN_ASKS: Final = 50_000
MAX_VISITED: Final = 32_768  # One read looks at no more actors than this. The others count as working.


class Rest(IntEnum):
    """What some callees do. The lowest value among them counts."""

    WORKING = 0
    FAILING = 1  # A callee pauses before a retry, or needs an operator.
    WAITING = 2  # A callee sleeps, or waits for a signal.


_REQUEST: Final = msgspec.msgpack.Decoder(Party)
decode_rest: Final = msgspec.msgpack.Decoder(Rest).decode


def answer(table: ActorTable, data: bytes) -> Rest:
    """Raises DecodeError."""
    return Rest.WORKING if table.asks.count >= MAX_OPEN_ASKS else rest_of_callees(table, _REQUEST.decode(data))


def rest_of_callees(table: ActorTable, caller: Party) -> Rest:
    """Return what the actors do for which a caller waits, directly or through others."""
    unvisited = list({ask.callee: None for ask in table.asks.edges(caller)})
    seen = set(unvisited)
    rest = Rest.WAITING if unvisited else Rest.WORKING
    while unvisited and rest is not Rest.WORKING:
        party = unvisited.pop()
        own = rest_of(table, party)
        further = {ask.callee: None for ask in table.asks.edges(party)} if own is Rest.WORKING else {}
        if not further or len(seen) > MAX_VISITED:
            rest = min(rest, own)
        unvisited += [each for each in further if each not in seen]
        seen.update(further)
    return rest


def rest_of(table: ActorTable, party: Party) -> Rest:
    """Return what the first message of a key or a named actor does, apart from asks."""
    if party.actor not in table:
        return Rest.WORKING
    if (keys := table.keyed.get(party.actor)) is None:
        is_failing = table[party.actor].retry is not None or table[party.actor].condition == "retrying"
        is_postponed = False
    else:
        head = keys.rows.find(party.key) if keys.rows.stuck or party.key not in keys.grants else None
        is_failing = head is not None and bool(head.error)
        # A call that has left without an ask or a node wait has a step that has raised `Retry`.
        is_postponed = head is not None and head.is_away and next(table.asks.edges(party), None) is None
    if is_failing:
        return Rest.FAILING
    return Rest.WAITING if is_postponed or next(table.waits.of(party), None) is not None else Rest.WORKING

"""Reads the open sleeps and waits for signals. No rule depends on these reads.

Each read is one bounded step. The names of waits and the keys may be private.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.cancels import mailbox_of
from coterie.state.durable.commands import EventKind, Identity, Ticket, unknown_actor, wrong_address
from coterie.state.durable.node_waits import OpenWait
from coterie.state.durable.table import ActorTable

OF_MESSAGE: Final = "waits_of_message"
QUERIES: Final = (OF_MESSAGE,)
MAX_WAITS: Final = 1000  # One read visits at most this many waits.


class WaitQuery(NamedTuple):
    actor: str
    key: str = ""
    ticket: Ticket = b""  # The ticket of the message whose waits are wanted, or b"" for the first message.
    most: Annotated[int, msgspec.Meta(ge=1, le=MAX_WAITS)] = MAX_WAITS


class ShownWait(msgspec.Struct, array_like=True):
    """An open sleep or wait for a signal. Times are Unix seconds."""

    key: str
    kind: Literal["sleep", "wait_for"]
    name: str
    since: float
    until: float | None


class WaitPage(msgspec.Struct, array_like=True):
    waits: list[ShownWait] = []
    refusal: str = ""


decode_waits: Final = msgspec.msgpack.Decoder(WaitPage).decode
_QUERY: Final = msgspec.msgpack.Decoder(WaitQuery)


def answer(table: ActorTable, op: str, data: bytes) -> WaitPage:
    """Raises msgspec.DecodeError."""
    query = _QUERY.decode(data)
    if query.actor not in table:
        return WaitPage(refusal=unknown_actor(query.actor))
    if refusal := wrong_address(query.actor, query.actor in table.keyed, query.key):
        return WaitPage(refusal=refusal)
    waits = islice(_of_message(table, query), query.most)
    return WaitPage([_shown(each) for each in sorted(waits, key=lambda each: (each.since, each.name))])


def _of_message(table: ActorTable, query: WaitQuery) -> Iterator[OpenWait]:
    party = Party(query.actor, query.key)
    if not query.ticket:
        return table.waits.of(party)
    # A message can wait only while it is the first in its mailbox.
    _, first = next(mailbox_of(table, party), (0, None))
    if first is None or first.ticket != query.ticket:
        return iter(())
    place = Identity.of(first.message)[:2]
    return (each for each in table.waits.of(party) if (each.topic, each.seq) == place)


def _shown(wait: OpenWait) -> ShownWait:
    kind: Literal["sleep", "wait_for"] = "sleep" if wait.kind is EventKind.SLEEP else "wait_for"
    return ShownWait(wait.key, kind, wait.name, wait.since / 1000, wait.due / 1000 if wait.due else None)

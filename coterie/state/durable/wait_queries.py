"""Reads the open sleeps and waits for signals. No rule depends on these reads.

    op                answer, which is a `WaitPage`
    open_waits        a page of an actor's waits, in which those of one key are adjacent
    waits_of_message  the waits of one message, oldest first
    cause_of_wait     the wait at the end of a call's chain of asks, if that call only waits

Each read is one bounded step. The names of waits and the keys may be private.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.cancels import mailbox_of
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import TIMED_WAITS, EventKind
from coterie.state.durable.letter_signals import ticket_in
from coterie.state.durable.messages import Identity, Ticket, label_in, size_of
from coterie.state.durable.node_waits import OpenWait
from coterie.state.durable.repairs import id_of_message
from coterie.state.durable.replies import unknown_actor, wrong_address
from coterie.state.durable.table import ActorTable
from coterie.state.durable.waiting_calls import WaitingCalls
from coterie.state.tables import END, text_key

PAGE: Final = "open_waits"
OF_MESSAGE: Final = "waits_of_message"
CAUSE: Final = "cause_of_wait"
QUERIES: Final = (PAGE, OF_MESSAGE, CAUSE)
MAX_WAITS: Final = 1000  # One read visits at most this many waits.
MAX_SHOWN: Final = 20  # The description of a key or a call has at most this many waits.
MESSAGE_BYTES: Final = 4 << 20  # A page ends once the messages that it has read have this many bytes.
_SHOWN: Final = (*TIMED_WAITS, EventKind.STEP)  # Operators see the open waits of these kinds.


class WaitQuery(NamedTuple):
    actor: str
    key: str = ""  # For `PAGE`, "" means all keys.
    ticket: Ticket = b""  # The ticket of the message whose waits are wanted, or b"" for the first message.
    most: Annotated[int, msgspec.Meta(ge=1, le=MAX_WAITS)] = MAX_WAITS
    after: bytes = b""  # The page continues after the wait with this row.


class ShownWait(msgspec.Struct, array_like=True):
    """An open sleep, wait for a signal, or step with a task. Times are Unix seconds."""

    actor: str
    key: str
    kind: Literal["sleep", "wait_for", "step"]  # Only `PAGE` and `some_waits` have steps.
    name: str
    since: float
    until: float | None
    message: str = ""  # The id of the message. Only `PAGE` reads it and the label, and a topic's record has neither.
    label: str = ""


class WaitPage(msgspec.Struct, array_like=True):
    waits: list[ShownWait] = []
    refusal: str = ""
    next: bytes = b""  # Pass this as `after` to read the next page. It is b"" if there is none.
    total: int = 0  # The number of open waits of the whole actor.


decode_waits: Final = msgspec.msgpack.Decoder(WaitPage).decode
_QUERY: Final = msgspec.msgpack.Decoder(WaitQuery)


def answer(table: ActorTable, op: str, data: bytes) -> WaitPage:
    """Raises msgspec.DecodeError."""
    query = _QUERY.decode(data)
    if query.actor not in table:
        return WaitPage(refusal=unknown_actor(query.actor))
    if (query.key or op != PAGE) and (refusal := wrong_address(query.actor, query.actor in table.keyed, query.key)):
        return WaitPage(refusal=refusal)
    party = Party(query.actor, query.key)
    if op == PAGE:
        return _page(table, query)
    if op == CAUSE:
        found = WaitingCalls(table).first_wait(party)
        return WaitPage([] if found is None else [_shown(found[0].actor, found[1])])
    waits = _of_message(table, party, query.ticket) if query.ticket else _of_party(table, party)
    return WaitPage(_oldest_first(party.actor, islice(waits, query.most)))


def some_waits(table: ActorTable, party: Party) -> list[ShownWait]:
    """Return up to `MAX_SHOWN` waits of a key or a named actor."""
    return _oldest_first(party.actor, islice(chain(_with_unfit_values(table, party), table.waits.of(party, _SHOWN)), MAX_SHOWN))


def _of_party(table: ActorTable, party: Party) -> Iterator[OpenWait]:
    return chain(_with_unfit_values(table, party), table.waits.of(party))


def _with_unfit_values(table: ActorTable, party: Party) -> Iterator[OpenWait]:
    """Yield the waits that need another value. They have no due time meanwhile."""
    if not table.signals[party.actor] or (first := table.first_mail(party)) is None:
        return
    for signal in table.signals.of(party.actor, journal_key(party.key, *Identity.of(first)[:2])):
        if signal.fate == "unfit":
            yield OpenWait(party.key, signal.topic, signal.seq, b"", EventKind.WAIT_FOR, signal.name, signal.time, 0)


def _of_message(table: ActorTable, party: Party, ticket: bytes) -> Iterator[OpenWait]:
    # A message can wait only while it is the first in its mailbox.
    _, first = next(mailbox_of(table, party), (0, None))
    if first is None or ticket_in(first) != ticket:
        return iter(())
    place = Identity.of(first.message)[:2]
    return (each for each in _of_party(table, party) if (each.topic, each.seq) == place)


def _page(table: ActorTable, query: WaitQuery) -> WaitPage:
    rows = table.waits[query.actor]
    page = WaitPage(total=len(rows))
    prefix = text_key(query.key) if query.key else b""
    size = 0
    last = b""
    for seen, (row, wait) in enumerate(rows.items(max(prefix, query.after + b"\0" if query.after else b""), prefix + END)):
        if seen == query.most or size >= MESSAGE_BYTES:
            page.next = last
            break
        last = row
        if wait.kind not in _SHOWN:
            continue
        page.waits.append(shown := _shown(query.actor, wait))
        first = table.first_mail(Party(query.actor, wait.key))
        size += 0 if first is None else size_of(first)
        if first is not None and Identity.of(first)[:2] == (wait.topic, wait.seq):
            shown.message = id_of_message(first)
            shown.label = label_in(first.headers)
    return page


def _oldest_first(actor: str, waits: Iterable[OpenWait]) -> list[ShownWait]:
    return [_shown(actor, each) for each in sorted(waits, key=lambda each: (each.since, each.name))]


def _shown(actor: str, wait: OpenWait) -> ShownWait:
    if wait.kind is EventKind.STEP:  # Its due time is only that of the node's next check.
        return ShownWait(actor, wait.key, "step", wait.name, wait.since / 1000, None)
    kind: Literal["sleep", "wait_for"] = "sleep" if wait.kind is EventKind.SLEEP else "wait_for"
    return ShownWait(actor, wait.key, kind, wait.name, wait.since / 1000, wait.due / 1000 if wait.due else None)

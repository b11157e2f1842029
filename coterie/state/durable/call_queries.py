"""Reads the running and stuck calls of an actor, and the totals of its methods.

The cost of a read doesn't grow with the number of keys, since the node does nothing else meanwhile.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import chain, islice
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from coterie.proto.record_batch import MESSAGE_ID_HEADER
from coterie.state.durable.asks import Party
from coterie.state.durable.calls import Tally
from coterie.state.durable.error_queries import failed_step
from coterie.state.durable.history_queries import arguments_contain, data_contains
from coterie.state.durable.history_tables import Draft
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import KEPT_TEXT, Cut, cut
from coterie.state.durable.key_queries import Outcome, needs_retry, outcomes_of, retry_time
from coterie.state.durable.key_tables import Head
from coterie.state.durable.keys import Keys
from coterie.state.durable.messages import UNTIL_RETRY, Identity, Message, label_in
from coterie.state.durable.repairs import id_of_message
from coterie.state.durable.replies import unknown_actor, wrong_address
from coterie.state.durable.table import ActorTable
from coterie.state.durable.tombstones import removed_at
from coterie.state.durable.wait_queries import ShownWait, some_waits

CALLS: Final = "open_calls"
METHODS: Final = "method_totals"
QUERIES: Final = (CALLS, METHODS)
MAX_CALLS: Final = 100  # An answer lists at most this many running calls, and as many stuck calls.
MAX_STEPS: Final = 20  # An answer lists at most this many steps of one call.
# These limits bound the work of one read.
STUCK_KEYS: Final = 1000
SEARCHED_MESSAGES: Final = 1000
ENTRIES: Final = 4000  # One read visits at most this many journal entries.
MESSAGE_BYTES: Final = 16 << 20


class CallQuery(NamedTuple):
    actor: str
    key: str = ""  # The key whose call is wanted, or "" for all keys.
    most: Annotated[int, msgspec.Meta(ge=1, le=MAX_CALLS)] = 20
    contains: str = ""  # If this is set, the read selects the mailboxes in which a message contains this text.


class OpenCall(msgspec.Struct, array_like=True):
    """The first message of a key or a named actor. Times are Unix seconds."""

    key: str
    since: float  # The time at which the message became the first in its mailbox.
    waiting: int
    node: str = ""  # The node on which an attempt runs, or "" if no attempt runs.
    error: str = ""
    retry_at: float = 0.0
    needs_retry: bool = False
    is_away: bool = False
    waits: list[ShownWait] = []
    message: str = ""  # The id of the message. This field and all later fields stay empty if the actor may be handling a topic's record.
    label: str = ""
    arguments: Cut | None = None
    draft: Draft = Draft()
    steps: list[Outcome] | None = None  # The call's steps and asks. This is None if they are unknown, or too many to read.
    unlisted_steps: int = 0
    failed_step: str = ""  # The name of the step or ask that has failed with `error`.
    cancel: Literal["", "requested", "removed"] = ""  # The answer to a cancel that has not taken effect yet.


class OpenCalls(msgspec.Struct, array_like=True):
    calls: list[OpenCall] = []
    has_more: bool = False
    is_sample: bool = False  # This is true if older stuck calls may be missing, or if a search has left out messages.
    can_cancel: bool = False
    refusal: str = ""


decode_calls: Final = msgspec.msgpack.Decoder(OpenCalls).decode
decode_methods: Final = msgspec.msgpack.Decoder(dict[str, Tally] | None).decode
_QUERY: Final = msgspec.msgpack.Decoder(CallQuery)


def answer(table: ActorTable, op: str, data: bytes, wall: float) -> OpenCalls | dict[str, Tally] | None:
    """Raises msgspec.DecodeError."""
    query = _QUERY.decode(data)
    if op == METHODS:
        return dict(table.calls[query.actor].tallies) if query.actor in table else None
    if query.actor not in table:
        return OpenCalls(refusal=unknown_actor(query.actor))
    keys = table.keyed.get(query.actor)
    if query.key and (refusal := wrong_address(query.actor, keys is not None, query.key)):
        return OpenCalls(refusal=refusal)
    if query.contains:
        page = _search(table, query, wall)
    else:
        page = _of_named(table, query.actor, wall) if keys is None else _of_keys(keys, query)
    page.can_cancel = table[query.actor].finish
    for call in page.calls:
        call.waits = some_waits(table, Party(query.actor, call.key))
    if not table[query.actor].topics:
        _add_messages(table, query.actor, page)
    return page


def _of_named(table: ActorTable, name: str, wall: float) -> OpenCalls:
    actor = table[name]
    waiting = actor.received - actor.handled
    call = OpenCall("", actor.waiting_since if waiting else actor.stored_at, waiting)
    if actor.retry is not None:
        call.error = actor.error[:KEPT_TEXT]
        call.needs_retry = actor.retry.pause >= UNTIL_RETRY and actor.retry_at > wall
        call.retry_at = actor.retry_at if actor.retry_at > wall else 0.0
    if table.runs(actor) and not actor.paused_at and not call.retry_at:
        call.node = actor.node
    return OpenCalls([call] if waiting or call.error or actor.begun else [])


def _of_keys(keys: Keys, query: CallQuery) -> OpenCalls:
    rows = keys.rows
    if query.key:
        head = rows.find(query.key)
        return OpenCalls([_call_of(keys, head)] if head is not None and head.waiting else [])
    # Running and stuck calls each have their own limit, so that many stuck keys can't hide a key that hangs.
    grants = heapq.merge(*(held.values() for held in keys.grants.held.values()), key=lambda grant: grant.since)
    running = [rows.head(grant.key) for grant in islice(grants, query.most)]
    stuck = heapq.nsmallest(query.most, map(rows.head, islice(rows.stuck, STUCK_KEYS)), key=lambda head: head.since)
    calls = {head.key: _call_of(keys, head) for head in running + stuck if head.waiting}
    return OpenCalls(
        sorted(calls.values(), key=lambda call: call.since),
        has_more=max(len(keys.grants), len(rows.stuck)) > query.most,
        is_sample=len(rows.stuck) > STUCK_KEYS,
    )


def _search(table: ActorTable, query: CallQuery, wall: float) -> OpenCalls:
    page = OpenCalls()
    found: dict[str, OpenCall] = {}
    size = 0
    for seen, (call, message) in enumerate(_waiting(table, query, wall)):
        if seen == SEARCHED_MESSAGES or size >= MESSAGE_BYTES:
            page.is_sample = True
            break
        data = message.data or b""
        size += len(data)
        message_id = (message.headers or {}).get(MESSAGE_ID_HEADER, "")
        has_text = query.contains in message_id or data_contains(data, query.contains)
        if has_text or arguments_contain(label_in(message.headers), cut(data), query.contains):
            found[call.key] = call
    page.calls = heapq.nsmallest(query.most, found.values(), key=lambda call: call.since)
    page.has_more = len(found) > query.most
    return page


def _waiting(table: ActorTable, query: CallQuery, wall: float) -> Iterator[tuple[OpenCall, Message]]:
    """Yield each waiting message with its mailbox's first call, stuck keys first."""
    if (keys := table.keyed.get(query.actor)) is None:
        for call in _of_named(table, query.actor, wall).calls:
            yield from ((call, message) for message in table.waiting_mail(query.actor))
        return
    running = (grant.key for held in keys.grants.held.values() for grant in held.values())
    in_line = (each.key for line in keys.rows.lines.values() for each in line)
    away = (each.key for each in islice(table.waits[query.actor], SEARCHED_MESSAGES + 1))
    seen: set[str] = set()
    for key in [query.key] if query.key else chain(keys.rows.stuck, running, in_line, away):
        if key not in seen and (head := keys.rows.find(key)) is not None:
            seen.add(key)
            call = _call_of(keys, head)
            yield from ((call, each.message) for each in keys.rows.messages(head))


def _call_of(keys: Keys, head: Head) -> OpenCall:
    grant = keys.grants.get(head.key)
    node = "" if grant is None else keys.grants.workers[grant.lock].node
    return OpenCall(head.key, head.since, head.waiting, node, head.error[:KEPT_TEXT], retry_time(head), needs_retry(head), head.is_away)


def _add_messages(table: ActorTable, name: str, page: OpenCalls) -> None:
    size = 0
    entries = 0
    for place, call in enumerate(page.calls):
        if size >= MESSAGE_BYTES:
            del page.calls[place:]
            page.has_more = True
            return
        party = Party(name, call.key)
        if (message := table.first_mail(party)) is not None:
            size += len(message.data or b"")
            entries += _add_message(table, party, call, message, ENTRIES - entries)


def _add_message(table: ActorTable, party: Party, call: OpenCall, message: Message, most_entries: int) -> int:
    """Describe the message of a call. Returns how many entries that has read."""
    place = Identity.of(message)[:2]
    row = journal_key(party.key, *place)
    call.message = id_of_message(message)
    call.label = label_in(message.headers)
    call.arguments = None if message.data is None else cut(message.data)
    call.draft = (table.histories[party.actor].drafts.get(row) or Draft())._replace(errors=(), restarts=())
    if (journal := table.journals.find(party, *place)) is None:
        call.steps = []
        call.cancel = "removed" if removed_at(message) else ""
        return 0
    if journal.count > most_entries:  # Each entry has raised `journal.count`, so that count is an upper bound for the number of entries.
        return 0
    if table.journals.is_cancel_pending(party, Identity.of(message)):
        call.cancel = "requested"
    if call.error:
        call.failed_step = failed_step(table, party, list(table.journals.entries(party.actor, row)), call.error)
    steps = list(outcomes_of(table, party, row, journal))
    shown = heapq.nlargest(MAX_STEPS, steps, key=lambda step: (not step.size and not step.failure, step.begun))
    call.steps = sorted(shown, key=lambda step: step.begun)
    call.unlisted_steps = len(steps) - len(shown)
    return len(steps)

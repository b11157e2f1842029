"""Reads how many asks wait for an actor, and how many have passed.

A sender whose asks time out repeats this read, and derives its limits from the differences. It reads no state and no message.
"""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.key_tables import Head
from coterie.state.durable.table import ActorTable
from coterie.state.durable.waiting_calls import WaitingCalls

QUERY: Final = "ask_queues"
MAX_KEYS: Final = 512  # One read can ask about at most this many keys.


class Queue(NamedTuple):
    """The asks in one mailbox, or in all mailboxes of a class."""

    waiting: int = 0
    # The number of asks that have left the mailbox. For one key, it counts all messages, and may restart from 0 once none waits.
    passed: int = 0
    works: bool = False  # This is false if the actor or key is paused, stuck or without a process, or if its call only waits.


class Queues(NamedTuple):
    # The queue of all asks to the actor. For a class with keys, it counts as empty unless some key with an unanswered ask waits for a
    # worker.
    whole: Queue
    keys: dict[str, Queue]
    # The number of keys that wait for a worker and have an ask in their mailbox.
    line: int = 0


_REQUEST: Final = msgspec.msgpack.Decoder(tuple[str, Annotated[list[str], msgspec.Meta(max_length=MAX_KEYS)]])
decode_queues: Final = msgspec.msgpack.Decoder(Queues | None).decode


def answer(table: ActorTable, data: bytes) -> Queues | None:
    """Return None for an unknown actor. Raises DecodeError."""
    name, wanted = _REQUEST.decode(data)
    if (actor := table.get(name)) is None:
        return None
    calls = WaitingCalls(table)
    has_waits = any(table.waits.values())
    if (keys := table.keyed.get(name)) is None:
        works = table.runs(actor) and not actor.paused_at and actor.retry is None and not (has_waits and calls.only_waits(Party(name, "")))
        return Queues(Queue(actor.asks_waiting, actor.asks_answered, works), {})
    works = bool(keys.grants.active) and not actor.paused_at
    heads = [keys.rows.find(key) or Head(key) for key in wanted if key]
    # The asks behind a call that only waits need no slot, so they are no backlog of the class.
    resting = {head.key: head.asks for head in heads if has_waits and calls.only_waits(Party(name, head.key))}
    backlog = max(0, actor.asks_waiting - sum(resting.values()))
    mailboxes = {head.key: Queue(head.asks, head.handled, works and not head.error and head.key not in resting) for head in heads}
    line = max(map(keys.rows.asks_in_line, {"", *(each.label for each in keys.rows.counters.side_lines.values())}))
    return Queues(Queue(backlog if line else 0, actor.asks_answered, works), mailboxes, line)

"""Reads the work that actors have left, for the helpers of tests. Pure code.

op              data                      answer
pending_work    []                        `PendingWork`
pending_timers  [actor, key, timer name]  [`PendingTimer`, …], earliest first. "" matches all
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import EventKind
from coterie.state.durable.messages import Identity
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import NEVER
from coterie.state.durable.waiting_calls import WaitingCalls
from coterie.state.positions import PREFIX

QUERIES: Final = ("pending_work", "pending_timers")
MAX_TIMERS: Final = 10_000  # An answer has at most this many timers plus one. The extra timer shows that the list is incomplete.


class StayingCall(NamedTuple):
    """A call with open waits in a process, which alone knows whether it works."""

    key: str
    holder: int  # The token of the lock with which its process runs the actor.
    turn: int  # The token of its turn.
    waits: frozenset[bytes]  # The ids of its asks and node waits that have no outcome.


class ActorWork(NamedTuple):
    messages: int  # The number of waiting messages, plus one if a timer is due. Records of topics don't count.
    is_starting: bool
    is_paused: bool
    is_held_up: bool  # This is true if all the actor's messages wait for a retry, an operator or another actor.
    has_topics: bool
    only_waits: bool = False  # This is true if all the actor's messages sleep, wait for signals, or are behind a call that does so.
    staying: tuple[StayingCall, ...] = ()  # With `only_waits`, these are the calls that have not left their processes.


class PendingWork(NamedTuple):
    actors: dict[str, ActorWork]
    unsent: int  # The number of rows in the outbox.
    sent: int  # The number of rows that have ever left the outbox.
    last_letter: int
    next_due: int = NEVER  # The earliest Unix time at which a timer, a wait or a pause is due, in milliseconds.


class PendingTimer(NamedTuple):
    due: int
    generation: int
    actor: str
    key: str
    name: str


decode_work: Final = msgspec.msgpack.Decoder(PendingWork).decode
decode_timers: Final = msgspec.msgpack.Decoder(list[PendingTimer]).decode


def answer(table: ActorTable, op: str, data: bytes, wall: float) -> PendingWork | list[PendingTimer]:
    """Raises msgspec.DecodeError."""
    if op == "pending_timers":
        return sorted(islice(_timers(table, *msgspec.msgpack.decode(data, type=tuple[str, str, str])), MAX_TIMERS + 1))
    actors = {name: _work_of(table, name, wall) for name in table}
    next_due = min((timers.next_due for timers in table.timers.values()), default=NEVER)
    return PendingWork(actors, len(table.outbox), table.sent, table.open_letters.last_id, next_due)


def _work_of(table: ActorTable, name: str, wall: float) -> ActorWork:
    actor = table[name]
    is_paused = bool(actor.paused_at)
    due = int(not is_paused and table.timers[name].next_due <= wall * 1000)
    asking = table.asks.waiters[name].keys
    if (keys := table.keyed.get(name)) is not None:
        is_calling = any(key not in asking for held in keys.grants.held.values() for key in held)
        has_line = any(line != keys.rows.counters.parked for line in keys.rows.lines)
        could_go_on = keys.rows.lines or keys.rows.stuck or due or table.task_steps.has_work(name)
        if keys.rows.mail and not could_go_on and all(_only_waits(table, Party(name, key)) for key in keys.grants):
            staying = tuple(_staying(table, Party(name, key), grant.lock) for key, grant in keys.grants.items())
            return ActorWork(0, False, is_paused, True, False, only_waits=True, staying=staying)
        return ActorWork(len(keys.rows.mail) + due, False, is_paused, is_paused or not (is_calling or has_line or due), False)
    has_given_up = actor.condition in ("failed", "stopped")
    expects_turn = not actor.token or table.holder(name) is not None
    is_starting = expects_turn and not (is_paused or has_given_up or table.runs(actor))
    is_held_up = is_paused or has_given_up or actor.retry is not None or bool(asking)
    if not due and _only_waits(table, Party(name, "")) and not table.task_steps.has_work(name):
        staying = (_staying(table, Party(name, ""), PREFIX + name),) if table.runs(actor) else ()
        return ActorWork(0, is_starting, is_paused, True, bool(actor.topics), only_waits=True, staying=staying)
    return ActorWork(actor.received - actor.handled + due, is_starting, is_paused, is_held_up, bool(actor.topics))


def _only_waits(table: ActorTable, party: Party) -> bool:
    """Return whether a call has stored only waits, and has no cancel to take."""
    first = table.first_mail(party)
    is_cancelled = first is not None and table.journals.is_cancel_pending(party, Identity.of(first))
    return not is_cancelled and WaitingCalls(table).only_waits(party)


def _staying(table: ActorTable, party: Party, lock: str) -> StayingCall:
    holder = table.locks.holder(lock)
    waits = {each.id for each in table.waits.of(party, tuple(EventKind))} | {each.id for each in table.asks.edges(party)}
    return StayingCall(party.key, 0 if holder is None else holder.token, table.token_of(party), frozenset(waits))


def _timers(table: ActorTable, actor: str, key: str, name: str) -> Iterator[PendingTimer]:
    for owner, timers in table.timers.items():
        if actor in ("", owner):
            for timer in timers.of(key) if key else timers.rows:
                if name in ("", timer.name):
                    yield PendingTimer(timer.due, timer.generation, owner, timer.key, timer.name)

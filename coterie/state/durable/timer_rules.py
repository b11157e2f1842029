"""Applies the commands that fire timers and end waits. Pure code.

`timers` has their rows, and `schedule` knows which are due.
"""

from __future__ import annotations

from coterie.proto.formats import FORMAT_12, FORMAT_15
from coterie.state.commands import Counted, Done, Refused, Result
from coterie.state.durable.commands import (
    FireTimers,
    FireWaits,
)
from coterie.state.durable.repairs import RingTimers
from coterie.state.durable.replies import ActorRecord, unknown_actor
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import Due, timer_key


def fire_timers(table: ActorTable, command: FireTimers, index: int) -> Result:
    table.schedule.release_timeouts()  # The disks refuse this command exactly when they refuse signals.
    for name, due in table.schedule.take_due(command.most):
        if not due.name:
            _end_wait(table, name, due)
            continue
        actor = table[name]
        if (mail := table.timers[name].fire(due, table.clock.milliseconds, table.next_seq(actor), _is_seeded(table, actor))) is not None:
            table.append(actor, due.key, mail)
    return Done(index)


def fire_waits(table: ActorTable, command: FireWaits, index: int) -> Result:
    if table.format >= FORMAT_15:
        table.schedule.hold_timeouts()
    for name, row in command.rows:
        due = table.timers[name].due.get(row) if name in table.timers else None
        if due is not None and not due.name and due.time <= table.clock.milliseconds:
            table.timers[name].unfile(due)
            _end_wait(table, name, due)
    return Done(index)


def _end_wait(table: ActorTable, name: str, due: Due) -> None:
    """Continue a node wait or a key's retry, whose `Due` has just been taken."""
    if due.wait:
        table.waits.fire(name, due)
    else:
        table.keyed[name].resume(due.key)
        table.stirred[name] = None


def _is_seeded(table: ActorTable, actor: ActorRecord) -> bool:
    """Return whether its ticks get an identity. A process of 0.7.0 can't take those."""
    if table.clock.format < FORMAT_12 or (actor.stored_at and not actor.keeps_outcomes):
        return False
    keys = table.keyed.get(actor.name)
    return keys is None or all(worker.keeps_outcomes for worker in keys.grants.workers.values())


def ring_timers(table: ActorTable, command: RingTimers, index: int) -> Result:
    if (actor := table.get(command.actor)) is None:
        return Refused(unknown_actor(command.actor))
    timers = table.timers[actor.name]
    count = 0
    for key, name in command.timers:
        if (timer := timers.rows.get(timer_key(key, name))) is not None and not timer.seq:
            count += table.append(actor, key, timers.ring(timer, table.next_seq(actor), _is_seeded(table, actor)))
    return Counted(count)

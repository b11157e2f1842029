"""Deletes an actor with all its rows, in steps of a bounded size. Pure code."""

from __future__ import annotations

from coterie.proto.formats import FORMAT_10, FORMAT_11, FORMAT_13
from coterie.state.commands import Counted, Done, PutKey, Refused, Result, Stepped
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import (
    DeleteActor,
)
from coterie.state.durable.keys import DELETE_STEP, Keys
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.table import DELETED, ActorTable
from coterie.state.positions import PREFIX
from coterie.state.table_kinds import Scope
from coterie.state.tables import text_key


def delete(table: ActorTable, command: DeleteActor, index: int) -> Result:
    name = command.actor
    if (actor := table.get(name)) is None:
        return Refused(unknown_actor(name))
    keys = table.keyed.get(name)
    if (holder := table.holder(name) or (next(iter(keys.grants.workers.values()), None) if keys is not None else None)) is not None:
        return Refused(f"a process on {holder.node!r} has the actor {name!r}; stop the processes that have it, and then delete it")
    # Signals go before their messages, because the next delete command may never come.
    if left := table.signals.drop_some(name, DELETE_STEP, command.step_bytes):
        return Counted(left)
    if keys is not None and (left := _drop_keys(table, keys)):
        return Counted(left)
    after_step = actor.mail_bytes - command.step_bytes
    while actor.handled < actor.received:
        if actor.mail_bytes < after_step:
            return Counted(actor.received - actor.handled)
        table.outputs.discard(table.mailboxes[actor.name].pop())
    table.timers[name].forget_failed(None, DELETE_STEP)
    if left := table.journals.drop_some(name) + table.open_letters.drop_some(name) + len(table.timers[name].failed):
        return Counted(left)
    if (unfinished := _drop_history(table, command)) is not None:
        return unfinished
    if table.format >= FORMAT_13 and (left := _drop_other_rows(table, name, command.step_bytes)):
        return Counted(left)
    table.states.remove(text_key(name))
    table.followed.note_change(name, "")
    table.timers.pop(name).clear("")
    table.asks.forget(Party(name, ""), lambda origin: True)
    # A key may have asked in the commit that removed its head, so the removal of the heads has missed that ask.
    if table.format >= FORMAT_11:
        for caller in [caller for caller in table.asks.open if caller.actor == name]:
            table.asks.forget(caller, lambda origin: True)
    del table.asks.answers[name], table.asks.kept[name], table.asks.waiters[name], table.journals[name], table.open_letters[name]
    del table.journals.changed[name]
    table.keyed.pop(name, None)
    table.stirred.pop(name, None)  # This command may have begun a format, which stirs every class with keys.
    del table.calls[name], table.histories[name], table.signals[name], table.waits[name], table.shown[name]
    table.uncounted.discard(name)
    table.unreviewed.discard(name)
    table.schedule.unreviewed.pop(name, None)
    table.unkept.pop(name, None)
    if table.format >= FORMAT_10:
        table.numbered = max(table.numbered, actor.received)
    del table[name], table.mailboxes[name]
    # The deleted actor's topic positions are marked instead of removed, because a node that still reads the topics for it would store
    # them again.
    table.maps.put(PutKey(PREFIX + name, DELETED, b"1"), index, limited=False)
    return Done(index)


def _drop_other_rows(table: ActorTable, name: str, most_bytes: int) -> int:
    """Remove some rows that no other step of `delete` covers, and count the rest."""
    digest = text_key(name)
    of_last_step = (table.timers[name].rows, table.timers[name].due, table.asks.answers[name], table.asks.kept[name])
    owned = (rows for rows in table.tables.with_rows(Scope.ACTOR) if rows.kind.actor_in(rows.prefix) == digest)
    tables = [rows for rows in owned if rows not in of_last_step]
    count = 0
    size = 0
    for rows in tables:
        while rows.count_readable() and count < DELETE_STEP and size <= most_bytes:
            size += rows.remove_first()
            count += 1
    return sum(rows.count_readable() for rows in tables)


def _drop_keys(table: ActorTable, keys: Keys) -> int:
    """Remove some keys of a class that is being deleted, and count the rest."""
    left = keys.drop_some()
    if keys.rows.user.retired:  # The next delete command may never come, so a review must sweep the deleted rows.
        table.unreviewed.add(keys.record.name)
    return left


def _drop_history(table: ActorTable, command: DeleteActor) -> Result | None:
    """Remove rows of a deleted actor's history. Returns None if the deletion goes on."""
    history = table.histories[command.actor]
    if not command.history:
        left = history.drop_some(DELETE_STEP)
        return Counted(left) if left else None
    # Damage may have taken rows from one replica's history. So the command says whether the actor ends, and their number doesn't.
    left = history.drop_rows(DELETE_STEP)
    if command.history == "some":
        return Counted(left) if left else Stepped({})
    while left:
        left = history.drop_rows(DELETE_STEP)
    return None

"""Stores the checkpoints of named actors. Pure code.

Only the process with the turn may store one, and only on top of the current state.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.proto.formats import FORMAT_11, FORMAT_13, FORMAT_14, FORMAT_15
from coterie.state import positions
from coterie.state.commands import Done, MovePositions, Refused, Result, Taken
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import (
    Checkpoint,
)
from coterie.state.durable.messages import (
    NEEDS_ADOPTION,
    NEEDS_STRICT,
    Identity,
)
from coterie.state.durable.outputs import are_valid
from coterie.state.durable.replies import ActorRecord, EndedInstance
from coterie.state.durable.table import ActorTable
from coterie.state.durable.tombstones import RAN_REMOVED, has_run_removed, removed_at
from coterie.state.positions import PREFIX


def checkpoint(table: ActorTable, command: Checkpoint, index: int) -> Result:
    if (actor := table.get(command.actor)) is None or actor.name in table.keyed:
        return Taken()
    # A repeat of the latest checkpoint gets the same answer, and changes nothing.
    if actor.token and (command.token, command.follows) == (actor.token, actor.follows):
        return Done(actor.revision)
    if not _may_store(table, actor, command):
        return Taken()
    if command.handled > actor.received or not are_valid([command], command.letters):
        return Refused("the checkpoint has an unknown message or an invalid output")
    if command.reads < FORMAT_15 <= actor.reads and _must_pass_on(table, actor, table.journals.is_adopted):
        return Refused(NEEDS_ADOPTION)
    if command.reads < FORMAT_14 <= actor.reads and _must_pass_on(table, actor, table.journals.is_strict):
        return Refused(NEEDS_STRICT)
    if actor.reads and not command.reads and _must_pass_on(table, actor, table.journals.has_marks):
        return Refused("its message has stored failures, which need version 0.10.0; upgrade this process")
    has_cancels = actor.last_cancelled > actor.handled
    if has_cancels and _has_run_removed(table, actor, command):
        return Refused(RAN_REMOVED)
    changes_pause = command.retry != actor.retry
    ends_calls = command.handled > actor.handled or bool(command.positions) or command.token != actor.token
    positions.move(table.maps, table.locks, MovePositions(PREFIX + actor.name, command.token, command.positions), index)
    _note(table, actor, command, index)
    if command.state is not None:
        table.store(actor, command.state)
    if command.notes is not None and command.notes.shown is not None and table.format >= FORMAT_15:
        table.shown[actor.name].put("", command.notes.shown)
    table.receipts.counters.budget = command.reply_bytes
    # A checkpoint may expire more tickets than it has handled messages, so old tickets go faster than new tickets come.
    table.receipts.note_commit(16 + 2 * max(0, command.handled - actor.handled))
    recorded = actor.recorded
    table.end_mail(actor, command, command.handled - actor.handled, command.letters, command.keeps_outcomes)
    table.histories.trim(actor, recorded)
    for change in command.timers:
        table.change_timer(actor, "", change, len(table.timers[actor.name].rows) < command.most_timers, command.letters)
    if ends_calls:
        table.forget_asks(Party(actor.name, ""), actor.handled, command.positions)
    table.change_asks(Party(actor.name, ""), command, command.letters)
    if has_cancels and changes_pause:
        _spare_pause(table, actor)
    return Done(index)


def _must_pass_on(table: ActorTable, actor: ActorRecord, would_misread: Callable[[Party, str, int], bool]) -> bool:
    """Return whether an older standby must leave its new turn to the next process."""
    holder = table.holder(actor.name)
    # A process of 0.9.0 can't read marks, so it is refused, and asks for the lock again behind the other processes. If its request is
    # newer than the last checkpoint (`revision`), we assume that it has been refused before. It then keeps the turn, or old processes
    # would pass the turn around for ever.
    is_first_try = holder is not None and holder.revision < actor.revision
    return is_first_try and any(would_misread(Party(actor.name, ""), *each) for each in actor.begun)


def _has_run_removed(table: ActorTable, actor: ActorRecord, command: Checkpoint) -> bool:
    mailbox = (waiting.message for _, waiting in table.mailboxes[actor.name].after(0))
    return has_run_removed(command, command.handled - actor.handled, mailbox, 0 if command.reads else command.token)


def _spare_pause(table: ActorTable, actor: ActorRecord) -> None:
    """End a new pause if the attempt before it has missed the cancel of its message."""
    party = Party(actor.name, "")
    first = table.first_mail(party)
    if first is None or actor.retry is None or actor.retry[:2] != ("", first.seq):
        return
    # A process of 0.9.0 would keep retrying the cancelled message that it has fetched, so we end its turn.
    if removed_at(first) and not actor.reads:
        table.fence(actor)
    elif removed_at(first) or (actor.spares_pause and table.journals.is_cancel_pending(party, Identity.of(first))):
        actor.retry_at = 0.0
        table.notify(actor)
    actor.spares_pause = False  # A cancel ends only one pause, so a method that keeps failing pauses again.


def _may_store(table: ActorTable, actor: ActorRecord, command: Checkpoint) -> bool:
    """Return whether the sender has the turn, and has built on the current state."""
    # A process can stall, lose its turn, and send its checkpoint when the next holder has begun the same messages. The token
    # refuses that checkpoint, even if the next holder has stored nothing yet. But the token alone is not enough. An operator may
    # replace the state of a paused actor that keeps its turn, and a checkpoint that builds on the old state would undo that. So the
    # checkpoint must also name the revision that it follows.
    holder = table.holder(actor.name)
    return holder is not None and holder.token == command.token and command.follows == actor.revision and not actor.lost


def _note(table: ActorTable, actor: ActorRecord, command: Checkpoint, index: int) -> None:
    holder = table.holder(actor.name)
    actor.node = holder.node if holder is not None else ""
    moved = command.handled > actor.handled or bool(command.positions)
    # A call that has got as far as a wait has survived its process, and may see many deploys before it ends.
    waits = command.notes is not None and command.notes.waiting is not None and table.format >= FORMAT_14
    actor.fruitless = 0 if moved or waits else actor.fruitless + (command.token != actor.token)
    actor.attempt = command.attempt
    if command.notes is not None and command.notes.rests:
        actor.rests = command.notes.rests
    if moved:
        actor.skips_before = 0
    if table.format >= FORMAT_11:  # Snapshots before format 11 lack the field `letters`.
        actor.letters = command.letters
    actor.needs_state = command.needs_state
    actor.keeps_outcomes = command.keeps_outcomes
    actor.timeout = command.timeout
    actor.reads = command.reads
    actor.finish = command.finish
    actor.keep = command.keep
    if command.reads:  # A process of 0.9.0 doesn't send these options, so its checkpoint must not reset them.
        actor.history = command.history
        actor.history_budget = command.history_budget
        actor.lacks_space = command.lacks_space
    if command.retry != actor.retry:  # A new turn sends the same `retry` again, and that must not prolong the pause.
        # The process has survived the attempt, and may pass the turn on. So the message is not suspected of killing processes.
        if table.format >= FORMAT_13 and command.finish:
            actor.fruitless = 0
        actor.retry = command.retry
        actor.retry_at = table.time + command.retry.pause / 1000 if command.retry else 0.0
    actor.revision = index
    actor.token = command.token
    actor.follows = command.follows
    actor.stored_at = table.time
    actor.topics = command.topics
    actor.condition = command.condition
    actor.missed = min(actor.missed + command.missed, 1 << 62)
    actor.refused_on = ""
    if command.gap:
        actor.gap = command.gap
        actor.gap_at = table.time
    if command.error:
        actor.error = command.error
        actor.error_at = table.time
    if command.condition in ("failed", "stopped"):
        actor.gave_up = EndedInstance(command.condition, actor.node, table.time, actor.error)

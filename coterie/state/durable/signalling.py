"""The rule for `SignalMessage`. Pure code. `signals` keeps the values."""

from __future__ import annotations

from coterie.proto.formats import FORMAT_15
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.commands import Refused, Result, Stepped
from coterie.state.durable import cancels
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.messages import Identity, Waiting
from coterie.state.durable.repairs import SignalMessage, SignalOutcome
from coterie.state.durable.table import ActorTable
from coterie.state.durable.tombstones import removed_at


def signal_message(table: ActorTable, command: SignalMessage, index: int) -> Result:
    if bool(command.ticket) == bool(command.message):
        return Refused("a signal needs either a message_id, or the id of a waiting message; give exactly one")
    if not command.name or command.data.strip() in (b"", b"null"):
        return Refused("a signal needs a name and a value, since wait_for returns None after its timeout; send a value such as True")
    if refusal := table.refusal_for(command.actor, {KEY_HEADER: command.key}):
        return Refused(refusal)
    if table[command.actor].stored_at and not table[command.actor].finish:
        return Refused(
            f"the actor {command.actor!r} has last run in a process before 0.12.0, whose class can't wait for signals; upgrade it"
        )
    party = Party(command.actor, command.key)
    waits = bool(command.ticket) and table.receipts.waits(command.ticket)
    # From format 15 on, the search also finds a requeued message, whose ticket no longer waits.
    found = cancels.find_message(table, party, command) if waits or command.message or table.format >= FORMAT_15 else None
    if isinstance(found, int):
        return Stepped({}, found)
    if found is None:  # If a ticket still waits, its message has ended, and its reply is in the outbox.
        has_ended = waits or (bool(command.ticket) and table.receipts.is_taken(command.ticket, table[command.actor]))
        return _answer(SignalOutcome.TOO_LATE if has_ended else SignalOutcome.UNKNOWN)
    return _store_signal(table, party, found[1], command)


def _store_signal(table: ActorTable, party: Party, waiting: Waiting, command: SignalMessage) -> Result:
    if removed_at(waiting.message):
        return _answer(SignalOutcome.TOO_LATE)
    identity = Identity.of(waiting.message)
    row = journal_key(party.key, identity.topic, identity.seq)
    before = table.signals.first(party.actor, row, command.name)
    add = table.signals.add if table.format >= FORMAT_15 else table.signals.add_before_15
    outcome = add(party, identity.topic, identity.seq, command, table.clock.milliseconds)
    if not isinstance(outcome, SignalOutcome):
        return Refused(outcome)
    if before is not None and before.fate == "unfit":
        table.waits.replace_unfit(party, row, command.name)
    table.waits.take_signal(party, identity, command.name)
    return _answer(outcome)


def _answer(outcome: SignalOutcome) -> Stepped:
    return Stepped({}, text=outcome.value)

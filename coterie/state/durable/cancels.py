"""The rule for `CancelMessage`, and the news of it for a turn. Pure code.

A message without a journal has begun nothing, and becomes a tombstone. For any other, the journal takes the request.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from operator import attrgetter
from typing import Final

from coterie.proto.formats import FORMAT_13, FORMAT_15
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.commands import Refused, Result, Stepped
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import Run
from coterie.state.durable.keys import GRANT_MESSAGES
from coterie.state.durable.letter_signals import ticket_in
from coterie.state.durable.mailbox import PAGE_BYTES, PAGE_MESSAGES
from coterie.state.durable.messages import Identity, Message, Waiting, final_error, size_of
from coterie.state.durable.repairs import CancelMessage, CancelOutcome, Cancels, SignalMessage, id_of_message
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.table import ActorTable
from coterie.state.durable.tombstones import removed_at, tombstone_for

_TEXT: Final = "the message was cancelled before it had begun a step or an ask"
REMOVAL: Final = final_error("CallCancelled", _TEXT)
_UPGRADE: Final = "nothing was cancelled: upgrade its processes to 0.10.0, and cancel again"


def cancel_message(table: ActorTable, command: CancelMessage, index: int) -> Result:
    if bool(command.ticket) == bool(command.message):
        return Refused("a cancel needs either a message_id, or the id of a waiting message; give exactly one")
    if refusal := table.refusal_for(command.actor, {KEY_HEADER: command.key}) or _why_unable(table, table[command.actor]):
        return Refused(refusal)
    has_ended = bool(command.ticket) and not table.receipts.waits(command.ticket)
    if has_ended and table.format < FORMAT_15:  # From format 15 on, the search also finds a requeued message.
        return _answer(_outcome_of_ended(table, table[command.actor], command.ticket))
    party = Party(command.actor, command.key)
    found = find_message(table, party, command)
    if isinstance(found, int):
        return Stepped({}, found)
    if found is None and has_ended:
        return _answer(_outcome_of_ended(table, table[command.actor], command.ticket))
    # If a ticket still waits but its message is not in the mailbox, the message has ended, and its reply is in the outbox.
    if found is None:
        return _answer(CancelOutcome.TOO_LATE if command.ticket else CancelOutcome.UNKNOWN)
    return _cancel(table, party, *found)


def find_message(table: ActorTable, party: Party, command: CancelMessage | SignalMessage) -> tuple[int, Waiting] | int | None:
    """Return a message with its position, or the position after which to search on."""
    size = 0
    # If a later message has taken the id of a requeued one, the id names that later message while it waits.
    ticket_of = attrgetter("ticket") if command.ticket and table.receipts.waits(command.ticket) else ticket_in
    for seen, (position, waiting) in enumerate(mailbox_of(table, party, command.after), 1):
        if ticket_of(waiting) == command.ticket if command.ticket else id_of_message(waiting.message) == command.message:
            return position, waiting
        size += size_of(waiting.message)
        if seen == command.most or size >= PAGE_BYTES:
            return position
    return None


def _answer(outcome: CancelOutcome) -> Stepped:
    return Stepped({}, text=outcome.value)


def _why_unable(table: ActorTable, actor: ActorRecord) -> str:
    if not actor.stored_at:  # No process has reported the class's options yet, and no message has begun, so a cancel is allowed.
        return ""
    workers = table.keyed[actor.name].grants.workers.values() if actor.name in table.keyed else ()
    if max((worker.reads for worker in workers), default=actor.reads) < FORMAT_13:
        return f"the actor {actor.name!r} has last run in a process of 0.9.0 or earlier; {_UPGRADE}"
    if not actor.finish:
        return f"the actor {actor.name!r} has last run in a process before 0.12.0, whose class can't cancel messages; upgrade it, or use `coterie actors skip`"
    return ""


def _outcome_of_ended(table: ActorTable, actor: ActorRecord, ticket: bytes) -> CancelOutcome:
    if not table.receipts.is_taken(ticket, actor):
        return CancelOutcome.UNKNOWN
    reply = table.receipts.reply(ticket)
    return CancelOutcome.REMOVED if reply is not None and reply.headers == REMOVAL.headers else CancelOutcome.TOO_LATE


def mailbox_of(table: ActorTable, party: Party, after: int = 0) -> Iterator[tuple[int, Waiting]]:
    """Yield the position and the row of each message after the position `after`."""
    if not party.key:
        return table.mailboxes[party.actor].after(after)
    rows = table.keyed[party.actor].rows
    head = rows.find(party.key)
    return iter(()) if head is None else rows.mail_after(head, after)


def _cancel(table: ActorTable, party: Party, position: int, waiting: Waiting) -> Result:
    message = waiting.message
    if removed_at(message):
        return _answer(CancelOutcome.REMOVED)
    identity = Identity.of(message)
    if table.journals.find(party, identity.topic, identity.seq) is None:
        _remove(table, party, position, waiting)
        _alert_turn(table, party, position)
        return _answer(CancelOutcome.REMOVED)
    if _runs_in_older_worker(table, party):
        return Refused(f"this key of the actor {party.actor!r} runs in a process of 0.9.0 or earlier; {_UPGRADE}")
    if not table.journals.request_cancel(party, identity):
        return _answer(CancelOutcome.TOO_LATE)
    # Once the cancel has taken effect, a repeat must not end the pauses between retries of the cleanup, such as a refund.
    if table.journals.is_cancel_pending(party, identity):
        _alert_turn(table, party, position)
    return _answer(CancelOutcome.REQUESTED)


def _runs_in_older_worker(table: ActorTable, party: Party) -> bool:
    if not party.key:
        return False
    grants = table.keyed[party.actor].grants
    return party.key in grants and grants.workers[grants[party.key].lock].reads < FORMAT_13


def _remove(table: ActorTable, party: Party, position: int, waiting: Waiting) -> None:
    actor = table[party.actor]
    tombstone = tombstone_for(waiting.message, table.clock.revision)
    if party.key:
        rows = table.keyed[actor.name].rows
        head = rows.head(party.key)
        rows.replace_mail(head, position, tombstone)
        rows.save(head)
    else:
        table.mailboxes[actor.name].replace(tombstone)
    table.histories.end_message(party, waiting.message, Run("cancelled", *Identity.of(waiting.message)[:2], error=_TEXT, rows=0))
    table.outputs.answer_at_once(actor, waiting, REMOVAL)


def _alert_turn(table: ActorTable, party: Party, position: int) -> None:
    """End the pause of a cancelled message, and notify the process that may have it."""
    actor = table[party.actor]
    if not party.key:
        actor.last_cancelled = max(actor.last_cancelled, position)
        if actor.retry is not None and actor.retry[:2] == ("", position):
            actor.retry_at = 0.0
        actor.spares_pause = True
        table.notify(actor)
        return
    keys = table.keyed[actor.name]
    head = keys.rows.head(party.key)
    if (grant := keys.grants.get(party.key)) is not None:
        grant.cancelled_at = table.clock.revision
        table.notify(actor)
    elif position == head.handled + 1 and keys.retry(head):
        table.stirred[actor.name] = None


# -- the read `orders` --------------------------------------------------------------------------------------------------------------


def cancels_for(table: ActorTable, name: str, lock: str, after: int) -> list[Cancels]:
    """Return the cancels for a process that has followed the orders up to `after`."""
    actor = table[name]
    if (keys := table.keyed.get(name)) is not None:
        grants = [grant for grant in keys.grants.held.get(lock, {}).values() if grant.cancelled_at > after]
        return [_cancels_in(table, Party(name, grant.key), grant.number, GRANT_MESSAGES) for grant in grants]
    # We look at two pages, because the process fetches the next page before the previous page is stored.
    count = min(actor.last_cancelled - actor.handled, 2 * PAGE_MESSAGES)
    return [_cancels_in(table, Party(name, ""), 0, count)] if count > 0 else []


def _cancels_in(table: ActorTable, party: Party, grant: int, count: int) -> Cancels:
    messages: list[Message] = []
    size = 0
    for _, waiting in islice(mailbox_of(table, party), count):
        messages.append(waiting.message)
        size += size_of(waiting.message)
        if size >= 2 * PAGE_BYTES:
            break
    # Only the first message is checked for a request to cancel it. Such a request concerns a message with a journal, and that message runs
    # only when it is the first in the stored mailbox.
    requested = [each[:2] for each in map(Identity.of, messages[:1]) if table.journals.may_get_cancel(party, each)]
    return Cancels(party.key, grant, [each.seq for each in messages if removed_at(each)], requested)

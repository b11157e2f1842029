"""Lets a dead letter keep the signals and the id of its message. Pure code.

From format 15 on, signals last while their message waits, has a journal, or has an open letter.
The ticket of a failed message is settled, and a later message may take it. So a requeued message only carries a copy in a header.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from coterie.proto.dead_letter import FIRST_TICKET, FOR_HANDLER
from coterie.proto.record_batch import IDENTITY_HEADER
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.letters import Letter
from coterie.state.durable.messages import ID_TIME, MAILBOX, Identity, Output, Waiting, seq_of
from coterie.state.durable.signals import Signals


def ticket_in(waiting: Waiting) -> bytes:
    """Return the ticket by which a signal or a cancel finds a message, if it has one."""
    try:
        return waiting.ticket or bytes.fromhex((waiting.message.headers or {}).get(FIRST_TICKET, ""))
    except ValueError:
        return b""


def with_ids(
    party: Party, outputs: Sequence[Output], failed: Mapping[int, int], handled: Sequence[Waiting], signals: Signals
) -> list[Output]:
    """Return the outputs, in which each letter leads to its id and its signals."""
    named = list(outputs)
    for waiting in handled if failed else ():
        if (place := failed.get(seq_of(waiting.message))) is None:
            continue
        headers = dict(named[place].headers or {})
        has_id = waiting.keep > ID_TIME or not waiting.ticket
        if has_id and (ticket := ticket_in(waiting)):
            headers[FIRST_TICKET] = ticket.hex()
        identity = Identity.of(waiting.message)
        if signals.of(party.actor, journal_key(party.key, identity.topic, identity.seq)):
            headers.setdefault(IDENTITY_HEADER, str(identity))
        named[place] = named[place]._replace(headers=headers)
    return named


def rows_of(letters: Iterable[Letter]) -> set[bytes]:
    """Return the `journal_key` of each letter whose actor has failed on its own mail."""
    own = (each for each in letters if each.topic == MAILBOX + each.actor and each.headers.get(FOR_HANDLER) == each.actor)
    return {journal_key(each.key, identity.topic, identity.seq) for each in own if (identity := each.identity) is not None}

"""The tables of journals, and the values in them. `journals` has their rules."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import MarkKind, Recorded, mark_of
from coterie.state.durable.messages import Identity
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Table, number_key, pack, text_key


class Failure(NamedTuple):
    """The message of an ask has had no effect of its own, so it could run again."""

    ticket: bytes = b""  # The ticket of the message's latest run, or empty if the message was never sent.
    identity: Identity | None = None  # The identity under which the message runs again, or None if it would run as a new message.


class Entry(msgspec.Struct, array_like=True):
    """An ask, a step, or from format 13 on a mark.

    A mark has its `MarkKind` as `meaning`, and the id of its ask or step as `digest`. Otherwise it is stored like a step.
    From format 14 on, a node wait has its `EventKind` as `meaning`, and its due time as `digest`.
    From format 15 on, a step has the digests of its inputs as `digest`.
    `begun`, `arrived` and `got` are values of `Journal.count`, or else 0.
    """

    id: bytes
    digest: bytes = b""
    meaning: bytes = b""  # A second digest by which a later attempt recognizes the ask. It is empty if a process of 0.7.0 has asked.
    callee: Party | None = None  # The actor that was asked. It is None for a step, and for an answer from format 10.
    label: str = ""  # The method or class of the ask's message, or the name of the step.
    begun: int = 0
    arrived: int = 0  # The value of `Journal.count` when the outcome was stored.
    # The value of `Journal.count` when the call received the outcome. A crash can lose this value, but only if the call has stored no later
    # ask or step.
    got: int = 0
    size: int = 0  # The size of the outcome in bytes, or 0 if there is no outcome yet.
    round: int = 0  # The value of `Journal.round` when the call last made this ask.
    is_final: bool = False  # This is true once the call has begun another ask or step after this entry's error or timeout.
    failure: Failure | None = None
    since: float = 0.0  # The Unix time at which the ask or step last began, in seconds.
    took: float = 0.0  # The number of seconds from `since` until the outcome was stored.


class Journal(msgspec.Struct, array_like=True):
    """A journal, which its waiting message, dead letter or `holders` keep alive."""

    topic: str
    seq: int
    count: int = 0
    round: int = 0  # The number of times that the message has failed for good, or has failed under endless retries.
    waits: bool = True  # This is true while the journal's message waits in a mailbox or a topic.
    # The Unix time in milliseconds at which the message's dead letter was dismissed, or 0 if it has no dismissed letter.
    letter_at: int = 0
    # Each item names an entry in a caller's journal that has this message's error. Such a caller could run the message again.
    holders: list[bytes] = []
    is_new: bool = False  # This is true if a process of 0.8.0 or later has written to the journal.
    has_steps: bool = False
    # The key that got the message, or "" for a named actor. It is None if the journal has only answers from format 10, and no open ask.
    key: str | None = None

    def may_retry(self, entry: Entry) -> bool:
        """Return whether an error no longer counts, since the message was requeued."""
        # A requeue should give a failed ask another attempt, but only if the call has not acted on the error. Suppose that a payment
        # fails, the call catches the error and releases the goods in a further step, and then it fails too. If the requeue ran the
        # payment again, the customer would pay for goods that are gone. So an error is final once another ask or step has followed it.
        return entry.failure is not None and entry.size > 0 and not entry.is_final and entry.round < self.round


# This table holds an actor's journals, each under its `journal_key`.
JOURNALS: Final = Kind[Journal](b"U", pack, msgspec.msgpack.Decoder(Journal).decode, scope=Scope.ACTOR, salvage=REBUILT)
# This table holds the entries of an actor's journals, each under the `journal_key` plus the entry's id.
ENTRIES: Final = Kind[Entry](b"V", pack, msgspec.msgpack.Decoder(Entry).decode, scope=Scope.ACTOR, salvage=REBUILT)
# This table lists the journals of dismissed letters, oldest first. It maps `letter_at` plus the `journal_key` to the `journal_key`.
LETTERS: Final = Kind[bytes](b"W", scope=Scope.ACTOR, salvage=REBUILT)
# This table lists the journals that no caller holds any longer, until `sweep` frees them. A row has the actor and the `journal_key`.
ORPHANS: Final = Kind[tuple[str, bytes]](b"Y", scope=Scope.ALL_ACTORS, salvage=REBUILT)


class JournalRows(NamedTuple):
    """The tables of one actor."""

    journals: Table[Journal]
    entries: Table[Entry]
    letters: Table[bytes]


@lru_cache(1024)  # One step needs its row several times.
def journal_key(key: str, topic: str, seq: int) -> bytes:
    return text_key(key) + text_key(topic) + number_key(seq)


def is_failure(entry: Entry) -> bool:
    return entry.is_final or (entry.size > 0 and mark_of(entry) is not None)


def as_read(journal: Journal, entry: Entry) -> Recorded:
    """Return an entry as the next attempt reads it."""
    callee = entry.callee or Party("", "")
    kind = text_key(*callee, entry.label) if callee.actor else b""
    digest = b"" if mark_of(entry) is MarkKind.PATH else entry.digest  # `JournalPage.path` has the content of such an entry.
    recorded = Recorded(entry.id, digest, entry.meaning, kind, callee.actor, entry.label, is_final=entry.is_final)
    if entry.failure is not None and journal.may_retry(entry):
        return recorded._replace(had_no_effect=entry.failure.identity is None or not entry.failure.identity.is_kept)
    order = entry.got or (journal.count + entry.arrived if entry.arrived else 0)
    had_no_effect = not entry.size and entry.callee is None
    return recorded._replace(
        size=entry.size, order=order, took=entry.took if entry.got or had_no_effect else math.inf, had_no_effect=had_no_effect
    )

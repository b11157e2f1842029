"""Compares open waits and signals with the rows to which they belong.

It keeps the messages of at most one mailbox and the letters of one actor, and each comparison stays within one transaction.
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from typing import Any, Final

from coterie.node.maintenance.findings import Reporter
from coterie.node.maintenance.stored_rows import NoVerdict, StoredRows
from coterie.state.durable.journal_entries import ENTRIES, JOURNALS, journal_key
from coterie.state.durable.journal_values import TIMED_WAITS, EventKind, kind_of_wait
from coterie.state.durable.key_tables import HEADS, MAIL, Head
from coterie.state.durable.letter_signals import rows_of
from coterie.state.durable.letters import OPEN_LETTERS
from coterie.state.durable.mailbox import NAMED_MAIL
from coterie.state.durable.messages import Identity
from coterie.state.durable.node_waits import OPEN_WAITS, OpenWait, due_of
from coterie.state.durable.signals import SIGNALS, Signal
from coterie.state.durable.timers import DUE, Due
from coterie.state.table_kinds import Kind
from coterie.state.tables import text_key

CHECKED: Final = frozenset((HEADS, DUE, OPEN_WAITS, SIGNALS))


class WaitCheck:
    """`actor` is always the digest of a name. `references` reports the missing rows.

    Args:
        callers: Has the digests of the actor and of the key for each caller with an open ask.
    """

    def __init__(self, rows: StoredRows, report: Reporter, callers: Container[bytes]) -> None:
        self._rows = rows
        self._report = report
        self._callers = callers
        self._party = b""  # These are the digests of the latest signal's actor and key.
        self._messages: set[tuple[str, int]] = set()  # This set holds the topic and the `seq` of each message in the mailbox of `_party`.
        self._lettered: set[bytes] = set()  # Each item has an actor and the `journal_key` of one of its open letters.

    def check_row(self, kind: Kind[Any], key: bytes, row: Any) -> None:
        """Check a decoded row of one of the tables in `CHECKED`."""
        actor = kind.actor_in(key)
        with suppress(NoVerdict):
            if kind is HEADS:
                self._check_head(actor, row)
            elif kind is DUE:
                self._check_due(actor, row)
            elif key[kind.prefix_bytes :] != row.row:
                self._damage("an open wait or a signal is stored under the key of another one")
            elif kind is OPEN_WAITS:
                self._check_wait(actor, row)
            else:
                self._check_signal(actor, row)

    def _damage(self, text: str) -> None:
        self._report.damage("reference", text)

    def _check_head(self, actor: bytes, head: Head) -> None:
        if not head.is_away:
            return
        party = actor + text_key(head.key)
        if head.place or not head.waiting:
            self._damage("a key whose call has left its process is in a line, or has no message")
        elif not (head.retry_at or party in self._callers or any(self._rows.scan(OPEN_WAITS, party))):
            self._damage("a call has left its process, but has no open wait or ask that would wake it")

    def _check_due(self, actor: bytes, due: Due) -> None:
        if due.wait and (wait := self._rows.get(OPEN_WAITS, actor + due.wait)) is not None and wait.filed != due:
            self._damage("an open wait is filed under a time at which it is not due")

    def _check_wait(self, actor: bytes, wait: OpenWait) -> None:
        row = actor + journal_key(wait.key, wait.topic, wait.seq)
        if (entry := self._rows.get(ENTRIES, row + wait.id)) is not None:
            has_other_time = wait.kind in TIMED_WAITS and due_of(entry) != wait.due
            if entry.size or has_other_time or (kind_of_wait(entry) or EventKind.STEP, entry.label) != (wait.kind, wait.name):
                self._damage("an open wait contradicts its entry in the journal")
        journal = self._rows.get(JOURNALS, row)
        # The run of a step's task may outlast its message.
        if journal is not None and not ((journal.waits or wait.kind is EventKind.STEP) and journal.key == wait.key):
            self._damage("an open wait belongs to a message that no longer waits")

    def _check_signal(self, actor: bytes, signal: Signal) -> None:
        if (party := actor + text_key(signal.key)) != self._party:
            mailbox = self._rows.scan(MAIL, party) if signal.key else self._rows.scan(NAMED_MAIL, actor)
            self._messages = {Identity.of(each.message)[:2] for _, each in mailbox}
            self._party = party
        row = journal_key(signal.key, signal.topic, signal.seq)
        if (signal.topic, signal.seq) in self._messages or actor + row in self._lettered:
            return
        if (journal := self._rows.get(JOURNALS, actor + row)) is not None and not journal.waits:
            return
        self._lettered = {actor + each for each in rows_of(letter for _, letter in self._rows.scan(OPEN_LETTERS, actor))}
        if actor + row not in self._lettered:
            self._damage("a signal belongs to no waiting message")

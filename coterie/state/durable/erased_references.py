"""The rule that finds an erased key in the data of other actors. Pure code.

It removes the key where only operators would read it. It counts the rows that a message or a caller may still need.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from coterie.proto.dead_letter import PREFIX as LETTER
from coterie.proto.record_batch import CALLER_HEADER
from coterie.state.commands import Refused, Result, Stepped
from coterie.state.durable.asks import ANSWERS, KEPT, Answer, Party
from coterie.state.durable.history import call_id, caller_in
from coterie.state.durable.history_tables import DRAFTS, RECORDS, SUSPECTS, Draft, Record, Sender, draft_without_quotes
from coterie.state.durable.journal_entries import ENTRIES, Entry
from coterie.state.durable.key_tables import MAIL, STUCK
from coterie.state.durable.letters import OPEN_LETTERS, Letter
from coterie.state.durable.mailbox import NAMED_MAIL, PAGE_BYTES
from coterie.state.durable.messages import ERROR_DETAILS, MAILBOX, Output, Waiting, key_in
from coterie.state.durable.outputs import OUTBOX, Outgoing
from coterie.state.durable.receipts import PLAIN, REPLIES, owner_of
from coterie.state.durable.repairs import EraseMentions
from coterie.state.durable.row_imports import misaddressed
from coterie.state.durable.table import ActorTable
from coterie.state.table_kinds import Kind, Scope
from coterie.state.tables import Table, text_key

ERASED: Final = "an operator has erased the key that this error was about"


def quotes(text: str, key: str) -> bool:
    """Return whether a text contains a key as a whole word."""
    forms = (form for form in (key, ascii(key)[1:-1]) if form in text)
    return any(re.search(rf"(?<![0-9A-Za-z]){re.escape(form)}(?![0-9A-Za-z])", text) for form in forms)


def erase_mentions(table: ActorTable, command: EraseMentions, index: int) -> Result:
    if refusal := misaddressed(table, command.actor, command.key):
        return Refused(refusal)
    search = _Search(table, Party(command.actor, command.key))
    for actor in table.values():
        if actor.gave_up is not None and search.quotes(actor.gave_up.error):
            actor.gave_up = actor.gave_up._replace(error=ERASED)
    page = []
    size = 0
    after = None
    for place, rows, row, value in _rows_after(table, bytes.fromhex(command.after)):
        page.append((_VISITS[place[0]][1], rows, row, value))
        size += len(rows.kind.encode(value))
        if len(page) == command.most or size >= PAGE_BYTES:
            after = place.hex()
            break
    for visit, rows, row, value in page:
        visit(search, rows, row, value)
    return Stepped(dict(search.remaining), after)


def _rows_after(table: ActorTable, after: bytes) -> Iterator[tuple[bytes, Table[Any], bytes, Any]]:
    """Yield the place in the search, the table, the key and the value of each row."""
    used = list(table.tables.with_rows(Scope.ACTOR, Scope.ALL_ACTORS))
    tables = {bytes([stage]) + each.prefix: each for stage, (kind, _) in enumerate(_VISITS) for each in used if each.kind is kind}
    for start in sorted(tables):
        if start >= after[: len(start)]:
            low = after[len(start) :] + b"\0" if after.startswith(start) else b""
            for row, value in tables[start].items(low):
                yield start + row, tables[start], row, value


class _Search:
    """One step of the search. Each method for a table takes one of its rows."""

    def __init__(self, table: ActorTable, party: Party) -> None:
        self._table = table
        self._party = party
        self._names = {text_key(name): name for name in table}
        # The digest lets a repeated erasure count the same message again.
        self._erased_sender = Sender("actor", party.actor, None, step=owner_of(*party))
        self.remaining: Counter[str] = Counter()

    def quotes(self, text: str) -> bool:
        return quotes(text, self._party.key)

    def _actor_of(self, rows: Table[Any]) -> str:
        return self._names.get(rows.kind.actor_in(rows.prefix), "")

    def _is_quoting_error(self, output: Output) -> bool:
        if output.kind != "error":
            return False
        details = (output.headers or {}).get(ERROR_DETAILS, "").replace("\\n", " ")
        return self.quotes(output.data.decode(errors="replace")) or self.quotes(details)

    def _without_sender(self, headers: dict[str, str] | None) -> dict[str, str] | None:
        """Return the new headers of a message from the key, or None for another one."""
        if not headers or (sender := caller_in(headers)) is None:
            return None
        if sender != self._erased_sender and (sender.name, sender.key) != self._party:
            return None
        # The header keeps its size, which the mailbox or the letters of its actor have counted.
        size = len(headers[CALLER_HEADER].encode())
        erased = msgspec.json.encode(self._erased_sender).ljust(size)
        return headers | {CALLER_HEADER: erased.decode()} if len(erased) == size else headers

    def _letter_quotes(self, headers: dict[str, str]) -> bool:
        was_for_key = (headers.get(LETTER + "topic"), key_in(headers)) == (MAILBOX + self._party.actor, self._party.key)
        return was_for_key or self.quotes(headers.get(LETTER + "reason", ""))

    def _is_from_erased_key(self, letter: Letter) -> bool:
        """Ask the letter's record, which can't tell the erased keys of a class apart."""
        if CALLER_HEADER in letter.headers:  # Only letters from before format 14 need their record.
            return False
        history = self._table.histories.get(letter.actor)
        if history is None or (identity := letter.identity) is None:
            return False
        sender = history.first_sender(letter.key, call_id(identity.topic, identity.seq))
        return sender is not None and sender.name == self._party.actor and sender.key in (None, self._party.key)

    def outgoing(self, rows: Table[Outgoing], row: bytes, outgoing: Outgoing) -> None:
        output = outgoing.output
        if output.kind in ("tell", "ask"):
            if (headers := self._without_sender(output.headers)) is not None:
                rows.replace(row, outgoing._replace(output=output._replace(headers=headers)))
            is_for_key = (output.target, key_in(output.headers)) == self._party
            if headers is not None or is_for_key:
                self.remaining["messages"] += 1
        elif self._is_quoting_error(output):
            self.remaining["replies"] += 1

    def mail(self, rows: Table[Waiting], row: bytes, waiting: Waiting) -> None:
        if (headers := self._without_sender(waiting.message.headers)) is not None:
            rows.replace(row, waiting._replace(message=waiting.message._replace(headers=headers)))
            self.remaining["messages"] += 1

    def entry(self, rows: Table[Entry], row: bytes, entry: Entry) -> None:
        if entry.callee == self._party:
            self.remaining["asks"] += 1

    def answer(self, rows: Table[Answer], row: bytes, answer: Answer) -> None:
        if self._is_quoting_error(answer.reply):
            self.remaining["outcomes"] += 1

    def clear_letter(self, rows: Table[Letter], row: bytes, letter: Letter) -> bool:
        """Remove the key as a letter's sender. Returns whether it was the sender."""
        if (headers := self._without_sender(letter.headers)) is not None:
            rows.replace(row, letter._replace(headers=headers))
        return headers is not None

    def letter(self, rows: Table[Letter], row: bytes, letter: Letter) -> None:
        if self.clear_letter(rows, row, letter) or self._letter_quotes(letter.headers) or self._is_from_erased_key(letter):
            self.remaining["letters"] += 1

    def reply(self, rows: Table[tuple[int, Output]], row: bytes, reply: tuple[int, Output]) -> None:
        if self._is_quoting_error(reply[1]):  # Its caller may not have fetched it yet, so it stays.
            self.remaining["replies"] += 1

    def stuck_key(self, rows: Table[str], row: bytes, key: str) -> None:
        keys = self._table.keyed[self._actor_of(rows)].rows
        if (head := keys.find(key)) is not None and self.quotes(head.error):
            keys.set_error(head, ERASED)
            keys.save(head)

    def draft(self, rows: Table[Draft], row: bytes, draft: Draft) -> None:
        if (erased := draft_without_quotes(draft, self.quotes)) != draft:
            rows.replace(row, erased)

    def record(self, rows: Table[Record], row: bytes, record: Record) -> None:
        if (history := self._table.histories.get(self._actor_of(rows))) is not None:
            history.erase_in(rows, record, self._party, self.quotes)


# The order is part of the protocol. It follows the way of a message, so that one which moves between two steps is still found. The
# histories come last, because a replica may have lost some of their rows, and must still change the same other rows in each step.
_VISITS: Final[list[tuple[Kind[Any], Callable[[_Search, Table[Any], bytes, Any], object]]]] = [
    (OPEN_LETTERS, _Search.clear_letter),  # A requeue moves a message back into a mailbox, which may be behind the search by then.
    (OUTBOX, _Search.outgoing),
    (MAIL, _Search.mail),
    (NAMED_MAIL, _Search.mail),
    (ENTRIES, _Search.entry),
    (KEPT, _Search.answer),
    (ANSWERS, _Search.answer),
    (OPEN_LETTERS, _Search.letter),
    (REPLIES, _Search.reply),
    (PLAIN, _Search.reply),
    (STUCK, _Search.stuck_key),
    (DRAFTS, _Search.draft),
    (RECORDS, _Search.record),
    (SUSPECTS, _Search.record),
]

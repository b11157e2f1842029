"""Salvages the keys of one class.

A head and the other rows of its key repeat each other, so most single rows can be built again. A lost state becomes one that no class can
read, and a lost message an empty one.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from coterie.node.maintenance.salvage.losses import Loss
from coterie.node.maintenance.salvage.part import Remains, first_texts
from coterie.node.maintenance.salvage.rows import OldRows
from coterie.node.maintenance.salvage.timers import OldTimers, message_of
from coterie.node.maintenance.salvage.waits import intact_waits
from coterie.proto.formats import FORMAT_12, FORMAT_14
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import KeyCommit, KeyCommits
from coterie.state.durable.journal_entries import JOURNALS
from coterie.state.durable.key_tables import (
    ASKED,
    AWAITED,
    COMMON,
    HEADS,
    LINES,
    LONGEST_ROW_KEY,
    MAIL,
    STATES,
    STUCK,
    Head,
    InLine,
    mail_key,
    row_key,
)
from coterie.state.durable.messages import NO_STATE, STATE_IS_LOST, Message, Waiting, size_of
from coterie.state.durable.shown_values import SHOWN, label_rows
from coterie.state.durable.timers import Timer
from coterie.state.state import SharedState
from coterie.state.tables import number_key, text_key

NO_SEQ: Final = 1 << 62  # A lost message gets this number, minus its position in the mailbox.


class OldKeys:
    """Call `load` before the tickets are loaded.

    Attributes:
        lost_mail: The key and the ticket of each message that stands for a lost one.
        mail_is_exact: Whether each mailbox has as many messages as it had.
        grants_are_exact: Whether later commands give each key to the worker that got it.
    """

    def __init__(self, old: Remains, state: SharedState, name: str, timers: OldTimers) -> None:
        self._old = old
        self._name = name
        self._digest = text_key(name)
        self._revision = state.revision
        self._counts_asks = state.format >= FORMAT_12
        self._has_waits = state.format >= FORMAT_14
        self._receipts = state.actors.receipts
        self._asks = state.actors.asks
        self._keys = state.actors.keyed[name]
        self._rows = self._keys.rows
        self._timers = timers
        self.user_rows = OldRows(old, state, name)
        self._headless: list[str] = []  # These keys have a state, and their heads were rebuilt.
        self._lost_states: list[str] = []
        self._unnamed_states = 0
        self._unnamed_mail = 0
        self.lost_mail: list[tuple[str, bytes]] = []
        self._with_lost_mail: set[str] = set()
        self.mail_is_exact = True
        self.grants_are_exact = True

    def _table(self, letter: bytes) -> bytes:
        return letter + self._digest

    def load(self) -> Iterator[None]:
        old = self._old
        rows = self._rows
        rows.lines.clear()
        rows.counters.mail_bytes = rows.counters.state_bytes = rows.counters.large = 0
        for _, body in old.rows(self._table(HEADS.letter)):
            head = HEADS.decode(body)
            yield from self.user_rows.add(head)
            self._add(head, counts_timers=True)
            yield
        if missing := max(old.missing(self._table(HEADS.letter)), self.user_rows.count_headless()):
            yield from self._load_lost_heads(missing)
        yield from self.user_rows.load_rest(self._headless, self._unnamed_states)
        if any(worker.waiting_methods for worker in self._keys.grants.workers.values()):
            self.note_choice_by_label()

    def note_choice_by_label(self) -> None:
        """Note that grants depend on the labels of messages, which lost ones lack."""
        if self.lost_mail:
            self.grants_are_exact = False

    def _add(self, head: Head, counts_timers: bool) -> None:
        rows = self._rows
        row = row_key(head.key)
        if head.version:
            body = self._old.get(self._table(STATES.letter) + row)
            state = NO_STATE if body is None else STATES.decode(body)
            if state == NO_STATE:
                self._lost_states.append(head.key)
            rows.states.add(row, state)
            head.state_bytes = len(state)
            rows.count_state(head.key, 0, len(state))
        if head.shows:
            self._add_labels(head)
        timers = list(self._timers.intact(head.key))
        self._timers.find_lost(head.key, head.timers - len(timers) if counts_timers else None)
        dropped = self._add_mail(head, [timer for timer in timers if timer.seq])
        for timer in timers:
            if timer in dropped:
                self._timers.drop(timer)
            else:
                self._timers.add(timer)
        head.timers = len(timers) - len(dropped)
        if head.error:
            rows.stuck.add(row, head.key)
        if head.place:
            rows.open_line(head.line).add(number_key(head.place), InLine(head.key, head.since))
        if head.retry_at:
            self._timers.add_pause(head.key, head.retry_at)
        rows.heads.add(row, head)
        rows.save(head)

    def _add_labels(self, head: Head) -> None:
        """Index the labels of a key, whose shown value `Copies` has copied or reported."""
        shown = self._keys.shown.get(head.key)
        head.shows = shown is not None
        for row in sorted(label_rows(head.key, {} if shown is None else shown.labels)):
            self._keys.shown.index.add(row, head.key)

    def _add_mail(self, head: Head, fired: list[Timer]) -> list[Timer]:
        """Copy a mailbox. Returns the timers whose lost message can't be put back."""
        without_message = {timer.seq: timer for timer in fired}
        holes = []
        head.mail_bytes = asks = 0
        for position in range(head.handled + 1, head.received + 1):
            if (body := self._old.get(self._table(MAIL.letter) + mail_key(head.key, position))) is None:
                holes.append(position)
            else:
                waiting = MAIL.decode(body)
                without_message.pop(waiting.message.seq, None)
                self._put(head, position, waiting)
                asks += waiting.message.asks
        if asks < head.asks:  # The stand-in for a lost ask is not an ask, so its key may join another line.
            head.asks = asks
            self.grants_are_exact = False
        if len(holes) == len(without_message):
            for position, seq in zip(holes, sorted(without_message), strict=True):
                self._put(head, position, Waiting(message_of(without_message[seq], head.since), b"", 0))
            return []
        for position in holes:
            # With a ticket, a later reply takes its number in the outbox, as it did the first time.
            ticket = text_key("lost", self._name, head.key, str(position), str(self._revision))
            self._put(head, position, Waiting(Message(0, 0, "", NO_SEQ - position, head.since, None), ticket, 0))
            self.lost_mail.append((head.key, ticket))
            self._with_lost_mail.add(head.key)
        return list(without_message.values())

    def _put(self, head: Head, position: int, waiting: Waiting) -> None:
        self._rows.mail.add(mail_key(head.key, position), waiting)
        self._receipts.add(waiting.ticket)
        head.mail_bytes += size_of(waiting.message)
        self._rows.counters.mail_bytes += size_of(waiting.message)

    # -- lost heads -------------------------------------------------------------------------------------------------------------

    def _load_lost_heads(self, missing: int) -> Iterator[None]:
        old = self._old
        states = old.counts.get(self._table(STATES.letter), 0) - len(self._rows.states)  # This many states belong to keys without a head.
        self._unnamed_mail = old.counts.get(self._table(MAIL.letter), 0) - len(self._rows.mail)
        heads = self._lost_heads()
        with_state = {head.key for head in heads if old.get(self._table(STATES.letter) + row_key(head.key)) is not None}
        self._unnamed_states = min(states - len(with_state), missing - len(heads))
        for head in heads:
            if head.key in with_state or states > len(with_state):  # If some states have no known key, any of these keys may have had one.
                head.version = self._revision
                self._headless.append(head.key)
            self._find_mailbox(head)
            self._add(head, counts_timers=False)
            yield
        self.mail_is_exact = not self._unnamed_mail

    def _lost_heads(self) -> list[Head]:
        """Begin the heads of the keys that other rows still name."""
        old = self._old
        heads = {key: Head(key) for key in self._named_keys() if old.get(self._table(HEADS.letter) + row_key(key)) is None}
        for row, body in old.rows(self._table(LINES.letter)):
            if (head := heads.get(LINES.decode(body).key)) is not None:
                head.line = int.from_bytes(row[:8])
                head.place = int.from_bytes(row[8:])
        for due in self._timers.index():
            if not (due.name or due.wait) and due.key in heads:
                heads[due.key].retry_at = due.time
        for head in heads.values():
            head.shows = self._keys.shown.get(head.key) is not None
            if old.get(self._table(STUCK.letter) + row_key(head.key)) is not None:
                head.error = "unknown"
            # A pause without an error belongs to a call that has left its process, and an outcome must end it.
            head.is_away = self._has_waits and bool(head.retry_at) and not head.error
        return list(heads.values())

    def _named_keys(self) -> Iterator[str]:
        old = self._old
        yield from (row.decode() for row, _ in old.rows(self._table(STATES.letter)) if len(row) <= LONGEST_ROW_KEY)
        yield from (STUCK.decode(body) for _, body in old.rows(self._table(STUCK.letter)))
        yield from (LINES.decode(body).key for _, body in old.rows(self._table(LINES.letter)))
        yield from (SHOWN.decode(body).key for _, body in old.rows(self._table(SHOWN.letter)))
        yield from (timer.key for timer in self._timers.intact())
        yield from (due.key for due in self._timers.index())
        yield from self._keys.grants
        if self._has_waits:  # A key whose call has left its process is in no line, and has no grant.
            yield from (wait.key for wait in intact_waits(old, self._name))
            journals = (JOURNALS.decode(body) for _, body in old.rows(self._table(JOURNALS.letter)))
            yield from (journal.key for journal in journals if journal.waits and journal.key)
            yield from (caller.key for caller in self._asks.open if caller.actor == self._name)
        yield from (owner.key for _, owner in self.user_rows.owners())
        for row in old.damaged:  # A damaged head names a key if the row's key and its value agree.
            yield from (key for key in first_texts(row, 1) if row[0] == self._table(HEADS.letter) + row_key(key))

    def _find_mailbox(self, head: Head) -> None:
        mailbox = self._table(MAIL.letter) + text_key(head.key)
        for row, body in self._old.rows(mailbox):
            if not head.received:
                head.handled = int.from_bytes(row) - 1
                head.since = MAIL.decode(body).message.time
            head.received = int.from_bytes(row)
            head.asks += self._counts_asks and MAIL.decode(body).message.asks
        self._unnamed_mail -= head.waiting
        has_place = bool(head.place or head.retry_at) or head.key in self._keys.grants
        if has_place and not head.waiting:
            head.received = 1
        elif head.waiting and not has_place:
            head.line = AWAITED if self._asks.is_awaited(Party(self._name, head.key)) else ASKED if head.asks else COMMON
            head.place = self._rows.next_number()
        if head.waiting:  # Only the lost head knew which workers had declined the key.
            self.grants_are_exact = False

    # -- later commands ---------------------------------------------------------------------------------------------------------

    def has_grants_of(self, command: KeyCommits) -> bool:
        held = self._keys.grants.held.get(command.lock, {})
        return all(commit.key in held and held[commit.key].number == commit.grant for commit in command.commits)

    def screen(self, command: KeyCommits) -> KeyCommits:
        if self._with_lost_mail.isdisjoint(commit.key for commit in command.commits):
            return command
        return command._replace(commits=list(map(self._renumbered, command.commits)))

    def _renumbered(self, commit: KeyCommit) -> KeyCommit:
        """Give the replies to lost messages the numbers of those that stand for them."""
        if commit.key not in self._with_lost_mail or (head := self._rows.find(commit.key)) is None:
            return commit
        messages = [waiting.message for waiting in islice(self._rows.messages(head), commit.handled)]
        unknown = sorted(commit.replies.keys() - {message.seq for message in messages})
        numbers = dict(zip(unknown, (message.seq for message in messages if message.data is None), strict=False))
        return commit._replace(replies={numbers.get(seq, seq): reply for seq, reply in commit.replies.items()})

    def waiting_tickets(self) -> set[bytes]:
        """Return those of `lost_mail` that no later commit has handled."""
        heads = filter(None, map(self._rows.find, self._with_lost_mail))
        return {waiting.ticket for head in heads for waiting in self._rows.messages(head) if waiting.message.data is None}

    def finish(self) -> Iterator[Loss]:
        rows = self._rows
        yield from self.user_rows.finish()
        for key in self._lost_states:
            # The state is lost unless a later commit has brought a new one.
            if (head := rows.find(key)) is not None and rows.state_of(head) == NO_STATE:
                rows.set_error(head, STATE_IS_LOST)
                rows.save(head)
                yield Loss("keys", self._name, key, "its state is lost, and its messages wait until you replace or delete this key")
        if self._unnamed_states > 0:
            yield Loss(
                "keys", self._name, "", f"keys are lost with their names, and begin with the first state: up to {self._unnamed_states}"
            )
        waiting = self.waiting_tickets()
        for key, waits in dict.fromkeys((key, ticket in waiting) for key, ticket in self.lost_mail):
            if waits:
                yield Loss("mailboxes", self._name, key, "at least one message to this key is lost")
            else:
                yield Loss("replies", self._name, key, "this key has handled a lost message, but any reply to it is lost")
        if self._unnamed_mail > 0:
            yield Loss("mailboxes", self._name, "", f"messages are lost, of keys that may be unknown: {self._unnamed_mail}")

"""The mailbox of a named actor. Pure code. Its counters are in the `ActorRecord`."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Final

import msgspec

from coterie.proto.formats import FORMAT_10
from coterie.proto.record_batch import NUMBER_HEADER, TIMER_HEADER
from coterie.state.durable.commands import SendMail
from coterie.state.durable.grants import Clock
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.messages import Identity, Mail, Message, Page, Waiting, size_of
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.timers import Timers
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Tables, number_key, pack, text_key

PAGE_MESSAGES: Final = 1024
PAGE_BYTES: Final = 1 << 20  # A page ends with the message that takes its total to this many bytes.

# This table holds a named actor's waiting messages by their number.
NAMED_MAIL: Final = Kind[Waiting](b"M", pack, msgspec.msgpack.Decoder(Waiting).decode, scope=Scope.ACTOR, salvage=REBUILT)


class Mailbox:
    def __init__(self, actor: ActorRecord, timers: Timers, tables: Tables, clock: Clock) -> None:
        self._actor = actor
        self._timers = timers
        self._clock = clock
        self.rows = tables.open(NAMED_MAIL, text_key(actor.name))

    def page(self, after: int) -> Page:
        """Return the first messages whose numbers are above `after`."""
        messages: list[Message] = []
        size = 0
        for seq in range(max(after, self._actor.handled) + 1, self._actor.received + 1):
            if size >= PAGE_BYTES or len(messages) == PAGE_MESSAGES:
                return Page(messages, more=True)
            messages.append(self.message(seq))
            size += size_of(messages[-1])
        return Page(messages)

    def message(self, seq: int) -> Message:
        """Return a waiting message, without data if its timer was replaced."""
        message = self.rows[number_key(seq)].message
        if not message.headers or TIMER_HEADER not in message.headers:
            return message
        identity = Identity.of(message)
        # Once a timer's message has begun an ask or a step, it must finish even if the timer was replaced.
        return message if identity.is_kept or identity[:2] in self._actor.begun else self._timers.checked("", message)

    def after(self, after: int) -> Iterator[tuple[int, Waiting]]:
        for seq in range(max(after, self._actor.handled) + 1, self._actor.received + 1):
            yield seq, self.rows[number_key(seq)]

    def replace(self, waiting: Waiting) -> None:
        row = number_key(waiting.message.seq)
        self._actor.mail_bytes += size_of(waiting.message) - size_of(self.rows[row].message)
        self.rows.replace(row, waiting)

    def append(self, mail: Mail, order: int, limits: SendMail | None) -> bool:
        """Add a message, unless that exceeds the limits of an outside sender."""
        actor = self._actor
        clock = self._clock
        if limits is not None and (actor.received - actor.handled >= limits.most or actor.mail_bytes >= limits.most_bytes):
            return False
        if actor.received == actor.handled:
            actor.waiting_since = clock.time
        actor.received += 1
        headers = mail.headers
        # After a restore from a backup, this message number may have been used before. So a header gives the application a higher, unused
        # number.
        if clock.skipped and clock.format >= FORMAT_10:
            headers = (headers or {}) | {NUMBER_HEADER: str(actor.received + clock.skipped)}
        message = Message(clock.entry, order, "", actor.received, clock.time, mail.data, headers, mail.asks)
        actor.mail_bytes += size_of(message)
        self.rows.add(number_key(message.seq), Waiting(message, mail.ticket, mail.keep))
        return True

    def pop(self, failed: Container[int] = (), notes: Notes | None = None) -> Waiting:
        actor = self._actor
        key = number_key(actor.handled + 1)
        first = self.rows[key]
        self.rows.remove(key)
        actor.handled += 1
        actor.mail_bytes -= size_of(first.message)
        actor.waiting_since = self._clock.time
        self._timers.handled("", first.message, failed, notes)
        return first

    def lose(self, data: bytes) -> list[bytes]:
        """Empty the messages with this data, and return their tickets."""
        lost = {key: waiting for key, waiting in self.rows.items() if waiting.message.data == data}
        for key, waiting in lost.items():
            self.rows.replace(key, Waiting(waiting.message._replace(data=None), b"", 0))
            self._actor.mail_bytes -= len(data)
        return [waiting.ticket for waiting in lost.values() if waiting.ticket]

"""Sends what actors produce: replies, tells, tasks, records and dead letters.

Only records must leave the shared state, so they wait in the outbox for the leader. See `outbox` for its side.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

import msgspec

from coterie.proto.dead_letter import LETTER_TICKET, PARTIAL, letter_headers
from coterie.proto.dead_letter import PREFIX as LETTER
from coterie.proto.formats import FORMAT_10, FORMAT_11, FORMAT_12, FORMAT_13, FORMAT_15
from coterie.proto.record_batch import RESERVED_TOPICS, TIMER_HEADER, is_name
from coterie.state.commands import Done, Result
from coterie.state.durable.asks import Asks, Party
from coterie.state.durable.commands import Checkpoint, KeyCommit, SentOutbox
from coterie.state.durable.grants import Clock
from coterie.state.durable.history import Histories
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journals import Journals
from coterie.state.durable.letter_signals import rows_of, with_ids
from coterie.state.durable.letters import OpenLetters, failed_mail, with_origins
from coterie.state.durable.messages import ID_TIME, MAILBOX, REFUSED, Identity, Mail, Output, Waiting, has_identity, key_in, seq_of
from coterie.state.durable.receipts import Receipts, Settled, owner_of
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.schedule import Schedule
from coterie.state.durable.signals import Signals
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Table, number_key, pack

TASK: Final = "coterie.task/"  # If a task can't be enqueued, its dead letter gives this prefix plus the task's name as its topic.
TELL_HEADERS: Final = 64  # A tell has at most this many headers, so that its `Output` has room for the headers of a dead letter.


class Outgoing(NamedTuple):
    """An output, with what its dead letter would need."""

    output: Output
    actor: str
    node: str
    letters: str


class Unkept(NamedTuple):
    """The letters of an actor that only the topic has, until they are dismissed."""

    number: int
    time: float  # The Unix time of the latest such letter.


class MailDropped(NamedTuple):
    """A message was dropped for its `message_id`, which the log should say."""

    text: str


class LetterMade(NamedTuple):
    actor: str
    time: float
    headers: dict[str, str]


# This table holds the outputs that wait to be sent, numbered in their order.
OUTBOX: Final = Kind[Outgoing](b"O", pack, msgspec.msgpack.Decoder(Outgoing).decode, scope=Scope.ALL_ACTORS, salvage=REBUILT)


OutputChange = LetterMade | MailDropped | Settled | SentOutbox


class Actors(Protocol):
    """The part of the `ActorTable` that outputs read and change."""

    clock: Clock
    asks: Asks
    journals: Journals
    histories: Histories
    open_letters: OpenLetters
    receipts: Receipts
    schedule: Schedule
    signals: Signals
    outbox: Table[Outgoing]
    sent: int
    unkept: dict[str, Unkept]

    def __contains__(self, name: object, /) -> bool: ...
    def __getitem__(self, name: str, /) -> ActorRecord: ...
    def count_key_mail(self, name: str) -> int: ...
    def refusal_for(self, name: str, headers: dict[str, str] | None) -> str: ...
    def check_repeat(self, actor: ActorRecord, mail: Mail, drops: bool) -> str | None: ...
    def append(self, actor: ActorRecord, key: str, mail: Mail, order: int = 0) -> bool: ...


class Outputs:
    """The rules of an `ActorTable` for outputs. The table has their data."""

    def __init__(self, table: Actors, changed: Callable[[OutputChange], object], enqueue: Callable[[bytes], str]) -> None:
        self._table = table
        self._clock = table.clock
        self._changed = changed
        self._enqueue = enqueue

    def failed_in(self, actor: ActorRecord, effects: Checkpoint | KeyCommit, letters: str) -> dict[int, int]:
        """See `failed_mail`. Before format 11, no rule needs to know them."""
        return failed_mail(actor.name, effects.outputs, letters) if self._clock.format >= FORMAT_11 else {}

    def send_effects(self, party: Party, effects: Checkpoint | KeyCommit, handled: Sequence[Waiting], letters: str, is_new: bool) -> None:
        """Send the outputs and the replies of the messages that a commit has removed."""
        actor = self._table[party.actor]
        histories = self._table.histories
        if effects.runs or (effects.notes is not None and self._clock.format >= FORMAT_13):
            histories.note_attempts(party, effects)
        if effects.notes is not None and self._clock.format >= FORMAT_11:
            self._table.journals.take_notes(party, effects.notes)
        if actor.history or effects.runs or histories[actor.name].drafts:
            histories.end_messages(party, effects, handled, letters)
        # Such a commit ends no message. Before format 15, it also swept journals, which the leader does anyway.
        if party.key and not (handled or effects.outputs) and self._clock.format >= FORMAT_15:
            return
        if actor.keep is not None or effects.replies or effects.outputs:
            self._limit_ids(party, effects, handled, letters)
        last_letter = self._table.open_letters.last_id
        if outputs := self._table.journals.end_messages(party, effects, handled, letters, is_new):
            outputs = histories.with_senders(party, outputs, effects.runs)
            failed = self.failed_in(actor, effects, letters)
            if failed and self._clock.format >= FORMAT_15:
                outputs = with_ids(party, outputs, failed, handled, self._table.signals)
            for output in with_origins(outputs, failed, handled, self._clock.format):
                self.emit(actor, output, letters)
        if self._table.signals[actor.name]:
            self._forget_signals(party, handled, last_letter)
        owner = owner_of(*party) if party.key and effects.replies and self._clock.format >= FORMAT_11 else None
        for waiting in handled:
            self._answer(actor, waiting, effects.replies.get(waiting.message.seq), letters, owner)
        # We cap the count at the number of waiting messages, because `coterie recover` replaces a lost ask with a message that is not an
        # ask.
        if actor.asks_waiting:
            left = self._table.count_key_mail(actor.name) if party.key else actor.received - actor.handled
            actor.asks_waiting = min(actor.asks_waiting, left)

    def _forget_signals(self, party: Party, handled: Sequence[Waiting], last_letter: int) -> None:
        """Remove the signals of ended messages that have no journal or new open letter."""
        table = self._table
        lettered = rows_of(table.open_letters.between(party.actor, last_letter, table.open_letters.last_id))
        for waiting in handled:
            place = Identity.of(waiting.message)[:2]
            row = journal_key(party.key, *place)
            if self._clock.format < FORMAT_15 or (row not in lettered and table.journals.find(party, *place) is None):
                table.signals.forget(party.actor, row)

    def _limit_ids(self, party: Party, effects: Checkpoint | KeyCommit, handled: Sequence[Waiting], letters: str) -> None:
        """Apply `keep`, and note the messages without effect. It needs their journals."""
        actor = self._table[party.actor]
        failed = None
        for message, ticket, seconds in handled:
            if seconds <= ID_TIME:  # The message has no `message_id`.
                continue
            if failed is None:
                failed = self.failed_in(actor, effects, letters) if effects.outputs else {}
            reply = effects.replies.get(message.seq)
            has_failed = seq_of(message) in failed or (reply is not None and reply.kind == "error")
            had_effect = (
                not has_failed
                or (effects.notes is not None and message.seq in effects.notes.rejected)
                or self._table.journals.find(party, *Identity.of(message)[:2]) is not None
            )
            if not had_effect and message.asks and has_identity(message):
                # Otherwise a caller that keeps retrying would block the id, and other senders would only get its errors.
                self._table.receipts.limit_id(ticket, 0, had_effect)
            elif actor.keep is not None or not had_effect:
                self._table.receipts.limit_id(ticket, actor.keep, had_effect)

    def _answer(self, actor: ActorRecord, waiting: Waiting, reply: Output | None, letters: str, owner: str | None) -> None:
        """Settle a message that an actor has handled."""
        self._count_answer(actor, waiting)
        # A periodic timer is scheduled again once its message is handled, so the schedule must look at it.
        if waiting.message.headers and TIMER_HEADER in waiting.message.headers:
            self._table.schedule.expect(self._clock.milliseconds, fired_at=waiting.message.time)
        if waiting.ticket and reply is not None:
            self._table.asks.handled(waiting.ticket)
            self.emit(
                actor,
                Output(reply.kind, reply.target, reply.data, reply.headers, owner or reply.message_id, waiting.ticket, waiting.keep),
                letters,
            )
        else:
            self._settle(waiting.ticket, waiting.keep, None)

    def _count_answer(self, actor: ActorRecord, waiting: Waiting) -> None:
        if waiting.message.asks and self._clock.format >= FORMAT_12:
            actor.asks_answered += 1
            actor.asks_waiting = max(0, actor.asks_waiting - 1)

    def answer_at_once(self, actor: ActorRecord, waiting: Waiting, reply: Output) -> None:
        """Settle a message that never runs. No output must precede its reply."""
        self._count_answer(actor, waiting)
        self._table.receipts.limit_id(waiting.ticket, actor.keep, had_effect=False)
        self._settle(waiting.ticket, waiting.keep, reply._replace(ticket=waiting.ticket, keep=waiting.keep))

    def discard(self, waiting: Waiting) -> None:
        """Settle a message of an actor that is being deleted."""
        error = Output("error", "", b"an operator has deleted the actor before it handled the message")
        # We forget the tell's ticket. If an actor of this name is created again and the tell is repeated, it must not be dropped as a
        # duplicate.
        if waiting.ticket and not waiting.message.asks:
            self._table.receipts.tickets.remove(waiting.ticket)
            self._table.asks.settle(waiting.ticket, error)
        else:
            self._settle(waiting.ticket, waiting.keep, error)

    def count_unkept(self, name: str, step: int) -> None:
        before = self._table.unkept.pop(name, Unkept(0, 0.0))
        if self._clock.format >= FORMAT_10 and name in self._table and before.number + step > 0:
            self._table.unkept[name] = Unkept(before.number + step, self._clock.time if step > 0 else before.time)

    def _add_letter(self, name: str, copy: Output) -> Output:
        is_open = False
        if copy.headers and LETTER + "topic" in copy.headers:
            self._changed(LetterMade(name, self._clock.time, copy.headers))
        # Only a record with this header is a dead letter. An actor may publish other records to the same topic.
        if self._clock.format >= FORMAT_11 and LETTER + "topic" in (copy.headers or ()):
            copy, is_open = self._table.open_letters.add(name, copy)
        if not is_open:
            self.count_unkept(name, 1)
        return copy

    def publish(self, name: str, output: Output) -> None:
        """Publish a requeued record."""
        self._queue(Outgoing(output, name, "", ""))

    def emit(self, actor: ActorRecord, output: Output, letters: str) -> None:
        if output.kind == "publish" and output.target == letters:
            output = self._add_letter(actor.name, output)
        outgoing = Outgoing(output, actor.name, actor.node, letters)
        # A record waits in the outbox for a later log entry, while a reply or a tell could take effect in this command. Suppose that an
        # actor publishes a record and then replies. If the reply went first, the caller could read the topic and miss the record. So
        # while an actor has a row in the outbox, all its later outputs queue behind that row.
        if output.kind == "publish" or actor.last_output > self._table.sent:
            actor.last_output = self._queue(outgoing)
        else:
            self._deliver(outgoing)

    def _queue(self, outgoing: Outgoing) -> int:
        number = self._table.sent + len(self._table.outbox) + 1
        self._table.outbox.add(number_key(number), outgoing)
        return number

    def _deliver(self, outgoing: Outgoing, order: int = 0) -> None:
        output = outgoing.output
        if output.kind == "enqueue":
            if refusal := self._enqueue(output.data):
                reason = f"the actor {outgoing.actor!r} could not enqueue the task {output.target!r}: {refusal}"
                self.send_letter(outgoing._replace(output=output._replace(headers={PARTIAL: "1"})), TASK + output.target, reason)
        elif output.kind in ("reply", "error"):
            self._settle(output.ticket, output.keep, output)
        elif (refusal := self._table.refusal_for(output.target, output.headers)) and output.kind == "ask":
            self._table.asks.settle(output.ticket, Output("error", REFUSED, refusal.encode()))
        elif refusal:
            self.send_letter(outgoing, MAILBOX + output.target, f"the actor {outgoing.actor!r} has sent a message, but {refusal}")
        else:
            self._post(outgoing, order)

    def _post(self, outgoing: Outgoing, order: int) -> None:
        """Put an actor's message into its mailbox, unless its ticket is taken."""
        output = outgoing.output
        receiver = self._table[output.target]
        mail = Mail(output.data, output.headers, output.ticket, output.keep, output.kind == "ask")
        drops = self._clock.format < FORMAT_15
        if mail.asks:  # `Asks` has compared it, and does so again whenever a message with its ticket arrives.
            receipts = self._table.receipts
            # If no ask is open, another run may have answered this one while it was in the outbox, and only its id may be left by now.
            may_be_answered = mail.keep > ID_TIME and not self._table.asks.waiting_for(mail.ticket)
            if not may_be_answered and receipts.may_take_over(mail, receiver):
                receipts.release(mail.ticket)
            why = "" if receipts.knows(mail.ticket) or (may_be_answered and receipts.is_taken(mail.ticket, receiver)) else None
        else:
            why = self._table.check_repeat(receiver, mail, drops)
        if why is None:
            # No mailbox limit applies between actors, since actors that send to each other's full mailboxes would all stop.
            self._table.append(receiver, key_in(output.headers), mail, order)
        elif why and drops:
            self._changed(MailDropped(f"a tell of the actor {outgoing.actor!r} was dropped: {why}"))
        elif why:
            # The letter has no ticket, so that a requeue delivers its message without the id.
            reason = f"IdConflict: the actor {outgoing.actor!r} has sent a message, but {why}"
            self.send_letter(outgoing._replace(output=output._replace(ticket=b"")), MAILBOX + output.target, reason)

    def send_letter(self, outgoing: Outgoing, topic: str, reason: str) -> None:
        output = outgoing.output
        failure = letter_headers(topic, 0, self._clock.entry, self._clock.time, outgoing.node, 1, reason)
        failure |= {LETTER_TICKET: output.ticket.hex()} if output.ticket and self._clock.format >= FORMAT_11 else {}
        copy = Output("publish", outgoing.letters, output.data, (output.headers or {}) | failure)
        self._queue(outgoing._replace(output=self._add_letter(outgoing.actor, copy)))

    def _settle(self, ticket: bytes, keep: int, reply: Output | None) -> None:
        if ticket:
            self._table.receipts.settle(ticket, keep, reply)
            self._table.asks.settle(ticket, reply)
            self._changed(Settled(ticket))

    def sent_outbox(self, command: SentOutbox, index: int) -> Result:
        for order in range(min(command.through - self._table.sent, len(self._table.outbox))):
            key = number_key(self._table.sent + 1)
            outgoing = self._table.outbox[key]
            self._table.outbox.remove(key)
            self._table.sent += 1
            if outgoing.output.kind != "publish":
                self._deliver(outgoing, order)
        self._changed(command)
        return Done(index)


def are_valid(effects: Sequence[Checkpoint | KeyCommit], letters: str) -> bool:
    """Return whether the outputs fit into a log entry, which the leader can't refuse."""
    outputs = [output for each in effects for output in each.outputs]
    reply_kinds = {reply.kind for each in effects for reply in each.replies.values()}
    return is_topic(letters) and reply_kinds <= {"reply", "error"} and all(map(_is_valid, outputs))


def _is_valid(output: Output) -> bool:
    if output.message_id is not None and not is_name(output.message_id):
        return False
    if output.kind == "tell":
        return len(output.headers or ()) <= TELL_HEADERS
    return is_topic(output.target) if output.kind == "publish" else output.kind == "enqueue"


def is_topic(name: str) -> bool:
    return is_name(name) and name not in RESERVED_TOPICS

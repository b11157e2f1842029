"""Salvages the states, mailboxes, outbox and tickets of actors.

Commands name messages and outputs by their numbers. So an empty one, which has no effect, takes the place of each lost one. If the
number of messages is unknown, later effects could land on the wrong ones, so the salvage refuses.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

import msgspec

from coterie.node.maintenance.salvage.asks import OldAsks
from coterie.node.maintenance.salvage.journals import OldJournals
from coterie.node.maintenance.salvage.keys import OldKeys
from coterie.node.maintenance.salvage.letters import OldLetters
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.part import Part, Remains
from coterie.node.maintenance.salvage.repairs import LaterRepairs
from coterie.node.maintenance.salvage.timers import OldTimers, message_of
from coterie.node.maintenance.salvage.waits import OldWaits
from coterie.proto.formats import FORMAT_9, FORMAT_11
from coterie.proto.record_batch import NUMBER_HEADER
from coterie.state.commands import Command
from coterie.state.durable.commands import Checkpoint, FireTimers, KeyCommits, ReviewActors, SendMail, SentOutbox
from coterie.state.durable.mailbox import NAMED_MAIL
from coterie.state.durable.messages import ID_MARGIN, ID_TIME, NO_STATE, Message, Output, Waiting, size_of
from coterie.state.durable.outputs import OUTBOX, Outgoing
from coterie.state.durable.receipts import EXPIRING, NO_REPLY, PLAIN, REPLIES, TICKETS, WAITS, Labelled, number_in
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.table import NAMED_STATES
from coterie.state.state import SharedState
from coterie.state.tables import number_key, text_key, unpack

NO_OUTPUT: Final = Outgoing(Output("reply", "", b""), "", "", "")
NO_ANSWER: Final = Output("error", "", b"damage on a disk has destroyed the message or its reply")
KEEP: Final = ID_TIME + ID_MARGIN
SKIPPED_NUMBERS: Final = 1 << 20  # The counter of messages skips this many numbers, which lost messages of keys may have had.


class Actors(Part):
    def __init__(self, old: Remains, state: SharedState) -> None:
        super().__init__(old, state)
        self._actors = state.actors
        self._receipts = state.actors.receipts
        self._mail: list[tuple[ActorRecord, int]] = []  # Each pair holds the actor and the number of a lost message.
        self._outputs: dict[int, str] = {}  # This dict maps the number of a lost output to its actor, or to "".
        self._orphans: list[bytes] = []  # These are the tickets of the lost messages and outputs.
        self._filler = os.urandom(16)  # These bytes stand for the data of a lost `tell`, until `finish` empties that message.
        self._receivers: set[str] = set()  # These actors receive a lost `tell`.
        self._timers = {name: OldTimers(old, state.actors, name) for name in state.actors}
        self._keys = {name: OldKeys(old, state, name, self._timers[name]) for name in state.actors.keyed}
        self._letters = OldLetters(old, state.actors)
        self._repairs = LaterRepairs(old, state.actors, self._letters)
        self._waits = OldWaits(old, state.actors)
        self._journals = OldJournals(old, state.actors, self._letters, self._waits, NO_ANSWER)
        self._asks = OldAsks(old, state.actors, self._journals)
        self._miscounted: set[str] = set()  # The mailboxes of these actors may have had other messages.

    def load(self) -> Iterator[None]:
        old = self._old
        self._actors.mark_formats(after=FORMAT_9)
        for actor in self._actors.values():
            digest = text_key(actor.name)
            body = old.get(NAMED_STATES.letter + digest)
            self._actors.states.add(digest, unpack(body) if body else NO_STATE if actor.state_bytes else b"")
            yield
            if (keys := self._keys.get(actor.name)) is not None:
                yield from keys.load()
                if not keys.mail_is_exact:
                    self._miscounted.add(actor.name)
                continue
            fired = {}
            for timer in self._timers[actor.name].intact():
                self._timers[actor.name].add(timer)
                if timer.seq:
                    fired[timer.seq] = message_of(timer, actor.waiting_since)
                yield
            actor.mail_bytes = 0
            for seq in range(actor.handled + 1, actor.received + 1):
                if (body := old.get(NAMED_MAIL.letter + digest + number_key(seq))) is not None:
                    self._add_mail(actor, *msgspec.msgpack.decode(body, type=tuple[Message, bytes, int]))
                elif seq in fired:
                    self._add_tick(actor, fired[seq])
                else:
                    self._add_empty(actor, seq)
                yield
        first = self._actors.sent + 1
        for number in range(first, first + old.counts.get(OUTBOX.letter, 0)):
            body = old.get(OUTBOX.letter + number_key(number))
            outgoing = NO_OUTPUT if body is None else msgspec.msgpack.decode(body, type=Outgoing)
            self._actors.outbox.add(number_key(number), outgoing)
            if body is None:
                senders = [actor.name for actor in self._actors.values() if actor.last_output >= number]
                self._outputs[number] = senders[0] if len(senders) == 1 else ""
            elif outgoing.output.kind in ("reply", "error"):
                self._receipts.add(outgoing.output.ticket)
            yield
        yield from self._load_receipts()
        yield from self._load_calls()

    def _load_calls(self) -> Iterator[None]:
        """Load what begun messages keep. It needs the mailboxes and the tickets."""
        yield from self._letters.load()
        yield from self._journals.load()
        for name in self._journals.damaged.intersection(self._keys):  # A key's journal decides which workers may get it.
            self._keys[name].grants_are_exact = False
        yield from self._waits.load()
        for name in self._waits.doubtful.intersection(self._keys):  # The end of a wait gives its key to a worker.
            self._keys[name].grants_are_exact = False
        yield from self._asks.load(set(self._orphans))
        # An awaited key overtakes other keys, so a lost ask may have changed the grants.
        for name in self._asks.doubtful_callees.intersection(self._keys):
            self._keys[name].grants_are_exact = False

    def _add_mail(self, actor: ActorRecord, message: Message, ticket: bytes, keep: int) -> None:
        self._actors.mailboxes[actor.name].rows.add(number_key(message.seq), Waiting(message, ticket, keep))
        self._receipts.add(ticket)
        actor.mail_bytes += size_of(message)

    def _add_tick(self, actor: ActorRecord, message: Message) -> None:
        if skipped := self._state.skipped:  # A tick needs the same header that `Mailbox.append` would give it.
            message = message._replace(headers=(message.headers or {}) | {NUMBER_HEADER: str(message.seq + skipped)})
        self._add_mail(actor, message, b"", 0)

    def _add_empty(self, actor: ActorRecord, seq: int) -> None:
        # With a ticket, a later reply takes its number in the outbox, as it did the first time.
        ticket = text_key("lost", actor.name, str(seq), str(self._state.revision))
        self._add_mail(actor, Message(0, 0, "", seq, actor.waiting_since, None), ticket, 0)
        self._mail.append((actor, seq))

    def _load_receipts(self) -> Iterator[None]:
        old = self._old
        receipts = self._receipts
        receipts.counters.size = 0
        receipts.counters.plain_size = 0
        unlisted = {}  # This dict maps a ticket whose row is lost to the number of its reply.
        for table in (receipts.replies, receipts.plain):
            for _, body in old.rows(table.prefix):
                number, reply = msgspec.msgpack.decode(body, type=tuple[int, Output])
                receipts.store(table, number, reply)
                if old.get(TICKETS.letter + reply.ticket) is None:
                    unlisted[reply.ticket] = number
                yield
        for key, body in old.rows(EXPIRING.letter):
            end, ticket = unpack(body)
            row = old.get(TICKETS.letter + ticket)
            receipts.expiring.add(key, (end, ticket))
            receipts.tickets.add(ticket, unpack(row) if row else unlisted.get(ticket, NO_REPLY))
            yield
        for ticket, body in old.rows(TICKETS.letter):
            stored = TICKETS.decode(body)
            if not receipts.knows(ticket):
                receipts.add(ticket)
                if number_in(stored) == WAITS:
                    self._orphans.append(ticket)
                else:
                    receipts.settle(ticket, KEEP, None)
                    if isinstance(stored, Labelled) and stored.use is not None:
                        stored = stored._replace(use=stored.use._replace(end=receipts.counters.clock + KEEP * 1000))
            receipts.tickets.replace(ticket, stored)  # The stored row is put back, because it has the ticket's label.
            yield

    def screen(self, command: Command) -> Command:
        self._asks.screen(command)
        self._repairs.screen(command)
        self._waits.screen(command)
        if isinstance(command, SentOutbox):
            self._fill_tells(command)
            for number in self._outputs:
                if number <= command.through and self._actors.outbox.get(number_key(number)) == NO_OUTPUT:
                    self._letters.note_lost_output()
        elif isinstance(command, ReviewActors):
            for each in self._timers.values():
                each.note_review()
        elif isinstance(command, SendMail) and command.actor in self._keys:
            self._keys[command.actor].user_rows.screen(command)
        elif isinstance(command, FireTimers):
            self._miscounted.update(name for name, timers in self._timers.items() if timers.lost_from <= self._actors.clock.milliseconds)
        elif isinstance(command, Checkpoint) and command.actor in self._miscounted:
            if (actor := self._actors.get(command.actor)) is not None and command.handled > actor.handled:
                raise _built_on_loss(command.actor)
        elif isinstance(command, KeyCommits):
            if command.waiting_methods and command.actor in self._keys:
                self._keys[command.actor].note_choice_by_label()
            return self._screen_commits(command) if command.commits else command
        return command

    def _fill_tells(self, command: SentOutbox) -> None:
        for tell in command.tells:
            if tell.row not in self._outputs or tell.row <= self._actors.sent:
                continue
            if tell.actor in self._actors.keyed:  # Only the lost row named the receiver's key.
                self._miscounted.add(tell.actor)
            else:
                output = Output("tell", tell.actor, self._filler, ticket=tell.ticket, keep=tell.keep)
                if tell.ticket in self._asks.cut_off:  # The output must stay an ask, which unlike a tell never becomes a dead letter.
                    output = output._replace(kind="ask")
                self._actors.outbox.replace(number_key(tell.row), NO_OUTPUT._replace(output=output))
                self._receivers.add(tell.actor)

    def _screen_commits(self, command: KeyCommits) -> KeyCommits:
        # Any miscounted class matters, because the messages of all classes share one counter.
        if miscounted := self._miscounted.intersection(self._actors.keyed):
            raise _built_on_loss(min(miscounted))
        if (keys := self._keys.get(command.actor)) is None:
            return command
        if not (keys.grants_are_exact or keys.has_grants_of(command)):
            raise _built_on_loss(command.actor)
        return keys.screen(command)

    def _remove_fillers(self) -> None:
        for name in self._receivers.intersection(self._actors):
            self._actors.lose_mail(name, self._filler)
        outbox = self._actors.outbox
        # An output that still has the filler is the dead letter of a lost `tell`.
        for key in [key for key, outgoing in outbox.items() if outgoing.output.data == self._filler]:
            outbox.replace(key, NO_OUTPUT)

    def _finish_timers(self) -> Iterator[Loss]:
        for timers in self._timers.values():
            yield from timers.losses()
        if self._actors.format >= FORMAT_11 and any(timers.has_losses for timers in self._timers.values()):
            self._actors.recount_timers()

    def finish(self) -> Iterator[Loss]:
        self._remove_fillers()
        for name in self._actors:
            if self._actors.state_of(name) == NO_STATE:  # The state is lost unless a later checkpoint has brought a new one.
                self._actors.lose_state(name)
                yield Loss("actors", name, "", "its state is lost, and it stays stopped until `coterie actors replace` or `delete`")
        waiting = [(actor, seq) for actor, seq in self._mail if seq > actor.handled]
        for actor, seq in waiting:
            yield Loss("mailboxes", actor.name, str(seq), "this message is lost")
        for actor, seq in self._mail:
            if seq <= actor.handled:
                yield Loss("replies", actor.name, str(seq), "the actor has handled this message, but any reply to it is lost")
        all_wait = len(waiting) == len(self._mail)
        for keys in self._keys.values():
            all_wait &= len(keys.waiting_tickets()) >= len(keys.lost_mail)
            yield from keys.finish()
        yield from self._finish_timers()
        if self._miscounted:
            self._actors.numbered += SKIPPED_NUMBERS
        for ticket in self._orphans:
            if all_wait and not self._outputs:  # The ticket's message has had no effect, so a repeat of it must be delivered.
                self._receipts.tickets.remove(ticket)
            else:
                self._receipts.settle(ticket, KEEP, NO_ANSWER)
        yield from self._asks.finish(NO_ANSWER)
        yield from self._journals.finish()
        yield from self._waits.finish()
        yield from self._letters.finish(self._filler)
        for number, name in self._outputs.items():
            text = "a record, message, task or reply is lost" if number > self._actors.sent else "a message, task or reply may be lost"
            yield Loss("outbox", name, str(number), text)
        if count := self._old.missing(REPLIES.letter) + self._old.missing(PLAIN.letter):
            yield Loss("replies", "", "", f"stored replies of actors are lost: {count}")
        if self._old.missing(TICKETS.letter) and self._old.missing(EXPIRING.letter):
            yield Loss("tickets", "", "", "some may be lost, so an actor may handle a repeat of a recent message again")


def _built_on_loss(actor: str) -> Unsalvageable:
    return Unsalvageable(f"a timer or a mailbox of the actor {actor!r} is damaged, and later commands may depend on it")

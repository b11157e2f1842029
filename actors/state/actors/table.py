"""The rules for actors. Pure code.

An actor's turn is the lock of a function with `each="cluster"`, and its positions are in that function's map. A checkpoint of the lock's
holder stores everything else with them. Only records must leave the shared state, so they wait in the outbox for the leader.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from coterie.actors.state import positions
from coterie.actors.state.actors.commands import (
    MAILBOX,
    ActorRecord,
    Checkpoint,
    DeleteActor,
    GaveUp,
    Mail,
    Message,
    Output,
    Page,
    RegisterActor,
    ReplaceState,
    SendMail,
    SentOutbox,
    size_of,
    unknown_actor,
)
from coterie.actors.state.actors.receipts import Counters, Receipts
from coterie.actors.state.commands import NOTHING, Counted, Declined, Delete, Done, MovePositions, PutKey, Refused, Result, Taken
from coterie.actors.state.locks import LockRequest, LockTable
from coterie.actors.state.maps import MapTable
from coterie.actors.state.positions import NEXT, PREFIX
from coterie.actors.state.tables import Kind, Table, Tables, number_key, pack, text_key
from coterie.proto.dead_letter import PARTIAL, letter_headers
from coterie.proto.record_batch import CALLS, RESERVED_TOPICS, is_name

ACTOR_ROWS: Final = frozenset({"actors", "actors_10", "actor", "actor_row"})
PAGE_MESSAGES: Final = 1024
PAGE_BYTES: Final = 1 << 20  # a page ends with the message that exceeds this
DELETED: Final = "deleted"  # a key in the map of positions
TASK: Final = "coterie.task/"  # before the name of a task, as the topic of its dead letter
TELL_HEADERS: Final = 64  # so that an `Output` has room for those of a dead letter


class _Waiting(NamedTuple):
    message: Message
    ticket: bytes
    keep: int


class Outgoing(NamedTuple):
    """An output, with what its dead letter would need."""

    output: Output
    actor: str
    node: str
    letters: str


class MailArrived(NamedTuple):
    actor: str


class Settled(NamedTuple):
    """The message with this ticket is handled."""

    ticket: bytes


ActorChange = MailArrived | Settled | SentOutbox

_MARK: Final = Kind[int](b"A")  # one row, by which the storage knows format 10
_STATES: Final = Kind[bytes](b"S")  # {actor: its state, or b""}
_MAIL: Final = Kind[_Waiting](b"M", pack, msgspec.msgpack.Decoder(_Waiting).decode)  # by number, for each actor
_OUTBOX: Final = Kind[Outgoing](b"O", pack, msgspec.msgpack.Decoder(Outgoing).decode)  # by number


class ActorTable(dict[str, ActorRecord]):
    """All actors by name, with their commands.

    Args:
        enqueue: Takes an encoded `Enqueue`. Returns why it is refused, or "".
    """

    def __init__(
        self, maps: MapTable, locks: LockTable, tables: Tables, changed: Callable[[ActorChange], object], enqueue: Callable[[bytes], str]
    ) -> None:
        super().__init__()
        self._maps = maps
        self._locks = locks
        self._tables = tables
        self._changed = changed
        self._enqueue = enqueue
        self.has_format_10 = False
        self._mark = tables.open(_MARK)
        self._states = tables.open(_STATES)
        self._mailboxes: dict[str, Table[_Waiting]] = {}
        self.receipts = Receipts(tables)
        self.outbox = tables.open(_OUTBOX)
        self.sent = 0  # the outbox has the rows after this one, without holes
        # The Raft index and the time of the entry with the current command. The caller sets them.
        self.entry = 0
        self.time = 0.0

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def holder(self, name: str) -> LockRequest | None:
        """Return the process that has the turn."""
        return self._locks.holder(PREFIX + name)

    def runs(self, actor: ActorRecord) -> bool:
        """Return whether the process with the turn has a running instance."""
        holder = self.holder(actor.name)
        return holder is not None and holder.token == actor.token and actor.condition not in ("failed", "stopped") and not actor.lost

    def state_of(self, name: str) -> bytes | None:
        return self._states[text_key(name)] if name in self and self[name].state_bytes is not None else None

    def mail(self, name: str, after: int) -> Page:
        """Return the first messages of a mailbox whose numbers are above `after`."""
        if (actor := self.get(name)) is None:
            return Page([])
        messages: list[Message] = []
        size = 0
        for seq in range(max(after, actor.handled) + 1, actor.received + 1):
            if size >= PAGE_BYTES or len(messages) == PAGE_MESSAGES:
                return Page(messages, more=True)
            messages.append(self._mailboxes[name][number_key(seq)].message)
            size += size_of(messages[-1])
        return Page(messages)

    # -- commands of processes --------------------------------------------------------------------------------------------------

    def begin_format_10(self) -> None:
        self.has_format_10 = True
        self._mark.add(b"", CALLS)

    def register(self, command: RegisterActor, index: int) -> Result:
        name = command.actor
        if name in self:
            return NOTHING
        if len(self) >= command.most:
            return Refused(f"the cluster has {len(self)} actors, which is the limit; delete unused ones with `coterie actors delete`")
        self._add(ActorRecord(name, index))
        self._states.add(text_key(name), b"")
        if self._maps.delete(Delete(PREFIX + name, DELETED), index) != NOTHING:  # the positions are those of a deleted actor
            if command.oldest:
                for key in [key for key in self._maps.get(PREFIX + name, ()) if key.startswith(NEXT)]:
                    self._maps.delete(Delete(PREFIX + name, key), index)
            else:
                self[name].since = self.entry
        return Done(index)

    def _add(self, actor: ActorRecord) -> None:
        self[actor.name] = actor
        self._mailboxes[actor.name] = self._tables.open(_MAIL, text_key(actor.name))

    def send(self, command: SendMail, index: int) -> Result:
        if (actor := self.get(command.actor)) is None:
            return Refused(unknown_actor(command.actor))
        declined = []
        for place, mail in enumerate(command.mail):
            if self.receipts.knows(mail.ticket):
                continue
            if actor.received - actor.handled >= command.most or actor.mail_bytes >= command.most_bytes:
                declined.append(place)
            else:
                self._append(actor, mail)
        return Declined(declined) if declined else Done(index)

    def _append(self, actor: ActorRecord, mail: Mail, order: int = 0) -> None:
        if actor.received == actor.handled:
            actor.waiting_since = self.time
        actor.received += 1
        actor.mail_bytes += size_of(mail)
        message = Message(self.entry, order, "", actor.received, self.time, mail.data, mail.headers, mail.asks)
        self._mailboxes[actor.name].add(number_key(message.seq), _Waiting(message, mail.ticket, mail.keep))
        self.receipts.add(mail.ticket)
        self._changed(MailArrived(actor.name))

    def _pop(self, actor: ActorRecord) -> _Waiting:
        mailbox = self._mailboxes[actor.name]
        key = number_key(actor.handled + 1)
        first = mailbox[key]
        mailbox.remove(key)
        actor.handled += 1
        actor.mail_bytes -= size_of(first.message)
        actor.waiting_since = self.time
        return first

    def checkpoint(self, command: Checkpoint, index: int) -> Result:
        if (actor := self.get(command.actor)) is None:
            return Taken()
        if actor.token and (command.token, command.follows) == (actor.token, actor.follows):  # a repeat
            return Done(actor.revision)
        if not self._may_store(actor, command):
            return Taken()
        if command.handled > actor.received or not _is_valid(command):
            return Refused("the checkpoint has an unknown message or an invalid output")
        positions.move(self._maps, self._locks, MovePositions(PREFIX + actor.name, command.token, command.positions), index)
        self._note(actor, command, index)
        if command.state is not None:
            self._store(actor, command.state)
        self.receipts.counters.budget = command.reply_bytes
        self.receipts.advance(self.time, 16 + 2 * max(0, command.handled - actor.handled))  # so tickets go faster than they come
        for output in command.outputs:
            self._emit(actor, output, command.letters)
        while actor.handled < command.handled:
            message, ticket, keep = self._pop(actor)
            if ticket and (reply := command.replies.get(message.seq)) is not None:
                self._emit(actor, reply._replace(ticket=ticket, keep=keep), command.letters)
            else:
                self._settle(ticket, keep, None)
        return Done(index)

    def _may_store(self, actor: ActorRecord, command: Checkpoint) -> bool:
        """Return whether the sender has the turn, and has built on the current state."""
        holder = self.holder(actor.name)
        return holder is not None and holder.token == command.token and command.follows == actor.revision and not actor.lost

    def _note(self, actor: ActorRecord, command: Checkpoint, index: int) -> None:
        holder = self.holder(actor.name)
        actor.node = holder.node if holder is not None else ""
        moved = command.handled > actor.handled or bool(command.positions)
        actor.fruitless = 0 if moved else actor.fruitless + (command.token != actor.token)
        actor.attempt = command.attempt
        actor.revision = index
        actor.token = command.token
        actor.follows = command.follows
        actor.stored_at = self.time
        actor.topics = command.topics
        actor.condition = command.condition
        actor.missed = min(actor.missed + command.missed, 1 << 62)
        actor.refused_on = ""
        if command.gap:
            actor.gap = command.gap
            actor.gap_at = self.time
        if command.error:
            actor.error = command.error
            actor.error_at = self.time
        if command.condition in ("failed", "stopped"):
            actor.gave_up = GaveUp(command.condition, actor.node, self.time, actor.error)

    def _store(self, actor: ActorRecord, state: bytes) -> None:
        self._states.replace(text_key(actor.name), state)
        actor.state_bytes = len(state)

    def move(self, command: MovePositions, index: int) -> Result:
        """Move the positions of a function, unless an actor with state has its name."""
        actor = self.get(command.lock.removeprefix(PREFIX))
        if command.token and actor is not None and actor.state_bytes is not None:
            if (holder := self.holder(actor.name)) is not None and holder.token == command.token:
                actor.refused_on = holder.node
                actor.refused_at = self.time
            return Taken()  # the state would lack these records
        return positions.move(self._maps, self._locks, command, index)

    # -- outputs ----------------------------------------------------------------------------------------------------------------

    def _emit(self, actor: ActorRecord, output: Output, letters: str) -> None:
        outgoing = Outgoing(output, actor.name, actor.node, letters)
        if output.kind == "publish" or actor.last_output > self.sent:  # nothing overtakes an earlier output of the same actor
            actor.last_output = self._queue(outgoing)
        else:
            self._deliver(outgoing)

    def _queue(self, outgoing: Outgoing) -> int:
        number = self.sent + len(self.outbox) + 1
        self.outbox.add(number_key(number), outgoing)
        return number

    def _deliver(self, outgoing: Outgoing, order: int = 0) -> None:
        output = outgoing.output
        if output.kind == "enqueue":
            if refusal := self._enqueue(output.data):
                reason = f"the actor {outgoing.actor!r} could not enqueue the task {output.target!r}: {refusal}"
                self._send_letter(outgoing._replace(output=output._replace(headers={PARTIAL: "1"})), TASK + output.target, reason)
        elif output.kind != "tell":
            self._settle(output.ticket, output.keep, output)
        elif output.target not in self:
            reason = f"the actor {outgoing.actor!r} has sent a message, but {unknown_actor(output.target)}"
            self._send_letter(outgoing, MAILBOX + output.target, reason)
        elif not self.receipts.knows(output.ticket):  # no limit applies, since a circle of full mailboxes would stop
            self._append(self[output.target], Mail(output.data, output.headers, output.ticket, output.keep), order)

    def _send_letter(self, outgoing: Outgoing, topic: str, reason: str) -> None:
        output = outgoing.output
        failure = letter_headers(topic, 0, self.entry, self.time, outgoing.node, 1, reason)
        self._queue(outgoing._replace(output=Output("publish", outgoing.letters, output.data, (output.headers or {}) | failure)))

    def _settle(self, ticket: bytes, keep: int, reply: Output | None) -> None:
        if ticket:
            self.receipts.settle(ticket, keep, reply)
            self._changed(Settled(ticket))

    def sent_outbox(self, command: SentOutbox, index: int) -> Result:
        for order in range(min(command.through - self.sent, len(self.outbox))):
            key = number_key(self.sent + 1)
            outgoing = self.outbox[key]
            self.outbox.remove(key)
            self.sent += 1
            if outgoing.output.kind != "publish":
                self._deliver(outgoing, order)
        self._changed(command)
        return Done(index)

    # -- commands of operators --------------------------------------------------------------------------------------------------

    def replace_state(self, command: ReplaceState, index: int) -> Result:
        if (actor := self.get(command.actor)) is None:
            return Refused(unknown_actor(command.actor))
        if self.runs(actor):
            return Refused(f"the actor {actor.name!r} runs on {actor.node!r}; stop the processes that have it, and then replace its state")
        if self.has_format_10 and actor.state_bytes is None:  # a class that is no ClusterActor could never start again
            return Refused(f"the actor {actor.name!r} has no state to replace; only a ClusterActor that has started has one")
        self._store(actor, command.state)
        actor.revision = index  # an instance that is starting has loaded the old state, and must store nothing
        actor.token = 0
        actor.gave_up = None
        actor.lost = ""
        return Done(index)

    def lose_state(self, name: str) -> None:
        """Stop an actor for lack of its state. Only `coterie recover` calls this."""
        self._store(self[name], b"")  # unlike no state, this keeps a function of that name from moving its positions
        self[name].lost = "its state"

    def lose_mail(self, name: str, data: bytes) -> None:
        """Empty the messages with this data. Only `coterie recover` calls this."""
        mailbox = self._mailboxes[name]
        for key, waiting in [row for row in mailbox.items() if row[1].message.data == data]:
            mailbox.replace(key, _Waiting(waiting.message._replace(data=None), b"", 0))
            self[name].mail_bytes -= len(data)
            if waiting.ticket:  # a repeat must arrive
                self.receipts.tickets.remove(waiting.ticket)

    def delete(self, command: DeleteActor, index: int) -> Result:
        name = command.actor
        if (actor := self.get(name)) is None:
            return Refused(unknown_actor(name))
        if (holder := self.holder(name)) is not None:
            return Refused(f"a process on {holder.node!r} has the actor {name!r}; stop the processes that have it, and then delete it")
        after_step = actor.mail_bytes - command.step_bytes
        while actor.handled < actor.received:
            if actor.mail_bytes < after_step:
                return Counted(actor.received - actor.handled)
            message, ticket, keep = self._pop(actor)
            if ticket and not message.asks:  # a repeat must reach the next actor of this name
                self.receipts.tickets.remove(ticket)
                continue
            self._settle(ticket, keep, Output("error", "", b"an operator has deleted the actor before it handled the message"))
        self._states.remove(text_key(name))
        del self[name], self._mailboxes[name]
        # The positions stay, because a node that follows them would store them again.
        self._maps.put(PutKey(PREFIX + name, DELETED, b"1"), index, limited=False)
        return Done(index)

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def rows_beside_tables(self) -> list[tuple[Any, ...]]:
        newer = [("actors_10",)] if self.has_format_10 else []  # earlier versions refuse it
        return [("actors", self.sent, pack(self.receipts.counters)), *newer, *(("actor", pack(actor)) for actor in self.values())]

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return all rows, on the terms of `Table.items_for_snapshot`."""
        tables = [(table.prefix, table.items_for_snapshot()) for table in self._all_tables()]
        head = self.rows_beside_tables()
        rows = (("actor_row", prefix, key, value) for prefix, items in tables for key, value in items)
        return (row for part in (head, rows) for row in part)

    def _all_tables(self) -> list[Table[Any]]:
        receipts = self.receipts
        return [self._mark, self._states, self.outbox, receipts.tickets, receipts.expiring, receipts.replies, *self._mailboxes.values()]

    def load(self, kind: str, row: list[Any]) -> None:
        if kind == "actors":
            self.sent = row[0]
            self.receipts.counters = msgspec.msgpack.decode(row[1], type=Counters)
        elif kind == "actors_10":
            self.has_format_10 = True
        elif kind == "actor":
            self._add(msgspec.msgpack.decode(row[0], type=ActorRecord))
        else:
            prefix, key, value = row
            next(table for table in self._all_tables() if table.prefix == prefix).add(key, value)


def _is_valid(command: Checkpoint) -> bool:
    """Return whether the outputs fit into a log entry, which the leader can't refuse."""
    topics = {command.letters, *(output.target for output in command.outputs if output.kind == "publish")}
    return (
        all(is_name(topic) and topic not in RESERVED_TOPICS for topic in topics)
        and all(output.kind in ("publish", "tell", "enqueue") for output in command.outputs)
        and all(len(output.headers or ()) <= TELL_HEADERS for output in command.outputs if output.kind == "tell")
        and all(output.message_id is None or is_name(output.message_id) for output in command.outputs)
        and all(reply.kind in ("reply", "error") for reply in command.replies.values())
    )

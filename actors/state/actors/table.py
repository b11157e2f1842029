"""The rules for actors. Pure code.

An actor's turn is the lock of a function with `each="cluster"`, and its positions are in that function's map. A checkpoint of the lock's
holder stores everything else with them. Only records must leave the shared state, so they wait in the outbox for the leader.
A class with keys has its own rules in `keys`, and shares the outbox, the receipts, the timers and the asks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final, Literal, NamedTuple

import msgspec

from coterie.actors.handler_messages import REQUEUED
from coterie.actors.state import positions
from coterie.actors.state.actors import key_rows
from coterie.actors.state.actors.asks import Asks, Origin, Party
from coterie.actors.state.actors.calls import Calls, ReportCalls
from coterie.actors.state.actors.commands import (
    KEYS,
    MAILBOX,
    REFUSED,
    ActorRecord,
    AskLimit,
    Checkpoint,
    DeleteActor,
    EndedInstance,
    ExpireRows,
    FireTimers,
    Identity,
    KeyCommit,
    KeyCommits,
    Mail,
    Message,
    Notes,
    Output,
    Page,
    RecallKeys,
    RegisterActor,
    ReviewActors,
    SendMail,
    SentOutbox,
    TimerChange,
    Waiting,
    fields_in,
    id_is_used,
    is_of_format_11,
    key_in,
    label_in,
    unknown_actor,
    wrong_address,
)
from coterie.actors.state.actors.grants import Clock, KeysGranted
from coterie.actors.state.actors.journals import Journals
from coterie.actors.state.actors.keys import DELETE_STEP, Keys, decode_row
from coterie.actors.state.actors.letters import OpenLetters, failed_mail, with_timers
from coterie.actors.state.actors.mailbox import PAGE_MESSAGES, Mailbox
from coterie.actors.state.actors.receipts import Counters, Receipts, Settled, owner_of
from coterie.actors.state.actors.repairs import RingTimers
from coterie.actors.state.actors.schedule import Schedule
from coterie.actors.state.actors.timers import Due, Timer, TimerCounts, Timers, due_row, timer_key, timer_row
from coterie.actors.state.actors.tombstones import RAN_REMOVED, has_run_removed, removed_at
from coterie.actors.state.commands import NOTHING, Counted, Declined, Delete, Done, MovePositions, PutKey, Refused, Result, Taken
from coterie.actors.state.locks import LockRequest, LockTable
from coterie.actors.state.maps import MapTable
from coterie.actors.state.positions import NEXT, PREFIX
from coterie.actors.state.tables import Kind, Table, Tables, number_key, pack, text_key
from coterie.proto.command import UnknownCommand
from coterie.proto.dead_letter import LETTER_TICKET, PARTIAL, letter_headers
from coterie.proto.dead_letter import PREFIX as LETTER
from coterie.proto.formats import FORMAT_10, FORMAT_11, FORMAT_12, FORMAT_13, NEWEST_FORMAT
from coterie.proto.record_batch import IDENTITY_HEADER, KEY_HEADER, RESERVED_TOPICS, TIMER_HEADER, is_name

ACTOR_ROWS: Final = frozenset(
    {"actors", "actors_10", "actors_11", "format", "actor", "actor_keys", "actor_asks", "actor_calls", "actor_row"}
)
DELETED: Final = "deleted"  # a key in the map of positions
TASK: Final = "coterie.task/"  # before the name of a task, as the topic of its dead letter
TELL_HEADERS: Final = 64  # so that an `Output` has room for those of a dead letter


class Outgoing(NamedTuple):
    """An output, with what its dead letter would need."""

    output: Output
    actor: str
    node: str
    letters: str


class Unkept(NamedTuple):
    """The letters of an actor that only the topic has, until they are dismissed."""

    number: int
    time: float  # of the latest one


class MailArrived(NamedTuple):
    actor: str


class Ordered(NamedTuple):
    """An operator has changed something that the processes of an actor must know."""

    subject: bytes  # the `text_key` of the actor


class TellDropped(NamedTuple):
    """An actor has sent a message whose `message_id` another method had used."""

    text: str


class LetterMade(NamedTuple):
    actor: str
    time: float
    headers: dict[str, str]


ActorChange = LetterMade | Ordered | TellDropped | MailArrived | Settled | SentOutbox | KeysGranted

_MARK: Final = Kind[int](b"A")  # a row for each format from 10 on, by which the storage knows it
_STATES: Final = Kind[bytes](b"S")  # {actor: its state, or b""}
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
        self._mark = tables.open(_MARK)
        self._states = tables.open(_STATES)
        self._mailboxes: dict[str, Mailbox] = {}
        self.asks = Asks(tables, self, changed)
        self.outbox = tables.open(_OUTBOX)
        self.sent = 0  # the outbox has the rows after this one, without holes
        self.clock = Clock()  # the caller sets it
        self.receipts = Receipts(tables, self.clock)
        self.journals = Journals(tables, self, self.asks, self.clock, self._error_of)
        self.open_letters = OpenLetters(tables, self, self.clock)
        self.keyed: dict[str, Keys] = {}  # the classes with keys. Their own mailbox and state stay empty
        self.timers: dict[str, Timers] = {}
        self.calls: dict[str, Calls] = {}
        self._uncounted: set[str] = set()  # the actors whose `TimerCounts` a review must complete
        self.unkept: dict[str, Unkept] = {}  # from format 10 on
        self.stirred: dict[str, None] = {}  # the classes for which the caller must call `assign`
        self.numbered = 0  # the highest number of a key's message, or of one in a deleted mailbox
        self.schedule = Schedule(self.timers, self.clock)
        self.unreviewed: set[str] = set()  # the classes with `needs_review`
        self._loading: dict[bytes, Table[Any]] = {}  # by prefix

    @property
    def format(self) -> int:
        return self.clock.format

    @property
    def entry(self) -> int:
        return self.clock.entry

    @property
    def time(self) -> float:
        return self.clock.time

    # -- reads ------------------------------------------------------------------------------------------------------------------

    @property
    def needs_review(self) -> bool:
        return bool(self.unreviewed or self._uncounted or self.schedule.unreviewed or self.journals.orphans)

    def holder(self, name: str) -> LockRequest | None:
        """Return the process that has the turn."""
        return self._locks.holder(PREFIX + name)

    def runs(self, actor: ActorRecord) -> bool:
        """Return whether the process with the turn has a running instance."""
        holder = self.holder(actor.name)
        return holder is not None and holder.token == actor.token and actor.condition not in ("failed", "stopped") and not actor.lost

    def runs_only_before_format_11(self, actor: ActorRecord) -> bool:
        """Return whether it runs, but only in processes of 0.7.0 or earlier."""
        if (keys := self.keyed.get(actor.name)) is None:
            return self.runs(actor) and not actor.keeps_outcomes
        return {worker.keeps_outcomes for worker in keys.grants.workers.values()} == {False}

    def failures_of(self, party: Party) -> int:
        """Return how often the first message of an actor or a key has failed."""
        keys = self.keyed.get(party.actor)
        first = self[party.actor].retry if keys is None else keys.rows.find(party.key)
        return 0 if first is None else first.failures

    def token_of(self, party: Party) -> int:
        """Return the token of the current turn, or 0."""
        turn = self.keyed[party.actor].grants.get(party.key) if party.key else self.holder(party.actor)
        return 0 if turn is None else turn.token

    def _error_of(self, party: Party) -> str:
        if (keys := self.keyed.get(party.actor)) is not None:
            return head.error if (head := keys.rows.find(party.key)) is not None else ""
        actor = self.get(party.actor)
        return actor.error if actor is not None and actor.retry is not None else ""

    def missing_methods(self, name: str) -> dict[str, int]:
        """Return {method: its timers}, for those that no running process has."""
        locks = self.keyed[name].grants.workers if name in self.keyed else [PREFIX + name]
        tokens = {lock: self._token_at(lock) for lock in locks}
        return {method: count for method, count in self.timers[name].counts.by_method.items() if self.calls[name].all_lack(method, tokens)}

    def _token_at(self, lock: str) -> int | None:
        holder = self._locks.holder(lock)
        return None if holder is None else holder.token

    def refusal_for(self, name: str, headers: dict[str, str] | None) -> str:
        """Return why a message has no mailbox, or ""."""
        return self._misaddressed(name, key_in(headers)) if name in self else unknown_actor(name)

    def reply_is_queued(self, name: str, ticket: bytes) -> bool:
        queued = (outgoing.output for outgoing in self.outbox) if self[name].last_output > self.sent else ()
        return any(output.ticket == ticket and output.kind in ("reply", "error") for output in queued)

    def state_of(self, name: str) -> bytes | None:
        return self._states[text_key(name)] if name in self and self[name].state_bytes is not None else None

    def mailbox(self, name: str) -> Mailbox:
        return self._mailboxes[name]

    def oldest_mail(self, name: str) -> float | None:
        """Return when the first message of a named actor's mailbox has arrived."""
        first = self._mailboxes[name].rows.first()
        return None if first is None else first.message.time

    def waiting_mail(self, name: str) -> Iterator[Message]:
        """Yield the messages in a named actor's mailbox, whichever process has it."""
        return (waiting.message for waiting in self._mailboxes[name].rows)

    def first_mail(self, party: Party) -> Message | None:
        """Return the first message of a mailbox, without data if its timer was replaced."""
        actor = self[party.actor]
        if (keys := self.keyed.get(actor.name)) is None:
            return self._mailboxes[actor.name].message(actor.handled + 1) if actor.received > actor.handled else None
        head = keys.rows.find(party.key)
        return keys.first(head, next(keys.rows.messages(head)).message, False) if head is not None and head.waiting else None

    def mail(self, name: str, after: int) -> Page:
        """Return the first messages of a mailbox whose numbers are above `after`."""
        if (actor := self.get(name)) is None:
            return Page([])
        if actor.paused_at:
            return Page([], more=True)  # so the records of its topics wait too
        page = self._mailboxes[name].page(after)
        if actor.keeps_outcomes or self.format < FORMAT_11:
            return page
        # A process of 0.7.0 would miss some outcomes, so the actor waits for a newer one.
        if any(journal and journal.has_steps for journal in (self.journals.find(Party(name, ""), *each) for each in actor.begun)):
            return Page([], more=True)
        messages = list(takewhile(lambda message: not is_of_format_11(message), page.messages))
        return Page(messages, page.more or len(messages) < len(page.messages))

    # -- commands of processes --------------------------------------------------------------------------------------------------

    def mark_formats(self, after: int) -> None:
        """Write the rows that mark the later formats, and change nothing else."""
        for form in range(after + 1, self.format + 1):
            self._mark.add(b"" if form == FORMAT_10 else bytes([form]), form)

    def begin_format(self, form: int) -> None:
        before = self.format
        self.clock.format = form
        self.mark_formats(before)
        if before < FORMAT_10 and any(name.startswith(PREFIX) and DELETED in entries for name, entries in self._maps.items()):
            self.numbered = 1 << 32  # format 9 has not counted the messages of deleted actors
        if before < FORMAT_11 <= form:
            self.journals.adopt()
            self.recount_timers()
            self.schedule.begin_review()  # no earlier format has noticed a wrong clock
            for name, keys in self.keyed.items():
                keys.rows.count_large(0)
                keys.grants.unpark()
                self.stirred[name] = None

    def recount_timers(self) -> None:
        """Let the next reviews count the timers of each method anew. It needs format 11."""
        self._uncounted = {name for name, timers in self.timers.items() if timers.rows}
        for timers in self.timers.values():
            timers.counts = TimerCounts(b"" if timers.rows else None)

    def report_calls(self, command: ReportCalls, index: int) -> Result:
        if (calls := self.calls.get(command.actor)) is None:
            return NOTHING
        calls.add(command, self._token_at)
        return Done(index)

    def register(self, command: RegisterActor, index: int) -> Result:
        name = command.actor
        if name in self and command.keyed != (name in self.keyed):
            kind = "has an instance for each key" if name in self.keyed else "has no keys"
            return Refused(f"the stored actor {name!r} {kind}; use another name, or delete it with `coterie actors delete`")
        if name in self:
            return NOTHING
        if len(self) >= command.most:
            return Refused(f"the cluster has {len(self)} actors, which is the limit; delete unused ones with `coterie actors delete`")
        self._add(ActorRecord(name, index))
        self._states.add(text_key(name), b"")
        if command.keyed:
            self._add_keys(name, key_rows.Counters(uncounted=None if self.format >= FORMAT_11 else b""))
        if self._maps.delete(Delete(PREFIX + name, DELETED), index) != NOTHING:  # the positions are those of a deleted actor
            self[name].received = self[name].handled = self.numbered
            if command.oldest:
                for key in [key for key in self._maps.get(PREFIX + name, ()) if key.startswith(NEXT)]:
                    self._maps.delete(Delete(PREFIX + name, key), index)
            else:
                self[name].since = self.entry
        return Done(index)

    def _add(self, actor: ActorRecord) -> None:
        self[actor.name] = actor
        self.calls[actor.name] = Calls()
        timers = self.timers[actor.name] = Timers(self._tables, actor.name, self.clock)
        self._mailboxes[actor.name] = Mailbox(actor, timers, self._tables, self.clock)
        self.asks.add_actor(actor.name)
        self.journals.add_actor(actor.name)
        self.open_letters.add_actor(actor.name)

    def _add_keys(self, name: str, counters: key_rows.Counters) -> Keys:
        keys = self.keyed[name] = Keys(self[name], counters, self.timers[name], self._tables, self, self._changed)
        if keys.needs_review:
            self.unreviewed.add(name)
        return keys

    def send(self, command: SendMail, index: int) -> Result:
        if (actor := self.get(command.actor)) is None:
            return Refused(unknown_actor(command.actor))
        keys = [key_in(mail.headers) for mail in command.mail]
        for key in dict.fromkeys(keys):
            if refusal := self._misaddressed(actor.name, key):
                return Refused(refusal)
        actor.asks_timed_out += command.timed_out
        declined = []
        reused = {}
        limited: dict[int, str] = {}
        limits = command.ask_limits or {}
        for place, mail in enumerate(command.mail):
            if self.receipts.knows(mail.ticket):
                if why := self.check_repeat(actor, mail):
                    reused[place] = why
                    declined += [place] if mail.asks else []
            elif mail.asks and place in limits and (queue := self._refuse_ask(actor, keys[place], mail, limits[place])):
                declined.append(place)
                limited[place] = queue
            elif not self.append(actor, keys[place], mail, limits=command):
                declined.append(place)
            elif mail.headers and REQUEUED in mail.headers:
                self.count_unkept(actor.name, -1)
        return Declined(declined, reused, limited) if declined or reused else Done(index)

    def _refuse_ask(self, actor: ActorRecord, key: str, mail: Mail, limit: AskLimit) -> Literal["mailbox", "line"] | None:
        """Count a refusal if too many asks are ahead, and return its cause."""
        keys = self.keyed.get(actor.name)
        line = keys.rows.asks_in_line(label_in(mail.headers)) if keys is not None and limit.line else 0
        if not 0 < limit.line <= line:
            ahead = actor.asks_waiting if keys is None else (keys.rows.find(key) or key_rows.Head(key)).asks
            if not 0 < limit.mailbox <= ahead:
                return None
        if line:  # the key has to share the workers, so more of them would help
            actor.asks_refused_in_line += 1
            return "line"
        actor.asks_refused += 1
        return "mailbox"

    def check_repeat(self, actor: ActorRecord, mail: Mail) -> str:
        """Return why a message with a known ticket is no repeat, or ""."""
        label = label_in(mail.headers)
        if (earlier := self.receipts.other_label(mail.ticket, label)) is None:
            return ""
        if not mail.asks:  # nobody gets an error, so the status must tell
            actor.dropped = f"{label or 'plain data'}, because {earlier or 'plain data'} had used its message_id"
            actor.dropped_at = self.time
        return id_is_used(actor.name, earlier, label)

    def _misaddressed(self, name: str, key: str) -> str:
        return wrong_address(name, name in self.keyed, key) if self.clock.format >= FORMAT_10 else ""

    def _next_seq(self, actor: ActorRecord) -> int:
        """Return the number of an actor's next message."""
        return self.numbered + self.clock.skipped + 1 if actor.name in self.keyed else actor.received + 1

    def append(self, actor: ActorRecord, key: str, mail: Mail, order: int = 0, limits: SendMail | None = None) -> bool:
        """Add a message, unless that exceeds the limits of an outside sender."""
        if (keys := self.keyed.get(actor.name)) is not None:
            if not keys.append(key, mail, self._next_seq(actor), order, limits):
                return False
            self.numbered += 1
            self.stirred[actor.name] = None
        elif self._mailboxes[actor.name].append(mail, order, limits):
            self._changed(MailArrived(actor.name))
        else:
            return False
        label = label_in(mail.headers)
        self.receipts.add(mail.ticket, label if self.clock.format >= FORMAT_11 else None)
        if mail.headers and IDENTITY_HEADER in mail.headers and self.journals[actor.name].journals:
            self.journals.requeued(Party(actor.name, key), mail.headers[IDENTITY_HEADER])
        self.asks.arrived(mail.ticket, label)
        if mail.asks and self.clock.format >= FORMAT_12:
            actor.asks_accepted += 1
            actor.asks_waiting += 1
        return True

    def checkpoint(self, command: Checkpoint, index: int) -> Result:
        if (actor := self.get(command.actor)) is None or actor.name in self.keyed:
            return Taken()
        if actor.token and (command.token, command.follows) == (actor.token, actor.follows):  # a repeat
            return Done(actor.revision)
        if not self._may_store(actor, command):
            return Taken()
        if command.handled > actor.received or not _are_valid([command], command.letters):
            return Refused("the checkpoint has an unknown message or an invalid output")
        if actor.reads and not command.reads and self._must_pass_on(actor):
            return Refused("its message has stored failures, which need version 0.10.0; upgrade this process")
        has_cancels = actor.last_cancelled > actor.handled
        if has_cancels and self._has_run_removed(actor, command):
            return Refused(RAN_REMOVED)
        changes_pause = command.retry != actor.retry
        ends_calls = command.handled > actor.handled or bool(command.positions) or command.token != actor.token
        positions.move(self._maps, self._locks, MovePositions(PREFIX + actor.name, command.token, command.positions), index)
        self._note(actor, command, index)
        if command.state is not None:
            self.store(actor, command.state)
        self.receipts.counters.budget = command.reply_bytes
        self.receipts.note_commit(16 + 2 * max(0, command.handled - actor.handled))  # so tickets go faster than they come
        self.end_mail(actor, command, command.handled - actor.handled, command.letters, command.keeps_outcomes)
        for change in command.timers:
            self.change_timer(actor, "", change, len(self.timers[actor.name].rows) < command.most_timers, command.letters)
        if ends_calls:
            self.forget_asks(Party(actor.name, ""), actor.handled, command.positions)
        self.change_asks(Party(actor.name, ""), command, command.letters)
        if has_cancels and changes_pause:
            self._spare_pause(actor)
        return Done(index)

    def _must_pass_on(self, actor: ActorRecord) -> bool:
        """Return whether a standby of 0.9.0 must leave its new turn to the next process."""
        holder = self.holder(actor.name)
        # Its next request for the lock is later than the last checkpoint. So older processes don't pass the turn around for ever.
        is_first_try = holder is not None and holder.revision < actor.revision
        return is_first_try and any(self.journals.has_marks(Party(actor.name, ""), *each) for each in actor.begun)

    def _has_run_removed(self, actor: ActorRecord, command: Checkpoint) -> bool:
        mailbox = (waiting.message for _, waiting in self._mailboxes[actor.name].after(0))
        return has_run_removed(command, command.handled - actor.handled, mailbox, 0 if command.reads else command.token)

    def _spare_pause(self, actor: ActorRecord) -> None:
        """End a new pause if the attempt before it has missed the cancel of its message."""
        party = Party(actor.name, "")
        first = self.first_mail(party)
        if first is None or actor.retry is None or actor.retry[:2] != ("", first.seq):
            return
        if removed_at(first) and not actor.reads:  # a process of 0.9.0 would keep trying the message that it has fetched
            self.fence(actor)
        elif removed_at(first) or (actor.spares_pause and self.journals.is_cancel_pending(party, Identity.of(first))):
            actor.retry_at = 0.0
            self.notify(actor)
        actor.spares_pause = False  # so a method that keeps failing pauses again

    def end_mail(self, actor: ActorRecord, effects: Checkpoint | KeyCommit, count: int, letters: str, is_new: bool) -> None:
        """Remove the first messages of a named actor, and send their effects."""
        failed = self.failed_in(actor, effects, letters)
        handled = [self._mailboxes[actor.name].pop(failed, effects.notes) for _ in range(count)]
        self.send_effects(Party(actor.name, ""), effects, handled, letters, is_new)

    def _may_store(self, actor: ActorRecord, command: Checkpoint) -> bool:
        """Return whether the sender has the turn, and has built on the current state."""
        # A process can stall, lose its turn, and send its checkpoint when the next holder has begun the same messages. The token
        # refuses that checkpoint, even if the next holder has stored nothing yet. But the token alone is not enough. An operator may
        # replace the state of a paused actor that keeps its turn, and a checkpoint that builds on the old state would undo that. So the
        # checkpoint must also name the revision that it follows.
        holder = self.holder(actor.name)
        return holder is not None and holder.token == command.token and command.follows == actor.revision and not actor.lost

    def _note(self, actor: ActorRecord, command: Checkpoint, index: int) -> None:
        holder = self.holder(actor.name)
        actor.node = holder.node if holder is not None else ""
        moved = command.handled > actor.handled or bool(command.positions)
        actor.fruitless = 0 if moved else actor.fruitless + (command.token != actor.token)
        actor.attempt = command.attempt
        if command.notes is not None and command.notes.rests:
            actor.rests = command.notes.rests
        if moved:
            actor.skips_before = 0
        if self.format >= FORMAT_11:  # earlier snapshots lack it
            actor.letters = command.letters
        actor.needs_state = command.needs_state
        actor.keeps_outcomes = command.keeps_outcomes
        actor.timeout = command.timeout
        actor.reads = command.reads
        actor.finish = command.finish
        if command.retry != actor.retry:  # a new turn repeats it, which must not prolong the pause
            if self.format >= FORMAT_13 and command.finish:  # its process has survived the attempt, and may pass the turn on
                actor.fruitless = 0
            actor.retry = command.retry
            actor.retry_at = self.time + command.retry.pause / 1000 if command.retry else 0.0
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
            actor.gave_up = EndedInstance(command.condition, actor.node, self.time, actor.error)

    def store(self, actor: ActorRecord, state: bytes) -> None:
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

    # -- keys -------------------------------------------------------------------------------------------------------------------

    def commit_keys(self, command: KeyCommits, index: int) -> Result:
        keys = self.keyed.get(command.actor)
        holder = self._locks.holder(command.lock)
        if keys is None or holder is None or holder.token != command.token or not command.lock.startswith(KEYS):
            return Taken()
        if command.commits and not _are_valid(command.commits, command.letters):
            return Refused("a step has an invalid output")
        self.receipts.counters.budget = command.reply_bytes
        self.receipts.note_commit(16 + 2 * sum([min(each.handled, PAGE_MESSAGES) for each in command.commits]))
        self.stirred[command.actor] = None
        refused = keys.work(command, holder)
        return Declined(refused) if refused else Done(index)

    def recall_keys(self, command: RecallKeys, index: int) -> Result:
        keys = self.keyed.get(command.actor)
        if keys is None or command.lock not in keys.grants.workers:
            return NOTHING
        keys.recall(command.lock, command.after)
        self.stirred[command.actor] = None
        return Done(index)

    def lock_left(self, lock: str, died: bool) -> None:
        """End the offer of a worker that has lost or released its lock."""
        for name, keys in self.keyed.items() if lock.startswith(KEYS) else ():
            if lock in keys.grants.workers:
                keys.dismiss(lock, died)
                self.stirred[name] = None

    def assign(self) -> None:
        """Give waiting keys to free slots."""
        stirred, self.stirred = self.stirred, {}
        for name in stirred:
            keys = self.keyed[name]
            keys.grants.assign()
            if keys.needs_review:
                self.unreviewed.add(name)
            else:
                self.unreviewed.discard(name)

    # -- timers -----------------------------------------------------------------------------------------------------------------

    def change_timer(self, actor: ActorRecord, key: str, change: TimerChange, may_add: bool, letters: str) -> int:
        """Set or cancel a timer. Returns by how much their count has changed."""
        now = self.clock.milliseconds
        added = self.timers[actor.name].change(key, change, now, self.clock.revision, may_add)
        if added is None:
            output = Output("tell", actor.name, change.data or b"", (change.headers or {}) | ({KEY_HEADER: key} if key else {}))
            reason = "its timer was not set, because the actor has as many as the limit allows; cancel some, or use more keys"
            self._send_letter(Outgoing(output, actor.name, actor.node, letters), MAILBOX + actor.name, reason)
        elif change.data is not None:
            self.schedule.expect(change.at or now + change.after)
        return added or 0

    def fire_timers(self, command: FireTimers, index: int) -> Result:
        for name, due in self.schedule.take_due(command.most):
            if not due.name:
                self.keyed[name].resume(due.key)
                self.stirred[name] = None
                continue
            actor = self[name]
            if (mail := self.timers[name].fire(due, self.clock.milliseconds, self._next_seq(actor), self._is_seeded(actor))) is not None:
                self.append(actor, due.key, mail)
        return Done(index)

    def _is_seeded(self, actor: ActorRecord) -> bool:
        """Return whether its ticks get an identity. A process of 0.7.0 can't take those."""
        if self.clock.format < FORMAT_12 or (actor.stored_at and not actor.keeps_outcomes):
            return False
        keys = self.keyed.get(actor.name)
        return keys is None or all(worker.keeps_outcomes for worker in keys.grants.workers.values())

    def ring_timers(self, command: RingTimers, index: int) -> Result:
        if (actor := self.get(command.actor)) is None:
            return Refused(unknown_actor(command.actor))
        timers = self.timers[actor.name]
        count = 0
        for key, name in command.timers:
            if (timer := timers.rows.get(timer_key(key, name))) is not None and not timer.seq:
                count += self.append(actor, key, timers.ring(timer, self._next_seq(actor), self._is_seeded(actor)))
        return Counted(count)

    def review(self, command: ReviewActors, index: int) -> Result:
        for name, due in self.schedule.take_unreviewed(command.most):
            (self.timers if due.name else self.keyed)[name].bring_forward(due)
        self.schedule.expect(self.clock.milliseconds)
        self.journals.sweep(command.most)
        left = command.most
        for name in sorted(self.unreviewed):
            left -= self.keyed[name].rows.count_large(left)
            self.stirred[name] = None
        left = command.most
        for name in sorted(self._uncounted):
            left -= self.timers[name].count_some(left)
            if self.timers[name].counts.uncounted is None:
                self._uncounted.remove(name)
        return Done(index)

    def expire_rows(self, command: ExpireRows, index: int) -> Result:
        self.receipts.follow(self.time)
        self.receipts.expire(command.most)
        for name in sorted(self.journals):
            self.journals.expire(name)
        return Done(index)

    # -- asks -------------------------------------------------------------------------------------------------------------------

    def forget_asks(self, caller: Party, handled: int, moved: Mapping[str, int]) -> None:
        """Drop the asks of earlier turns, and of the messages before these positions."""

        def has_ended(origin: Origin) -> bool:
            if not origin.seq:
                return origin.token != self.token_of(caller)
            if self.format >= FORMAT_11:  # its journal decides
                return False
            return origin.seq < moved.get(origin.topic, 0) if origin.topic else origin.seq <= handled

        self.asks.forget(caller, has_ended)

    def change_asks(self, caller: Party, effects: Checkpoint | KeyCommit, letters: str) -> None:
        """Call this after the replies, which end the edges that lead to the caller."""
        for ask_id in effects.withdrawn:
            self.asks.withdraw(caller, ask_id)
        notes = effects.notes or Notes()
        self.journals.begin_steps(caller, notes.steps)
        for ask in effects.asks:
            recorded = (
                self.journals.begin_ask(caller, ask, notes.meanings.get(ask.id, b"")) if ask.seq and self.format >= FORMAT_11 else ask
            )
            if (output := self.asks.ask(caller, self.token_of(caller), recorded)) is not None:
                self.emit(self[caller.actor], output, letters)

    def hurry(self, party: Party) -> None:
        """Let a key pass those in its line that no actor waits for."""
        if (keys := self.keyed.get(party.actor)) is not None:
            keys.grants.hurry(party.key)
            self.stirred[party.actor] = None

    # -- outputs ----------------------------------------------------------------------------------------------------------------

    def failed_in(self, actor: ActorRecord, effects: Checkpoint | KeyCommit, letters: str) -> dict[int, int]:
        """See `failed_mail`. Before format 11, no rule needs to know them."""
        return failed_mail(actor.name, effects.outputs, letters) if self.clock.format >= FORMAT_11 else {}

    def send_effects(self, party: Party, effects: Checkpoint | KeyCommit, handled: Sequence[Waiting], letters: str, is_new: bool) -> None:
        """Send the outputs and the replies of the messages that a commit has removed."""
        actor = self[party.actor]
        if outputs := self.journals.end_messages(party, effects, handled, letters, is_new):
            for output in with_timers(outputs, self.failed_in(actor, effects, letters), handled):
                self.emit(actor, output, letters)
        owner = owner_of(*party) if party.key and effects.replies and self.clock.format >= FORMAT_11 else None
        for waiting in handled:
            self._answer(actor, waiting, effects.replies.get(waiting.message.seq), letters, owner)
        if actor.asks_waiting:  # `coterie recover` replaces a lost ask by a message that is none
            left = len(self.keyed[actor.name].rows.mail) if party.key else actor.received - actor.handled
            actor.asks_waiting = min(actor.asks_waiting, left)

    def _answer(self, actor: ActorRecord, waiting: Waiting, reply: Output | None, letters: str, owner: str | None) -> None:
        """Settle a message that an actor has handled."""
        self._count_answer(actor, waiting)
        if waiting.message.headers and TIMER_HEADER in waiting.message.headers:  # a periodic one is filed again
            self.schedule.expect(self.clock.milliseconds, fired_at=waiting.message.time)
        if waiting.ticket and reply is not None:
            self.asks.handled(waiting.ticket)
            self.emit(
                actor,
                Output(reply.kind, reply.target, reply.data, reply.headers, owner or reply.message_id, waiting.ticket, waiting.keep),
                letters,
            )
        else:
            self._settle(waiting.ticket, waiting.keep, None)

    def _count_answer(self, actor: ActorRecord, waiting: Waiting) -> None:
        if waiting.message.asks and self.clock.format >= FORMAT_12:
            actor.asks_answered += 1
            actor.asks_waiting = max(0, actor.asks_waiting - 1)

    def answer_at_once(self, actor: ActorRecord, waiting: Waiting, reply: Output) -> None:
        """Settle a message that never runs. No output must precede its reply."""
        self._count_answer(actor, waiting)
        self._settle(waiting.ticket, waiting.keep, reply._replace(ticket=waiting.ticket, keep=waiting.keep))

    def discard(self, waiting: Waiting) -> None:
        """Settle a message of an actor that is being deleted."""
        error = Output("error", "", b"an operator has deleted the actor before it handled the message")
        if waiting.ticket and not waiting.message.asks:  # a repeat must reach the next actor of this name
            self.receipts.tickets.remove(waiting.ticket)
            self.asks.settle(waiting.ticket, error)
        else:
            self._settle(waiting.ticket, waiting.keep, error)

    def count_unkept(self, name: str, step: int) -> None:
        before = self.unkept.pop(name, Unkept(0, 0.0))
        if self.format >= FORMAT_10 and name in self and before.number + step > 0:
            self.unkept[name] = Unkept(before.number + step, self.time if step > 0 else before.time)

    def _add_letter(self, name: str, copy: Output) -> Output:
        is_open = False
        if copy.headers and LETTER + "topic" in copy.headers:
            self._changed(LetterMade(name, self.time, copy.headers))
        if self.format >= FORMAT_11 and LETTER + "topic" in (copy.headers or ()):  # an actor may publish other records there
            copy, is_open = self.open_letters.add(name, copy)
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
        if output.kind == "publish" or actor.last_output > self.sent:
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
        elif output.kind in ("reply", "error"):
            self._settle(output.ticket, output.keep, output)
        elif (refusal := self.refusal_for(output.target, output.headers)) and output.kind == "ask":
            self.asks.settle(output.ticket, Output("error", REFUSED, refusal.encode()))
        elif refusal:
            self._send_letter(outgoing, MAILBOX + output.target, f"the actor {outgoing.actor!r} has sent a message, but {refusal}")
        else:
            mail = Mail(output.data, output.headers, output.ticket, output.keep, output.kind == "ask")
            if not self.receipts.knows(output.ticket):  # no limit applies, since a circle of full mailboxes would stop
                self.append(self[output.target], key_in(output.headers), mail, order)
            elif not mail.asks and (why := self.check_repeat(self[output.target], mail)):
                self._changed(TellDropped(f"a tell of the actor {outgoing.actor!r} was dropped: {why}"))

    def _send_letter(self, outgoing: Outgoing, topic: str, reason: str) -> None:
        output = outgoing.output
        failure = letter_headers(topic, 0, self.entry, self.time, outgoing.node, 1, reason)
        failure |= {LETTER_TICKET: output.ticket.hex()} if output.ticket and self.format >= FORMAT_11 else {}
        copy = Output("publish", outgoing.letters, output.data, (output.headers or {}) | failure)
        self._queue(outgoing._replace(output=self._add_letter(outgoing.actor, copy)))

    def _settle(self, ticket: bytes, keep: int, reply: Output | None) -> None:
        if ticket:
            self.receipts.settle(ticket, keep, reply)
            self.asks.settle(ticket, reply)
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

    def notify(self, actor: ActorRecord) -> None:
        """Let the processes of an actor read what an operator has changed."""
        if self.format >= FORMAT_11:
            actor.ordered = self.clock.revision
            self._changed(Ordered(text_key(actor.name)))
            self._changed(MailArrived(actor.name))
            if actor.name in self.keyed:
                self.stirred[actor.name] = None

    def fence(self, actor: ActorRecord) -> None:
        """Let a named actor's instance store nothing further, even one that is starting."""
        actor.revision = self.clock.revision
        actor.token = 0
        actor.retry = None
        actor.retry_at = 0.0
        self.notify(actor)
        actor.fenced = actor.ordered

    def lose_state(self, name: str) -> None:
        """Stop an actor for lack of its state. Only `coterie recover` calls this."""
        self.store(self[name], b"")  # unlike no state, this keeps a function of that name from moving its positions
        self[name].lost = "its state"

    def lose_mail(self, name: str, data: bytes) -> None:
        """Empty the messages with this data. Only `coterie recover` calls this."""
        for ticket in self._mailboxes[name].lose(data):  # a repeat must arrive
            self.receipts.tickets.remove(ticket)

    def delete(self, command: DeleteActor, index: int) -> Result:
        name = command.actor
        if (actor := self.get(name)) is None:
            return Refused(unknown_actor(name))
        keys = self.keyed.get(name)
        if (holder := self.holder(name) or (next(iter(keys.grants.workers.values()), None) if keys is not None else None)) is not None:
            return Refused(f"a process on {holder.node!r} has the actor {name!r}; stop the processes that have it, and then delete it")
        if keys is not None and (left := keys.drop_some()):
            return Counted(left)
        after_step = actor.mail_bytes - command.step_bytes
        while actor.handled < actor.received:
            if actor.mail_bytes < after_step:
                return Counted(actor.received - actor.handled)
            self.discard(self._mailboxes[actor.name].pop())
        self.timers[name].forget_failed(None, DELETE_STEP)
        if left := self.journals.drop_some(name) + self.open_letters.drop_some(name) + len(self.timers[name].failed):
            return Counted(left)
        self._states.remove(text_key(name))
        self.timers.pop(name).clear("")
        self.asks.forget(Party(name, ""), lambda origin: True)
        if self.format >= FORMAT_11:  # a key may have asked with the commit that removed its head
            for caller in [caller for caller in self.asks.open if caller.actor == name]:
                self.asks.forget(caller, lambda origin: True)
        del self.asks.answers[name], self.asks.kept[name], self.asks.waiters[name], self.journals[name], self.open_letters[name]
        self.keyed.pop(name, None)
        del self.calls[name]
        self._uncounted.discard(name)
        self.unreviewed.discard(name)
        self.schedule.unreviewed.pop(name, None)
        self.unkept.pop(name, None)
        if self.format >= FORMAT_10:
            self.numbered = max(self.numbered, actor.received)
        del self[name], self._mailboxes[name]
        # The positions stay, because a node that follows them would store them again.
        self._maps.put(PutKey(PREFIX + name, DELETED, b"1"), index, limited=False)
        return Done(index)

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def rows_beside_tables(self) -> list[tuple[Any, ...]]:
        return [
            ("actors", self.sent, self.receipts.row()),
            # Earlier versions refuse these two.
            *([("actors_10", self.numbered, pack(sorted(self.unkept.items())))] if self.format >= FORMAT_10 else []),
            *([("actors_11", self.schedule.row(), self.open_letters.last_id)] if self.format >= FORMAT_11 else []),
            *([("format", self.format)] if self.format > FORMAT_11 else []),
            *(("actor", pack(fields_in(self.format, actor, "retry", "asks_accepted", "reads"))) for actor in self.values()),
            *(("actor_calls", name, pack((self.calls[name], self.timers[name].counts))) for name in self if self.format >= FORMAT_11),
            *(("actor_keys", name, keys.row()) for name, keys in self.keyed.items()),
            *([("actor_asks", self.asks.row())] if self.asks.open else []),
        ]

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return all rows, on the terms of `Table.items_for_snapshot`."""
        tables = [(table.prefix, table.items_for_snapshot()) for table in self._all_tables()]
        head = self.rows_beside_tables()
        rows = (("actor_row", prefix, key, _plain(value)) for prefix, items in tables for key, value in items)
        return (row for part in (head, rows) for row in part)

    def _all_tables(self) -> list[Table[Any]]:
        receipts = self.receipts
        return [
            *(self._mark, self._states, self.outbox, receipts.tickets, receipts.expiring, receipts.replies, receipts.plain),
            *(mailbox.rows for mailbox in self._mailboxes.values()),
            *self.asks.answers.values(),
            *self.asks.kept.values(),
            *self.journals.all_tables(),
            *self.open_letters.all_tables(),
            *(table for timers in self.timers.values() for table in (timers.rows, timers.due, timers.failed)),
            *(table for keys in self.keyed.values() for table in keys.rows.all_tables()),
        ]

    def load(self, kind: str, row: list[Any]) -> None:
        if kind == "actors":
            self.sent = row[0]
            self.receipts.counters = msgspec.msgpack.decode(row[1], type=Counters)
        elif kind == "actors_10":
            self.clock.format = FORMAT_10
            self.numbered = row[0]
            self.unkept = dict(msgspec.msgpack.decode(row[1], type=list[tuple[str, Unkept]]))
        elif kind == "actors_11":
            self.clock.format = FORMAT_11
            self.schedule.load(row[0])
            self.open_letters.last_id = row[1]
        elif kind == "format":
            if row[0] > NEWEST_FORMAT:
                raise UnknownCommand(f"shared state: the snapshot has format {row[0]}; this version knows {NEWEST_FORMAT}")
            self.clock.format = row[0]
        elif kind == "actor":
            self._add(msgspec.msgpack.decode(row[0], type=ActorRecord))
        elif kind == "actor_keys":
            counters, *rest = decode_row(row[1])
            self._add_keys(row[0], counters).load(*rest)
        elif kind == "actor_calls":
            name = row[0]
            self.calls[name], self.timers[name].counts = msgspec.msgpack.decode(row[1], type=tuple[Calls, TimerCounts])
            if self.timers[name].counts.uncounted is not None:
                self._uncounted.add(name)
        elif kind == "actor_asks":
            self.asks.load(row[0])
        else:
            prefix, key, value = row
            self._loading = self._loading or {table.prefix: table for table in self._all_tables()}
            self._loading[prefix].add(key, value)


def _plain(value: object) -> object:
    """Return a row in a form that msgpack takes, and that its table encodes alike."""
    if isinstance(value, Due):
        return due_row(value)
    if isinstance(value, Timer):
        return timer_row(value)
    if isinstance(value, key_rows.Head):
        return key_rows.head_row(value)
    return msgspec.structs.astuple(value) if isinstance(value, msgspec.Struct) else value


def _are_valid(effects: Sequence[Checkpoint | KeyCommit], letters: str) -> bool:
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

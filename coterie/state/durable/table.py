"""The rules for actors. Pure code.

An actor's turn is the lock of a function with `each="cluster"`, and its positions are in that function's map. A checkpoint of the lock's
holder stores everything else with them (`checkpoints`). `outputs` sends what it has produced, and `snapshots` saves and loads the table.
A class with keys has its own rules in `keys`, and shares the outbox, the receipts, the timers and the asks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final, Literal, NamedTuple

from coterie.actors.handler_messages import REQUEUED
from coterie.proto.formats import FORMAT_10, FORMAT_11, FORMAT_12, FORMAT_13, FORMAT_14, FORMAT_15
from coterie.proto.record_batch import CALL_HEADER, IDENTITY_HEADER, KEY_HEADER
from coterie.state import positions
from coterie.state.commands import NOTHING, Declined, Delete, Done, MovePositions, Refused, Result, Taken
from coterie.state.durable import key_tables as key_rows
from coterie.state.durable import user_rows
from coterie.state.durable.asks import Asks, Origin, Party
from coterie.state.durable.calls import Calls, ReportCalls
from coterie.state.durable.commands import (
    AskLimit,
    Checkpoint,
    ExpireRows,
    KeyCommit,
    KeyCommits,
    RecallKeys,
    RegisterActor,
    ReviewActors,
    SendMail,
)
from coterie.state.durable.followed import Followed
from coterie.state.durable.function_letters import FunctionLetters
from coterie.state.durable.grants import Clock, KeysGranted
from coterie.state.durable.history import Histories, as_recorded, call_id
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.journals import Journals
from coterie.state.durable.keys import Keys
from coterie.state.durable.letters import OpenLetters
from coterie.state.durable.mailbox import PAGE_MESSAGES, Mailbox
from coterie.state.durable.messages import (
    KEYS,
    MAILBOX,
    ChosenId,
    Mail,
    Message,
    Output,
    Page,
    TimerChange,
    key_in,
    label_in,
)
from coterie.state.durable.node_waits import NodeWaits, Reach
from coterie.state.durable.outputs import OUTBOX, MailDropped, Outgoing, OutputChange, Outputs, Unkept, are_valid
from coterie.state.durable.receipts import Receipts, Settled
from coterie.state.durable.replies import ActorRecord, id_is_used, late_repeat, unknown_actor, wrong_address
from coterie.state.durable.row_budget import restricts
from coterie.state.durable.schedule import Schedule
from coterie.state.durable.shown_values import ShownValues
from coterie.state.durable.signals import Signals
from coterie.state.durable.task_steps import TaskSteps
from coterie.state.durable.timers import TimerCounts, Timers
from coterie.state.locks import LockRequest, LockTable
from coterie.state.maps import MapTable
from coterie.state.positions import NEXT, PREFIX
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Tables, text_key

DELETED: Final = "deleted"  # This key in an actor's map of positions says that the actor was deleted.


class MailArrived(NamedTuple):
    actor: str


class Ordered(NamedTuple):
    """An operator has changed something that the processes of an actor must know."""

    subject: bytes  # The `text_key` of the actor's name.


ActorChange = OutputChange | Ordered | MailArrived | KeysGranted

# This table has a row for each format from 10 on that has begun. The storage learns its format from these rows.
FORMAT_MARKS: Final = Kind[int](b"A", scope=Scope.ALL_ACTORS, salvage=REBUILT)
# This table maps the name of each actor to its state, or to b"" if it has none.
NAMED_STATES: Final = Kind[bytes](b"S", scope=Scope.ALL_ACTORS, salvage=REBUILT)


class ActorTable(dict[str, ActorRecord]):
    """All actors by name, with their commands.

    Args:
        enqueue: Takes an encoded `Enqueue`. Returns why it is refused, or "".
    """

    def __init__(
        self,
        maps: MapTable,
        locks: LockTable,
        tables: Tables,
        changed: Callable[[ActorChange], object],
        enqueue: Callable[[bytes], str],
        reach: Reach,
    ) -> None:
        super().__init__()
        self.maps = maps
        self.locks = locks
        self.tables = tables
        self._changed = changed
        self.marks = tables.open(FORMAT_MARKS)
        self.states = tables.open(NAMED_STATES)
        self.mailboxes: dict[str, Mailbox] = {}
        self.asks = Asks(tables, self, changed)
        self.outbox = tables.open(OUTBOX)
        self.sent = 0  # The number of the last outbox row that was sent. The outbox holds all later rows, without gaps.
        self.clock = Clock()  # The code that applies a command sets this clock first.
        self.receipts = Receipts(tables, self.clock)
        self.journals = Journals(tables, self, self.asks, self.clock, self._error_of)
        self.journals.on_outcome = self._wake
        self.signals = Signals(tables, self.clock)
        self.journals.on_free = self.signals.forget
        self.waits = NodeWaits(tables, self, reach)
        self.task_steps = TaskSteps(self, self.waits)
        self.histories = Histories(tables, self.journals, self.asks, self.clock)
        self.open_letters = OpenLetters(tables, self, self.clock)
        self.function_letters = FunctionLetters(tables, self.open_letters, self.clock)
        self.keyed: dict[str, Keys] = {}  # This has the classes with keys, by name. Such a class leaves its own mailbox and state empty.
        self.timers: dict[str, Timers] = {}
        self.calls: dict[str, Calls] = {}
        self.uncounted: set[str] = set()  # The names of the actors whose `TimerCounts` a `ReviewActors` command has yet to complete.
        self.unkept: dict[str, Unkept] = {}  # From format 10 on, this counts each actor's dead letters that exist only on the topic.
        # The names of the classes whose keys or slots have changed. The code that applies commands must call `assign` for them.
        self.stirred: dict[str, None] = {}
        self.numbered = 0  # The highest number that any key's message has had, or any message in a deleted mailbox.
        self.schedule = Schedule(self.timers, self.clock)
        self.unreviewed: set[str] = set()  # The names of the classes whose `Keys.needs_review` is true.
        self.followed = Followed()
        self.shown: dict[str, ShownValues] = {}
        self.outputs = Outputs(self, changed, enqueue)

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
        return bool(self.unreviewed or self.uncounted or self.schedule.unreviewed or self.journals.orphans)

    def holder(self, name: str) -> LockRequest | None:
        """Return the process that has the turn."""
        return self.locks.holder(PREFIX + name)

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
        holder = self.locks.holder(lock)
        return None if holder is None else holder.token

    def refusal_for(self, name: str, headers: dict[str, str] | None) -> str:
        """Return why a message has no mailbox, or ""."""
        return self._misaddressed(name, key_in(headers)) if name in self else unknown_actor(name)

    def reply_is_queued(self, name: str, ticket: bytes) -> bool:
        queued = (outgoing.output for outgoing in self.outbox) if self[name].last_output > self.sent else ()
        return any(output.ticket == ticket and output.kind in ("reply", "error") for output in queued)

    def state_of(self, name: str) -> bytes | None:
        return self.states[text_key(name)] if name in self and self[name].state_bytes is not None else None

    def count_key_mail(self, name: str) -> int:
        """Return how many messages wait for all keys of a class."""
        return len(self.keyed[name].rows.mail)

    def oldest_mail(self, name: str) -> float | None:
        """Return when the first message of a named actor's mailbox has arrived."""
        first = self.mailboxes[name].rows.first()
        return None if first is None else first.message.time

    def waiting_mail(self, name: str) -> Iterator[Message]:
        """Yield the messages in a named actor's mailbox, whichever process has it."""
        return (waiting.message for waiting in self.mailboxes[name].rows)

    def first_mail(self, party: Party) -> Message | None:
        """Return the first message of a mailbox, without data if its timer was replaced."""
        actor = self[party.actor]
        if (keys := self.keyed.get(actor.name)) is None:
            return self.mailboxes[actor.name].message(actor.handled + 1) if actor.received > actor.handled else None
        head = keys.rows.find(party.key)
        return keys.first(head, next(keys.rows.messages(head)).message, False) if head is not None and head.waiting else None

    def mail(self, name: str, after: int) -> Page:
        """Return the first messages of a mailbox whose numbers are above `after`."""
        if (actor := self.get(name)) is None:
            return Page([])
        if actor.paused_at:
            # The page is empty, and `more=True` says that mail is waiting. That keeps the node from handing out the records of the actor's
            # topics instead.
            return Page([], more=True)
        return self.mailboxes[name].page(after)

    # -- commands of processes --------------------------------------------------------------------------------------------------

    def mark_formats(self, after: int) -> None:
        """Write the rows that mark the later formats, and change nothing else."""
        for form in range(after + 1, self.format + 1):
            self.marks.add(b"" if form == FORMAT_10 else bytes([form]), form)

    def begin_format(self, form: int) -> None:
        before = self.format
        self.clock.format = form
        self.mark_formats(before)
        if before < FORMAT_10 and any(name.startswith(PREFIX) and DELETED in entries for name, entries in self.maps.items()):
            self.numbered = 1 << 32  # Format 9 did not count the messages of deleted actors, so new numbers start far above theirs.
        if before < FORMAT_11 <= form:
            self.journals.adopt()
            self.recount_timers()
            self.schedule.begin_review()  # No earlier format corrected timers after a wrong clock, so all timers need a check.
            for name, keys in self.keyed.items():
                keys.rows.count_large(0)
                keys.grants.unpark()
                self.stirred[name] = None

    def recount_timers(self) -> None:
        """Let the next reviews count the timers of each method anew. It needs format 11."""
        self.uncounted = {name for name, timers in self.timers.items() if timers.rows}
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
        self.add(ActorRecord(name, index, born=index if self.format >= FORMAT_15 else 0))
        self.states.add(text_key(name), b"")
        if command.keyed:
            self.add_keys(name, key_rows.Counters(uncounted=None if self.format >= FORMAT_11 else b""))
        # If the marker was there, the stored positions belong to a deleted actor of this name.
        if self.maps.delete(Delete(PREFIX + name, DELETED), index) != NOTHING:
            self[name].received = self[name].handled = self.numbered
            if command.oldest:
                for key in [key for key in self.maps.get(PREFIX + name, ()) if key.startswith(NEXT)]:
                    self.maps.delete(Delete(PREFIX + name, key), index)
            else:
                self[name].since = self.entry
        return Done(index)

    def add(self, actor: ActorRecord) -> None:
        self[actor.name] = actor
        self.calls[actor.name] = Calls()
        timers = self.timers[actor.name] = Timers(self.tables, actor.name, self.clock)
        self.mailboxes[actor.name] = Mailbox(actor, timers, self.tables, self.clock)
        self.asks.add_actor(actor.name)
        self.journals.add_actor(actor.name)
        self.signals.add_actor(actor.name)
        self.waits.add_actor(actor.name)
        self.shown[actor.name] = ShownValues(self.tables, actor.name, self.followed)
        self.histories.add_actor(actor)
        self.open_letters.add_actor(actor.name)

    def add_keys(self, name: str, counters: key_rows.Counters) -> Keys:
        keys = self.keyed[name] = Keys(self[name], counters, self.timers[name], self.tables, self, self._changed)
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
        keyed = self.keyed.get(actor.name)
        for place, mail in enumerate(command.mail):
            # A sender of 0.11.0 raises no error for a tell.
            if (
                why := self.check_repeat(actor, mail, drops=self.clock.format < FORMAT_15 or CALL_HEADER not in (mail.headers or ()))
            ) is not None:
                if why:
                    reused[place] = why
                    declined += [place] if mail.asks else []
            elif mail.asks and place in limits and (queue := self._refuse_ask(actor, keys[place], mail, limits[place])):
                declined.append(place)
                limited[place] = queue
            elif keyed is not None and not mail.asks and restricts(keyed.rows.counters, mail):
                declined.append(place)
                limited[place] = "rows"
            elif not self.append(actor, keys[place], mail, limits=command):
                declined.append(place)
            elif mail.headers and REQUEUED in mail.headers:
                self.outputs.count_unkept(actor.name, -1)
        return Declined(declined, reused, limited) if declined or reused else Done(index)

    def _refuse_ask(self, actor: ActorRecord, key: str, mail: Mail, limit: AskLimit) -> Literal["mailbox", "line"] | None:
        """Count a refusal if too many asks are ahead, and return its cause."""
        keys = self.keyed.get(actor.name)
        line = keys.rows.asks_in_line(label_in(mail.headers)) if keys is not None and limit.line else 0
        if not 0 < limit.line <= line:
            ahead = actor.asks_waiting if keys is None else (keys.rows.find(key) or key_rows.Head(key)).asks
            if not 0 < limit.mailbox <= ahead:
                return None
        if line:  # The key has to share the workers with other waiting keys, so more workers would help.
            actor.asks_refused_in_line += 1
            return "line"
        actor.asks_refused += 1
        return "mailbox"

    def check_repeat(self, actor: ActorRecord, mail: Mail, drops: bool) -> str | None:
        """Return None for a new message, "" for a repeat, or else the conflict of its id.

        Args:
            drops: Whether a conflicting tell would get lost, so that the status must report it.
        """
        if (first := self.receipts.first_call(mail, actor)) is None:
            return None
        label = label_in(mail.headers)
        chosen = ChosenId.of(mail)
        if not first.differs_from(label, b"" if chosen is None else chosen.digest):
            if first.is_old:
                self._changed(MailDropped(late_repeat(actor.name, label)))
            return ""
        if drops and not mail.asks:
            actor.dropped = f"{label or 'plain data'}, because {first.label or 'plain data'} had used its message_id"
            actor.dropped_at = self.time
        return id_is_used(actor.name, first.label, label)

    def _misaddressed(self, name: str, key: str) -> str:
        return wrong_address(name, name in self.keyed, key) if self.clock.format >= FORMAT_10 else ""

    def next_seq(self, actor: ActorRecord) -> int:
        """Return the number of an actor's next message."""
        return self.numbered + self.clock.skipped + 1 if actor.name in self.keyed else actor.received + 1

    def append(self, actor: ActorRecord, key: str, mail: Mail, order: int = 0, limits: SendMail | None = None) -> bool:
        """Add a message, unless that exceeds the limits of an outside sender."""
        if self.clock.format >= FORMAT_13:
            mail = as_recorded(actor, mail, limits.mail[0] if limits is not None and limits.mail else mail)
        chosen = None
        if mail.headers and CALL_HEADER in mail.headers and self.clock.format >= FORMAT_15 and (chosen := ChosenId.of(mail)):
            mail = Mail(mail.data, {name: text for name, text in mail.headers.items() if name != CALL_HEADER} or None, *mail[2:])
        if (keys := self.keyed.get(actor.name)) is not None:
            if not keys.append(key, mail, self.next_seq(actor), order, limits):
                return False
            self.numbered += 1
            self.stirred[actor.name] = None
        elif self.mailboxes[actor.name].append(mail, order, limits):
            self._changed(MailArrived(actor.name))
        else:
            return False
        label = label_in(mail.headers)
        self.receipts.add(mail.ticket, label if self.clock.format >= FORMAT_11 else None, chosen, actor.born)
        if mail.headers and IDENTITY_HEADER in mail.headers and self.journals[actor.name].journals:
            self.journals.requeued(Party(actor.name, key), mail.headers[IDENTITY_HEADER])
        self.asks.arrived(mail.ticket, label, b"" if chosen is None else chosen.digest)
        if mail.asks and self.clock.format >= FORMAT_12:
            actor.asks_accepted += 1
            actor.asks_waiting += 1
        return True

    def end_mail(self, actor: ActorRecord, effects: Checkpoint | KeyCommit, count: int, letters: str, is_new: bool) -> None:
        """Remove the first messages of a named actor, and send their effects."""
        failed = self.outputs.failed_in(actor, effects, letters)
        handled = [self.mailboxes[actor.name].pop(failed, effects.notes) for _ in range(count)]
        self.outputs.send_effects(Party(actor.name, ""), effects, handled, letters, is_new)

    def store(self, actor: ActorRecord, state: bytes) -> None:
        self.states.replace(text_key(actor.name), state)
        actor.state_bytes = len(state)
        self.followed.note_change(actor.name, "")

    def move(self, command: MovePositions, index: int) -> Result:
        """Move the positions of a function, unless an actor with state has its name."""
        actor = self.get(command.lock.removeprefix(PREFIX))
        if command.token and actor is not None and actor.state_bytes is not None:
            if (holder := self.holder(actor.name)) is not None and holder.token == command.token:
                actor.refused_on = holder.node
                actor.refused_at = self.time
            # A function with the actor's name must not advance the topic positions, or the actor would never get the records in between.
            return Taken()
        return positions.move(self.maps, self.locks, command, index)

    # -- keys -------------------------------------------------------------------------------------------------------------------

    def commit_keys(self, command: KeyCommits, index: int) -> Result:
        keys = self.keyed.get(command.actor)
        holder = self.locks.holder(command.lock)
        if keys is None or holder is None or holder.token != command.token or not command.lock.startswith(KEYS):
            return Taken()
        if command.commits and not are_valid(command.commits, command.letters):
            return Refused("a step has an invalid output")
        if not all(user_rows.is_valid(changes) for each in command.commits for changes in each.rows):
            return Refused("a row has an invalid id")
        self.receipts.counters.budget = command.reply_bytes
        self.receipts.note_commit(16 + 2 * sum([min(each.handled, PAGE_MESSAGES) for each in command.commits]))
        self.stirred[command.actor] = None
        recorded = keys.record.recorded
        refused = keys.work(command, holder)
        self.histories.trim(keys.record, recorded)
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
            self.outputs.send_letter(Outgoing(output, actor.name, actor.node, letters), MAILBOX + actor.name, reason)
        elif change.data is not None:
            self.schedule.expect(change.at or now + change.after)
        return added or 0

    def review(self, command: ReviewActors, index: int) -> Result:
        for name, due in self.schedule.take_unreviewed(command.most):
            if not due.wait:  # A wait keeps its time, like a timer that fires once.
                (self.timers if due.name else self.keyed)[name].bring_forward(due)
        self.schedule.expect(self.clock.milliseconds)
        self.journals.sweep(command.most)
        left = command.most
        for name in sorted(self.unreviewed):
            left -= self.keyed[name].rows.count_large(left)
            left = self.keyed[name].rows.user.sweep(left)
            self.stirred[name] = None
        left = command.most
        for name in sorted(self.uncounted):
            left -= self.timers[name].count_some(left)
            if self.timers[name].counts.uncounted is None:
                self.uncounted.remove(name)
        return Done(index)

    def expire_rows(self, command: ExpireRows, index: int) -> Result:
        self.receipts.follow(self.time)
        self.receipts.expire(command.most)
        # Commits remove tickets too, so ids must be able to go faster than tickets do here.
        self.receipts.remembered.trim(self.clock.milliseconds, 4 * command.most, command.most_ids)
        self.histories.expire(command.most)
        for name in sorted(self.journals):
            self.journals.expire(name)
        for name, keys in sorted(self.keyed.items()):
            for staged in keys.rows.user.abandoned(self.clock.milliseconds):
                keys.rows.user.discard(staged)
                self.stirred[name] = None
        return Done(index)

    # -- asks -------------------------------------------------------------------------------------------------------------------

    def forget_asks(self, caller: Party, handled: int, moved: Mapping[str, int]) -> None:
        """Drop the asks of earlier turns, and of the messages before these positions."""

        def has_ended(origin: Origin) -> bool:
            if not origin.seq:
                return origin.token != self.token_of(caller)
            if self.format >= FORMAT_11:  # From format 11 on, the ask is dropped together with its message's journal.
                return False
            return origin.seq < moved.get(origin.topic, 0) if origin.topic else origin.seq <= handled

        self.asks.forget(caller, has_ended)

    def change_asks(self, caller: Party, effects: Checkpoint | KeyCommit, letters: str) -> None:
        """Call this after the replies, which end the edges that lead to the caller."""
        for ask_id in effects.withdrawn:
            self.asks.withdraw(caller, ask_id)
        notes = effects.notes or Notes()
        repeated = self.journals.begin_steps(caller, notes.steps, notes.inputs)
        if repeated or notes.tasks:
            self.task_steps.take_notes(caller, notes, repeated)
        self.waits.take_paths(caller, notes.paths)
        for ask in effects.asks:
            recorded = (
                self.journals.begin_ask(caller, ask, notes.meanings.get(ask.id, b"")) if ask.seq and self.format >= FORMAT_11 else ask
            )
            if (output := self.asks.ask(caller, self.token_of(caller), recorded)) is not None:
                if self.histories.is_recorded(output):
                    output = self.histories.signed(caller, output, call_id(ask.topic, ask.seq), ask.id.hex())
                self.outputs.emit(self[caller.actor], output, letters)
        for wait in notes.waits:  # These follow the asks, so that a signal finds the message of an ask in the same commit.
            self.waits.begin(caller, wait, notes.meanings.get(wait.id, b""), notes.signal_ids.get(wait.id, ""))
        for fit in notes.fits:
            self.waits.take_fit(caller, fit)

    def end_pause(self, party: Party) -> None:
        """Let a stuck message have its next attempt at once."""
        if (keys := self.keyed.get(party.actor)) is None:
            self[party.actor].retry_at = 0.0
            self.notify(self[party.actor])
        elif (head := keys.rows.find(party.key)) is not None and keys.retry(head):
            self.stirred[party.actor] = None

    def _wake(self, party: Party, entry_id: bytes) -> None:
        """Bring a new outcome to its call, whether that has stayed or has left."""
        self._changed(Settled(entry_id))
        if self.format >= FORMAT_14 and (keys := self.keyed.get(party.actor)) is not None and keys.wake(party.key):
            self.stirred[party.actor] = None

    def hurry(self, party: Party) -> None:
        """Let a key pass those in its line that no actor waits for."""
        if (keys := self.keyed.get(party.actor)) is not None:
            keys.grants.hurry(party.key)
            self.stirred[party.actor] = None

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

    def end_turn(self, actor: ActorRecord) -> None:
        """Fence a named actor, without blaming its message for the end of the turn."""
        self.fence(actor)
        actor.fruitless = 0
        actor.attempt = None

    def lose_state(self, name: str) -> None:
        """Stop an actor for lack of its state. Only `coterie recover` calls this."""
        # The state becomes empty instead of missing. `move` protects the topic positions only of an actor that has a state, so a subscribed
        # function with the same name could otherwise advance them.
        self.store(self[name], b"")
        self[name].lost = "its state"

    def lose_mail(self, name: str, data: bytes) -> None:
        """Empty the messages with this data. Only `coterie recover` calls this."""
        # We forget the ticket of each lost message, so that the message is accepted if it is sent again.
        for ticket in self.mailboxes[name].lose(data):
            self.receipts.tickets.remove(ticket)

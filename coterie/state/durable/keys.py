"""The rules for the keys of one class. Pure code.

Each key is an actor with a mailbox, a state and timers. `grants` gives it to a worker while it has mail, and that worker stores its effects
in commits. A commit is fenced by its grant, as a checkpoint is by its turn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol

import msgspec

from coterie.proto.formats import FORMAT_11, FORMAT_12, FORMAT_13, FORMAT_14, FORMAT_15
from coterie.proto.record_batch import BUDGET_HEADER, IDENTITY_HEADER, KEY_HEADER, TIMER_HEADER
from coterie.state.durable.asks import Asks, Party
from coterie.state.durable.commands import KeyCommit, KeyCommits, SendMail
from coterie.state.durable.followed import Followed
from coterie.state.durable.grants import Clock, Grant, Grants, KeysGranted, Worker
from coterie.state.durable.journal_values import TIMED_WAITS
from coterie.state.durable.journals import Journals
from coterie.state.durable.key_tables import Counters, Head, KeyRows, row_key
from coterie.state.durable.messages import (
    SUSPICIOUS,
    Identity,
    Mail,
    Message,
    TimerChange,
    Waiting,
    has_identity,
    is_new_tick,
    size_of,
)
from coterie.state.durable.outputs import Outputs
from coterie.state.durable.receipts import owner_of
from coterie.state.durable.replies import ActorRecord, GrantedKey, fields_in
from coterie.state.durable.row_budget import restricts
from coterie.state.durable.row_values import Shelf
from coterie.state.durable.schedule import Schedule
from coterie.state.durable.shown import MAX_LABELS, Shown
from coterie.state.durable.shown_values import ShownValues
from coterie.state.durable.timers import Due, Timers
from coterie.state.durable.tombstones import has_run_removed, removed_at
from coterie.state.locks import LockRequest
from coterie.state.tables import Tables, pack, text_key

GRANT_MESSAGES: Final = 128  # A worker gets at most this many messages with one grant.
GRANT_BYTES: Final = 256 << 10  # The messages of a grant end with the message that takes their total above this many bytes.
SMALL_STATE: Final = 2048  # A state of up to this many bytes comes with each grant. A worker fetches a larger state if it has no copy.
DELETE_STEP: Final = 1024  # One command removes about this many rows from a class that is being deleted.


class Post(Protocol):
    """The part of the `ActorTable` through which effects leave a key."""

    clock: Clock
    asks: Asks
    journals: Journals
    schedule: Schedule
    outputs: Outputs
    followed: Followed
    shown: dict[str, ShownValues]

    def failures_of(self, party: Party) -> int: ...
    def change_timer(self, actor: ActorRecord, key: str, change: TimerChange, may_add: bool, letters: str) -> int: ...
    def forget_asks(self, caller: Party, handled: int, moved: Mapping[str, int]) -> None: ...
    def change_asks(self, caller: Party, effects: KeyCommit, letters: str) -> None: ...


class Keys:
    """Call `grants.assign` after each command that has changed something here."""

    def __init__(
        self, record: ActorRecord, counters: Counters, timers: Timers, tables: Tables, post: Post, changed: Callable[[KeysGranted], object]
    ) -> None:
        self.record = record
        self.rows = KeyRows(tables, record.name, counters, post.followed)
        self.shown = post.shown[record.name]
        self.timers = timers
        self.grants = Grants(
            record,
            self.rows,
            post.clock,
            changed,
            lambda key: post.asks.is_awaited(Party(record.name, key)),
            self._needs_format_11,
            self._has_marks,
            self._is_strict,
            self._is_newer,
        )
        self._post = post
        self._clock = post.clock

    # -- reads ------------------------------------------------------------------------------------------------------------------

    @property
    def needs_review(self) -> bool:
        counters = self.rows.counters
        return counters.is_sorting or bool(self.rows.user.retired) or (counters.uncounted is not None and self._clock.format >= FORMAT_11)

    def granted_keys(self, lock: str, after: int) -> Iterator[GrantedKey]:
        """Yield a worker's grants whose numbers are above `after`."""
        new = []
        for grant in reversed(self.grants.held.get(lock, {}).values()):
            if grant.number <= after:
                break
            new.append(grant)
        return map(self._granted_key, reversed(new))

    def _granted_key(self, grant: Grant) -> GrantedKey:
        head = self.rows.head(grant.key)
        messages: list[Message] = []
        size = 0
        count = min(head.waiting, GRANT_MESSAGES)
        for waiting in self.rows.messages(head):
            messages.append(self._checked(head, waiting.message) if messages else self.first(head, waiting.message, is_new=True))
            if len(messages) == count or (size := size + size_of(waiting.message)) > GRANT_BYTES:
                break
        state = self.rows.state_of(head) if head.state_bytes <= SMALL_STATE else None
        about_first = head.failures, head.fruitless, head.attempt, grant.last
        return GrantedKey(
            head.key, grant.number, grant.token, head.version, head.state_bytes, state, messages, *about_first, head.shelves or None
        )

    def _checked(self, head: Head, message: Message) -> Message:
        if not message.headers or TIMER_HEADER not in message.headers:
            return message
        return message if has_identity(message) and Identity.of(message).is_kept else self.timers.checked(head.key, message)

    def first(self, head: Head, message: Message, is_new: bool) -> Message:
        """Return a key's first message as its worker must see it."""
        journals = self._post.journals
        if not journals[self.record.name].journals or journals.find(Party(self.record.name, head.key), *Identity.of(message)[:2]) is None:
            return self._checked(head, message)
        # A message with a journal has begun its work, so it must run even if it is the tick of a cancelled timer. The identity header tells
        # the worker which journal to read.
        identity = Identity.of(message)
        # For other messages, the identity header itself shows that there is a journal. This tick always has the header, so it needs
        # `is_kept` to show that.
        if is_new_tick(message):
            identity = identity._replace(is_kept=True)
        return message._replace(headers=(message.headers or {}) | {IDENTITY_HEADER: str(identity)}) if is_new else message

    def _needs_format_11(self, head: Head) -> bool:
        return self._post.journals.needs_format_11(Party(self.record.name, head.key), next(self.rows.messages(head)).message)

    def _is_strict(self, head: Head) -> bool:
        identity = Identity.of(next(self.rows.messages(head)).message)
        return self._post.journals.is_strict(Party(self.record.name, head.key), identity.topic, identity.seq)

    def _is_newer(self, head: Head) -> bool:
        identity = Identity.of(next(self.rows.messages(head)).message)
        return self._post.journals.needs_format_15(Party(self.record.name, head.key), identity.topic, identity.seq)

    def _has_marks(self, head: Head) -> bool:
        identity = Identity.of(next(self.rows.messages(head)).message)
        return self._post.journals.has_marks(Party(self.record.name, head.key), identity.topic, identity.seq)

    # -- mail -------------------------------------------------------------------------------------------------------------------

    def append(self, key: str, mail: Mail, seq: int, order: int = 0, limits: SendMail | None = None) -> bool:
        """Add a message, unless that exceeds the limits of an outside sender."""
        head = self.rows.find(key)
        if limits is not None and not self._has_room(head, limits):
            return False
        head = head or self.rows.create(key)
        headers = dict(mail.headers or ())
        headers.pop(KEY_HEADER, None)
        if limits is not None and restricts(self.rows.counters, mail):
            headers[BUDGET_HEADER] = str(self.rows.counters.row_budget)
        message = Message(self._clock.entry, order, "", seq, self._clock.time, mail.data, headers or None, mail.asks)
        self.rows.append(head, Waiting(message, mail.ticket, mail.keep))
        if mail.asks and self._clock.format >= FORMAT_12:
            head.asks += 1
            self.grants.note_ask(head)
        if head.waiting == 1 and key not in self.grants:
            if mail.asks and has_identity(message):  # An ask with an identity has failed before, and its caller is running it again.
                self.grants.assume_failures(head, self._failures_of_caller(mail))
            self.grants.place(head)
        self.rows.save(head)
        return True

    def _failures_of_caller(self, mail: Mail) -> int:
        counts = [self._post.failures_of(ask.caller) for ask in self._post.asks.waiting_for(mail.ticket)]
        # The count chooses the worker for the retry. A caller in the middle of a chain of asks has no count of failures, so a pseudo-random
        # count is used, which still varies the worker.
        return max(counts, default=0) or int.from_bytes(text_key(str(self._clock.revision))[:4])

    def _has_room(self, head: Head | None, limits: SendMail) -> bool:
        rows = self.rows
        if len(rows.mail) >= limits.class_most or rows.counters.mail_bytes >= limits.class_bytes:
            return False
        if head is None:  # These limits refuse only new keys, because a stored key must still get the message that deletes it.
            return len(rows.heads) < limits.most_keys and len(self.timers.rows) < limits.most_timers
        return head.waiting < limits.most and head.mail_bytes < limits.most_bytes

    def _pause(self, head: Head, pause: int) -> None:
        head.retry_at = max(1, self._clock.milliseconds + pause)
        self.timers.file(Due(head.retry_at, head.key, "", max(1, pause) if self._clock.format >= FORMAT_11 else 0))
        self._post.schedule.expect(head.retry_at)

    def bring_forward(self, due: Due) -> None:
        """Let a retry begin within its pause."""
        if due.pause and due.time > self._clock.milliseconds + due.pause:
            head = self.rows.head(due.key)
            self.timers.unfile(due)
            self._pause(head, due.pause)
            self.rows.save(head)

    def resume(self, key: str) -> None:
        """End the pause before a retry."""
        head = self.rows.head(key)
        head.retry_at = 0
        self._end_absence(head)
        self._release(head)

    def _end_absence(self, head: Head) -> None:
        if head.is_away and not head.error:
            head.waited_until = self._clock.time
        head.is_away = False

    def _release(self, head: Head) -> None:
        """Save a key that is neither granted, nor paused, nor in a line."""
        if head.waiting:
            self.grants.place(head)
        self.rows.save(head)

    # -- workers ----------------------------------------------------------------------------------------------------------------

    def work(self, command: KeyCommits, holder: LockRequest) -> list[int]:
        """Store the commits of a worker. Returns the places of those without a grant."""
        grants = self.grants
        worker = grants.workers.get(command.lock)
        if worker is None:
            worker = grants.add_worker(Worker(command.lock, holder.node, holder.process, self.rows.next_number()))
        grants.offer(worker, command.slots)
        if command.keeps_outcomes and not worker.keeps_outcomes:
            grants.note_new(worker)
        if command.reads > worker.reads:
            grants.unpark()
        worker.reads = self.record.reads = command.reads
        if command.reads:  # A worker of 0.9.0 doesn't send `finish`, and must not reset the value from newer workers.
            self.record.finish = command.finish
        self.record.timeout = command.timeout
        self.record.keep = command.keep
        self.record.keeps_outcomes = command.keeps_outcomes
        if self._clock.format >= FORMAT_11:  # Snapshots before format 11 lack the field `letters`.
            self.record.letters = command.letters
        worker.held_up_limit = command.held_up_limit
        if worker.row_budget != command.row_budget:
            worker.row_budget = command.row_budget
            self._choose_budget()
        if command.reads:
            self._choose_history(worker, command)
        worker.only_awaited = command.only_awaited
        worker.waiting_methods = command.waiting_methods
        self.record.needs_state = command.needs_state
        self.record.node = holder.node
        self.record.stored_at = self._clock.time
        refused = []
        for place, commit in enumerate(command.commits):
            grant = grants.held[command.lock].get(commit.key)
            # A commit says how many messages it has handled, and not which ones. If it counted twice, it would remove messages that
            # nobody has handled, and send its outputs again. The same can happen if its grant was taken back, and the key has run again
            # since, even on the same worker. So a commit needs the number of the current grant, and its own number must be above that
            # of the grant's latest commit.
            if grant is None or grant.number != commit.grant:
                refused.append(place)
            elif grant.cancelled_at and commit.number > grant.commit and self._has_run_removed(grant, commit):
                refused.append(place)
                grants.end(commit.key)
                self._release(self.rows.head(commit.key))
            elif commit.number > grant.commit:  # A commit without a higher number is a repeat, and is ignored.
                grant.commit = commit.number
                self._commit(worker, grant, commit, command)
        return refused

    def _choose_budget(self) -> None:
        """Use the largest row budget, so that a leaving worker can't undo an increase."""
        counters = self.rows.counters
        counters.row_budget = max((each.row_budget for each in self.grants.workers.values()), default=0) or counters.row_budget

    def _choose_history(self, worker: Worker, command: KeyCommits) -> None:
        worker.history = command.history
        worker.history_budget = command.history_budget
        self.record.lacks_space = command.lacks_space
        if command.history or self.record.history:
            self._merge_histories()

    def _merge_histories(self) -> None:
        """Use the largest options, or an old worker would remove records in a deploy."""
        if workers := [each for each in self.grants.workers.values() if each.reads]:
            self.record.history = max([each.history for each in workers])
            self.record.history_budget = max([each.history_budget for each in workers])

    def _has_run_removed(self, grant: Grant, commit: KeyCommit) -> bool:
        mailbox = (each.message for each in self.rows.messages(self.rows.head(commit.key)))
        return has_run_removed(commit, commit.handled, mailbox, grant.token)

    def _spare_pause(self, party: Party) -> None:
        """End a new pause if the attempt before it has missed the cancel of its message."""
        if (head := self.rows.find(party.key)) is not None and head.waiting:
            first = next(self.rows.messages(head)).message
            if removed_at(first) or self._post.journals.is_cancel_pending(party, Identity.of(first)):
                self.retry(head)

    def _commit(self, worker: Worker, grant: Grant, commit: KeyCommit, command: KeyCommits) -> None:
        rows = self.rows
        head = rows.head(commit.key)
        before = b"" if commit.ending else pack(head)  # Only `_continue` needs this.
        handled = self._pop(head, commit, command.letters) if commit.handled else []
        head.failures = commit.failures
        head.attempt = commit.attempt
        if commit.error:
            self.record.error = commit.error
            self.record.error_at = self._clock.time
            self.record.error_of = owner_of(self.record.name, head.key) if self._clock.format >= FORMAT_11 else ""
        if commit.state is not None:
            rows.set_state(head, commit.state, grant.token)
        if commit.notes is not None and commit.notes.shown is not None and self._clock.format >= FORMAT_15:
            self._show(head, commit.notes.shown)
        for place, changes in enumerate(commit.rows):
            rows.change_rows(head, changes, f"{self._clock.revision} {self._clock.milliseconds} {grant.number} {commit.number} {place}")
            # A change of rows counts as a new version, since an idle instance on another worker may have kept rows that it has read.
            head.version = head.version and grant.token
        for change in commit.timers:
            head.timers += self._post.change_timer(self.record, head.key, change, head.timers < command.most_timers, command.letters)
        waiting = commit.notes.waiting if commit.notes is not None and self._clock.format >= FORMAT_14 else None
        if waiting is not None and commit.ending != "retry":  # The call has got as far as a wait, so its earlier troubles are over.
            self._forget_troubles(head)
        begins_wait = commit.notes is not None and commit.notes.waits and any(each.kind in TIMED_WAITS for each in commit.notes.waits)
        has_mail = head.waiting > 0
        if has_mail and self._clock.format >= FORMAT_14 and (begins_wait or (waiting is not None and commit.ending != "retry")):
            head.waited_until = self._clock.time
        # An empty mailbox ends the grant too, because the key's head may then be removed, and a grant must not outlast it.
        if commit.ending or not has_mail:
            self._end(worker, head, commit, is_away=waiting is not None)
        else:
            self._continue(head, commit, before)
        caller = Party(self.record.name, commit.key)
        # The effects are sent only after the head is saved, because a key may send a message to itself.
        self._post.outputs.send_effects(caller, commit, handled, command.letters, worker.keeps_outcomes)
        if commit.asks or commit.notes is not None or self._post.asks.has_any(self.record.name):
            if handled or commit.number == 1:
                self._post.forget_asks(caller, handled[-1].message.seq if handled else 0, {})
            self._post.change_asks(caller, commit, command.letters)
        if waiting is not None and self._post.journals.has_outcome(caller, waiting):  # It has arrived while the call was leaving.
            self.wake(commit.key)
        # A message of this key was cancelled during the grant, so the cancel must not wait for the pause before a retry. Only this one
        # pause is skipped, since the next grant has no `cancelled_at`.
        if grant.cancelled_at:
            self._spare_pause(caller)

    def _continue(self, head: Head, commit: KeyCommit, before: bytes) -> None:
        """Save a key that keeps its grant, unless its encoded head is as before."""
        if commit.error and self._retries_wait(head, commit):
            self.rows.set_error(head, commit.error)
        if pack(head) != before:  # A commit that has only steps changes nothing here.
            self.rows.save(head)

    def _retries_wait(self, head: Head, commit: KeyCommit) -> bool:
        """Return whether a commit counts a failure of a strict call that keeps running."""
        if commit.notes is None or self._clock.format < FORMAT_14:
            return False
        first = Identity.of(next(self.rows.messages(head)).message)
        return any(each.tries is not None and (each.topic, each.seq) == first[:2] for each in commit.notes.paths)

    def _pop(self, head: Head, commit: KeyCommit, letters: str) -> list[Waiting]:
        handled = [self.rows.pop(head) for _ in range(min(commit.handled, head.waiting))]
        failed = self._post.outputs.failed_in(self.record, commit, letters) if commit.outputs else ()
        for waiting in handled:
            head.timers += self.timers.handled(head.key, waiting.message, failed, commit.notes)
        if handled:
            head.since = self._clock.time
            self._forget_troubles(head)
        return handled

    def _forget_troubles(self, head: Head) -> None:
        head.failures = head.fruitless = 0
        head.attempt = None
        head.declined = []
        head.failed_on = ()
        if head.error:
            self.rows.set_error(head, "")

    def _end(self, worker: Worker, head: Head, commit: KeyCommit, is_away: bool) -> None:
        rows = self.rows
        self.grants.end(head.key)
        if commit.ending == "delete":
            self._erase(head)
        if commit.ending in ("decline", "park") and head.waiting:
            present = {each.line for each in self.grants.workers.values()}
            head.declined = sorted(present.intersection(head.declined) | {worker.line})
        # We park the key only if all workers have declined it. A worker may have joined since the grant, and a parked key would not be
        # offered to that worker.
        parks = commit.ending == "park" and head.waiting and all(each.line in head.declined for each in self.grants.fit_for(head))
        head.is_away = is_away and commit.ending in ("wait", "retry") and bool(head.waiting)
        if head.is_away and commit.ending == "wait":
            if commit.pause:
                self._pause(head, commit.pause)
            rows.save(head)
            return
        if not (parks or (commit.ending == "retry" and head.waiting)):
            self._release(head)
            return
        rows.set_error(head, commit.error or "unknown")
        if parks:
            rows.join(head, rows.counters.parked)
        else:
            self.grants.note_failure(head, worker)
            self._pause(head, commit.pause)
        rows.save(head)

    def _show(self, head: Head, shown: Shown) -> None:
        if head.shows or not shown.is_empty:
            self.shown.put(head.key, shown)
            head.shows = not shown.is_empty

    def _erase(self, head: Head) -> None:
        self.rows.set_state(head, None, 0)
        self._show(head, Shown())
        for name in tuple(head.shelves):
            self.rows.set_shelf(head, name, None)
        self.timers.forget_failed(head.key)
        if head.timers:
            self.timers.clear(head.key)
            head.timers = 0

    def recall(self, lock: str, after: int, died: bool = False) -> None:
        """Give a worker no further keys, and take back its grants above `after`."""
        self.grants.offer(self.grants.workers[lock], 0)
        for grant in [grant for grant in self.grants.held[lock].values() if grant.number > after]:
            self.grants.end(grant.key)
            head = self.rows.head(grant.key)
            if head.waiting:
                head.fruitless += 1
                if self._is_to_blame(head, died) and not head.error:
                    self.rows.set_error(head, "its process has ended, or stopped responding, several times in a row")
                self.grants.line_up(head)  # We don't call `place`, which could choose a worker that the same command removes too.
            self.rows.save(head)

    def _is_to_blame(self, head: Head, died: bool) -> bool:
        """Return whether a key that has just lost its worker counts as stuck."""
        if died or self._clock.format < FORMAT_13:
            return head.fruitless >= SUSPICIOUS
        # A slow node or network ends leases too. So we blame the key only if its attempts kept failing while few other keys ran beside it.
        return head.attempt is not None and head.attempt.number > SUSPICIOUS

    def dismiss(self, lock: str, died: bool) -> None:
        self.recall(lock, 0, died)
        self.grants.remove_worker(lock)
        self._merge_histories()
        self._choose_budget()
        if self._clock.format >= FORMAT_11:  # The other workers may have declined a key only to leave it to the worker that has now gone.
            self.grants.unpark()

    # -- operators --------------------------------------------------------------------------------------------------------------

    def replace(self, head: Head, state: bytes | None) -> None:
        """Replace a state, or delete a key. Its current call can store nothing."""
        self._stop(head)
        if state is None:
            self._erase(head)
        else:
            self.rows.set_state(head, state, self._clock.revision)
        self._release(head)

    def add(self, key: str, state: bytes, timers: Sequence[TimerChange], shown: Shown) -> Head:
        """Like `overwrite`, for a key without a head, which has nothing to stop or erase."""
        head = Head(key)
        self.timers.forget_failed(key)  # A dead letter can outlast its key.
        self._show(head, shown)
        self.rows.set_state(head, state, self._clock.revision)
        for change in timers:
            head.timers += self._post.change_timer(self.record, key, change, True, self.record.letters)
        self.rows.heads.add(row_key(key), head)
        return head

    def overwrite(self, head: Head, state: bytes | None, timers: Sequence[TimerChange], shelves: Mapping[str, Shelf], shown: Shown) -> None:
        """Replace all that a key has stored. Its current call can store nothing."""
        self._stop(head)
        self._erase(head)
        self._show(head, shown)
        self.rows.set_state(head, state, self._clock.revision)
        for name, shelf in shelves.items():
            self.rows.set_shelf(head, name, shelf)
        for change in timers:
            head.timers += self._post.change_timer(self.record, head.key, change, True, self.record.letters)
        self._release(head)

    def skip(self, head: Head, effects: KeyCommit) -> None:
        """End the first message with these effects. Its current call can store nothing."""
        party = Party(self.record.name, head.key)
        self._stop(head)
        handled = self._pop(head, effects, self.record.letters)
        if effects.ending == "delete":
            self._erase(head)
        self._release(head)
        self._post.outputs.send_effects(party, effects, handled, self.record.letters, self.record.keeps_outcomes)
        self._post.forget_asks(party, 0, {})

    def retry(self, head: Head) -> bool:
        """Give a paused or parked key its next attempt. Returns whether it was either."""
        if not (head.retry_at or head.is_away) and head.line != self.rows.counters.parked:
            return False
        self._unfile(head)
        self._release(head)
        return True

    def wake(self, key: str) -> bool:
        """Let a call that has left its process run again. Returns whether it had left."""
        head = self.rows.find(key)
        return head is not None and head.is_away and self.retry(head)

    def restart(self, head: Head, pause: int = 0) -> None:
        """Give a key its next attempt after a pause. Its current call can store nothing."""
        self._stop(head)
        if pause and head.waiting:
            self._pause(head, pause)
            self.rows.save(head)
        else:
            self._release(head)

    def _stop(self, head: Head) -> None:
        self.grants.end(head.key)
        self._unfile(head)
        self._forget_troubles(head)

    def _unfile(self, head: Head) -> None:
        """Take a key out of its line, or end its pause."""
        self.rows.leave(head)
        self._end_absence(head)
        if head.retry_at:
            self.timers.unfile(Due(head.retry_at, head.key, ""))
            head.retry_at = 0

    def drop_some(self) -> int:
        """Remove some keys of a class without workers. Returns how many are left."""
        budget = DELETE_STEP
        user = self.rows.user
        # Rows staged for an import go first, so that no import finishes with rows that a later delete command removes.
        while budget > 0 and (staged := user.staged.first()) is not None:
            user.discard(staged)
            budget -= 1
        while budget > 0 and (first := self.rows.heads.first()) is not None:
            head = self.rows.head(first.key)
            budget -= 1 + head.timers + len(head.shelves) + head.shows * MAX_LABELS
            self._stop(head)
            self._erase(head)
            self._post.asks.forget(Party(self.record.name, head.key), lambda origin: True)
            while head.waiting and budget > 0:
                self._post.outputs.discard(self.rows.pop(head))
                budget -= 1
            self._release(head)
        return len(self.rows.heads) + len(user.staged)

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def row(self) -> bytes:
        """Return all that is not in tables."""
        grants = [
            fields_in(self._clock.format, grant, "", first_of_13="cancelled_at")
            for held in self.grants.held.values()
            for grant in held.values()
        ]
        workers = [fields_in(self._clock.format, worker, "waiting_methods", first_of_13="reads") for worker in self.grants.workers.values()]
        counters = fields_in(self._clock.format, self.rows.counters, "large", "asks_yield", "row_count")
        return pack((counters, sorted(self.rows.lines), workers, grants))

    def load(self, lines: list[int], workers: list[Worker], grants: list[Grant]) -> None:
        for line in lines:
            self.rows.open_line(line)
        for worker in workers:
            self.grants.add_worker(worker)
        for grant in grants:
            self.grants.add(grant)


decode_row: Final[Callable[[bytes], Any]] = msgspec.msgpack.Decoder(tuple[Counters, list[int], list[Worker], list[Grant]]).decode

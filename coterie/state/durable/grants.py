"""Decides which process gets a key that has mail. Pure code.

A process offers slots, and is then a *worker*. It holds a lock with a random name, and its offer ends with that lock. A key is
granted while it has mail, so memory holds only the current grants, and a new worker gets its share at once.
Keys with an ask alternate with those that have only ticks and tells, so neither kind can starve the other.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

import msgspec

from coterie.proto.formats import FORMAT_9, FORMAT_11, FORMAT_12, FORMAT_13, FORMAT_14, FORMAT_15
from coterie.state.durable.key_tables import ASKED, AWAITED, COMMON, Head, KeyRows, SideLine
from coterie.state.durable.messages import label_in
from coterie.state.durable.replies import ActorRecord
from coterie.state.tables import text_key

# One command moves at most this many keys from one waiting line to the lines of single workers. It moves at most as many to side lines,
# where keys wait whose next method no free worker accepts at present.
MAX_PASSED: Final = 256
MAX_FAILED_ON: Final = 16  # A key remembers at most this many workers on which its message has failed.


class Worker(msgspec.Struct, array_like=True):
    lock: str
    node: str
    process: str
    line: int  # The number of the worker's own waiting line, for keys that perhaps only this worker can handle.
    # The worker holds at most this many grants. With 0, it takes no keys for now, but keys that only it may handle wait for it.
    slots: int = 0
    granted: int = 0  # The number of the worker's latest grant.
    only_awaited: bool = False  # This is true if so many of the worker's calls wait that it takes only keys that another actor waits for.
    # From format 11 on, this lists the methods that have waiting calls. If it has any, a worker with `only_awaited` also takes messages for
    # all other methods.
    waiting_methods: tuple[str, ...] = ()
    keeps_outcomes: bool = False  # From format 11 on, this is true if the worker reads journals, unlike a process of 0.7.0.
    reads: int = 0  # From format 13 on, this is the newest format that the worker knows, or 0 for 0.9.0 and earlier.
    held_up_limit: int = 0  # A copy of `KeyCommits.held_up_limit`, from format 13 on. Only the status reads it.
    row_budget: int = 0  # From format 13 on, this is the worker's limit in bytes for the rows of the class.

    def takes(self, label: str | None) -> bool:
        """Return whether the worker takes an unawaited message. None means any label."""
        return not self.only_awaited or (bool(self.waiting_methods) and label not in self.waiting_methods)

    history: int = 0  # The worker's class keeps its history for `history` milliseconds, and within `history_budget` bytes.
    history_budget: int = 0


class Grant(msgspec.Struct, array_like=True):
    key: str
    lock: str  # The lock of the worker that has the grant.
    number: int  # The grants of each worker are numbered from 1.
    token: int
    since: float
    last: bool  # This is true if all other workers have declined the key.
    commit: int = 0  # The number of the latest commit under this grant.
    cancelled_at: int = 0  # From format 13 on, this is the revision of the latest cancel in the key's mailbox, or 0.


class KeysGranted(NamedTuple):
    """The worker with this lock has a new grant."""

    lock: str


class Clock(msgspec.Struct):
    """The current command. The shared state sets it."""

    entry: int = 0  # The Raft index of the command's log entry.
    time: float = 0.0  # The Unix time of the command, in seconds.
    revision: int = 0
    skipped: int = 0  # The number of revisions that restores from a backup have skipped.
    format: int = FORMAT_9  # The current format of the log.

    @property
    def milliseconds(self) -> int:
        return int(min(self.time, 1 << 40) * 1000)


class Grants(dict[str, Grant]):
    """The grants of one class by key, and its workers."""

    def __init__(
        self,
        record: ActorRecord,
        rows: KeyRows,
        clock: Clock,
        changed: Callable[[KeysGranted], object],
        is_awaited: Callable[[str], bool],
        needs_format_11: Callable[[Head], bool],
        has_marks: Callable[[Head], bool],
        is_strict: Callable[[Head], bool],
        is_newer: Callable[[Head], bool],
    ) -> None:
        super().__init__()
        self._is_awaited = is_awaited
        self._needs_format_11 = needs_format_11
        self._has_marks = has_marks
        self._is_strict = is_strict
        self._is_newer = is_newer
        self._record = record
        self._rows = rows
        self._clock = clock
        self._changed = changed
        self.workers: dict[str, Worker] = {}  # This maps the lock of each worker to that worker.
        self.held: dict[str, dict[str, Grant]] = {}  # This maps each worker's lock to its grants by key, oldest first.
        self._weights: dict[str, int] = {}  # This maps each worker's lock to its factor in the hash that chooses a worker for a key.
        self._earlier: set[str] = set()  # The locks of the workers that can't read journals.

    @property
    def active(self) -> list[Worker]:
        return [worker for worker in self.workers.values() if worker.slots]

    def add_worker(self, worker: Worker) -> Worker:
        self.workers[worker.lock] = worker
        self.held[worker.lock] = {}
        if not worker.keeps_outcomes:
            self._earlier.add(worker.lock)
        self._weights[worker.lock] = int.from_bytes(text_key(worker.process, worker.lock)[:8]) | 1
        return worker

    def remove_worker(self, lock: str) -> None:
        """Remove a worker that holds nothing."""
        self._earlier.discard(lock)
        del self.workers[lock], self.held[lock], self._weights[lock]

    def offer(self, worker: Worker, slots: int) -> None:
        if slots and not worker.slots:  # A worker that begins to offer slots may be able to read the states of the parked keys.
            self.unpark()
        worker.slots = slots

    def note_new(self, worker: Worker) -> None:
        """Note that a worker reads journals."""
        worker.keeps_outcomes = True
        self._earlier.discard(worker.lock)
        self.unpark()

    def fit_for(self, head: Head) -> Collection[Worker]:
        """Return the workers that would find all rows and outcomes of a key."""
        for worker in self.workers.values():  # This is a plain loop because `all` is slow, and each grant passes here.
            if worker.reads < FORMAT_15 or self._earlier:
                return self._fit_in_upgrade(head)
        return self.workers.values()

    def _fit_in_upgrade(self, head: Head) -> Collection[Worker]:
        if self._needs_format_15(head):
            return [worker for worker in self.workers.values() if worker.reads >= FORMAT_15]
        if self._needs_format_14(head):
            return [worker for worker in self.workers.values() if worker.reads >= FORMAT_14]
        if self._needs_format_13(head):
            return [worker for worker in self.workers.values() if worker.reads]
        if self._earlier and self._clock.format >= FORMAT_11 and self._needs_format_11(head):
            return [worker for worker in self.workers.values() if worker.keeps_outcomes]
        return self.workers.values()

    def _needs_format_15(self, head: Head) -> bool:
        for worker in self.workers.values():
            if worker.reads < FORMAT_15:
                return self._clock.format >= FORMAT_15 and self._is_newer(head)
        return False

    def _needs_format_14(self, head: Head) -> bool:
        for worker in self.workers.values():
            if worker.reads < FORMAT_14:
                return self._clock.format >= FORMAT_14 and self._is_strict(head)
        return False

    def _needs_format_13(self, head: Head) -> bool:
        for worker in self.workers.values():
            if not worker.reads:
                return self._clock.format >= FORMAT_13 and (bool(head.shelves) or self._has_marks(head))
        return False

    def unpark(self) -> None:
        """Give the parked keys a new try. Their line becomes one for any worker."""
        if self._rows.counters.parked in self._rows.lines:
            self._rows.counters.parked = self._rows.next_number()

    def add(self, grant: Grant) -> None:
        self[grant.key] = self.held[grant.lock][grant.key] = grant

    def end(self, key: str) -> None:
        if (grant := self.pop(key, None)) is not None:
            del self.held[grant.lock][key]

    # -- placement. The caller saves each head that it passes in ----------------------------------------------------------------

    def place(self, head: Head) -> None:
        """Grant a key that is ready, or else let it wait in line."""
        free = [] if head.declined or self._others_wait() else self._willing(self._free(self.fit_for(head)), head)
        if free:
            self._grant(head, self._preferred(head, free))
        else:
            self.line_up(head)

    def line_up(self, head: Head) -> None:
        self._rows.join(head, AWAITED if self._is_awaited(head.key) else ASKED if head.asks else COMMON)

    def note_ask(self, head: Head) -> None:
        """Move a key that is in a line to `ASKED`, if its new ask is its only one."""
        if head.asks == 1 and head.place and head.line not in (AWAITED, self._rows.counters.parked):
            self._rows.leave(head)
            self.line_up(head)

    def _others_wait(self) -> bool:
        return len(self._rows.lines) > (self._rows.counters.parked in self._rows.lines)

    def hurry(self, key: str) -> None:
        """Move a key that is in a line to `AWAITED`, and save it."""
        rows = self._rows
        head = rows.find(key) if self._others_wait() else None
        if head is not None and (place := head.place) and head.line not in (AWAITED, rows.counters.parked):
            rows.leave(head)
            rows.join(head, AWAITED, place)
            rows.save(head)

    def assign(self) -> None:
        """Give the keys in lines to free slots. Those that were passed on go first."""
        counters = self._rows.counters
        counters.is_sorting = False
        if not self._rows.lines:
            return
        asked, common = ((AWAITED, ASKED), (COMMON,)) if self._clock.format >= FORMAT_12 else ((), (AWAITED, COMMON))
        origins = (self._rows.lines.keys() - counters.side_lines.keys()) | {each.origin for each in counters.side_lines.values()}
        for line in sorted(origins - {counters.parked, AWAITED, ASKED, COMMON}):
            self._serve((line,), asked)
        self._serve(common, asked)

    def _serve(self, origins: tuple[int, ...], asked: tuple[int, ...]) -> None:
        """Grant the keys of two groups of lines alternately, each group oldest first."""
        rows = self._rows
        workers = list(self.workers.values())
        takers = [worker for worker in workers if worker.line in origins] or workers
        # The lines are listed only once, with their side lines, which hold the keys whose next method no free worker has accepted. The loop
        # below may add side lines, but those need no look, since the free workers have just refused their keys.
        labels = self._with_side_lines(origins)
        asked_labels = self._with_side_lines(asked)
        # A key with a later place than this has rejoined a line during this call, so it has had its chance.
        newest = rows.counters.numbered
        passed = set_aside = 0
        while passed < MAX_PASSED and (free := self._free(takers)):
            other = self._first_for(free, labels, newest)
            # This worker's own line has no further key to grant. The keys in `asked` are left for the next `_serve`, where they alternate
            # with the keys of another line.
            if other is None and COMMON not in origins:
                break
            if (head := self._alternate(self._first_for(free, asked_labels, newest), other)) is None:
                break
            origin = origins[-1] if head is other else ASKED
            is_awaited = head.line == AWAITED
            place = head.place
            rows.leave(head)
            if willing := free if is_awaited else self._willing(free, head, in_line=True):
                passed += not self._grant_or_pass_on(head, willing)
            else:
                # No free worker accepts the method of the key's next message. The key moves to a side line for that method, where it keeps
                # its place in the order. That line is skipped until a worker accepts the method.
                rows.join(head, rows.side_line(SideLine(origin, self._label(head))), place)
                set_aside += 1
            rows.save(head)
            if set_aside == MAX_PASSED:
                rows.counters.is_sorting = True
                # This command has moved as many keys as it may, so it stops serving the lines. Only keys that other actors wait for are
                # still served, so that chains of asks don't wait for the next command.
                labels = {AWAITED: None} if AWAITED in origins else {}
                asked_labels = {AWAITED: None} if asked else {}

    def _with_side_lines(self, origins: tuple[int, ...]) -> dict[int, str | None]:
        """Return {line: the label of all its keys, or None}."""
        labels: dict[int, str | None] = dict.fromkeys(origins)
        return labels | {line: each.label for line, each in self._rows.counters.side_lines.items() if each.origin in origins}

    def _alternate(self, asked: Head | None, other: Head | None) -> Head | None:
        # Keys with and without a waiting ask take turns, but only a choice between both kinds counts. Otherwise a worker that accepts just
        # one kind would use up that kind's turns, and the other workers would always get the other kind.
        if asked is None or other is None:
            return asked or other
        counters = self._rows.counters
        counters.asks_yield = not counters.asks_yield
        return asked if counters.asks_yield else other

    def _first_for(self, free: list[Worker], labels: dict[int, str | None], newest: int) -> Head | None:
        """Return the earliest key of the lines from which these workers may take one."""
        first = None
        for line, label in labels.items():
            if line in self._rows.lines and (line == AWAITED or [worker for worker in free if worker.takes(label)]):
                head = self._rows.first_in(line)
                if head.place <= newest and (first is None or head.place < first.place):
                    first = head
        return first

    def _grant_or_pass_on(self, head: Head, willing: list[Worker]) -> bool:
        """Grant a key, or return False if it must wait for another worker."""
        if not (fit := list(self.fit_for(head))):
            content = (
                "stored failures that version 0.9.0"
                if self._needs_format_13(head)
                else "a cron timer or stored outcomes that version 0.7.0"
            )
            cause = "it has rows that version 0.9.0" if head.shelves else f"its message has {content}"
            if self._needs_format_14(head):
                cause = "its message has begun with strict=True, and has a path that version 0.10.0"
            self._rows.set_error(head, f"{cause} can't read; start a process of a later version")
            self._rows.join(head, self._rows.counters.parked)
            return False
        able = [worker for worker in fit if worker.line not in head.declined] or fit
        if candidates := [worker for worker in willing if worker in able]:
            self._grant(head, self._preferred(head, candidates))
            return True
        own = self._preferred(head, [worker for worker in able if worker.slots] or able).line
        # An awaited key stays in `AWAITED`, because a worker with `only_awaited` may never look at its own line.
        self._rows.join(head, AWAITED if self._is_awaited(head.key) else own)
        return False

    def _free(self, workers: Iterable[Worker]) -> list[Worker]:
        return [] if self._record.paused_at else [worker for worker in workers if len(self.held[worker.lock]) < worker.slots]

    def _willing(self, workers: list[Worker], head: Head, in_line: bool = False) -> list[Worker]:
        """Return the workers whose waiting calls don't keep them from taking a key."""
        return [worker for worker in workers if not worker.only_awaited or self._takes_at_limit(worker, head, in_line)]

    def _takes_at_limit(self, worker: Worker, head: Head, in_line: bool) -> bool:
        if not worker.waiting_methods:  # Without `waiting_methods`, a worker at its limit takes keys from no line but `AWAITED`.
            return not in_line and self._is_awaited(head.key)
        return self._is_awaited(head.key) or worker.takes(self._label(head))

    def _label(self, head: Head) -> str:
        return label_in(next(self._rows.messages(head)).message.headers)

    def _preferred(self, head: Head, workers: list[Worker]) -> Worker:
        """Choose by a rendezvous hash, so that a key usually finds its instance again."""
        if len(workers) == 1:
            return workers[0]
        if head.failed_on:  # The fault may lie in one process, so each worker gets a try before any worker gets a second try.
            untried = [worker for worker in workers if worker.line not in head.failed_on]
            workers = untried or [min(workers, key=lambda worker: head.failed_on.index(worker.line))]
        return max(workers, key=self._ranking(head))

    def _ranking(self, head: Head) -> Callable[[Worker], tuple[int, int]]:
        number = int.from_bytes(text_key(head.key)[:8])
        return lambda worker: (number * self._weights[worker.lock] % (1 << 64), worker.line)

    def note_failure(self, head: Head, worker: Worker) -> None:
        """Let the retries of a key's first message prefer the other workers."""
        if self._clock.format >= FORMAT_13:
            head.failed_on = (*(line for line in head.failed_on if line != worker.line), worker.line)[-MAX_FAILED_ON:]

    def assume_failures(self, head: Head, count: int) -> None:
        """Like `note_failure`, for attempts that have left no trace in the key."""
        ranked = sorted(self.active, key=self._ranking(head), reverse=True)
        for worker in ranked[: count % len(ranked)] if ranked else ():
            self.note_failure(head, worker)

    def _grant(self, head: Head, worker: Worker) -> None:
        worker.granted += 1
        fit = self.fit_for(head) if len(self.workers) > 1 else ()
        last = not [other for other in fit if other is not worker and other.line not in head.declined]
        self.add(Grant(head.key, worker.lock, worker.granted, self._clock.revision, self._clock.time, last))
        self._changed(KeysGranted(worker.lock))

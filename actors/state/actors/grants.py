"""Decides which process gets a key that has mail. Pure code.

A process offers slots, and is then a *worker*. It holds a lock with a random name, and its offer ends with that lock. A key is
granted while it has mail, so memory holds only the current grants, and a new worker gets its share at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from coterie.actors.state.actors.key_rows import AWAITED, COMMON, Head, KeyRows
from coterie.actors.state.tables import text_key

MAX_PASSED: Final = 256  # keys that one command moves from one line to those of workers


class Worker(msgspec.Struct, array_like=True):
    lock: str
    node: str
    process: str
    line: int  # for the keys that only it may be able to handle
    slots: int = 0  # the most grants that it holds. 0: it takes none for now, but keys that only it may handle wait for it
    granted: int = 0  # the number of its latest grant
    only_awaited: bool = False  # so many of its calls wait that it takes only keys that another actor waits for


class Grant(msgspec.Struct, array_like=True):
    key: str
    lock: str  # of its worker
    number: int  # among those of that worker
    token: int
    since: float
    last: bool  # all other workers have declined the key
    step: int = 0  # the number of the latest one


class KeysGranted(NamedTuple):
    """The worker with this lock has a new grant."""

    lock: str


class Clock(msgspec.Struct):
    """The current command. The shared state sets it."""

    entry: int = 0  # the Raft index
    time: float = 0.0  # of that entry
    revision: int = 0
    skipped: int = 0  # revisions, because of restores

    @property
    def milliseconds(self) -> int:
        return int(min(self.time, 1 << 40) * 1000)


class Grants(dict[str, Grant]):
    """The grants of one class by key, and its workers."""

    def __init__(self, rows: KeyRows, clock: Clock, changed: Callable[[KeysGranted], object], is_awaited: Callable[[str], bool]) -> None:
        super().__init__()
        self._is_awaited = is_awaited
        self._rows = rows
        self._clock = clock
        self._changed = changed
        self.workers: dict[str, Worker] = {}  # by lock
        self.held: dict[str, dict[str, Grant]] = {}  # {lock: {key: grant}}, oldest first
        self._weights: dict[str, int] = {}  # by lock, for the hash

    @property
    def active(self) -> list[Worker]:
        return [worker for worker in self.workers.values() if worker.slots]

    def add_worker(self, worker: Worker) -> Worker:
        self.workers[worker.lock] = worker
        self.held[worker.lock] = {}
        self._weights[worker.lock] = int.from_bytes(text_key(worker.process, worker.lock)[:8]) | 1
        return worker

    def remove_worker(self, lock: str) -> None:
        """Remove a worker that holds nothing."""
        del self.workers[lock], self.held[lock], self._weights[lock]

    def offer(self, worker: Worker, slots: int) -> None:
        counters = self._rows.counters
        if slots and not worker.slots and counters.parked in self._rows.lines:  # it may be able to read those states
            counters.parked = self._rows.next_number()
        worker.slots = slots

    def add(self, grant: Grant) -> None:
        self[grant.key] = self.held[grant.lock][grant.key] = grant

    def end(self, key: str) -> None:
        if (grant := self.pop(key, None)) is not None:
            del self.held[grant.lock][key]

    # -- placement. The caller saves each head that it passes in ----------------------------------------------------------------

    def place(self, head: Head) -> None:
        """Grant a key that is ready, or else let it wait in line."""
        free = [] if head.declined or self._others_wait() else self._free(self.workers.values(), self._is_awaited(head.key))
        if free:
            self._grant(head, self._preferred(head, free))
        else:
            self.line_up(head)

    def line_up(self, head: Head) -> None:
        self._rows.join(head, AWAITED if self._is_awaited(head.key) else COMMON)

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
        for line in sorted(self._rows.lines.keys() - {self._rows.counters.parked, AWAITED, COMMON}):
            self._serve((line,))
        self._serve((AWAITED, COMMON))

    def _serve(self, lines: tuple[int, ...]) -> None:
        """Grant the keys of some lines in the order of their arrival."""
        rows = self._rows
        workers = list(self.workers.values())
        takers = [worker for worker in workers if worker.line in lines] or workers
        newest = rows.counters.numbered  # a key with a later place has had its chance in this call
        passed = 0
        while passed < MAX_PASSED:
            free = {line: self._free(takers, line == AWAITED) for line in lines if line in rows.lines}
            firsts = [head for line in free if free[line] and (head := rows.first_in(line)).place <= newest]
            if not firsts:
                return
            head = min(firsts, key=lambda head: head.place)
            line = head.line
            rows.leave(head)
            able = [worker for worker in workers if worker.line not in head.declined]
            if candidates := [worker for worker in free[line] if worker in able] if able else free[line]:
                self._grant(head, self._preferred(head, candidates))
            else:  # a worker with `only_awaited` would never look at its own line
                own = self._preferred(head, [worker for worker in able if worker.slots] or able).line
                rows.join(head, AWAITED if self._is_awaited(head.key) else own)
                passed += 1
            rows.save(head)

    def _free(self, workers: Iterable[Worker], is_awaited: bool) -> list[Worker]:
        return [worker for worker in workers if len(self.held[worker.lock]) < worker.slots and (is_awaited or not worker.only_awaited)]

    def _preferred(self, head: Head, workers: list[Worker]) -> Worker:
        """Choose by a rendezvous hash, so that a key usually finds its instance again."""
        if len(workers) == 1:
            return workers[0]
        number = int.from_bytes(text_key(head.key)[:8])
        return max(workers, key=lambda worker: (number * self._weights[worker.lock] % (1 << 64), worker.line))

    def _grant(self, head: Head, worker: Worker) -> None:
        worker.granted += 1
        last = all(other is worker or other.line in head.declined for other in self.workers.values())
        self.add(Grant(head.key, worker.lock, worker.granted, self._clock.revision, self._clock.time, last))
        self._changed(KeysGranted(worker.lock))

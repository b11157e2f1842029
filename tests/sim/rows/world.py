"""Runs keys with rows on the real rules. One log stands for Raft, which the `keys` world has.

The promises:
    reads      A call reads exactly what the earlier calls and it have written.
    stored     After each command, a key has the rows of the call whose state it has. All nodes agree.
    followers  A follower gets each row that still exists, once and in order, or a reset that has a cause.
    progress   After the faults, all mail is handled, and all followers catch up before a read expires.
    sweep      In the end, the tables have no row of a cleared or deleted key.
"""

from __future__ import annotations

import itertools
from functools import partial
from typing import Final
from unittest import mock

from coterie.proto.formats import NEWEST_FORMAT
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.codec import encode
from coterie.state.commands import BreakLock, Command
from coterie.state.durable import news, row_queries
from coterie.state.durable.commands import BEGIN_FORMAT, ChangeKey, FireTimers, RegisterActor, ReviewActors, SendMail
from coterie.state.durable.messages import Mail
from coterie.state.durable.user_rows import SPACE_BYTES, read_id, size_of_row
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from tests.sim.kernel import Kernel
from tests.sim.rows.followers import Audience, Follower, Watch
from tests.sim.rows.model import ACCOUNTS, ACTOR, CODECS, Book
from tests.sim.rows.nodes import Entry, Node
from tests.sim.rows.workers import Worker

FAULTS_END: Final = 4.0  # seconds
END: Final = 9.5  # before a follower's read expires, which would hide that nothing has woken it
NODES: Final = 3


class RowWorld:
    def __init__(self, seed: int, nodes: int = NODES) -> None:
        self.kernel = Kernel(seed)
        self.number = itertools.count(1).__next__
        self.books: dict[bytes | None, Book] = {None: Book()}  # by state
        self.history = {key: [self.books[None]] for key in ACCOUNTS}  # as committed
        self.state = SharedState()
        setup = SetLimits(), RegisterActor(ACTOR, keyed=True), BEGIN_FORMAT[NEWEST_FORMAT]()
        self.log = [Entry(self.wall, *encode(command)) for command in setup]
        for entry in self.log:
            entry.apply(self.state)
        self.state.take_written()
        self.written: dict[int, int] = {}  # by the index of each later command
        self._rows = self.state.actors.keyed[ACTOR].rows
        self.nodes = [Node(self) for _ in range(nodes)]
        self._workers = [Worker(self), Worker(self)]
        self.audience = Audience(self)
        self._readers = [Follower(self, ACCOUNTS[0]), Watch(self, ACCOUNTS[0])]

    @property
    def wall(self) -> float:
        return 1_700_000_000 + self.kernel.now

    def goes_wrong(self, probability: float) -> bool:
        return self.kernel.now < FAULTS_END and self.kernel.chance(probability)

    def delay(self) -> float:
        return self.kernel.between(0.0, 0.3 if self.goes_wrong(0.04) else 0.004)

    def do(self, command: Command) -> None:
        self.apply(*encode(command))

    def apply(self, op: str, data: bytes) -> bytes:
        self.log.append(Entry(self.wall, op, data))
        self.kernel.note("log", op, len(self.log))
        result = self.log[-1].apply(self.state)
        self.written[self.state.index] = self.state.take_written()
        self.state.changes.clear()
        for key in ACCOUNTS:
            self._check_stored(key)
        for node in self.nodes:
            self.kernel.after(self.delay(), partial(node.catch_up, len(self.log)))
        return result

    def run(self) -> None:
        kernel = self.kernel
        for action, count in (self._send, 14), (self._disturb, 12), (self._add_follower, 2), (self._sweep, 8):
            for _ in range(count):
                kernel.at(kernel.between(0.0, FAULTS_END), action)
        self._end_pauses()
        page_bytes = kernel.random.choice((6, 20, 1000))  # so that a few rows fill a page
        with mock.patch.object(row_queries, "PAGE_BYTES", page_bytes), mock.patch.object(news, "PAGE_BYTES", page_bytes):
            kernel.run(END)
        kernel.require(not self._rows.mail, "progress: messages still wait")
        kernel.require(all(each.is_current for each in self._readers), "progress: a follower is behind")
        for _ in range(len(self._rows.user.rows) + len(self._rows.user.retired)):
            self._sweep()
        self._check_tables()

    def _send(self) -> None:
        random = self.kernel.random
        self.do(SendMail(ACTOR, [Mail(b"1", {KEY_HEADER: random.choice(ACCOUNTS)})] * random.randint(1, 4)))

    def _end_pauses(self) -> None:
        if self.state.actors.timers[ACTOR].next_due <= self.wall * 1000:
            self.do(FireTimers())
        self.kernel.after(0.2, self._end_pauses)

    def _add_follower(self) -> None:
        self._readers.append(Follower(self, self.kernel.random.choice(ACCOUNTS)))

    def _sweep(self) -> None:
        if self.state.actors.needs_review:
            self.kernel.seen["steps of sweeps"] += bool(self._rows.user.retired)
            self.do(ReviewActors(self.kernel.random.randint(1, 6)))

    def _disturb(self) -> None:
        random = self.kernel.random
        node = random.choice(self.nodes)
        faults = {
            "nodes stalled": node.stall,
            "commits to disk": node.commit,
            "restarts": node.restart,
            "snapshots": node.load_snapshot,
            "takeovers": self._take_over,
            "keys deleted by an operator": partial(self.do, ChangeKey(ACTOR, random.choice(ACCOUNTS))),
        }
        (name,) = random.choices(list(faults), (4, 5, 2, 2, 4, 1))
        self.kernel.seen[name] += 1
        self.kernel.note("", name)
        faults[name]()

    def _take_over(self) -> None:
        """End the lease of a busy worker, which continues for a while."""
        worker = max(self._workers, key=lambda each: len(each.core.turns))
        self.do(BreakLock(worker.lock))
        self.kernel.after(self.kernel.between(0.0, 0.5), partial(worker.core.lose, "its lease has ended"))
        self._workers.remove(worker)
        self._workers.append(Worker(self))

    def _check_stored(self, key: str) -> None:
        head = self._rows.find(key)
        book = self.books.get(head and self._rows.state_of(head))
        if book is None:
            self.kernel.fail(f"stored: {key} has the state of a call whose read has failed")
        if book is not self.history[key][-1]:
            self.history[key].append(book)
        for name in CODECS:
            shelf = head and head.shelves.get(name)
            found = [(read_id(row), int(data)) for row, data in self._rows.user.between(shelf.space)] if shelf else []
            if found != book.items(name) or (shelf and shelf.rows != len(found)):
                self.kernel.fail(f"stored: the {name} of {key} are {found} in {shelf}, instead of {book.items(name)}")

    def _check_tables(self) -> None:
        require = self.kernel.require
        user = self._rows.user
        count = sum(len(rows) for books in self.history.values() for rows in books[-1].rows.values())
        sizes = [size_of_row(row[SPACE_BYTES:], data) for row, data in user.rows.items()]
        require(len(sizes) == count and not user.retired, f"sweep: the table has {len(sizes)} rows, and the keys have {count}")
        require(len(user.owners) == sum(len(head.shelves) for head in self._rows.heads), "sweep: a retired space has an owner")
        counters = self._rows.counters
        require((counters.row_count, counters.row_bytes) == (count, sum(sizes)), f"stored: the sums in {counters} are wrong")
        snapshot = list(self.state.snapshot())
        for node in self.nodes:
            node.catch_up()
            require(list(node.state.snapshot()) == snapshot, "stored: the nodes differ")


def run(seed: int) -> None:
    RowWorld(seed).run()

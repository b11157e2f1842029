"""A node's own work for actors: reads, the outbox, and timers.

    op        data                                        answer
    actor     [name]                                      [`ActorRecord` or nil, state or nil]
    key       [name, key, with timers, after which]       a `KeyReport`
    journal   [name, key, topic, seq]                     [`Recorded`, …], or nil if that message has no journal
    key_page  [name, prefix, after, most, which, states]  a `KeyPage`
    rows      a `RowQuery`                                a `RowPage`
    history   a `HistoryQuery`                            a `HistoryPage`
    news      a `NewsQuery`, with `wait`                  `News`
    mail      [name, after, wait]                         a `Page`, with all commands that the node had when it got the read
    grants    [name, lock, after, wait]                   the `GrantPage` of a worker
    orders    [name, lock, after, wait]                   `Orders`. They count as empty unless `ActorRecord.ordered` is above `after`
    outcomes  [[ticket, …], wait]                         {ticket: its reply or nil}, without the tickets that still wait
    answers   [name, [[key, id, digest], …], wait]        {id: its answer}, for the asks of that actor which have one

Those with `wait` wait up to so many seconds for an answer that is not empty.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Annotated, Final

import attrs
import msgspec

from coterie.actors.commands.progress import CommandProgress
from coterie.actors.errors import InvalidRequest, NoQuorum, Overloaded, late_error
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.state.durable import (
    call_queries,
    error_queries,
    history_queries,
    key_queries,
    letter_queries,
    news,
    path_queries,
    pending,
    row_queries,
    wait_queries,
)
from coterie.state.durable.asks import Party
from coterie.state.durable.cancels import cancels_for
from coterie.state.durable.commands import MAX_MAIL, SentOutbox
from coterie.state.durable.full_disks import StoppedImports
from coterie.state.durable.grants import KeysGranted
from coterie.state.durable.key_tables import AWAITED
from coterie.state.durable.letter_log import LetterLog
from coterie.state.durable.mailbox import PAGE_BYTES
from coterie.state.durable.messages import NEEDS_ADOPTION, NEEDS_STRICT, Number, Output, Ticket, size_of
from coterie.state.durable.outbox import OutboxSender
from coterie.state.durable.outputs import LetterMade, MailDropped
from coterie.state.durable.receipts import ID_KEEP, Settled
from coterie.state.durable.repairs import Orders
from coterie.state.durable.replies import GrantedKey, GrantPage
from coterie.state.durable.table import MailArrived, Ordered
from coterie.state.durable.upkeep import SilentWorkers, TimerFiring
from coterie.state.ports import Ports
from coterie.state.processes import Propose
from coterie.state.state import Change, SharedState
from coterie.state.tables import pack, text_key

_WAITING_QUERIES: Final = ("mail", "outcomes", "answers", "grants", "orders")
# Workers read a journal with the last query. Those of the oldest peer use the third, or an earlier one until they have learnt the format.
_JOURNAL_QUERIES: Final = ("journal", "journal_page", "journal_path", "adopted_journal")
_OWN_QUERIES: Final = ("actor", *_JOURNAL_QUERIES, news.QUERY, history_queries.QUERY, *call_queries.QUERIES, *_WAITING_QUERIES)
QUERIES: Final = (
    *_OWN_QUERIES,
    error_queries.QUERY,
    *key_queries.QUERIES,
    *letter_queries.QUERIES,
    *path_queries.QUERIES,
    *pending.QUERIES,
    row_queries.QUERY,
    *wait_queries.QUERIES,
)
MAX_WAITERS: Final = 65_536
MAX_WARNINGS: Final = 1000  # A node logs at most this many different warnings about dropped messages in `WARNING_PAUSE`.
WARNING_PAUSE: Final = 60.0  # After this many seconds, a node logs the same warnings again.
TICK: Final = 0.25  # At least this many seconds pass between two searches for reads whose deadline has passed.

_Wait = Annotated[float, msgspec.Meta(ge=0, le=60)]
_MAIL: Final = msgspec.msgpack.Decoder(tuple[str, Number, _Wait])
_JOURNAL: Final = msgspec.msgpack.Decoder(tuple[str, str, str, Number])
_GRANTS: Final = msgspec.msgpack.Decoder(tuple[str, str, Number, _Wait])
_OUTCOMES: Final = msgspec.msgpack.Decoder(tuple[Annotated[list[Ticket], msgspec.Meta(max_length=MAX_MAIL)], _Wait])
_ANSWERS: Final = msgspec.msgpack.Decoder(tuple[str, Annotated[list[tuple[str, Ticket, Ticket]], msgspec.Meta(max_length=MAX_MAIL)], _Wait])


@attrs.define(eq=False)
class _Waiter:
    # A change to one of these subjects wakes the read. They name an actor, a worker's lock, tickets, or asks.
    subjects: list[str] | list[bytes]
    query: Callable[[], tuple[object, bool]]  # This function returns the answer, and whether the answer has content.
    needs: int  # The read is answered only after the node has applied the command with this number.
    deadline: float
    reply: LightFuture
    answered: Callable[[float], object] = lambda now: None


class ActorReads:
    """Call `applied` after commands, and `check` at `wake_at`."""

    def __init__(self, node: str, state: SharedState, ports: Ports, progress: CommandProgress, propose: Propose) -> None:
        self._node = node
        self._state = state
        self._ports = ports
        self._progress = progress
        self._topology = Topology()
        self.sender = OutboxSender(ports)
        self._firing = TimerFiring(ports, propose)
        self._imports = StoppedImports(ports, propose)
        self._silent = SilentWorkers(propose)
        self._waiters: dict[_Waiter, None] = {}
        self._by_subject: dict[str | bytes, dict[_Waiter, None]] = {}
        self._due: dict[_Waiter, None] = {}  # These waiting reads must be checked, because they may have an answer now.
        self._expire_at = math.inf
        self._news = news.NewsReads(state)
        self._letters = LetterLog(ports)
        self._warned: set[str] = set()
        self._warned_until = -math.inf  # At this time, `_warned` is outdated.

    @property
    def wake_at(self) -> float:
        for waiter in self._due:
            if waiter.needs <= self._progress.applied:
                return -math.inf
        actors = self._state.actors
        reads_at = min(self._expire_at, self._news.wake_at)
        upkeep_at = min(self._firing.wake_at(actors), self._imports.wake_at(actors), self._silent.wake_at)
        return min(reads_at, self.sender.due_at(actors), upkeep_at, self._letters.wake_at)

    def set_topology(self, topology: Topology) -> None:
        self._topology = topology
        self.sender.set_topology(topology)
        self._firing.set_topology(topology)
        self._imports.set_topology(topology)

    def restored(self, state: SharedState) -> None:
        self._state = state
        self._due.update(self._waiters)
        self._news.restored(state)

    def applied(self, changes: Iterable[Change]) -> None:
        self._news.applied()
        for change in changes:
            if isinstance(change, (MailArrived, Settled, KeysGranted, Ordered)):
                self._due.update(self._by_subject.get(change[0], {}))
            elif isinstance(change, SentOutbox):
                self.sender.applied(change)
            elif isinstance(change, LetterMade) and self._topology.leader_id in (self._node, ""):
                # A node that knows no leader logs the letter too, because it may be the leader before it hears so.
                self._letters.add(change)
            elif isinstance(change, MailDropped):
                self._warn(change.text)

    def _warn(self, text: str) -> None:
        if (now := self._ports.now()) >= self._warned_until:
            self._warned.clear()
            self._warned_until = now + WARNING_PAUSE
        if text not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add(text)
            self._ports.log.warning("%s", text)

    def check(self, now: float) -> None:
        if now >= self.sender.due_at(self._state.actors):
            self.sender.send(self._state.actors, now)
        self._firing.check(self._state.actors, now)
        self._imports.check(self._state.actors, now)
        if now >= self._silent.wake_at:
            self._silent.check(self._state.actors, now)
        if now >= self._letters.wake_at:
            self._letters.end_period()
        if now >= self._expire_at:
            self._due.update((waiter, None) for waiter in self._waiters if waiter.deadline <= now)
            self._expire_at = max(now + TICK, min((waiter.deadline for waiter in self._waiters), default=math.inf))
        for waiter in tuple(self._due):
            self._serve(waiter, now)
        if now >= self._news.wake_at:  # Reads of news come last, so that grants and replies never wait for clients that follow changes.
            self._news.check(now)

    def read(self, op: str, data: bytes, reply: LightFuture) -> None:
        """Answer one of `QUERIES`, now or later."""
        now = self._ports.now()
        if op == news.QUERY:
            self._news.read(data, reply, now)
            return
        try:
            if op in _JOURNAL_QUERIES:
                self._read_journal(op, data, reply)
                return
            if op not in _WAITING_QUERIES:
                reply.set(pack(self._answer(op, data)))
                return
            if op == "orders":
                name, lock, after, wait = _GRANTS.decode(data)
                waiter = _Waiter([text_key(name)], partial(self._orders, name, lock, after), 0, now + wait, reply)
            elif op == "grants":
                name, lock, after, wait = _GRANTS.decode(data)
                waiter = _Waiter([lock], partial(self._grants, name, lock, after), 0, now + wait, reply)
                waiter.answered = partial(self._silent.answered, name, lock, after)
                self._silent.asked(lock)
            elif op == "mail":
                name, after, wait = _MAIL.decode(data)
                waiter = _Waiter([name], partial(self._mail, name, after), self._progress.stored, now + wait, reply)
            elif op == "answers":
                name, asks, wait = _ANSWERS.decode(data)
                waiter = _Waiter(list({ask[1]: None for ask in asks}), partial(self._answers, name, asks), 0, now + wait, reply)
            else:
                tickets, wait = _OUTCOMES.decode(data)
                waiter = _Waiter(list(dict.fromkeys(tickets)), partial(self._outcomes, tickets), 0, now + wait, reply)
        except (msgspec.DecodeError, ValueError) as error:
            reply.fail(InvalidRequest(f"{op}: the data is not valid: {error}"))
            return
        if len(self._waiters) >= MAX_WAITERS:
            reply.fail(Overloaded(f"{MAX_WAITERS} callers already wait for actors on this node, which is the limit; ask fewer at once"))
            return
        self._waiters[waiter] = self._due[waiter] = None
        for subject in waiter.subjects:
            self._by_subject.setdefault(subject, {})[waiter] = None
        self._serve(waiter, now)
        if waiter in self._waiters:
            self._expire_at = min(self._expire_at, waiter.deadline)

    def only_waits(self, op: str, data: bytes) -> bool:
        """Return whether a read is for grants and finds none, so that it needs no table."""
        if op != "grants":
            return False
        try:
            name, lock, after, _ = _GRANTS.decode(data)
        except msgspec.DecodeError, ValueError:
            return False
        keys = self._state.actors.keyed.get(name)
        return keys is not None and (worker := keys.grants.workers.get(lock)) is not None and worker.granted <= after

    def _answer(self, op: str, data: bytes) -> object:
        table = self._state.actors
        if op in key_queries.QUERIES:
            return key_queries.answer(table, op, data, self._ports.wall())
        if op in call_queries.QUERIES:
            return call_queries.answer(table, op, data, self._ports.wall())
        if op == error_queries.QUERY:
            return error_queries.answer(table, data)
        if op == history_queries.QUERY:
            return history_queries.answer(table, history_queries.decode_history_query(data), self._ports.wall())
        if op == row_queries.QUERY:
            return row_queries.answer(table, row_queries.decode_row_query(data))
        if op in letter_queries.QUERIES:
            return letter_queries.answer(table, op, data)
        if op in path_queries.QUERIES:
            return path_queries.answer(table, op, data)
        if op in wait_queries.QUERIES:
            return wait_queries.answer(table, op, data)
        if op in pending.QUERIES:
            return pending.answer(table, op, data, self._ports.wall())
        (name,) = msgspec.msgpack.decode(data, type=tuple[str])
        return table.get(name), table.state_of(name)

    def _read_journal(self, op: str, data: bytes, reply: LightFuture) -> None:
        name, key, topic, seq = _JOURNAL.decode(data)
        journals = self._state.actors.journals
        if op != "adopted_journal" and journals.needs_format_15(Party(name, key), topic, seq):
            reply.fail(InvalidRequest(NEEDS_ADOPTION))  # A process of 0.11.0 repeats this read until a newer process replaces it.
        elif op in ("journal", "journal_page") and journals.is_strict(Party(name, key), topic, seq):
            reply.fail(InvalidRequest(NEEDS_STRICT))
        elif op != "journal":
            reply.set(pack(journals.page(Party(name, key), topic, seq, self._ports.wall())))
        elif journals.has_marks(Party(name, key), topic, seq):
            # The answer has no room for marks. The worker repeats its read, with another query once it has learnt the format.
            reply.fail(InvalidRequest("this message has stored failures; read its journal with the query journal_path"))
        else:
            reply.set(pack(journals.read(Party(name, key), topic, seq)))

    def _mail(self, name: str, after: int) -> tuple[object, bool]:
        page = self._state.actors.mail(name, after)
        return page, bool(page.messages)

    def _orders(self, name: str, lock: str, after: int) -> tuple[object, bool]:
        record = self._state.actors.get(name)
        if record is None or record.ordered <= after:
            return Orders(None), False
        cancels = cancels_for(self._state.actors, name, lock, after)
        keys = self._state.actors.keyed.get(name)
        if keys is None or (worker := keys.grants.workers.get(lock)) is None:
            return Orders(record, cancels=cancels), True
        return Orders(record, worker.granted, [grant.number for grant in keys.grants.held[lock].values()], cancels), True

    def _grants(self, name: str, lock: str, after: int) -> tuple[object, bool]:
        keys = self._state.actors.keyed.get(name)
        if keys is None or (worker := keys.grants.workers.get(lock)) is None:
            return GrantPage([], 0), False
        grants: list[GrantedKey] = []
        size = 0
        for granted in keys.granted_keys(lock, after):
            grants.append(granted)
            size += len(granted.state or b"") + sum(map(size_of, granted.messages))
            if size >= PAGE_BYTES:
                break
        topology = self._topology
        rests = self._node in topology.slow and bool(topology.fast_quorum) and keys.rows.lines.keys().isdisjoint((worker.line, AWAITED))
        if rests:
            rests = any(each is not worker and each.node not in topology.live - topology.fast for each in keys.grants.active)
        return GrantPage(grants, worker.slots, rests), bool(grants)

    def _outcomes(self, tickets: list[bytes]) -> tuple[object, bool]:
        receipts = self._state.actors.receipts
        found: dict[bytes, Output | None] = {}
        size = 0
        for ticket in tickets:
            waits, reply = receipts.outcome(ticket)
            if not waits:
                found[ticket] = receipts.signed(ticket, reply) if reply is not None and reply.keep >= ID_KEEP else reply
                size += 0 if reply is None else size_of(reply)
            if size >= PAGE_BYTES:
                break
        return found, bool(found)

    def _answers(self, name: str, asks: list[tuple[str, bytes, bytes]]) -> tuple[object, bool]:
        found: dict[bytes, Output] = {}
        size = 0
        for key, ask_id, digest in asks:
            if size < PAGE_BYTES and (answer := self._state.actors.asks.outcome(Party(name, key), ask_id, digest)) is not None:
                found[ask_id] = answer
                size += size_of(answer)
        return found, bool(found)

    def _serve(self, waiter: _Waiter, now: float) -> None:
        if waiter.needs > self._progress.applied:
            if now > waiter.deadline + 1:
                self._remove(waiter)
                text = "this node is behind the log; nothing was read"
                waiter.reply.fail(late_error(text, has_quorum=self._topology.has_quorum, is_sure=False))
            return
        del self._due[waiter]
        answer, found = waiter.query()
        if found or now >= waiter.deadline:
            self._remove(waiter)
            waiter.answered(now)
            waiter.reply.set(pack(answer))

    def _remove(self, waiter: _Waiter) -> None:
        del self._waiters[waiter]
        self._due.pop(waiter, None)
        for subject in waiter.subjects:
            del self._by_subject[subject][waiter]
            if not self._by_subject[subject]:
                del self._by_subject[subject]

    def stop(self) -> None:
        self._news.fail_all("the node is stopping")
        self._letters.end_period()
        for waiter in tuple(self._waiters):
            self._remove(waiter)
            waiter.reply.fail(NoQuorum("the node is stopping; nothing was read"))

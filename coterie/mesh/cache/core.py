"""The cache of one node, without threads, sockets or clocks.

The leader's `Keeper` has the only copy, and answers only with a proof that it still leads. Its `mirror` counts under the same proof.
A new term begins empty, unless the leader of the term just before it is the same node, or stops answering and hands its entries over.
A sole voter hands them to its own next run, through a file (`file`).
On the other nodes, a `Relay` passes requests on. Nobody here retries: that is up to the `Caller` (`calls`).
"""

from __future__ import annotations

import heapq
import math
import random
import re
import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple, Protocol

from coterie.actors.errors import PayloadTooLarge
from coterie.actors.messages import CacheStatus, CacheUsage
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.commands import Execution, commands_of
from coterie.mesh.cache.hashes import MARK, RESERVED, Hash, decode_value, encode_value
from coterie.mesh.cache.messages import BUSY, DONE, INVALID, NO_LEADER, OLD_NODES, STALE, UNKNOWN, Fence, Operation, refusal
from coterie.mesh.cache.store import Entry, Store
from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack

REQUESTS, HANDOVER = "Cache", "CacheHandover"  # the methods of the streams
TICK: Final = 0.25  # seconds
SILENCE: Final = 3.0  # seconds without progress after which no call waits for a stream or a handover
LONGEST_WAIT: Final = 8.0  # seconds for which calls wait for a handover; changes time out after 10 s by default
STALL: Final = 15.0  # seconds without progress after which a handover that has begun is given up
REDIAL: Final = 0.05  # seconds between the end of a stream and the next one
# A stream ends if its backlog exceeds 64 MiB. So it carries a limited number of requests, and only one with a large answer.
WINDOW: Final = 24  # unanswered requests on a stream
WINDOW_BYTES: Final = 40 << 20  # of those requests
SMALL_ANSWER: Final = wire.BATCH_BYTES + wire.SMALL_VALUE + (1 << 16)  # bytes
MAX_LARGE_READS: Final = 64  # that wait for their turn
LARGE_PART: Final = 8 << 20  # bytes of a part of a handover from which an empty part follows it, for the same reason
MAX_WAITING: Final = 64 << 20  # bytes of requests that wait for the window, or for the proof of leadership
REQUEST_BYTES: Final = 1024  # memory that a waiting request takes besides its data
MAX_SESSIONS: Final = 1 << 16
STEP: Final = 2000  # entries that are handed over or freed at a time
PARTS_AHEAD: Final = 4  # of a handover, so that both nodes work at the same time
MOST_LISTED: Final = 100  # caches in the status

_HEAD: Final = struct.Struct(">QB")  # the number of a request on its stream, and its kind
# The kinds. The leader marks an answer as _LARGE if it has left a value out, and the relay then repeats the read with that kind.
_READ, _CHANGE, _LARGE = range(3)
_TERM: Final = struct.Struct(">Q")
_CURSOR: Final = struct.Struct(">QH")  # of a scan: an epoch, and a bucket of the store
_COUNT: Final = re.compile(rb"-?\d{1,19}")
_FULL: Final = refusal(BUSY, "too many requests wait for the leader")
_ARRIVING: Final = refusal(BUSY, "the new leader is taking over the cache")
_ENDED: Final = (INVALID, "the call has ended")

Answer = Callable[[bytes], object]
Result = tuple[int, object]  # an outcome and its value


class Stream(Protocol):
    def send(self, message: bytes) -> object: ...

    def close(self) -> None: ...


class Ports(Protocol):
    """What the cache needs from its node. Neither method calls back at once."""

    def open(
        self, method: str, member: str, on_message: Callable[[bytes, float], None], on_closed: Callable[[bool, float], None]
    ) -> Stream | None:
        """Open a stream, or return None.

        The callbacks also get the time, and none follows `close`. `on_closed` learns whether the member may have received anything.
        """

    def confirm(self) -> None:
        """Have Raft prove that this node leads now, and call `Keeper.confirmed`."""


class View(NamedTuple):
    """What a node knows about the cluster.

    Attributes:
        leads: This node leads, and has committed an entry of its term.
        old: The nodes that keep the cache off: servers of go-cluster, and nodes of an unsupported version.
        full_disks: See `Topology.full_disks`.
    """

    term: int = 0
    leader: str = ""
    leads: bool = False
    old: tuple[str, ...] = ()
    full_disks: str = ""

    def no_leader(self) -> bytes:
        """Return the answer to a request that no leader can serve."""
        return refusal(NO_LEADER, f"no leader with a quorum is known{self.full_disks}")


class _Request(NamedTuple):
    answer: Answer
    changes: bool
    data: bytes


class _Session:
    """The results of a caller's changes from `floor` on, for their further attempts."""

    __slots__ = ("floor", "results", "until")

    def __init__(self, floor: int, results: dict[int, Result], until: float) -> None:
        self.floor, self.results, self.until = floor, results, until

    def advance(self, fence: Fence, now: float) -> None:
        self.until = max(self.until, now + fence.keep)
        if fence.floor > self.floor:
            if fence.floor - self.floor <= len(self.results):
                for number in range(self.floor, fence.floor):
                    self.results.pop(number, None)
            else:
                self.results = {number: result for number, result in self.results.items() if number >= fence.floor}
            self.floor = fence.floor
        for number in fence.abandoned:
            if number >= self.floor:
                self.results[number] = _ENDED


class Keeper:
    """Keeps the entries while this node leads, and hands them to the next leader."""

    def __init__(self, size: int, ports: Ports, rng: random.Random) -> None:
        self.store, self._ports, self._rng = Store(size), ports, rng
        self.hits = self.misses = 0
        self._view = View()
        self._before = View()  # the latest view that had a leader, of an earlier term than `_view`
        self._term = 0  # the term to which the entries belong
        self._epoch = 0  # changes with the clock, and whenever the sessions are lost
        self._sessions: OrderedDict[int, _Session] = OrderedDict()
        self._sealed = False  # from then on, the entries of this term never change and answer nothing
        self._loaded = False  # the entries come from a file, and this keeper has not led since
        self._given_at: float | None = None  # when the next leader first asked for them
        self._gave_large = False  # whether the latest part was large
        self._give_until = 0.0  # until when the next leader may ask for more entries
        self._transfer_term = 0  # the term for which the previous leader has asked this node to campaign
        self._offer_until = 0.0  # until when this node expects to win that term
        self._source: Stream | None = None  # to the previous leader, while its entries arrive
        self._asked_at = self._heard_at = 0.0  # of that stream
        self._has_sessions = False  # whether it has brought all of them
        self._changed: set[tuple[str, bytes | None]] = set()  # since it was opened: (cache, key), with None for all keys
        self._proving: list[_Request] | None = None  # these arrived before the proof that is under way was requested
        self._waiting: list[_Request] = []  # these need the next proof
        self._waiting_bytes = 0

    # -- leadership -----------------------------------------------------------------------------------------------------------

    def offered(self, term: int, now: float) -> None:
        """Note that this node campaigns in `term` because the leader has asked it to."""
        self._transfer_term = term
        self._offer_until = now + SILENCE if term > self._term else 0.0

    def set_view(self, view: View, now: float) -> None:
        before, self._view = self._view, view
        if before.leader and before.term < view.term:
            self._before = before
        if view.leads and view.term > self._term:
            if view.term > self._term + 1 or view.old or not self._epoch:  # another node may have led in between
                self._forget()
            self._term, self._sealed, self._given_at, self._give_until = view.term, False, None, 0.0
            self._loaded = False
            self._offer_until = 0.0
            # After any other election, the previous leader is probably dead, and calls would wait for it in vain.
            if self._transfer_term == view.term and not view.old and self._before.leader != view.leader:
                self._ask_for_entries(self._before.leader, now)
        elif view.old and not before.old:  # No process can delete anything while the cache is off, so nothing may stay.
            self._forget()
        elif before.term <= self._term < view.term and not self._loaded:  # a sole voter has no heir, however long its start takes
            self.expect_heir(now)
        if not view.leads:
            self._refuse_waiting()

    def _forget(self) -> None:
        self._stop_receiving()
        self.store.clear_all()
        self._sessions.clear()
        self._epoch = (self._rng.getrandbits(42) + 1) << wire.HANDOVER_BITS

    def _serves(self) -> bool:
        return self._view.leads and self._view.term == self._term and not self._sealed

    def serves_in(self, term: int) -> bool:
        """Return whether a lease of this term lets the entries answer reads."""
        return term == self._term and self._serves()

    def request(self, answer: Answer, changes: bool, data: bytes, now: float, lease: int) -> None:
        """Answer a request, now or after the next proof of leadership.

        Args:
            lease: The term whose lease this node has held at some time since the request arrived, or 0.
        """
        if not self._serves():
            answer(self._view.no_leader())
        elif lease == self._term:
            answer(self._answer(changes, data, now))
        elif self._waiting_bytes > MAX_WAITING:
            answer(_FULL)
        else:
            self._waiting.append(_Request(answer, changes, data))
            self._waiting_bytes += len(data) + REQUEST_BYTES
            self._prove()

    def _prove(self) -> None:
        if self._proving is None and self._waiting:
            self._proving, self._waiting, self._waiting_bytes = self._waiting, [], 0
            self._ports.confirm()

    def confirmed(self, term: int, now: float) -> None:
        """Continue after `Ports.confirm`. `term` is 0 if this node does not lead."""
        proven, self._proving = self._proving or [], None
        serves = self.serves_in(term)
        for answer, changes, data in proven:
            answer(self._answer(changes, data, now) if serves else self._view.no_leader())
        self._prove()

    def _refuse_waiting(self) -> None:
        waiting, self._waiting, self._waiting_bytes = [*(self._proving or ()), *self._waiting], [], 0
        if self._proving:
            self._proving = []
        for request in waiting:
            request.answer(self._view.no_leader())

    # -- operations -----------------------------------------------------------------------------------------------------------

    def _answer(self, changes: bool, data: bytes, now: float) -> bytes:
        if self._view.old:
            return refusal(OLD_NODES, wire.too_old(self._view.old))
        try:
            operation, fence = wire.decode_request(data, changes)
        except WireError as error:
            return refusal(INVALID, str(error))
        if self._source is not None and self._must_wait(operation, now):
            return _ARRIVING
        outcome, value = self._read(operation, now) if fence is None else self._change_once(operation, fence, now)
        return pack((outcome, value, self._epoch, now))

    def _must_wait(self, operation: Operation, now: float) -> bool:
        """Return whether an operation waits for the handover that is under way."""
        if operation.kind == wire.SCAN:  # a key that arrived behind the cursor would survive a deletion by pattern
            return True
        if not self._delays_calls(now):
            return False
        # An entry that has arrived is final, so reads of it need not wait for the rest.
        return operation.kind != wire.GET or not all(self.store.get(operation.cache, key, now) for key in operation.keys)

    def _read(self, operation: Operation, now: float) -> Result:
        if operation.kind == wire.GET:
            return self._get(operation, now)
        return self._scan(operation, now) if operation.kind == wire.SCAN else self._execute(operation, now)

    def _scan(self, operation: Operation, now: float) -> Result:
        (cursor,) = operation.values or [b""]
        epoch, bucket = _CURSOR.unpack(cursor) if len(cursor) == _CURSOR.size else (0, 0)
        if epoch != self._epoch:  # each process has its own order of keys
            bucket = 0
        keys, bucket = self.store.scan(operation.cache, operation.keys[0], bucket, now)
        return DONE, pack((keys, _CURSOR.pack(self._epoch, bucket) if bucket else b""))

    def _execute(self, operation: Operation, now: float) -> Result:
        execution = Execution(self.store, operation, now)
        try:
            commands = commands_of(operation)
            replies = execution.run(commands)
        except (WireError, PayloadTooLarge) as error:
            return INVALID, str(error)
        self.hits += execution.hits
        self.misses += execution.misses
        if self._source is not None:
            self._changed.update((operation.cache, key) for command in commands if command.changes for key in command.keys)
        return DONE, replies

    def _get(self, operation: Operation, now: float) -> Result:
        """Return the values of the first keys, as many as fit into an answer."""
        values: list[bytes | None] = []
        size = 0
        for key in operation.keys:
            if (entry := self.store.get(operation.cache, key, now)) is None or isinstance(entry[0], Hash):
                self.misses += 1
                values.append(None)
                continue
            self.hits += 1
            values.append(entry[0])
            if self.store.mirror is not None:
                self.store.mirror.put(operation.cache, key, entry[0], entry[1])
            if (size := size + len(entry[0])) > wire.BATCH_BYTES:
                break
        return DONE, values

    def uncount(self, answer: bytes) -> None:
        """Take back the hits and misses of a read that will come again."""
        values = unpack(answer, "answer of the cache")[1]
        if not isinstance(values, bytes):  # Bytes answer a pipeline or a scan.
            self.hits -= len(values) - values.count(None)
            self.misses -= values.count(None)

    def _change_once(self, operation: Operation, fence: Fence, now: float) -> Result:
        if fence.epoch != self._epoch or not now < fence.deadline:
            return STALE, "the leader got the request too late"
        session = self._sessions.get(fence.caller)
        if session is None:
            if len(self._sessions) >= MAX_SESSIONS:
                return BUSY, f"{MAX_SESSIONS:,} processes are changing the cache"
            session = self._sessions[fence.caller] = _Session(fence.floor, {}, now)
        self._sessions.move_to_end(fence.caller)
        session.advance(fence, now)
        if fence.number < session.floor:
            return _ENDED
        if (result := session.results.get(fence.number)) is None:
            if self._source is not None:  # what arrives for these keys is out of date
                keys: Iterable[bytes | None] = [None] if operation.kind == wire.CLEAR else operation.keys
                self._changed.update((operation.cache, key) for key in keys)
            change = self._execute if operation.kind == wire.EXECUTE else self._change
            result = session.results[fence.number] = change(operation, now)
        return result

    def _change(self, operation: Operation, now: float) -> Result:
        kind, cache, keys, values, ttl, _ = operation
        store, expiry = self.store, math.inf if ttl is None else now + ttl
        if kind in (wire.PUT, wire.ADD) and not all(map(store.fits, keys, values or (), strict=False)):
            return INVALID, f"{wire.NO_ROOM} {store.size:,} bytes"
        if kind in (wire.PUT, wire.ADD) and any(value.startswith(MARK) for value in values or ()):
            return INVALID, RESERVED
        if kind == wire.PUT:
            for key, value in zip(keys, values or (), strict=True):
                store.put(cache, key, value, expiry, now)
            return DONE, None
        if kind == wire.DELETE:
            return DONE, sum(store.delete(cache, key, now) for key in keys)
        if kind == wire.CLEAR:
            store.clear(cache)
            return DONE, None
        entry = store.get(cache, keys[0], now)
        if kind == wire.ADD:
            if entry is None and values:
                store.put(cache, keys[0], values[0], expiry, now)
            return DONE, entry is None
        if kind == wire.TOUCH:
            if entry is not None:
                store.put(cache, keys[0], entry[0], expiry, now)
            return DONE, entry is not None
        if entry is None and kind == wire.INCR_EXISTING:
            return DONE, None
        return self._increment(operation, entry, expiry, now)

    def _increment(self, operation: Operation, entry: Entry | None, expiry: float, now: float) -> Result:
        by = operation.by
        if entry is not None:
            if isinstance(entry[0], Hash) or not _COUNT.fullmatch(entry[0]):
                return INVALID, "its value is not a whole number of 64 bits; delete it, or count under another key"
            by, expiry = by + int(entry[0]), entry[1]
        if by not in wire.COUNTS:
            return INVALID, "the count would need more than 64 bits"
        self.store.put(operation.cache, operation.keys[0], b"%d" % by, expiry, now)
        return DONE, by

    # -- the handover ---------------------------------------------------------------------------------------------------------

    def _ask_for_entries(self, leader: str, now: float) -> None:
        self._source = self._ports.open(HANDOVER, leader, self._receive, lambda _reached, _now: self._stop_receiving())
        self._asked_at = self._heard_at = now
        self._has_sessions = False
        self._ask_for_parts(PARTS_AHEAD)

    def _delays_calls(self, now: float) -> bool:
        """Return whether calls wait for the handover. A slow one continues behind them."""
        if self._source is None:
            return False
        return not self._has_sessions or now < min(self._asked_at + LONGEST_WAIT, self._heard_at + SILENCE)

    def _ask_for_parts(self, count: int) -> None:
        for _ in range(count):
            if self._source is not None:
                # Only the term just before this one: a leader in between could have changed any key.
                self._source.send(_TERM.pack(self._term - 1))

    def _receive(self, part: bytes, now: float) -> None:
        self._heard_at = now
        # The expiries count from the arrival of the first request, which was after `_asked_at`. So no entry lives longer than its ttl.
        if self._take_part(part, self._asked_at, now):
            self._ask_for_parts(1)
        else:
            self._stop_receiving()

    def _take_part(self, part: bytes, since: float, now: float) -> bool:
        """Store a part whose expiries count from `since`. Returns whether more follow.

        Sessions come first, so a handover may break off anywhere.
        """
        sessions, epoch, entries, more = unpack(part, "part of the cache")
        if epoch and not self._has_sessions:  # all sessions are here. Nobody has seen the epoch that this replaces
            self._epoch = epoch + 1
            self._has_sessions = True
        for caller, floor, results, left in sessions:
            self._sessions[caller] = _Session(floor, {number: (outcome, value) for number, outcome, value in results}, now + left)
        for cache, key, value, left, used in entries:
            if (cache, key) not in self._changed and (cache, None) not in self._changed:
                self.store.put(cache, key, decode_value(value), left if left == math.inf else since + left, now, used)
        return bool(more)

    def _stop_receiving(self) -> None:
        if self._source is not None:
            self._source.close()
            self._source = None
            self._changed.clear()

    def expect_heir(self, now: float) -> None:
        """Keep the entries for a while, because another node leads now."""
        if not self._sealed and self._term:
            self._seal()
            self._give_until = now + SILENCE

    def _seal(self) -> None:
        self._stop_receiving()
        self._sealed = True

    def give(self, request: bytes, now: float) -> bytes:
        """Remove the next part of the sessions and entries, and return it."""
        if request != _TERM.pack(self._term):
            return pack(((), 0, (), False))
        self._seal()
        if self._given_at is None:
            self._given_at = now
        self._give_until = now + STALL
        part = pack(((), 0, (), True)) if self._gave_large else self._next_part(self._given_at, now)
        self._gave_large = len(part) > LARGE_PART and self._has_parts
        return part

    def _next_part(self, since: float, now: float) -> bytes:
        """Remove and return the next part, whose expiries count from `since`."""
        sessions: list[object] = []
        entries: list[object] = []
        count = size = 0
        while self._sessions and count < STEP and size <= wire.BATCH_BYTES:
            caller, session = self._sessions.popitem(last=False)
            sessions.append((caller, session.floor, [(number, *result) for number, result in session.results.items()], session.until - now))
            count += 1 + len(session.results)
            size += sum(len(replies) for _, replies in session.results.values() if isinstance(replies, bytes))
        while self.store.spaces and count < STEP and size <= wire.BATCH_BYTES:
            cache, key, (value, expiry, _, used) = self.store.take()
            entries.append((cache, key, encode_value(value), expiry - since, used))
            count, size = count + 1, size + len(key) + len(value)
        return pack((sessions, 0 if self._sessions else self._epoch, entries, self._has_parts))

    @property
    def _has_parts(self) -> bool:
        return bool(self._sessions or self.store.spaces)

    def given(self) -> None:
        """Note that the next leader has closed its stream."""
        if self._given_at is not None:
            self._give_until = 0.0

    def takes_over(self, now: float) -> bool:
        """Return whether entries are arriving or about to, which delays a transfer."""
        return self._source is not None or now < self._offer_until

    def hands_over(self, now: float) -> bool:
        """Return whether entries are arriving or leaving, which delays a stop."""
        return self.takes_over(now) or (now < self._give_until and bool(self.store.spaces or self._given_at))

    # -- the restart of a sole voter ------------------------------------------------------------------------------------------

    def can_save(self, term: int) -> bool:
        """Return whether there are entries, and no other node has led up to `term`."""
        # After a load, only this node can win the next term. It may have done so without this keeper knowing.
        latest = self._term + 1 if self._loaded else self._term
        return self._has_parts and not self._sealed and term <= latest

    def save(self, now: float) -> Iterator[bytes]:
        """Stop serving for good, and yield the parts of a handover."""
        self._seal()
        while self._has_parts:
            yield self._next_part(now, now)

    def load(self, term: int, parts: Iterable[bytes], downtime: float, now: float) -> bool:
        """Take the parts that were saved in `term`. Returns whether all were there."""
        self._forget()  # draws an epoch, for a file that ends among the sessions
        self._term = term
        self._loaded = True
        more = True
        for part in parts:
            more = self._take_part(part, now - downtime, now)
        return not more

    # -- upkeep ---------------------------------------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        return not (self.store.bytes or self._sessions or self._source or self._give_until or self._offer_until)

    def tick(self, now: float) -> bool:
        """Give up a silent handover, and free memory. Returns whether to call again soon."""
        if now > self._heard_at + (STALL if self._has_sessions else SILENCE):
            self._stop_receiving()
        if now >= self._offer_until:
            self._offer_until = 0.0
        if self._sealed and now >= self._give_until:
            self._give_until = 0.0
            self._forget()
        # They are in the order of use, so one with a long timeout only delays the others.
        while self._sessions and next(iter(self._sessions.values())).until < now:
            self._sessions.popitem(last=False)
        self.store.note_mirror_hits(now)
        return self.store.reclaim(now, STEP)

    def status(self) -> CacheStatus:
        store = self.store
        largest = heapq.nlargest(MOST_LISTED, store.spaces.values(), key=lambda space: space.bytes)
        return CacheStatus(
            keys=sum(len(space.entries) for space in store.spaces.values()),
            used=store.bytes,
            limit=store.size,
            hits=self.hits + (store.mirror.hits() if store.mirror is not None else 0),
            misses=self.misses,
            evictions=store.evictions,
            expired=store.expired,
            caches=tuple(CacheUsage(space.name, len(space.entries), space.bytes) for space in largest),
            old_nodes=self._view.old,
        )

    def close(self) -> None:
        self._stop_receiving()
        self._refuse_waiting()


class Relay:
    """Passes requests to the leader, over one stream."""

    def __init__(self, ports: Ports) -> None:
        self._ports, self._view = ports, View()
        self._stream: Stream | None = None
        self._dial_at = self._heard_at = 0.0
        self._refused = False  # whether the leader has not accepted the latest stream
        self._number = 0
        self._sent: dict[int, _Request] = {}
        self._sent_bytes = 0
        self._waiting: deque[_Request] = deque()
        self._waiting_bytes = 0
        self._large_read = 0  # the number of the one that is under way, or 0
        self._large_reads: deque[_Request] = deque()  # these wait for it

    def set_view(self, view: View) -> None:
        before, self._view = self._view, view
        if (view.term, view.leader) != (before.term, before.leader):
            self.close()
            self._dial_at, self._refused = 0.0, False

    def request(self, answer: Answer, changes: bool, data: bytes, now: float) -> None:
        if self._stream is None and not self._dial(now):
            answer(self._refusal())
        elif not self._waiting and self._has_room(data):
            self._send(_Request(answer, changes, data), now)
        elif self._waiting_bytes > MAX_WAITING:
            answer(_FULL)
        else:
            self._waiting.append(_Request(answer, changes, data))
            self._waiting_bytes += len(data) + REQUEST_BYTES

    def _dial(self, now: float) -> bool:
        if self._view.leader and now >= self._dial_at and not self._leader_is_old():
            self._stream = self._ports.open(REQUESTS, self._view.leader, self._answered, self._closed)
            self._refused = self._stream is None
        return self._stream is not None

    def _leader_is_old(self) -> bool:
        """Gossip alone is no proof, because it may not know of an upgrade yet."""
        return self._refused and self._view.leader in self._view.old

    def _refusal(self) -> bytes:
        if self._leader_is_old():
            return refusal(OLD_NODES, wire.too_old(self._view.old))
        if self._refused:
            return refusal(NO_LEADER, f"the Raft port of the leader {self._view.leader} does not answer")
        return self._view.no_leader()

    def _has_room(self, data: bytes) -> bool:
        return len(self._sent) < WINDOW and self._sent_bytes + len(data) <= WINDOW_BYTES

    def _send(self, request: _Request, now: float, large: bool = False) -> None:
        assert self._stream is not None
        if not self._sent:
            self._heard_at = now
        self._number += 1
        self._sent[self._number] = request
        self._sent_bytes += len(request.data)
        kind = _LARGE if large else _CHANGE if request.changes else _READ
        self._stream.send(_HEAD.pack(self._number, kind) + request.data)  # if that fails, `_closed` follows

    def _answered(self, message: bytes, now: float) -> None:
        self._heard_at = now
        number, kind = _HEAD.unpack_from(message)
        if (request := self._sent.pop(number, None)) is None:
            return
        self._sent_bytes -= len(request.data)
        if number == self._large_read:
            self._large_read = 0
        if kind != _LARGE:
            request.answer(message[_HEAD.size :])
        elif len(self._large_reads) < MAX_LARGE_READS:
            self._large_reads.append(request)
        else:
            request.answer(_FULL)
        self._send_waiting(now)

    def _send_waiting(self, now: float) -> None:
        if self._large_reads and not self._large_read:  # it takes the place of the request that was just answered
            self._send(self._large_reads.popleft(), now, large=True)
            self._large_read = self._number
        while self._waiting and self._has_room(self._waiting[0].data):
            request = self._waiting.popleft()
            self._waiting_bytes -= len(request.data) + REQUEST_BYTES
            self._send(request, now)

    def _closed(self, reached: bool, now: float) -> None:
        self._dial_at, self._refused = now + REDIAL, not reached
        self.close(reached)

    @property
    def idle(self) -> bool:
        return not self._sent

    def tick(self, now: float) -> None:
        if self._sent and now > self._heard_at + SILENCE:
            self._closed(True, now)

    def close(self, reached: bool = True) -> None:
        """End the stream, and answer its requests."""
        if self._stream is not None:
            self._stream.close()
        sent = [*self._sent.values()]
        waiting = [*self._large_reads, *self._waiting]
        self._stream = None
        self._sent.clear()
        self._waiting.clear()
        self._large_reads.clear()
        self._sent_bytes = self._waiting_bytes = self._large_read = 0
        for request in sent:
            request.answer(refusal(UNKNOWN, "the leader did not answer") if reached else self._refusal())
        for request in waiting:
            request.answer(self._refusal())


class CacheCore:
    """The cache of the node `me`. See `Keeper.request` for `lease`."""

    def __init__(self, me: str, size: int, ports: Ports, rng: random.Random) -> None:
        self.keeper, self.relay = Keeper(size, ports, rng), Relay(ports)
        self._me, self._leader = me, ""

    def set_view(self, view: View, now: float) -> None:
        self._leader = view.leader
        self.keeper.set_view(view, now)
        self.relay.set_view(view)

    def request(self, answer: Answer, changes: bool, data: bytes, now: float, lease: int) -> None:
        """Answer a process of this node."""
        if self._leader == self._me:
            self.keeper.request(answer, changes, data, now, lease)
        else:
            self.relay.request(answer, changes, data, now)

    def serve(self, method: str, message: bytes, send: Answer, now: float, lease: int) -> None:
        """Answer a message on the stream of another node."""
        if method == HANDOVER:
            send(self.keeper.give(message, now))
        elif len(message) >= _HEAD.size:
            number, kind = _HEAD.unpack_from(message)
            self.keeper.request(partial(self._reply, send, number, kind), kind == _CHANGE, message[_HEAD.size :], now, lease)

    def _reply(self, send: Answer, number: int, kind: int, answer: bytes) -> None:
        if kind == _READ and len(answer) > SMALL_ANSWER:
            # The relay repeats this read as a large one, which limits the memory of answers under way.
            self.keeper.uncount(answer)
            send(_HEAD.pack(number, _LARGE))
        else:
            send(_HEAD.pack(number, _CHANGE if kind == _CHANGE else _READ) + answer)

    @property
    def idle(self) -> bool:
        """Whether `tick` has nothing to do."""
        return self.keeper.idle and self.relay.idle

    def tick(self, now: float) -> float:
        """Do the timed work. Returns the seconds until the next call."""
        self.relay.tick(now)
        return TICK / 50 if self.keeper.tick(now) else TICK

    def close(self) -> None:
        """Answer all waiting requests."""
        self.keeper.close()
        self.relay.close()

"""The calls of one process to the cache, without threads or sockets.

A call is a generator. It yields a request and gets the answer or the link's error, or it yields seconds to sleep.
A change whose outcome is unknown is repeated under the same number, and its call raises only when no attempt can take effect any longer.
"""

from __future__ import annotations

import math
import threading
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any, Final, TypeVar

import msgpack

from coterie.actors.errors import (
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    Overloaded,
    StorageError,
    VersionMismatch,
    late_error,
)
from coterie.actors.runtime.outage import Outage
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.commands import Command, operation_of
from coterie.mesh.cache.messages import (
    BUSY,
    DONE,
    INVALID,
    NO_LEADER,
    OLD_NODES,
    STALE,
    UNKNOWN,
    CacheChange,
    CacheRead,
    Operation,
)
from coterie.proto.packing import pack

T = TypeVar("T")
Steps = Generator[CacheRead | CacheChange | float, bytes | Exception | None, T]

READ_TIMEOUT: Final = 3.0  # seconds
READ_OUTAGE: Final = 1.5  # seconds without a leader after which reads miss at once
SCAN_PATIENCE: Final = 60.0  # seconds for which a step of a scan waits for a handover
FIRST_PAUSE, LONGEST_PAUSE = 0.005, 0.1  # seconds between two attempts
SLOWER: Final = 0.9  # the leader's clock runs at least at this share of the speed of ours, as Raft's lease assumes
FASTER: Final = 1.25  # and at most at this multiple

NEVER_FORMED: Final = "a new cluster waits for three replicas; on one host, set COTERIE_HOSTS=localhost or bootstrap_expect=1"
NODE_DOWN: Final = "the node does not answer, so changes fail at once until it is back"

_ASSIGNING: Final = (wire.PUT, wire.ADD, wire.EXECUTE)
_REFUSED: Final = -1  # the link has refused the attempt, and would refuse the next one


class Caller:
    """Makes the calls of one process. Thread-safe.

    Args:
        name: A random number of 63 bits.
        restarts_until: Returns the time by which this process's node should be back from a clean stop.
        is_patient: Returns whether a change should wait in full, although an earlier one has waited in vain.
        outage: Shared with the other callers of this process.
        reconnect: See `Link.reconnect`.
        mirrored: Returns the values of all given keys of a cache without a request, or None.
    """

    def __init__(
        self,
        name: int,
        clock: Callable[[], float],
        restarts_until: Callable[[], float] = lambda: -math.inf,
        is_patient: Callable[[], bool] = lambda: True,
        outage: Outage | None = None,
        reconnect: Callable[[], None] = lambda: None,
        mirrored: Callable[[str, list[bytes]], list[bytes | None] | None] | None = None,
    ) -> None:
        self._name, self._clock = name, clock
        self._restarts_until = restarts_until
        self._is_patient = is_patient
        self._outage = outage or Outage()
        self._reconnect = reconnect
        self._mirrored = mirrored
        self._stamp = (0, 0.0, 0.0)  # the leader's epoch, a time of its clock, and a time of ours at which that one had passed
        self._lock = threading.RLock()  # guards the fields below; a signal handler may make a call
        self._number = 0
        self._open: OrderedDict[int, float] = OrderedDict()  # {number: when its call ends}
        self._abandoned: list[int] = []  # interrupted changes, of which an attempt may be under way
        self._latest_end = 0.0  # of all changes so far

    def get(self, cache: str, keys: list[bytes], timeout: float | None = None) -> Steps[list[bytes | None]]:
        """Return the value of each key, or None. Without a leader, all keys are absent."""
        if self._mirrored is not None and self._may_skip_node() and (hits := self._mirrored(cache, keys)) is not None:
            return hits
        values: list[bytes | None] = []
        while len(values) < len(keys):
            part = keys if len(keys) == 1 else next(batches(keys[len(values) : len(values) + wire.MAX_KEYS]))[0]
            if (found := (yield from self._read(Operation(wire.GET, cache, part), timeout))) is None:
                return values + [None] * (len(keys) - len(values))
            values += found
        return values

    def _may_skip_node(self) -> bool:
        if (self._open or self._abandoned) and self._clock() < self._latest_end:  # a read must not overtake a change of this caller
            return False
        return not self._outage.waited  # only an answer ends an outage

    def ttl(self, cache: str, key: bytes, timeout: float | None = None) -> Steps[float | None]:
        """Return the seconds that a key has left. Without a leader, it is absent."""
        replies = yield from self._read(operation_of(cache, [Command("TTL", key)]), timeout)
        return None if replies is None else msgpack.unpackb(replies)[0]

    def execute(self, cache: str, commands: Sequence[Command], timeout: float) -> Steps[list[Any]]:
        """Run commands in one step, and return their replies. Raises as `change` does."""
        operation = operation_of(cache, commands)
        call = self.change if operation.kind == wire.EXECUTE else self._read_or_raise
        replies: list[Any] = msgpack.unpackb((yield from call(operation, timeout)))
        return replies

    def scan(self, cache: str, beginning: bytes, cursor: bytes, timeout: float) -> Steps[tuple[list[bytes], bytes]]:
        """Return some keys with a beginning, and the next cursor.

        The first and the last cursor are empty. A scan finds each key that exists throughout, and repeats keys after a change of leader.
        """
        keys, cursor = msgpack.unpackb((yield from self._read_or_raise(Operation(wire.SCAN, cache, [beginning], [cursor]), timeout)))
        return keys, cursor

    def _read_or_raise(self, operation: Operation, timeout: float) -> Steps[Any]:
        """Read for a caller to whom a miss would be a wrong answer."""
        if self._outage.waited:
            yield from self.await_leader(operation, timeout)
        data = pack((operation,))
        pause = FIRST_PAUSE
        began = now = self._clock()
        end = began + timeout
        while True:
            outcome, value = self._outcome((yield CacheRead(data, end - now)), began)
            if outcome == DONE:
                return value
            if outcome in (INVALID, OLD_NODES, _REFUSED) or self._outage.has_lasted(timeout):
                break
            if outcome == BUSY and operation.kind == wire.SCAN:
                end = max(end, began + SCAN_PATIENCE)
            yield max(0.0, min(pause, end - self._clock()))
            pause = min(2 * pause, LONGEST_PAUSE)
            if (now := self._clock()) >= end:
                break
        raise _error(NO_LEADER if outcome == UNKNOWN else outcome, value, operation)

    def _read(self, operation: Operation, given: float | None) -> Steps[Any]:
        """Return the leader's answer, or None without one."""
        data, now, pause = pack((operation,)), self._clock(), FIRST_PAUSE
        began = now
        end = now + min(given or READ_TIMEOUT, self._longest_read(now))
        while now < end:
            outcome, value = self._outcome((yield CacheRead(data, end - now)), began)
            if outcome == DONE:
                return value
            if outcome in (INVALID, OLD_NODES, _REFUSED):
                raise _error(outcome, value, operation)
            if not given and self._clock() < (back := self._restarts_until()):  # the entries return, and a miss would end a session
                end = max(end, back)
            elif self._outage.has_lasted(READ_OUTAGE):
                break
            yield max(0.0, min(pause, end - self._clock()))
            now, pause = self._clock(), min(2 * pause, LONGEST_PAUSE)
        return None

    def _longest_read(self, now: float) -> float:
        """Return the limit of a read's wait, which is short while the node is silent."""
        if self._outage.begin_reconnect(now):
            self._reconnect()
        return self._outage.begin_read(now)

    def change(self, operation: Operation, timeout: float) -> Steps[Any]:
        """Carry out a change once, and return its result.

        Raises:
            Indeterminate: The change may have taken effect. If not, it never will.
            NoQuorum, Overloaded, InvalidRequest, VersionMismatch, AccessDenied: It had no effect.
        """
        timeout = min(timeout, wire.LONGEST_CALL)
        if self._outage.waited:
            yield from self.await_leader(operation, timeout)
        began = now = self._clock()
        pause = FIRST_PAUSE
        end, unknown, under_way = now + timeout, False, False
        doubted = 0  # the first epoch in which an attempt may have taken effect
        with self._lock:
            number = self._number = self._number + 1
            self._open[number], self._latest_end = end, max(self._latest_end, end)
        try:
            while True:
                under_way, fence = True, self._fence(number, now, end)
                if doubted and (doubted ^ fence.epoch) >> wire.HANDOVER_BITS and operation.kind in _ASSIGNING:
                    # Others may have read this value and replaced it, which this leader can't know. So let it expire at once.
                    operation = operation._replace(ttl=0.0)
                outcome, value = self._outcome((yield CacheChange(pack((operation, fence)), end - now)), began)
                if outcome == DONE:
                    under_way = False
                    return value
                if outcome == UNKNOWN:
                    unknown, doubted = True, doubted or fence.epoch
                under_way = unknown
                if not unknown and (outcome in (OLD_NODES, _REFUSED) or self._outage.has_lasted(timeout)):
                    break
                if outcome == INVALID:
                    raise _error(outcome, value, operation)
                if outcome != STALE:
                    yield max(0.0, min(pause, end - self._clock()))
                    pause = min(2 * pause, LONGEST_PAUSE)
                if (now := self._clock()) >= end:
                    break
            under_way = False
            if now >= end:
                self._outage.timed_out(now)
            if unknown:
                raise Indeterminate(
                    f"cache {operation.cache!r}: no answer within {timeout:g} s, and the change may have taken effect: {value}"
                )
            raise _error(outcome, self._with_hint(value) if outcome == NO_LEADER else value, operation)
        finally:
            with self._lock:
                self._open.pop(number, None)
                if under_way:
                    self._abandoned.append(number)

    def await_leader(self, operation: Operation, timeout: float) -> Steps[None]:
        """Outside tasks, raise NoQuorum unless a read succeeds in the time left."""
        if self._is_patient():
            return
        data = pack((Operation(wire.GET, operation.cache, []),))  # a key would count as a miss
        began = self._clock()
        end = began + self._outage.left(timeout, began)
        least = min(timeout, READ_TIMEOUT, self._longest_read(began))
        pause = FIRST_PAUSE
        while True:
            answer = yield CacheRead(data, max(least, end - self._clock()))
            outcome, value = self._outcome(answer, began)
            if outcome not in (NO_LEADER, UNKNOWN):
                return
            if self._clock() >= end:
                raise _error(NO_LEADER, self._with_hint(value) if isinstance(answer, bytes) else NODE_DOWN, operation)
            yield pause
            pause = min(2 * pause, LONGEST_PAUSE)

    def _with_hint(self, reason: str) -> str:
        has_known_leader = self._stamp[0]
        return reason if has_known_leader else f"{reason} ({NEVER_FORMED})"

    def _fence(self, number: int, now: float, end: float) -> wire.Fence:
        epoch, theirs, ours = self._stamp
        with self._lock:
            while (floor := next(iter(self._open), number)) < number and self._open[floor] < now:
                del self._open[floor]  # its coroutine never continues, and the leader would keep all later results
            floor = min(floor, number)
            if self._abandoned:
                self._abandoned = [each for each in self._abandoned if each > floor]
            abandoned, keep = self._abandoned[-wire.MAX_KEYS :], min(self._latest_end - now, wire.LONGEST_CALL) * FASTER
        return wire.Fence(epoch, theirs + (end - ours) * SLOWER, self._name, number, floor, abandoned, keep)

    def _outcome(self, answer: bytes | Exception | None, called_at: float) -> tuple[int, Any]:
        """Return the outcome of an attempt and its value, and learn from them."""
        now = self._clock()
        if isinstance(answer, bytes):
            outcome, value, epoch, theirs = msgpack.unpackb(answer)
            if epoch:
                self._stamp = epoch, theirs, now
        elif isinstance(answer, Indeterminate):
            outcome, value = UNKNOWN, str(answer)
        elif isinstance(answer, Overloaded):
            outcome, value = BUSY, answer if isinstance(answer, NoQuorum) else str(answer)  # an error of both classes stays one
        elif isinstance(answer, (NoQuorum, StorageError)):
            outcome, value = NO_LEADER, str(answer)
        else:
            return _REFUSED, answer
        if outcome in (NO_LEADER, UNKNOWN):
            self._outage.failed(called_at, now, value, is_silent=isinstance(answer, Exception))
        else:
            self._outage.answered(now)
        return outcome, value


def _error(outcome: int, value: object, operation: Operation) -> Exception:
    if isinstance(value, Exception):
        return value
    if outcome == OLD_NODES:
        return VersionMismatch(value)
    if outcome == INVALID:
        key = f", key {operation.keys[0].decode(errors='replace')!r:.80}" if len(operation.keys) == 1 else ""
        return InvalidRequest(f"cache {operation.cache!r}{key}: {value}")
    effect = "a read has failed" if operation.kind in wire.READS else "nothing was changed"
    text = f"cache {operation.cache!r}: {effect}, because {value}; see `coterie status`"
    return late_error(text, has_quorum=outcome != NO_LEADER, is_sure=True)


def batches(keys: Sequence[bytes], values: Sequence[bytes] = ()) -> Iterator[tuple[list[bytes], list[bytes]]]:
    """Split keys, and their values if there are any, into the contents of requests."""
    first = size = 0
    for end, key in enumerate(keys, 1):
        size += len(key) + (len(values[end - 1]) if values else 0)
        if size > wire.BATCH_BYTES or end - first == wire.MAX_KEYS or end == len(keys):
            yield list(keys[first:end]), list(values[first:end])
            first, size = end, 0
